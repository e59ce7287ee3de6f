"""Blocking commands: blocked clients, their wait queues, and acknowledgment of pops."""
