"""The timeouts that a node, ``kv-proxy`` and ``kvstore.redis`` must agree on, and how they relate.

Only FAILOVER_TIMEOUT_S and KEEPALIVE_S can be changed by settings.

Most of these timeouts keep a blocking pop, such as BLPOP, from losing its element. For ``kv-proxy``
and ``kvstore.redis``, a pop works like this:

1. The client pops an element. The cluster keeps a copy in the client's *batch session*, the record
   that makes the client's retries safe.
2. The client confirms that it has the element, with the command ONCE ACK. If it does not, the
   cluster requeues the element.
3. The client uses the element only after it gets the reply to that ACK.

One case can still lose an element. The cluster applies the ACK, but an outage keeps the reply from
the client until its session has expired (BATCH_SESSION_TTL_S).

No timeout here applies to ordinary Redis clients. If an element does not reach such a client, the
node requeues it when ``tcp-keepalive`` ends the connection.

The assertions below check the order of these timeouts. ``tests/kvstore/protocol/test_timeouts.py``
checks it for timeouts in modules that can't import each other.
"""

from typing import Final

# The cluster drops a client's session this long after the client's last command. From then on, the
# client can neither retry its earlier requests safely, nor requeue the element that it last popped.
#
# All nodes must use the same value. Changing it needs a new feature level in
# ``kvstore/version.py``.
BATCH_SESSION_TTL_S: Final = 600
# How long a client keeps trying to put a popped element back into its queue. Trying longer is
# useless: the cluster's copy of the element expires with the client's session.
REQUEUE_S_MAX: Final = BATCH_SESSION_TTL_S
# How often the proxy renews a session while it is still delivering a popped element. If the
# delivery fails, the proxy needs that session to requeue the element.
SESSION_RENEWAL_S: Final = BATCH_SESSION_TTL_S // 10

FAILOVER_TIMEOUT_S: Final = 30.0  # how long a client searches for a node by default

KEEPALIVE_S: Final = 300  # the default of ``tcp-keepalive``, as in Redis
# How long a client may stall in the middle of sending a request or reading a reply.
STALL_S: Final = 60

# The manual promises that if a client dies during a blocking pop, the element is back in its queue
# within this time.
#
# To keep that promise, a node requeues the element if the client has not confirmed it within
# POP_TIMEOUT_S. For a large element, that timeout restarts whenever the client reads more of it.
POP_RETURN_S: Final = 60
POP_TIMEOUT_S: Final = POP_RETURN_S - 5
CLIENT_CHECK_INTERVAL_S: Final = 1.0  # how often a node checks the timeouts of its clients
# How long a closing connection waits for the client's host to acknowledge the last reply over TCP.
# This covers a round trip, a delayed ACK of up to 0.5 s (RFC 1122), and a retransmission.
FINAL_ACK_WAIT_S: Final = 2.0

# During a network outage, Linux retransmits the reply to a BLPOP after about 26 s, and again after
# 52 s. The second attempt may still reach the client, so don't put the element back before it.
assert POP_TIMEOUT_S > 52
assert POP_TIMEOUT_S + 2 * CLIENT_CHECK_INTERVAL_S + FINAL_ACK_WAIT_S < POP_RETURN_S
# A node may fail right after a client's blocking pop. The client needs time to find another node
# and confirm the pop there, before the cluster puts the element back.
assert FAILOVER_TIMEOUT_S < POP_TIMEOUT_S
# The proxy can undo a blocking pop only while its session exists, so it must renew the session in
# time. In the worst case, three delays come first: a failover while it confirms the pop, the
# renewal interval, and another failover.
assert FAILOVER_TIMEOUT_S + SESSION_RENEWAL_S + FAILOVER_TIMEOUT_S < BATCH_SESSION_TTL_S
