"""The commands on keys, by data type, with their storage engine."""
