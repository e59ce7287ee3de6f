"""Commands on strings, bitmaps, lists, sets, hashes and HyperLogLogs."""
