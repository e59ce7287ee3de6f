"""Benchmarks of this store, and of other systems under the same load. Each one is a module."""

from kvstore.startup import explain_errors

explain_errors()  # before a benchmark imports a missing package
