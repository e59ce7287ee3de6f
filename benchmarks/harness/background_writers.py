"""Clients that write while something else is measured. They run in a process of their own.

    python -m benchmarks.harness.background_writers open-loop --port 6379 --keys 1000000
    python -m benchmarks.harness.background_writers closed-loop --nodes 127.0.0.1:6379,127.0.0.1:6380 --keys 1000000

``open-loop``: a SET is due at a fixed rate, whether earlier ones are answered or not. A pool of
connections sends them, one at a time on each. If no connection is free the SET waits, and its
latency counts from the time when it was due. So a pause of the server slows every request that
was due in it, not only the one that was in flight ("coordinated omission").

``closed-loop``: each of a few ``KVStoreClient`` writes again as soon as it has its answer.

They write until their standard input ends, and then report every write on standard output. Times
are those of the monotonic clock, which all processes of a Linux host share. If nodes on the same
machine keep this program from a core, that counts as latency.
"""

from __future__ import annotations

import argparse
import json
import random
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from types import TracebackType
from typing import NamedTuple, Self

from benchmarks.harness.systems import HOST, ROOT
from benchmarks.harness.workload import KEY_DIGITS, LoadError
from kvstore.client import KVStoreClient
from kvstore.errors import KVError

KEY_PREFIX = "key:"  # 16 bytes with its digits
VALUE_BYTES = 64
RATE = 500  # writes per second of the open loop; near the limit, latency would measure the backlog
CONNECTIONS = 8
CLIENTS = 4  # of the closed loop
RECEIVE_BYTES = 64 * 1024
GOOD_REPLY = b"+OK\r\n"
# Longer than an election. A server that does not answer for this long is broken, not slow.
SILENCE_S_MAX = 30.0


def make_key(number: int) -> str:
    """Return the 16-byte key with this number."""
    return f"{KEY_PREFIX}{number:0{KEY_DIGITS}}"


def make_value(number: int) -> str:
    """A value of 64 bytes with the number of its write."""
    return f"{number:0{VALUE_BYTES}}"


class Write(NamedTuple):
    """A write of the open loop that was answered with OK."""

    due_s: float
    latency_s: float  # from the time when it was due


class ClosedLoopResult(NamedTuple):
    """The answers that the clients of the closed loop got."""

    answered_s: list[list[float]]  # by client: when each of its writes was answered with OK
    errors: list[str]


# ---- Running the writers as a subprocess ---------------------------------------------------------


