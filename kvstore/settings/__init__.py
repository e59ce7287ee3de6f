"""A node's settings, from flags, environment variables or a file."""
