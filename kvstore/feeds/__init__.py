"""Feeds that push data to clients: pub/sub, blocking commands, tracking, FOLLOW and PSYNC."""
