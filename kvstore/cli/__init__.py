"""The command line of ``kv-cluster``."""
