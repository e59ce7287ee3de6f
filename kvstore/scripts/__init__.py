"""Lua scripting: the scheduler, the sandboxed worker process, and the replication of script writes."""
