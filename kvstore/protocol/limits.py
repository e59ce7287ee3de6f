"""The limits that a node enforces, and that ``kvstore.redis`` and ``kv-proxy`` stay within.

They are part of the protocol: clients and nodes of different releases rely on them.
"""

from __future__ import annotations

from typing import Final

UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024  # the largest request before a login

# In a batch session (``kvstore/client_state/batch_session.py``), a client sends its requests in
# batches that it can retry safely. These limit the requests in one batch, and its retries.
SESSION_BATCH_REQUESTS_MAX: Final = 1000
SESSION_BATCH_ATTEMPTS_MAX: Final = 999
# A client adds no more requests to a batch once the batch has reached this size.
SESSION_BATCH_FULL_BYTES: Final = 1024 * 1024
# A node buffers a batch until its last request arrives, and refuses to buffer more than this. It is
# more than a client sends, because a node counts some overhead for each request.
SESSION_BATCH_BYTES_MAX: Final = 2 * SESSION_BATCH_FULL_BYTES
