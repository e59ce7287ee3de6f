"""The storage engine: keyspace, databases, expiry, and large values in blocks."""
