"""Serves the connections of the client port, from accept to close.

A node must serve thousands of connections, and some commands have to wait or take long. Running
every request on a thread is too slow in Python, because waking the thread costs more than a GET.
Running every request on an event loop would let one slow command stall all clients, and Raft too.

So each connection has both (docs/adr/0018). It gets a thread, ``client-N``, which sleeps whenever
it can. Meanwhile the event loop (thread ``raft-loop``) reads the socket, and answers every request
that can't block. It collects the requests of many clients into a *batch*, in which writes share one
proposal and reads share one read barrier. It wakes a client's thread only for slow work. At any
time, exactly one of the two owns a connection's requests (``connection_states.py``).

For example, ``listener.py`` accepts a client and creates its ``ClientConnection``. The client sends
``SET k v``. ``reader.py`` receives that on the event loop, and adds it to the batch.
After the commit, the event loop sends the reply. Then the client sends ``KEYS *``, which may be
slow. The event loop stops reading that socket and wakes the client's thread, which submits the
request, builds the long reply, and hands the socket back.

``kvstore/node/execution/routing.py`` decides which of the two runs a request.
"""
