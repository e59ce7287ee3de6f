"""The replicated state, which changes only by applying the log."""
