"""Benchmarks of KV Store, and of other systems under the same load. Each one is a module."""

from kvstore.startup import install_startup_excepthook

install_startup_excepthook()  # before a benchmark imports a missing package
