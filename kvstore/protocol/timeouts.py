"""The timeouts that a node, ``kv-proxy`` and ``kvstore.redis`` must agree on, and how they relate.

Only FAILOVER_TIMEOUT_S and KEEPALIVE_S can be changed by settings.

Most of these timeouts protect a *job*: an element that a worker has popped with a blocking command.
``kv-proxy`` and ``kvstore.redis`` send their requests in a *batch session*, which makes retries
safe, and confirm each job with ONCE ACK. They use the job only once that ACK is answered. So the
job is lost if the ACK is applied, but an outage keeps the client from learning that before its
session expires (BATCH_SESSION_TTL_S).

The job of an ordinary Redis client has no timeout here. If it does not reach the client, it is put
back when ``tcp-keepalive`` ends the connection.

The assertions below check the order of these timeouts. ``tests/kvstore/protocol/test_timeouts.py``
checks it for timeouts in modules that can't import each other.
"""

from __future__ import annotations

from typing import Final

# A batch session, which lets a client retry its requests safely, is dropped this long after its
# last command. After that, the element that the client last popped can't be put back. All nodes
# must drop a session at the same log entry, so another value needs a new cluster level.
BATCH_SESSION_TTL_S: Final = 600
# How long a client retries ONCE NACK, which puts a popped element back into its queue. After this
# time the cluster has dropped the client's session, and with it the copy of the element.
REQUEUE_S_MAX: Final = BATCH_SESSION_TTL_S
# While a popped element is still on its way to a worker, the proxy renews the session that popped
# it this often. The element can be put back only while that session exists.
SESSION_RENEWAL_S: Final = BATCH_SESSION_TTL_S // 10

FAILOVER_TIMEOUT_S: Final = 30.0  # how long a client searches for a node by default

KEEPALIVE_S: Final = 300  # the default of ``tcp-keepalive``, as in Redis
# How long a client may stall in the middle of sending a request or reading a reply.
STALL_S: Final = 60

# The manual promises that if a worker is lost, the element that it popped is back in its queue
# within POP_RETURN_S. So a client that acknowledges its pops (with ONCE ACK) must do so within
# POP_TIMEOUT_S. While it receives a large element, it must read more of it within that time.
POP_RETURN_S: Final = 60
POP_TIMEOUT_S: Final = POP_RETURN_S - 5
CLIENT_CHECK_INTERVAL_S: Final = 1.0  # how often a node checks the timeouts of its clients
# How long a closing connection waits for the client's host to acknowledge the last reply over TCP.
# This covers a round trip, a delayed ACK of up to 0.5 s (RFC 1122), and a retransmission.
FINAL_ACK_WAIT_S: Final = 2.0

# During a network outage, Linux retransmits a reply after about 26 s, and again after 52 s. Wait
# for the latter, so that a worker that is reachable again by then keeps its popped element.
assert POP_TIMEOUT_S > 52
assert POP_TIMEOUT_S + 2 * CLIENT_CHECK_INTERVAL_S + FINAL_ACK_WAIT_S < POP_RETURN_S
# A client must have time to fail over to another node, and acknowledge its popped element there.
assert FAILOVER_TIMEOUT_S < POP_TIMEOUT_S
# The proxy's session must not expire between a pop and the session's first renewal. In the worst
# case the proxy fails over while it acknowledges the pop, waits until the renewal is due, and then
# fails over again.
assert FAILOVER_TIMEOUT_S + SESSION_RENEWAL_S + FAILOVER_TIMEOUT_S < BATCH_SESSION_TTL_S
