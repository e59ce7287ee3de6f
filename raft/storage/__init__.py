"""The write-ahead log on disk: its format, index, recovery and archive."""
