"""The limits that depend on each other: those of one step of the event loop, and of one append.

Each group is derived from its first limit. A limit that only one module needs is defined there.
"""

from __future__ import annotations

from typing import Final

# ---- One step of the event loop, during which it serves nobody else ------------------------------

# A step yields after this long, and waits no longer for the state machine's lock. If applying an
# entry lasts longer, another thread takes over the loop.
STEP_S_MAX: Final = 0.05
SLOW_STEP_S: Final = 2 * STEP_S_MAX  # is logged, as etcd logs an apply that takes as long

# The short commands that a step receives from one client, or applies.
STEP_BYTES_MAX: Final = 64 * 1024
# Commands share an entry up to this size, so that one step can apply it with the entries around it.
SHARED_ENTRY_BYTES_MAX: Final = STEP_BYTES_MAX * 3 // 4
# A single request or entry. Most of this size are one long value or a chunk, and copying those
# takes less time than waking another thread.
STEP_ITEM_BYTES_MAX: Final = 8 * STEP_BYTES_MAX

# ---- One append, behind which a heartbeat may have to wait ---------------------------------------

# The entries of one message or of one read from the disk, unless a single entry is larger. The
# limit of forwarded writes and of the application's messages too, as they share the link.
APPEND_BYTES_MAX: Final = 1024 * 1024
# A longer command is logged in chunks (raft/requests/chunked_writes.py). The margin is for a key.
CHUNK_THRESHOLD_BYTES: Final = APPEND_BYTES_MAX + 4 * 1024
# On a link of 10 Mbit/s, other writes wait 0.2 s for a chunk.
LOG_CHUNK_BYTES: Final = APPEND_BYTES_MAX // 4
# The appends in flight to a follower whose answer is late.
PIPELINED_BYTES_MAX: Final = 8 * APPEND_BYTES_MAX
# The newest entries stay in memory, so that what is in flight can be sent again without the disk.
WINDOW_BYTES_MAX: Final = 2 * PIPELINED_BYTES_MAX
# The application's messages that are queued for a slow peer. More are dropped.
APP_MESSAGES_BYTES_MAX: Final = 16 * APPEND_BYTES_MAX

assert LOG_CHUNK_BYTES < STEP_ITEM_BYTES_MAX < CHUNK_THRESHOLD_BYTES  # the loop applies chunks
PINNED_FACTOR: Final = (
    4  # for a follower that lags, the log on disk may grow to this many times its size
)
