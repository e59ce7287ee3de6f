"""Executes a client's requests, from admission to the encoded reply."""
