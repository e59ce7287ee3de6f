"""A node's activity in the last minute, from which TOP is made."""
