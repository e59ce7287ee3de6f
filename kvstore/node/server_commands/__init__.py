"""The commands that are not about keys."""
