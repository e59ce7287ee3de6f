"""Nodes for the tests of clients: real sockets and the real state machine, but no Raft.

Rule: the test decides what goes wrong, and when. Each request uses up one of
``FakeCluster.faults``, and the test sets ``primary``. Each node and each connection has a daemon
thread.

The nodes know just enough of ``ONCE`` to recognize a write that is sent again. Only the primary
serves, as with ``--secondaries refuse``.
"""

import json
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from types import TracebackType
from typing import Self

from kvstore.errors import (
    AccessError,
    KVError,
    NoPrimaryError,
    NotPrimaryError,
    WrongPasswordError,
)
from kvstore.node.execution.reply_encoding import is_resumable
from kvstore.protocol.replies import OK, Reply, SimpleString
from kvstore.protocol.resp import encode_reply
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.request_parser import RequestParser
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.entry_payload import encode_payload, split_envelope
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from raft.util.libc import IS_LINUX
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import apply_one, read_one

Place = tuple[int, int, int]  # a request's session, batch, and position in the batch


class Fault(Enum):
    """A failure that a test injects into one request."""

    DROPPED = auto()  # the connection closes before the request is executed
    DONE_AND_DROPPED = auto()  # the request is executed, then the connection closes
    DONE_AND_SILENT = auto()  # the request is executed, but no reply ever comes


class FakeNode:
    """One node's listener and its connections."""

    def __init__(self, cluster: FakeCluster, node_id: str) -> None:
        self.node_id = node_id
        self._cluster = cluster
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.host, self.port = self._listener.getsockname()
        # The address that the cluster announces. A test changes it to simulate NAT.
        self.advertised: tuple[str, int] = (self.host, self.port)
        self._lock = threading.Lock()
        self._connections: list[socket.socket] = []
        self.accepted = 0
        if not IS_LINUX:
            self._listener.settimeout(0.01)  # only on Linux does shutdown() wake accept()
        self._acceptor = threading.Thread(target=self._accept, name=f"fake-{node_id}", daemon=True)
        self._acceptor.start()

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def kill(self) -> None:
        """Close all sockets, as the kernel does when a process dies."""
        # A thread in accept() keeps the socket alive; shutdown wakes it.
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._acceptor.join()
        self.hang_up()

    def hang_up(self) -> None:
        """Close all client connections, as a real node does when it steps down."""
        with self._lock:
            connections, self._connections = self._connections, []
        for connection in connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def move_to(self, cluster: FakeCluster) -> None:
        """Serve another cluster at this address, while the old cluster still lists the address."""
        self._cluster = cluster
        cluster.nodes.append(self)
        self.hang_up()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except TimeoutError:
                continue
            except OSError:
                return
            with self._lock:
                self._connections.append(connection)
                self.accepted += 1
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        parser = RequestParser(64 * 1024 * 1024)
        queue: list[list[bytes]] | None = None  # the commands queued since MULTI
        places = deque[Place]()  # those of the batch's requests that are still to come
        has_session = False
        is_known = not self._cluster.password
        with connection, suppress(OSError):
            while data := connection.recv(65536):
                parser.feed(data)
                for argv in parser.take():
                    assert not isinstance(argv, KVError), argv
                    if argv[:2] in ([b"ONCE", b"BATCH"], [b"ONCE", b"RESUME"]):
                        session, batch, *_, count = numbers = [*map(int, argv[2:])]
                        first = numbers[3] if argv[1] == b"RESUME" else 0
                        places = deque((session, batch, first + at) for at in range(count))
                        connection.sendall(encode_reply(OK) if argv[1] == b"RESUME" else b"")
                        continue
                    has_session |= argv == [b"ONCE", b"HELLO"]
                    place = places.popleft() if places else None
                    if argv[0] == b"AUTH":
                        is_known = argv[-1].decode() == self._cluster.password
                        reply: Reply | Fault = OK if is_known else WrongPasswordError()
                    elif argv == [b"MULTI"]:
                        queue, reply = [], OK
                    elif queue is not None and argv != [b"EXEC"]:
                        queue.append(argv)
                        reply = SimpleString("QUEUED")
                    elif is_known or argv[:2] == [b"ONCE", b"PROBE"]:
                        argv, queue = (
                            argv if queue is None else encode_exec(map(split_envelope, queue)),
                            None,
                        )
                        reply = self._cluster.answer_once(self, argv, place)
                    else:
                        reply = AccessError("Authentication required.")
                    if reply is Fault.DONE_AND_SILENT:
                        connection.recv(1)
                        return
                    if isinstance(reply, Fault):
                        return
                    if is_resumable(reply) and has_session:
                        line = f"-RESUME {reply} (continue with ONCE RESUME)\r\n"
                        connection.sendall(line.encode())
                        return
                    connection.sendall(encode_reply(reply))


def _place(node: FakeNode) -> dict[str, object]:
    return dict(zip(("host", "port"), node.advertised, strict=True))


