"""What a node remembers about one connected client."""
