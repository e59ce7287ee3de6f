"""Keeps the replicated state on a node's disk.

**The problem.** A node keeps all keys in memory. A write is durable once it is in the Raft log, but
the log can't grow for ever. So the node also saves its state, and Raft then deletes the entries
that the saved state includes. Writing all keys each time would take too long, and a process with
threads can't safely ``fork()`` as Redis does. Saves also share the disk with the log, whose syncs
clients wait for.

**Saves.** The saved state is one sqlite database, the *state file* ``state.db``. It consists of
*rows*: one for each key, each client session, and each *block* (a piece of a large value). The
store remembers which rows have changed, and a *save* writes only those, in one transaction, while
the node goes on applying entries. A row that changes before the save has reached it is copied
first, so the file always has the state at exactly one log index.

**Compaction.** Updating scattered rows would rewrite a whole page for each. So a save appends small
rows to the table ``change``, where they override the rows of the table ``key``. When the file has
grown by half, it is *compacted*: a copy with the changes merged into ``key`` replaces it. A
snapshot for a follower, or a backup, is such a compacted copy with a checksum at its end.

**Disk space.** Deleting keys must be able to free a full disk, but only a save gives their space
back, and a save needs space itself. So a node saves early when its disk is short of space, and it
begins a copy of the state only if the copy fits. To make room it deletes the *log archive*: old log
segments that are kept only for point-in-time recovery.

**An example.** The state file has the state at index 1000, with ``a = 1`` and ``b = 1``.

1. Entries 1001 to 1003 are ``SET a 2``, ``SET a 3`` and ``DEL b``. Two rows have changed.
2. Raft asks for a save at index 1003. The save appends ``a = 3`` and a tombstone for ``b`` to
   ``change``, and writes the new index and the hash of the whole state into the header.
3. Entry 1004, ``SET a 4``, is applied meanwhile. The save still writes 3, and leaves 4 to the next.
4. The transaction is committed and synced. From then on, Raft may delete the entries up to 1003.
5. After a crash, the node loads the file, checks its hash, and applies the log from 1004 on.

Start with ``state_machine.py``, which Raft calls. ``state_db.py`` manages the state file, whose SQL
is in ``state_schema.py``, ``state_loading.py``, ``row_writer.py`` and ``compaction.py``.
``saves.py`` and ``disk_budget.py`` decide when to save early and what fits on the disk. The reasons
are in docs/adr/0003 (sqlite, saves and compaction), docs/adr/0035 (large rows) and docs/adr/0064
(disk space).
"""
