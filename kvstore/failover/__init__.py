"""A client's failover, without I/O.

It has two drivers, ``kvstore.redis`` and ``kvstore.proxy``, and needs only the standard library.

In reading order: ``session.py`` cuts requests into batches, ``connection_state.py`` records what to
restore, and ``nodes.py`` chooses a node. ``link.py`` waits for a node's replies. It asks
``detector.py`` whether the node has failed, ``delays.py`` says how long that takes, and ``silence.py`` tells
a slow request from a dead connection.
``connection.py`` searches for the next node, in the order of ``handshakes.py``, until ``outage.py`` says
to give up. ``discovery.py`` keeps the list of nodes current. ``tls_sessions.py`` is for both drivers.
``tickets.py`` lets a subscriber continue after a planned stop.

Whatever waits is a coroutine over a few ``_io_`` methods, which the driver supplies. With blocking
I/O it never suspends, and needs no event loop.
"""
