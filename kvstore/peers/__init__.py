"""Lets the nodes act as one server in matters outside the log."""
