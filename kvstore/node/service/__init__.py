"""What all connections of a node share."""
