"""The limits that a node enforces, and that ``kvstore.redis`` and ``kv-proxy`` stay within.

They are part of the protocol: clients and nodes of different releases rely on them.
"""

from __future__ import annotations

from typing import Final

UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024  # the largest request before a login

# ``ONCE BATCH``: see kvstore/client_state/batch_session.py.
SESSION_BATCH_REQUESTS_MAX: Final = 1000
SESSION_BATCH_ATTEMPTS_MAX: Final = 999
# A client ends a batch with the request that reaches this size.
SESSION_BATCH_FULL_BYTES: Final = 1024 * 1024
# The most that a node buffers of a batch before its last request. This is above the client's limit
# because a node counts some overhead for each request.
SESSION_BATCH_BYTES_MAX: Final = 2 * SESSION_BATCH_FULL_BYTES
