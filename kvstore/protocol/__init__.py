"""The client protocols: RESP, argument parsing, reply types and command specs."""