class FakeCluster:
    """Fake nodes that share one store. Only ``primary``, which may be None, serves data."""

    def __init__(self, count: int = 3, *, cluster_id: str = "c" * 16) -> None:
        self.cluster_id = cluster_id
        # Guards the fields below, and makes each request atomic.
        self._lock = threading.Lock()
        self.store = KeyValueStore()
        agree_on(self.store, PROGRAM.level)
        self._kept: dict[Place, Reply] = {}  # the replies to writes, for their retries
        self._current = threading.local()  # ``place`` is that of the request being answered
        # Each data request to the primary consumes one item.
        self.faults: deque[Fault | KVError | None] = deque()
        # Called after a request is executed and before DONE_AND_DROPPED loses its reply.
        self.before_loss: Callable[[], object] = lambda: None
        self.done: Counter[str] = Counter()  # executions per command, without deduplicated retries
        self.received: Counter[str] = Counter()  # the number of data requests per node id
        self.password = ""  # if set, new connections must authenticate with it
        self.forged_hash: dict[str, str] = {}  # a false state hash for STATUS, per node id
        # Set before any node listens, because an earlier test's client may connect at once.
        self.nodes: list[FakeNode] = []
        self.primary: FakeNode | None = None
        self.nodes += [FakeNode(self, f"node{number}") for number in range(1, count + 1)]
        self.primary = self.nodes[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for node in self.nodes:
            node.kill()

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    def answer_once(self, node: FakeNode, argv: list[bytes], place: Place | None) -> Reply | Fault:
        """Answer a subcommand of ONCE, or else a request that may be in a batch."""
        match argv:
            case [b"ONCE", b"HELLO"]:
                return self._refusal(node) or time.time_ns()
            case [b"ONCE", b"ID"]:
                return f"{self.cluster_id}:{node.node_id}:1:0".encode()
            case [b"ONCE", b"PROBE", _, *tokens]:
                state = "UNAVAILABLE" if self.primary not in (None, node) else "SERVING"
                return [*([1, 0, 0, -1] for _ in tokens), SimpleString(state)]
            case [b"ONCE", b"SCRIPTS", *shas]:
                return [1] * len(shas)
            case [b"ONCE", *_]:
                return OK
        self._current.place = place
        return self.answer(node, argv)

    def _refusal(self, node: FakeNode) -> KVError | None:
        if (primary := self.primary) is None:
            return NoPrimaryError()
        return None if node is primary else NotPrimaryError(primary.node_id, *primary.advertised)

    def answer(self, node: FakeNode, argv: list[bytes]) -> Reply | Fault:
        """Return the reply of ``node``, or the fault that happens instead."""
        match argv:
            case [b"CLUSTER"] | [b"STATUS"]:
                return json.dumps(self._status(node)).encode()
            case [b"PING"]:
                return SimpleString("PONG")
        with self._lock:
            self.received[node.node_id] += 1
            if refusal := self._refusal(node):
                return refusal
            fault = self.faults.popleft() if self.faults else None
            if fault is Fault.DROPPED or isinstance(fault, KVError):
                return fault
            reply = self._execute(argv)
            if fault is Fault.DONE_AND_DROPPED:
                self.before_loss()
            return reply if fault is None else fault

    def _execute(self, argv: list[bytes]) -> Reply:
        try:
            flags = {"write"} if argv[0] == b"EXEC" else validate(argv).flags
        except KVError as error:
            return error
        if (place := self._current.place) in self._kept:
            return self._kept[place]
        self.done[argv[0].decode().upper()] += 1
        if "write" in flags:
            reply = self._apply(argv)
            if place is not None:
                self._kept[place] = reply
            return reply
        if "read" not in flags:  # a script or an administrative command is only counted
            return 0
        try:
            return read_one(self.store, argv, _now_ms())
        except ExpiredKeysError:
            self._apply(purge_request(()))  # advances the store's time to now
            return read_one(self.store, argv, 0)

    def _apply(self, argv: Sequence[bytes]) -> Reply:
        return apply_one(self.store, encode_payload(_now_ms(), argv))

    def _status(self, node: FakeNode) -> dict[str, object]:
        return {
            "status": "OK",
            "node_id": node.node_id,
            "cluster_id": self.cluster_id,
            "databases": 16,
            "level": PROGRAM.level,
            "role": "PRIMARY" if node is self.primary else "SECONDARY",
            "term": 1,
            "applied_index": self.store.applied_index,
            "state_hash": self.forged_hash.get(node.node_id, f"{self.store.state_hash:016x}"),
            "primary": self.primary and _place(self.primary),
            "members": [_place(member) | {"voter": True} for member in self.nodes],
        }


@contextmanager
def deaf_address() -> Iterator[tuple[str, int]]:
    """Yield an address where connection attempts time out, as if a firewall dropped them."""
    with ExitStack() as sockets:
        listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        while True:  # fill the accept queue, so that the kernel ignores further attempts
            waiting = sockets.enter_context(socket.socket())
            waiting.settimeout(0.05)
            try:
                waiting.connect(listener.getsockname())
            except TimeoutError:
                break
        yield listener.getsockname()


@contextmanager
def closed_address() -> Iterator[str]:
    """Yield an address that refuses connections. The port stays bound, so nobody else takes it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield "{}:{}".format(*bound.getsockname())


def _now_ms() -> int:
    return int(time.time() * 1000)
