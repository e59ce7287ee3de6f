"""Keeps a node within ``--max-memory``."""
