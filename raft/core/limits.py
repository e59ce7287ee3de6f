"""Size and time limits that depend on each other.

The first section limits how long the event loop works on one thing. The second limits the size of
one append. Within a section, most limits are computed from a base value. A limit that only one
module needs is defined in that module.
"""

from typing import Final

# ---- One step of the event loop, during which it serves nobody else ------------------------------

# The longest time that the event loop should be held up by one piece of work (a *step*), or by
# waiting for the state machine's lock. If applying an entry takes longer, a new thread is started
# to run the loop.
STEP_S_MAX: Final = 0.05
# Work that holds the event loop for this long is logged. etcd uses the same threshold for a slow
# apply.
SLOW_STEP_S: Final = 2 * STEP_S_MAX

# In one step, the event loop reads at most this many bytes of small commands from one client, or
# applies at most this many bytes of small entries.
STEP_BYTES_MAX: Final = 64 * 1024
# The application may pack several commands into one entry, up to this size. The limit is a little
# below STEP_BYTES_MAX, so that the event loop can apply such an entry and a few small ones in one
# go.
SHARED_ENTRY_BYTES_MAX: Final = STEP_BYTES_MAX * 3 // 4
# The event loop handles a single request or entry of up to this size itself, and passes larger ones
# to another thread. The limit is generous because a large request usually holds just one long
# value. Copying that value is faster than waking a thread.
STEP_ITEM_BYTES_MAX: Final = 8 * STEP_BYTES_MAX

# ---- One append, behind which a heartbeat may have to wait ---------------------------------------

# The most bytes of entries in one message or one read from disk. A single larger entry is still
# allowed, on its own. Forwarded writes and the application's messages have the same limit, because
# they share the link.
APPEND_BYTES_MAX: Final = 1024 * 1024
# A longer command is logged in chunks (raft/requests/chunked_writes.py). The extra 4 KiB let a
# value of exactly APPEND_BYTES_MAX fit in one entry together with its key.
CHUNK_THRESHOLD_BYTES: Final = APPEND_BYTES_MAX + 4 * 1024
# A long command is split into log entries of this size. On a link of 10 Mbit/s, one such entry
# delays other writes by 0.2 s.
LOG_CHUNK_BYTES: Final = APPEND_BYTES_MAX // 4
# The total size of the unanswered appends to a follower while they are pipelined.
PIPELINED_BYTES_MAX: Final = 8 * APPEND_BYTES_MAX
# This much of the log stays in memory, so appends in flight can be resent without a disk read.
WINDOW_BYTES_MAX: Final = 2 * PIPELINED_BYTES_MAX
# The most bytes of application messages that may be queued for a slow peer. Beyond this, new
# messages are dropped.
APP_MESSAGES_BYTES_MAX: Final = 16 * APPEND_BYTES_MAX

# The event loop must be able to apply a chunk of a split command without help from another thread.
# Any command that is long enough to be split is too long for the loop.
assert LOG_CHUNK_BYTES < STEP_ITEM_BYTES_MAX < CHUNK_THRESHOLD_BYTES
# While the log keeps old entries for a lagging follower, it may grow on disk to this many times its
# normal size limit.
PINNED_FACTOR: Final = 4
