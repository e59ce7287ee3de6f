"""One process of a site: each of its threads increments counters.

    python benchmarks/clients/site_incrementer.py THREADS PERIOD_S PHASE_S CONNECTIONS KIND PREFIX HOST:PORT,...

``CONNECTIONS`` is ``own`` if each thread keeps one, or ``shared`` if all use one client and its pool.
``KIND`` is ``plain`` (for a proxy), ``sentinel`` or ``kvstore.redis``. The login is in
``KV_PASSWORD`` and ``KV_TLS_CA``. A thread calls once in each period, and does not make up for the
calls that it misses while it waits. The output is that of ``incrementer.py``.
"""

import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import redis
from redis.sentinel import Sentinel

import kvstore.redis
from benchmarks.clients.incrementer import SERVICE, reported


def connector(kind: str, addresses: str, threads: int, *, is_shared: bool) -> Callable[[], Any]:
    """Return what gives a thread its client, in the settings of the manual."""
    options: dict[str, Any] = {"password": os.environ["KV_PASSWORD"], "max_connections": threads}
    authority = os.environ["KV_TLS_CA"]
    if kind == "kvstore.redis":
        url = f"rediss://{addresses}"
        ours = kvstore.redis.Redis.from_url(url, ssl_ca_certs=authority, **options)
        return (lambda: ours) if is_shared else ours.client
    nodes = [(host, int(port)) for host, port in (a.split(":") for a in addresses.split(","))]
    if kind == "sentinel":
        # Otherwise redis-py would spend most of a failover on loading the system's certificates.
        os.environ["SSL_CERT_FILE"] = authority
        tls: dict[str, Any] = {"ssl": True, "ssl_ca_certs": authority}
        sentinel = Sentinel(nodes, sentinel_kwargs={**tls, "max_connections": threads}, **tls)
        # Only a pool asks the Sentinels again, so each thread has one.
        return partial(sentinel.master_for, SERVICE, **options)
    plain = redis.Redis(*nodes[0], socket_timeout=None, **options)
    return (lambda: plain) if is_shared else plain.client


def increment_periodically(client: Any, prefix: str, period_s: float, phase_s: float) -> None:
    for number in itertools.count():
        time.sleep((phase_s - time.monotonic()) % period_s)
        with reported(key := f"{prefix}:{number}"):
            client.incr(key)


def main() -> None:
    threads, period_s, phase_s = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
    connections, kind, prefix, addresses = sys.argv[4:]
    new_client = connector(kind, addresses, threads, is_shared=connections == "shared")
    for number in range(threads):
        own = new_client()
        own.ping()  # threads connect one after the other
        args = own, f"{prefix}:{number}", period_s, phase_s + period_s * number / threads
        threading.Thread(target=increment_periodically, args=args, daemon=True).start()
    threading.Event().wait()


if __name__ == "__main__":
    main()
