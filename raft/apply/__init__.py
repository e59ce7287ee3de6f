"""Applying committed entries to the state machine, and checks of the result."""
