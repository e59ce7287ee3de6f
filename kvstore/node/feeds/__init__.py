"""Pushes data to waiting clients, such as subscribers, blocked workers or Redis replicas."""
