"""What clients exchange with a node on the wire."""
