"""A client's failover, without I/O.

**The problem.** When a Redis client loses its connection, it cannot know whether its last write was
applied. If it sends the write again, it may write twice. It also loses the connection's state: the
login, the database, WATCH and an open MULTI. And a node that hangs looks just like a slow request.

**The design.** The client wraps its requests in the ``ONCE`` protocol
(``kvstore/node/client_state/batch_session.py`` has the node's side). It sends them in numbered *batches*
that belong to a *session*, and keeps each request until it has read the reply. After a failure it
connects to another node, restores the connection's state, and sends the unanswered requests again
with ONCE RESUME. The cluster first commits a *fence*, which keeps the earlier attempt from
executing later. Then it replays the replies of the requests that were executed, and executes the
rest. So each write takes effect once (ADR 38).

A request has no timeout of its own. A connection that hears nothing asks the node's failure
*detector*, which all connections of the process share. That inquiry is called a *question*. The
detector probes the node on a separate connection, and so tells a slow request from a dead
connection or a failed node. Its finding that a node has failed is a *verdict*, and makes the
connections *move* to another node. An earlier and less certain finding is a *suspicion*, which
moves only the connections that can lose nothing by moving (ADR 53 and 63).

This package makes all these decisions, but does no I/O, and needs only the standard library. It has
three *drivers*: ``kvstore.client``, ``kvstore.redis`` and ``kvstore.proxy``. Code that has to wait
is a coroutine that calls a few ``_io_`` methods, which the driver supplies. With blocking I/O such
a coroutine never suspends, so it needs no event loop (ADR 47).

**An example.** An application sends INCR, which goes to node A as batch 7 of its session. A commits
the write, and hangs before it replies. The connection asks the detector, whose probe gets no answer
either, so the detector tells the connection to leave A. The connection logs in at node B, selects
its database, and sends ONCE RESUME for batch 7 with the same INCR. B finds that the INCR was
executed, and returns the saved reply. The application notices only a pause.

In reading order:

- ``session.py`` cuts requests into batches, and ``commands.py`` classifies them.
- ``connection_state.py`` and ``sent_scripts.py`` record what to restore on the next node.
- ``nodes.py`` chooses a node, and ``discovery.py`` keeps the list of nodes current.
- ``link.py`` waits for a node's replies. It asks ``detector.py`` whether the node has failed.
  ``delays.py`` adapts the timeouts, and ``silence.py`` tells a slow request from a dead connection.
- ``connection.py`` searches for the next node. ``handshakes.py`` limits how many connections do so
  at once, and ``outage.py`` counts the failures and the time of that search.
- ``subscriptions.py`` lets a subscriber continue on the next node without missing a message.
  ``tracking.py`` does the same for a client-side cache.
- ``blocking.py`` runs the coroutines and the detector for the drivers with blocking I/O.
- ``tls_sessions.py`` lets both drivers resume TLS sessions.
"""
