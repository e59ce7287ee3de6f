"""The replicated state: the store, its log entries, and its files on disk."""
