"""Size and time limits that depend on each other.

One group bounds how long the event loop works on one thing, and the other bounds the size of one
append. The limits of each group are derived from its first one. A limit that only one module needs
is defined in that module.
"""

from __future__ import annotations

from typing import Final

# ---- One step of the event loop, during which it serves nobody else ------------------------------

# The longest time that the event loop should spend on one piece of work (a *step*), or wait for the
# state machine's lock. If applying an entry takes longer, another thread takes over the loop.
STEP_S_MAX: Final = 0.05
# Work that holds the event loop for this long is logged. etcd uses the same threshold for a slow
# apply.
SLOW_STEP_S: Final = 2 * STEP_S_MAX

# The most bytes of short commands that the event loop reads from one client, or applies, in one go.
STEP_BYTES_MAX: Final = 64 * 1024
# The application may pack several commands into one entry, up to this size. That is below
# STEP_BYTES_MAX, so the event loop can apply the entry in one go with small entries around it.
SHARED_ENTRY_BYTES_MAX: Final = STEP_BYTES_MAX * 3 // 4
# The largest single request or entry that the event loop handles itself, instead of passing it to
# another thread. An item of this size is usually one long value or a piece of one, and copying it
# takes less time than waking a thread.
STEP_ITEM_BYTES_MAX: Final = 8 * STEP_BYTES_MAX

# ---- One append, behind which a heartbeat may have to wait ---------------------------------------

# The total size of the entries in one message or one read from disk, unless a single entry is
# larger. Forwarded writes and the application's messages have the same limit, because they share
# the link.
APPEND_BYTES_MAX: Final = 1024 * 1024
# A longer command is logged in chunks (raft/requests/chunked_writes.py). The extra 4 KiB let a
# value of exactly APPEND_BYTES_MAX fit in one entry together with its key.
CHUNK_THRESHOLD_BYTES: Final = APPEND_BYTES_MAX + 4 * 1024
# The size of a chunk. On a link of 10 Mbit/s, one chunk delays other writes by 0.2 s.
LOG_CHUNK_BYTES: Final = APPEND_BYTES_MAX // 4
# The total size of the unanswered appends to a follower while they are pipelined.
PIPELINED_BYTES_MAX: Final = 8 * APPEND_BYTES_MAX
# This much of the log stays in memory, so appends in flight can be resent without a disk read.
WINDOW_BYTES_MAX: Final = 2 * PIPELINED_BYTES_MAX
# The total size of the application's messages queued for a slow peer. Further ones are dropped.
APP_MESSAGES_BYTES_MAX: Final = 16 * APPEND_BYTES_MAX

# A chunk of a long command must be small enough for the event loop to apply it itself.
assert LOG_CHUNK_BYTES < STEP_ITEM_BYTES_MAX < CHUNK_THRESHOLD_BYTES
# While the log keeps old entries for a lagging follower, it may grow on disk to this many times its
# normal size limit.
PINNED_FACTOR: Final = 4
