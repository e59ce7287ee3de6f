"""The state and services that all connections of a node share."""
