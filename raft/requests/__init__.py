"""Pending proposals and reads, from their submission to their callback."""
