"""Runs a node as a process of its machine."""
