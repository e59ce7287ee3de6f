"""Times SET and GET of a JSON document for ``interfaces.py``, with the clients on ``PYTHONPATH``.

Standard input has the ports, the documents and the rows to measure, as JSON. The output has the
median seconds of each row. A time includes encoding and decoding the document.
"""

import http.client
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

import redis

import kvstore.redis
from kvstore.client import KVStoreClient

HOST = "127.0.0.1"
KEY = "document"
CALLS_MIN = 5

Calls = tuple[Callable[[Any], object], Callable[[], Any]]  # SET and GET


def open_text(ports: Mapping[str, int]) -> Calls:
    sock = socket.create_connection((HOST, ports["node"]))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    replies = sock.makefile("rb")

    def call(line: str) -> Any:
        sock.sendall(f"{line}\n".encode())
        return _value_of(replies.readline())

    return lambda value: call(f"SET {KEY} {json.dumps(value)}"), lambda: call(f"GET {KEY}")


def open_http(ports: Mapping[str, int]) -> Calls:
    # This connects again by itself after a reply that closes the connection.
    connection = http.client.HTTPConnection(HOST, ports["http"])

    def call(*argv: str) -> Any:
        body = json.dumps(argv).encode()
        connection.request("POST", "/command", body, {"Content-Type": "application/json"})
        return _value_of(connection.getresponse().read())

    return lambda value: call("SET", KEY, json.dumps(value)), lambda: json.loads(call("GET", KEY))


def _value_of(line: bytes) -> Any:
    reply = json.loads(line)
    if reply["status"] != "OK":
        sys.exit(f"a request failed: {reply}")
    return reply.get("value")


def open_client(ports: Mapping[str, int]) -> Calls:
    client = KVStoreClient([f"{HOST}:{ports['node']}"])
    return lambda value: client.set(KEY, value), lambda: client.get(KEY)


def _calls_of(client: Any) -> Calls:
    return lambda value: client.set(KEY, json.dumps(value)), lambda: json.loads(client.get(KEY))


INTERFACES: Mapping[str, Callable[[Mapping[str, int]], Calls]] = {
    "text": open_text,
    "http": open_http,
    "client": open_client,
    "redis": lambda ports: _calls_of(kvstore.redis.Redis(host=HOST, port=ports["node"])),
    "proxy": lambda ports: _calls_of(redis.Redis(host=HOST, port=ports["proxy"])),
}


def measure(calls: Calls, command: str, document: Any, seconds: float) -> float:
    """Return the median seconds of the calls that fit into ``seconds``."""
    write, read = calls
    write(document)
    times_s: list[float] = []
    end_s = time.perf_counter() + seconds
    while (began_s := time.perf_counter()) < end_s or len(times_s) < CALLS_MIN:
        _ = write(document) if command == "SET" else read()
        times_s.append(time.perf_counter() - began_s)
    if read() != document:
        sys.exit("GET returned another document")
    return statistics.median(times_s)


if __name__ == "__main__":
    job = json.load(sys.stdin)
    medians_s = [
        measure(INTERFACES[name](job["ports"]), command, job["documents"][size], job["seconds"])
        for name, command, size in job["rows"]
    ]
    print(json.dumps(medians_s))