class _WriterProcess:
    """This module as a subprocess, which exits with the ``with`` block or by ``_finish``."""

    def __init__(self, *argv: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.harness.background_writers", *argv],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Ctrl-C is for the benchmark, which then stops this process.
            start_new_session=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._process.kill()  # if it has not exited yet
        self._process.communicate()

    def _finish(self) -> bytes:
        """Stop the process and return its output. If it failed, its error is on stderr."""
        output, _ = self._process.communicate()
        if self._process.returncode:
            raise LoadError("the background writers failed")
        return output


class OpenLoop(_WriterProcess):
    """``with OpenLoop(port, keys) as load``: ``RATE`` SETs per second of ``keys`` keys."""

    def __init__(self, port: int, keys: int) -> None:
        super().__init__("open-loop", f"--port={port}", f"--keys={keys}")

    def finish(self) -> list[Write]:
        """All writes from the beginning to now. Raises LoadError if one failed."""
        return [Write(*pair) for pair in json.loads(self._finish())]


class ClosedLoop(_WriterProcess):
    """``with ClosedLoop(nodes, keys) as load``: clients that follow the primary."""

    def __init__(self, nodes: Sequence[str], keys: int) -> None:
        super().__init__("closed-loop", f"--nodes={','.join(nodes)}", f"--keys={keys}")

    def finish(self) -> ClosedLoopResult:
        """The answers from the beginning to now."""
        return ClosedLoopResult(*json.loads(self._finish()))


# ---- The open loop -------------------------------------------------------------------------------


class _Connection:
    """A connection with at most one SET in flight."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._due_s = 0.0
        self._received = b""

    def send(self, request: bytes, due_s: float) -> None:
        self._due_s = due_s
        self._received = b""
        self.socket.sendall(request)

    def receive(self) -> Write | None:
        """Read what has arrived; the write, if it is answered. Raises LoadError for an error."""
        data = self.socket.recv(RECEIVE_BYTES)
        if not data:
            raise LoadError("the server closed the connection")
        self._received += data
        if not GOOD_REPLY.startswith(self._received):
            raise LoadError(f"not stored: {self._received[:200]!r}")
        if len(self._received) < len(GOOD_REPLY):
            return None
        return Write(self._due_s, time.monotonic() - self._due_s)


def _request(keys: int) -> bytes:
    number = random.randrange(keys)
    name, stored = make_key(number).encode(), make_value(number).encode()
    return b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(name), name, len(stored), stored)


def run_open_loop(port: int, keys: int) -> list[Write]:
    """Write until standard input ends. Then finish the writes that were due by that time."""
    # Not epoll: its shortest timeout is a millisecond, and two requests are due in that time.
    selector = selectors.SelectSelector()
    selector.register(sys.stdin, selectors.EVENT_READ)
    idle = deque(_Connection(port) for _ in range(CONNECTIONS))
    for connection in idle:
        selector.register(connection.socket, selectors.EVENT_READ, connection)
    waiting: deque[float] = deque()  # the times when they were due
    writes: list[Write] = []
    begin_s = time.monotonic()
    count = 0
    stopping = False
    while not stopping or waiting or len(idle) < CONNECTIONS:
        now_s = time.monotonic()
        while not stopping and (due_s := begin_s + count / RATE) <= now_s:
            waiting.append(due_s)
            count += 1
        while waiting and idle:
            idle.popleft().send(_request(keys), waiting.popleft())
        timeout_s = SILENCE_S_MAX if stopping else max(0.0, begin_s + count / RATE - now_s)
        ready = selector.select(timeout_s)
        for found, _ in ready:
            if found.fileobj is sys.stdin:
                stopping = True
                selector.unregister(sys.stdin)
            elif write := found.data.receive():
                writes.append(write)
                idle.append(found.data)
        if waiting and now_s - waiting[0] > SILENCE_S_MAX:
            raise LoadError(f"no answer for {SILENCE_S_MAX:.0f} s")
        if stopping and not ready and not waiting and len(idle) < CONNECTIONS:
            raise LoadError("the last requests were not answered")
    return writes


# ---- The closed loop -----------------------------------------------------------------------------


class _Client(threading.Thread):
    """A thread that writes in a loop until ``stop`` is set."""

    def __init__(self, nodes: str, keys: int, number: int, stop: threading.Event) -> None:
        super().__init__(name=f"writer-{number}", daemon=True)
        self._nodes = nodes
        self._keys = keys
        self._stop_asked = stop
        self.answered_s: list[float] = []
        self.errors: list[str] = []

    def run(self) -> None:
        with KVStoreClient(self._nodes) as client:
            while not self._stop_asked.is_set():
                number = random.randrange(self._keys)
                try:
                    client.set(make_key(number), make_value(number))
                    self.answered_s.append(time.monotonic())
                except KVError as error:
                    self.errors.append(f"{self.name}: {error!r}")


def run_closed_loop(nodes: str, keys: int) -> ClosedLoopResult:
    """Write until standard input ends."""
    stop = threading.Event()
    clients = [_Client(nodes, keys, number, stop) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    sys.stdin.read()
    stop.set()
    for client in clients:
        client.join()
    errors = [error for client in clients for error in client.errors]
    return ClosedLoopResult([client.answered_s for client in clients], errors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    kinds = parser.add_subparsers(dest="kind", required=True)
    by_rate = kinds.add_parser("open-loop", help=f"{RATE} SETs a second to one node")
    by_rate.add_argument("--port", type=int, required=True)
    by_answer = kinds.add_parser("closed-loop", help="clients that follow the primary")
    by_answer.add_argument("--nodes", required=True, metavar="HOST:PORT,...")
    for kind in (by_rate, by_answer):
        kind.add_argument("--keys", type=int, required=True, help="how many keys are written to")
    args = parser.parse_args()
    try:
        if args.kind == "open-loop":
            json.dump(run_open_loop(args.port, args.keys), sys.stdout)
        else:
            json.dump(run_closed_loop(args.nodes, args.keys), sys.stdout)
    except (LoadError, OSError) as error:
        sys.exit(f"{args.kind}: {error}")


if __name__ == "__main__":
    main()
