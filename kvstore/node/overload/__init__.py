"""Keeps a node responsive when clients ask for more than it can do."""
