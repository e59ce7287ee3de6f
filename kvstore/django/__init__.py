"""Runs ``django.tasks`` on the store."""
