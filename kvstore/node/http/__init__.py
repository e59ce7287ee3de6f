"""Serves the HTTP port."""
