"""Keeps the backups from which a past moment can be restored."""
