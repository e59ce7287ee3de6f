"""Executes a client's requests, from admission to the encoded reply.

A command can arrive alone, in a pipeline, in a transaction or over HTTP, and at the primary or at a
secondary. Permissions, limits and statistics must work alike in all these cases, so all of them
share the code in this package (docs/adr/0026).

The unit of work is a *request*: commands of one client that execute together. Each request costs a
round trip between nodes, so a pipeline is split into as few requests as its order allows. A request
passes these modules:

1. ``routing.py`` decides whether the event loop or the client's own thread builds it.
2. ``admission.py`` rejects the commands that may not run now.
3. ``pipeline.py`` groups the commands into a ``Request``.
4. ``batch.py`` queues it with other clients' requests, and retries it as ``retries.py`` says.
5. ``engine.py`` makes an *attempt*: it proposes writes to the log, or waits for a read barrier and
   then reads. A read barrier confirms that this node has applied every committed write.
6. ``request_stats.py`` counts the commands, and ``reply_encoding.py`` encodes the replies.

Steps 4 and 5 always begin on the event loop, which must never block, and continue in callbacks. A
client's thread takes the commands that may be slow (``executor.py``). It submits each request to
the loop and waits (``runner.py``). A *local command*, such as PING or CLIENT LIST, does not touch
the store. It needs no attempt, and runs a handler in ``kvstore/node/server_commands/``.

For example, a client sends ``SET a 1``, ``GET a`` and ``INCR n`` together. They become one request
and one proposal, in which the GET is logged between the two writes. When the entry has been
applied, the event loop sends all three replies. The client's thread sleeps throughout.
"""
