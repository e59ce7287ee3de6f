"""A load of SETs in client sessions, which redis-benchmark cannot send: each has a serial of its own.

Each connection has its own session, as each ``KVStoreClient`` has, and one request in flight.

    python -m benchmarks.harness.session_load --port 6379 --connections 50 --requests 100000
"""

from __future__ import annotations

import argparse
import json
import random
import selectors
import socket
import time

from benchmarks.harness.workload import LoadError, Sample, make_key, percentile
from kvstore.protocol.resp import encode_request

RECEIVE_BYTES = 4096


class Connection:
    """A connection with its session. Raises LoadError unless each request is done."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(encode_request([b"SESSION", b"OPEN"]))
        self._session = self._reply(b":")
        self._serial = 0
        self._sent_s = 0.0

    def _reply(self, beginning: bytes) -> bytes:
        reply = self.socket.recv(RECEIVE_BYTES)
        if not reply.startswith(beginning):
            raise LoadError(f"not done: {reply!r}")
        return reply[1:-2]

    def send(self, keys: int, value: bytes) -> None:
        self._serial += 1
        head = [b"SESSION", b"DO", self._session, *[b"%d" % self._serial] * 2]
        request = encode_request([*head, b"SET", make_key(random.randrange(keys)), value])
        self._sent_s = time.perf_counter()
        self.socket.sendall(request)

    def receive(self) -> float:
        """The latency of the request in seconds."""
        self._reply(b"+OK")
        return time.perf_counter() - self._sent_s


def run(port: int, connections: int, requests: int, keys: int, value: bytes) -> Sample:
    """Send this many requests."""
    latencies_s: list[float] = []
    with selectors.DefaultSelector() as selector:
        clients = [Connection(port) for _ in range(connections)]
        start_s = time.perf_counter()
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            client.send(keys, value)
        while len(latencies_s) < requests:
            for ready, _ in selector.select():
                latencies_s.append(ready.data.receive())
                if len(latencies_s) <= requests - connections:
                    ready.data.send(keys, value)
        took_s = time.perf_counter() - start_s
    for client in clients:
        client.socket.close()
    p50_ms, p99_ms = (percentile(latencies_s, share) * 1000 for share in (0.50, 0.99))
    return Sample(requests / took_s, p50_ms, p99_ms)


def main() -> None:
    parser = argparse.ArgumentParser(description="SETs in client sessions.")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--connections", type=int, default=50)
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value", default="x" * 16)
    args = parser.parse_args()
    sample = run(args.port, args.connections, args.requests, args.keys, args.value.encode())
    print(json.dumps(sample._asdict()))


if __name__ == "__main__":
    main()
