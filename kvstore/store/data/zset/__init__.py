"""Sorted sets, and the geospatial commands that build on them."""
