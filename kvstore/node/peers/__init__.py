"""Cooperation between nodes outside the Raft log, so that they appear as one server."""
