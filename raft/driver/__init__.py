"""The threads around the core: log writes, replication, timers and snapshots."""
