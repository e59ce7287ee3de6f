"""A load of SETs in client sessions, which redis-benchmark cannot send: each has a serial of its own.

There is a session for each connection, with one request in flight.
"""

import random
from contextlib import ExitStack

from benchmarks.harness.exchange_load import Steps, connect, run_exchanges
from benchmarks.harness.workload import Sample, make_key


def set_in_sessions(port: int, connections: int, requests: int, keys: int, value: bytes) -> Sample:
    """Send this many requests. Raises LoadError unless each one is done."""
    idle: list[tuple[bytes, int]] = []  # sessions, each with its next serial

    def open_session() -> Steps:
        (session,) = yield [[b"SESSION", b"OPEN"]]
        idle.append((b"%d" % session, 1))

    def write() -> Steps:
        session, serial = idle.pop()
        head = [b"SESSION", b"DO", session, *[b"%d" % serial] * 2]
        yield [[*head, b"SET", make_key(random.randrange(keys)), value]]
        idle.append((session, serial + 1))

    with ExitStack() as stack:
        sockets = connect(stack, port, connections)
        run_exchanges(sockets, open_session, connections)
        return run_exchanges(sockets, write, requests)
