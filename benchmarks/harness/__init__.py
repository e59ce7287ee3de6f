"""Shared by the benchmarks: the systems under test, load generators and reports."""
