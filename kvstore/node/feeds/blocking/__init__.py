"""Blocking commands: blocked clients, their wait queues, and acknowledgment of pops.

The problem. Queue workers spend their lives in BRPOP and similar commands. They should keep waiting
through a failover. And a popped element should not be lost if its client disconnects during the
commit, before the reply can be sent.

The design. Blocked clients are not part of the replicated state. Only a client's own node knows
that the client is blocked, and keeps it in a FIFO *wait queue* for each of its keys. When a key
gets an element, the node proposes a pop on behalf of the client that has waited longest. The pop
never blocks when it is applied. If a client of another node was faster, the pop finds nothing, and
the client keeps its position. So a failover unblocks nobody.

A client must not time out while an element exists that its node has not applied yet. So the node
first *catches up*: a read barrier shows that it has applied every write from before the command
arrived.

A popped element stays in the replicated state, as a *delivery*, until the reply has reached the
client. If the client or its node is gone before that, the element is *requeued*: it goes back to
where it was.

An example. A worker sends ``BRPOP jobs 0`` to node 2, and the list is empty.

1. Node 2 catches up, checks the list again, and puts the worker into the wait queue of ``jobs``.
2. A producer sends ``LPUSH jobs a`` to node 1. Node 2 applies that entry, and sees that a key with
   a wait queue has changed.
3. Node 2 proposes ``DELIVER name BRPOP jobs 0``. Every node pops ``a``, and records under ``name``
   how to put it back.
4. Node 2 sends the reply. Once that has reached the worker, it proposes ``DELIVERED name``, which
   drops the record. Had the worker disconnected before the reply, node 2 would propose
   ``REQUEUE name`` instead. Had node 2 died, the primary would.

``kvstore/node/feeds/blocking/blocked_clients.py`` has the rules for steps 1 to 3, and
``kvstore/node/feeds/blocking/pop_acks.py`` those for step 4. ADR 20
(``docs/adr/0020-blocked-clients.md``) has the reasons and the costs.
"""
