"""Readers of the files in which Redis keeps its data: its dump and its append-only files."""
