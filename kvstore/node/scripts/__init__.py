"""Runs Lua scripts.

The problem. A script reads, decides and writes, and no other write may come in between. If every
node ran the script while applying the log, a clock or a random number could make the nodes differ,
and an endless loop would stop all of them.

The design. Only the primary runs a script that writes, and the log holds the script's writes
instead of the script (Redis calls this effects replication). The log entry also names the revision
and the time of the state that the script read, its *read version*. If the state has changed by the
time the entry is applied, the entry is a no-op on every node, and the script runs again. Safety
rests on this optimistic check alone. To make such conflicts rare, the *write gate* holds other
clients' writes back for a short time while scripts run.

Lua runs in a subprocess, the *script worker*, because only killing a process stops a loop inside a
C function. The worker has a partial copy of the store, and fetches the *rows* (keys, and blocks of
large values) that it lacks from the server. The server does not trust the worker, and validates
every write that comes back.

A *request* is the scripts and commands that one client has sent together. It consists of atomic
*steps*, each a script, a command or a transaction. Waiting requests run one after another in a
*script batch*, and their writes share one log entry.

A secondary first runs a script *speculatively* on its own state, behind a read barrier. If the
script only reads, the secondary answers. Otherwise it discards the run, and forwards the request to
the primary.

An example. A client sends this to the primary, whose store is at revision 41:

    EVAL "return redis.call('INCR', KEYS[1])" 1 hits

1. The scheduler closes the gate, and sends the worker the script and the row of ``hits``.
2. The worker runs the script on its copy. It returns the reply and the write ``INCR hits``.
3. The scheduler proposes an entry that says "if the revision is still 41, INCR hits", and opens
   the gate.
4. When the entry is applied, the client gets the reply. If another write has made the revision
   42 first, the entry does nothing, and the scheduler starts again at 1.

Read ``kvstore/node/scripts/scheduler.py`` first for the server's side, then
``kvstore/node/scripts/runner.py`` for the worker's. A secondary's side is in
``kvstore/node/scripts/speculative_reads.py`` and ``kvstore/node/scripts/forwarded.py``. ADR 13
(``docs/adr/0013-script-worker.md``) has the reasons and the measurements.
"""
