"""Health checks: pure functions that derive the one list of problems that all tools display."""
