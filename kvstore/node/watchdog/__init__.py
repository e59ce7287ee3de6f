"""Checks periodically for trouble that no request would reveal."""
