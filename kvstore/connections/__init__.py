"""Serves the connections of the client port, from accept to close."""
