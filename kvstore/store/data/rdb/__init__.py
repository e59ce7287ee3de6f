"""Redis' serialization format, as used by DUMP, and the readers of its RDB and AOF files."""
