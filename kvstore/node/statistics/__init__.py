"""Counts what a node does, for INFO, TOP or the metrics."""
