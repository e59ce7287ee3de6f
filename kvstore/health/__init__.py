"""Health checks: pure functions that derive the list of problems, which every tool only displays."""
