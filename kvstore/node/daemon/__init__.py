"""Runs a node as an operating system process: startup checks, daemonizing, and logging."""
