"""Keeps the replicated state on a node's disk."""
