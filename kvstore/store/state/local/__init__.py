"""A node's own state, which is not replicated: observers, the slow log and caches."""
