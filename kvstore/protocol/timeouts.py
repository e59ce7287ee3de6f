"""The times that a node, ``kv-proxy`` and ``kvstore.redis`` must agree on, and their order.

No setting changes one of them, except the two defaults. Whatever those are, a job is lost if an outage
hides the reply to its ONCE ACK for longer than BATCH_SESSION_TTL_S.
The job of a plain client has no time here: it returns when ``tcp-keepalive`` ends the connection.
``tests/kvstore/protocol/test_timeouts.py`` has the order of the times whose modules can't import each other.
"""

from __future__ import annotations

from typing import Final

# A batch session is dropped this long after its last command, and with it the undo record of its
# acknowledged pop. This is replicated behavior: another value needs a new cluster level.
BATCH_SESSION_TTL_S: Final = 600
REQUEUE_S_MAX: Final = BATCH_SESSION_TTL_S  # a client repeats ONCE NACK for as long as it can work
# How often the proxy renews the session of an element that has yet to reach its worker.
SESSION_RENEWAL_S: Final = BATCH_SESSION_TTL_S // 10

FAILOVER_TIMEOUT_S: Final = 30.0  # how long a client searches for a node by default

KEEPALIVE_S: Final = 300  # the default of ``tcp-keepalive``, as in Redis
STALL_S: Final = 60  # for a partial request to continue, or a reply to be read

# The client of a batch session has POP_TIMEOUT_S to send ONCE ACK, or to take more of the element.
# So the element is back by POP_RETURN_S, as the manual promises.
POP_RETURN_S: Final = 60
POP_TIMEOUT_S: Final = POP_RETURN_S - 5
CLIENT_CHECK_INTERVAL_S: Final = 1.0  # how often a node checks the timeouts of its clients
# How long a closing connection waits for a TCP acknowledgment: a round trip, the receiver's delay of
# up to 0.5 s (RFC 1122), and a retransmission.
FINAL_ACK_WAIT_S: Final = 2.0

# Linux retransmits after about 26 s, and then after 52 s. A worker that is back by then keeps its job.
assert POP_TIMEOUT_S > 52
assert POP_TIMEOUT_S + 2 * CLIENT_CHECK_INTERVAL_S + FINAL_ACK_WAIT_S < POP_RETURN_S
# A client that has to move to another node to acknowledge its element still finds it.
assert FAILOVER_TIMEOUT_S < POP_TIMEOUT_S
# The proxy may need a failover to learn that its ONCE ACK was applied, and another to renew the session.
assert FAILOVER_TIMEOUT_S + SESSION_RENEWAL_S + FAILOVER_TIMEOUT_S < BATCH_SESSION_TTL_S
