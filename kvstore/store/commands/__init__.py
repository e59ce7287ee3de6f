"""Finds the command that a request names."""
