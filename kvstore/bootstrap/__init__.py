"""Gives a new node its cluster, which it founds, restores or joins."""
