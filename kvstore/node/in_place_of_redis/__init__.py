"""Lets a node use the data files of the Redis that it replaces."""
