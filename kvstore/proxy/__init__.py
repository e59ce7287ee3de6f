"""kv-proxy: looks like one standalone Redis that never fails, to an application in any language.

    kv-proxy --endpoints a:6379,b:6379,c:6379      # the application uses redis://127.0.0.1

**The problem.** An ordinary Redis library talks to one server. When that node fails, the
application gets errors, or retries and writes twice. ``kvstore.redis`` solves this for Python only,
and a port to every language would repeat the hardest code of the project.

**The design.** The proxy runs beside the application, holds no data, and drives
``kvstore/failover/`` on one asyncio event loop. That package sends requests in *batches*, which can
be retried on another node without executing a write twice. Read its docstring first.

Each connection of an application is a *client* (``ProxyClient``). Each client has an *upstream*
(``Upstream``), its own connection to a node. So users, databases, WATCH and blocking commands need
no emulation. Requests and replies are passed on undecoded. When a node fails, the upstream moves to
another node and resumes its batch, while the client's connection stays open (ADR 47).

Redis libraries rely on some behavior of a single Redis, which the proxy preserves (ADR 56). It
closes a subscriber only if no node can continue its messages, and the library subscribes again. If
a client disconnects with a write in flight, the *write barrier* holds back later requests until
that write is answered or cancelled. If it was executed, the copy that the library sends next is
refused. If the element of a blocking pop does not reach its client, the proxy puts it back.

A request that has to wait in the proxy keeps its place among the requests of other clients. For
example, a PUBLISH is held back until an earlier SUBSCRIBE has been sent to the node.

If there are many clients, they borrow their connections to nodes, so that far fewer connections have
to move after a failure (ADR 67). ``lending.py`` says when, and ``pool.py`` how.

**An example.** A PHP application sends INCR. Its ``ProxyClient`` finds the end of the request, and
its ``Upstream`` sends it to node A in a batch. A hangs. The watchdog sees that the upstream is
silent, and asks the failure detector, which finds that A has failed. The upstream connects to node
B, replays the application's AUTH and SELECT, and resumes the batch. B returns the saved reply if
the INCR was committed, and executes it otherwise. The application gets one reply on the same
socket, a little late.

In reading order:

- ``client.py`` reads an application's requests, which ``request_scanner.py`` splits.
- ``upstream.py`` sends them to a node through ``node_socket.py``.
- ``relay.py`` passes on the replies, which ``reply_scanner.py`` splits. ``long_output.py`` writes
  the long ones.
- ``watchdog.py`` is the one timer, which checks the connections in ``watch_list.py``.
- ``special_requests.py``, ``pushes.py`` and ``pops.py`` handle the requests that cannot
  simply be passed on. ``write_barrier.py`` orders the writes of clients that have left.
  ``sent_writes.py`` and ``abandoned_writes.py`` refuse the copies of those writes.
- ``arrival_order.py`` orders the requests of different clients, by the keys that
  ``request_keys.py`` finds.
- ``server.py`` listens and stops, and ``shared.py`` has the state that all connections share.

The proxy imports only the standard library and the modules that ``packaging/client`` ships.
"""
