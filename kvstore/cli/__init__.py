"""The command line of ``kv-cluster``: subcommands, their parsers, shell completion, and the manual."""
