"""The wire protocols between clients and a node: parsing, encoding and command metadata."""
