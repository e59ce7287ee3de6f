"""kv-proxy: looks like one standalone Redis that never fails, to an application in any language.

    kv-proxy --endpoints a:6379,b:6379,c:6379      # the application uses redis://127.0.0.1

It holds no data, and drives ``kvstore/failover/`` on one asyncio event loop. docs/adr/0047 has the
reasons. It imports only the standard library and what ``packaging/client`` ships.

In reading order: ``client.py`` takes an application's requests from ``request_scanner.py``.
``upstream.py`` sends them to a node through ``node_socket.py``, and ``relay.py`` passes on the replies
that ``reply_scanner.py`` finds. ``watchdog.py`` looks after the connections in ``watch_list.py``.
``special_requests.py``, ``subscriptions.py`` and ``pops.py`` have what can't simply be passed on.
``server.py`` listens and stops, and ``shared.py`` has what all connections share.

With ``--pool``, clients borrow their connections to nodes: begin in ``pool.py``.
"""
