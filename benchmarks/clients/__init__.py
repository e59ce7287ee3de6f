"""Applications that the benchmarks run, written with Redis' client libraries."""
