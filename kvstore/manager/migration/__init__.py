"""Importing data from Redis, and migrating it to another store."""
