"""The command table, and the parsing, validation and dispatch of requests."""
