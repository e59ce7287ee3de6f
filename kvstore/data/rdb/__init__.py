"""Redis' serialization format, as used by DUMP and dump.rdb."""
