"""The limits that a node enforces, and that ``kvstore.redis`` and ``kv-proxy`` stay within.

They are part of the protocol: clients and nodes of different releases rely on them.
"""

from typing import Final

UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024  # the largest request before a login
# Redis' default proto-max-bulk-len. A client that announces a longer string is taken to be broken.
BULK_BYTES_MAX: Final = 512 * 1024 * 1024

# A client that uses ``ONCE BATCH`` sends its requests in batches that it can retry safely
# (``kvstore/node/client_state/batch_session.py``). These are the most requests in one batch, and the
# most attempts to send one batch.
SESSION_BATCH_REQUESTS_MAX: Final = 1000
SESSION_BATCH_ATTEMPTS_MAX: Final = 999
# A client adds no more requests to a batch once the batch has reached this size.
SESSION_BATCH_FULL_BYTES: Final = 1024 * 1024
# The most bytes that a node buffers for one incomplete batch. It is more than
# SESSION_BATCH_FULL_BYTES, because the size that a node computes includes some overhead for each
# request.
SESSION_BATCH_BYTES_MAX: Final = 2 * SESSION_BATCH_FULL_BYTES
# A request up to this size is never refused because a node lacks the memory to receive it.
SMALL_REQUEST_BYTES: Final = 4 * 1024 * 1024
# In the check for that memory, each argument counts this much more than its length, because it
# becomes an object of its own.
_ARGUMENT_OVERHEAD_BYTES: Final = 32
# The memory of a parsed argument beyond its length: its object, and its place in a list.
PARSED_ARGUMENT_BYTES: Final = 48


def compute_room_bytes(room_bytes: int, arguments_count: int) -> int:
    """Return how large a request with this many arguments may be, if the node has this room."""
    return max(room_bytes - _ARGUMENT_OVERHEAD_BYTES * arguments_count, SMALL_REQUEST_BYTES)
