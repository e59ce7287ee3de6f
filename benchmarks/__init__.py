"""Benchmarks of KV Store, and of other systems under the same load. Each one is a module."""
