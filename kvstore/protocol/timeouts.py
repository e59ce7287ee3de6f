"""The timeouts that a node, ``kv-proxy`` and ``kvstore.redis`` must agree on, and how they relate.

Only FAILOVER_TIMEOUT_S and KEEPALIVE_S can be changed by settings.

Most of these timeouts protect a *job*: an element that a worker has popped with a blocking command.
``kv-proxy`` and ``kvstore.redis`` send their requests in a *batch session*, which makes retries
safe. The cluster keeps a copy of a job until such a client confirms it with ONCE ACK. The client
uses the job only after it gets the reply to that ACK.

One case can still lose a job. The cluster applies the ACK, but an outage keeps the reply from the
client until its session has expired (BATCH_SESSION_TTL_S).

The job of an ordinary Redis client has no timeout here. If it does not reach the client, it is put
back when ``tcp-keepalive`` ends the connection.

The assertions below check the order of these timeouts. ``tests/kvstore/protocol/test_timeouts.py``
checks it for timeouts in modules that can't import each other.
"""

from __future__ import annotations

from typing import Final

# A batch session, which lets a client retry its requests safely, is dropped this long after its
# last command. The session has a copy of the element that the client last popped, so that element
# can't be requeued later. All nodes must use the same value, so a change must be tied to a new
# cluster level (``kvstore/version.py``).
BATCH_SESSION_TTL_S: Final = 600
# How long a client retries ONCE NACK, which puts a popped element back into its queue. After this
# time the cluster has dropped the client's session, and with it the copy of the element.
REQUEUE_S_MAX: Final = BATCH_SESSION_TTL_S
# How often the proxy renews a session while an element that the session has popped is still on its
# way to a worker. If the session expired, the element could not be requeued.
SESSION_RENEWAL_S: Final = BATCH_SESSION_TTL_S // 10

FAILOVER_TIMEOUT_S: Final = 30.0  # how long a client searches for a node by default

KEEPALIVE_S: Final = 300  # the default of ``tcp-keepalive``, as in Redis
# How long a client may stall in the middle of sending a request or reading a reply.
STALL_S: Final = 60

# The manual promises that if a worker is lost, the element that it popped is back in its queue
# within POP_RETURN_S. To keep that promise, a node waits only POP_TIMEOUT_S for a client's ONCE
# ACK, and then requeues the element. For a large element, the timeout restarts whenever the client
# reads more of it.
POP_RETURN_S: Final = 60
POP_TIMEOUT_S: Final = POP_RETURN_S - 5
CLIENT_CHECK_INTERVAL_S: Final = 1.0  # how often a node checks the timeouts of its clients
# How long a closing connection waits for the client's host to acknowledge the last reply over TCP.
# This covers a round trip, a delayed ACK of up to 0.5 s (RFC 1122), and a retransmission.
FINAL_ACK_WAIT_S: Final = 2.0

# During a network outage, Linux retransmits a reply after about 26 s, and again after 52 s. Don't
# requeue a popped element before that second attempt, which may still deliver it to the worker.
assert POP_TIMEOUT_S > 52
assert POP_TIMEOUT_S + 2 * CLIENT_CHECK_INTERVAL_S + FINAL_ACK_WAIT_S < POP_RETURN_S
# If a client's node fails right after a pop, the client must find another node and send ONCE ACK
# before the element is requeued.
assert FAILOVER_TIMEOUT_S < POP_TIMEOUT_S
# After a blocking pop, the proxy must renew its batch session before the session expires, or the
# element could not be requeued. In the worst case, the first renewal comes after three delays: a
# failover during ONCE ACK, the renewal interval, and another failover.
assert FAILOVER_TIMEOUT_S + SESSION_RENEWAL_S + FAILOVER_TIMEOUT_S < BATCH_SESSION_TTL_S
