"""A shop that writes through kv-proxy while nodes fail, with a library for Python.

    python shop.py redis-py default count PREFIX 127.0.0.1:6379

The settings are ``default``, or ``patient`` for those that docs/PROXY.md advises. The workloads:

- ``count`` increments a new key each time, so a key that holds 2 was incremented twice.
- ``pay`` sets a new key to "unpaid", and then to "paid" whether or not that has failed.
- ``publish`` publishes the name of a new key, which a subscriber then increments.
- ``enqueue``, in other languages, adds a job that increments a new key.

Each call is reported as in ``incrementer.py``, which has to lie beside this file. A SET is reported
as ``KEY=VALUE``. ``shop.mjs``, ``shop.php``, ``shop.rb`` and ``shop.go`` do the same, and
``library_defaults.py`` runs them all.
"""

import importlib
import itertools
import sys
import threading
import time
from typing import Any

import redis
from incrementer import reported  # type: ignore[import-not-found]

PAUSE_S = 0.1


def connect(library: str, settings: str, host: str, port: int) -> Any:
    """Return a client of this library. The libraries have no common type."""
    is_patient = settings == "patient"
    if library == "redis-py":
        return (
            redis.Redis(host, port, socket_timeout=None) if is_patient else redis.Redis(host, port)
        )
    glide = importlib.import_module("glide_sync")
    glide.Logger.set_logger_config(glide.LogLevel.OFF)  # it would log to standard output
    nodes = [glide.NodeAddress(host, port)]
    if is_patient:
        return glide.GlideClient.create(
            glide.GlideClientConfiguration(nodes, request_timeout=35_000)
        )
    return glide.GlideClient.create(glide.GlideClientConfiguration(nodes))


def count_messages(url: str, prefix: str, subscribed: threading.Event) -> None:
    """Increment the key that each message names. Report a broken subscription, and renew it."""
    # Unlike Redis(), a client from a URL does not hide a closed connection.
    client = redis.Redis.from_url(url, socket_timeout=None)
    while True:
        with reported(f"{prefix}:subscription"), client.pubsub() as subscription:  # type: ignore[no-untyped-call]
            subscription.subscribe(prefix)
            for message in subscription.listen():
                subscribed.set()
                if message["type"] == "message":
                    client.incr(message["data"])


def main() -> None:
    library, settings, workload, prefix, address = sys.argv[1:]
    host, port = address.split(":")
    client = connect(library, settings, host, int(port))
    if workload == "publish":
        subscribed = threading.Event()
        arguments = f"redis://{address}", prefix, subscribed
        threading.Thread(target=count_messages, args=arguments, daemon=True).start()
        subscribed.wait()
    for number in itertools.count():
        key = f"{prefix}:{number}"
        if workload == "pay":
            for state in ("unpaid", "paid"):
                with reported(f"{key}={state}"):
                    client.set(key, state)
        elif workload == "publish":
            with reported(key):
                client.publish(prefix, key)
        else:
            with reported(key):
                client.incr(key)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
