"""The timeouts that a node, ``kv-proxy`` and ``kvstore.redis`` must agree on, and how they relate.

Only FAILOVER_TIMEOUT_S and KEEPALIVE_S can be changed by settings.

Most of these timeouts protect a *job*: an element that a worker has popped with a blocking command.
A client with a batch session confirms its job with ONCE ACK. Whatever the settings are, the job is
lost if an outage hides the reply to that ACK for longer than BATCH_SESSION_TTL_S. The job of an
ordinary Redis client has no timeout here. It is put back when ``tcp-keepalive`` ends the
connection.

The assertions below check the order of these timeouts. ``tests/kvstore/protocol/test_timeouts.py``
checks it for timeouts in modules that can't import each other.
"""

from __future__ import annotations

from typing import Final

# A batch session is dropped this long after its last command, and with it the undo record of its
# acknowledged pop. This is replicated behavior: another value needs a new cluster level.
BATCH_SESSION_TTL_S: Final = 600
# A client retries ONCE NACK for this long. After that, the session and its undo record are gone.
REQUEUE_S_MAX: Final = BATCH_SESSION_TTL_S
# How often the proxy renews a batch session while its popped element has not reached the worker.
SESSION_RENEWAL_S: Final = BATCH_SESSION_TTL_S // 10

FAILOVER_TIMEOUT_S: Final = 30.0  # how long a client searches for a node by default

KEEPALIVE_S: Final = 300  # the default of ``tcp-keepalive``, as in Redis
# How long a client may stall in the middle of sending a request or reading a reply.
STALL_S: Final = 60

# The manual promises that a lost worker's popped element is back in its queue within POP_RETURN_S.
# To keep that promise, the client of a batch session has POP_TIMEOUT_S to send ONCE ACK, or to read
# more of a large element.
POP_RETURN_S: Final = 60
POP_TIMEOUT_S: Final = POP_RETURN_S - 5
CLIENT_CHECK_INTERVAL_S: Final = 1.0  # how often a node checks the timeouts of its clients
# How long a closing connection waits for a TCP acknowledgment. This covers a round trip, a delayed
# ACK of up to 0.5 s (RFC 1122), and a retransmission.
FINAL_ACK_WAIT_S: Final = 2.0

# Linux retransmits after about 26 s, and again after 52 s. A worker that is reachable again by then
# keeps its popped element.
assert POP_TIMEOUT_S > 52
assert POP_TIMEOUT_S + 2 * CLIENT_CHECK_INTERVAL_S + FINAL_ACK_WAIT_S < POP_RETURN_S
# A client that must fail over before it can acknowledge its element is still in time.
assert FAILOVER_TIMEOUT_S < POP_TIMEOUT_S
# A batch session must outlast two failovers of the proxy: one to learn that its ONCE ACK was
# applied, and one to renew the session.
assert FAILOVER_TIMEOUT_S + SESSION_RENEWAL_S + FAILOVER_TIMEOUT_S < BATCH_SESSION_TTL_S
