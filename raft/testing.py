"""Runs a whole cluster inside a test, on an in-memory network that can be partitioned.

    with raft.testing.Cluster(Counter) as cluster:
        cluster.replicas[0].propose(b"1")
        cluster.isolate(cluster.leader())
        ...

The nodes are real: they have their threads, and their logs in a temporary directory. They need no
port, so tests can run side by side.
"""

import errno
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import Final, Self
from weakref import WeakSet

from raft.apply.file_state import State
from raft.core.config import TICK_S, NodeConfig
from raft.core.errors import RaftError
from raft.replica import Replica
from raft.transport.sockets import ListeningSocket, PortTakenError, shutdown_socket
from raft.util.clock import RealDeadline

# Short timeouts for tests. With them, a leader that is cut off is replaced in about a second.
QUICK: Final = NodeConfig(0.1, 0.8, 1.2)
WAIT_TIMEOUT_S: Final = 60.0
_PORT: Final = 1  # all nodes use this port, each on a host of its own


class _MemoryListener:
    """An in-memory listening socket; implements ``raft.transport.sockets.ListeningSocket``."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        # The incoming sockets, each with the host that dialled. None means that the listener is
        # closed.
        self._backlog: SimpleQueue[tuple[socket.socket, tuple[str]] | None] = SimpleQueue()
        self.is_open = True
        # Held to change ``is_open`` or to add to the backlog. Nobody would ever serve or close a
        # connection that was queued after the listener had closed.
        self._lock = threading.Lock()

    def enqueue(self, sock: socket.socket, host: str) -> None:
        """Queue a connection from ``host``. If the listener has shut down, close it, as TCP does."""
        with self._lock:
            if self.is_open:
                self._backlog.put((sock, (host,)))
            else:
                sock.close()

    def accept(self) -> tuple[socket.socket, tuple[str]]:
        if (caller := self._backlog.get()) is None:
            raise OSError(errno.EBADF, "the port is closed")
        return caller

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def shutdown(self, how: int, /) -> None:
        with self._lock:
            self.is_open = False
            self._backlog.put(None)

    def close(self) -> None:
        while not self._backlog.empty():
            if caller := self._backlog.get():
                caller[0].close()


class Network:
    """Connects hosts in memory. Give ``network.host(name)`` to a ``Replica`` as its ``transport``."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the fields below
        self._ports: dict[tuple[str, int], _MemoryListener] = {}
        self._cuts: set[frozenset[str]] = set()  # pairs of hosts that can't reach each other
        self._connections: dict[frozenset[str], WeakSet[socket.socket]] = {}  # by pair of hosts

    def host(self, name: str) -> _MemoryTransport:
        """Return the in-memory transport for the node with the host name ``name``."""
        return _MemoryTransport(self, name)

    def cut(self, one: str, other: str) -> None:
        """Partition two hosts. Their connections are shut down, and new ones time out."""
        pair = frozenset((one, other))
        with self._lock:
            self._cuts.add(pair)
            for sock in list(self._connections.pop(pair, ())):
                shutdown_socket(sock)

    def heal(self) -> None:
        """Let all hosts reach each other again."""
        with self._lock:
            self._cuts.clear()

    def listen(self, address: tuple[str, int]) -> ListeningSocket:
        """Return a listening socket for this in-memory address. Raises AddressError if in use."""
        with self._lock:
            if address in self._ports and self._ports[address].is_open:
                raise PortTakenError(f"can't listen on {address}: the port is in use", address[1])
            port = self._ports[address] = _MemoryListener(address)
            return port

    def dial(self, host: str, address: tuple[str, int]) -> socket.socket:
        """Connect ``host`` to ``address``, and return the host's socket. Raises OSError."""
        pair = frozenset((host, address[0]))
        with self._lock:
            if pair in self._cuts:
                raise TimeoutError(errno.ETIMEDOUT, "the network is cut")
            port = self._ports.get(address)
            if port is None or not port.is_open:
                raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            near, far = socket.socketpair()
            self._connections.setdefault(pair, WeakSet()).update((near, far))
            port.enqueue(far, host)
            return near


class _MemoryTransport:
    """One host's ``raft.transport.sockets.Transport`` on a ``Network``."""

    def __init__(self, network: Network, name: str) -> None:
        self._network = network
        self._name = name

    def listen(self, host: str, port: int) -> ListeningSocket:
        return self._network.listen((host, port))

    def dial(self, address: tuple[str, int], timeout_s: float) -> socket.socket:
        return self._network.dial(self._name, address)


class Cluster[S: State]:
    """A test cluster whose nodes are numbered from 0. Close it, or use it in a ``with``."""

    def __init__(
        self, make_state: Callable[[], S], size: int = 3, *, config: NodeConfig = QUICK
    ) -> None:
        """Start the nodes, and wait until all of them are voters.

        ``make_state`` is called each time a node starts.
        """
        self._make_state = make_state
        self._config = config
        self.network = Network()
        self.replicas: dict[int, Replica] = {}  # the running nodes
        self.states: dict[int, S] = {}  # of running nodes; read them inside ``Replica.read``
        self._numbers: set[int] = set()  # the numbers of all nodes ever started
        with ExitStack() as undo:
            self._directory = Path(undo.enter_context(TemporaryDirectory(prefix="raft-")))
            undo.callback(self._close_all)
            for number in range(size):
                self.start(number)
            for number in range(1, size):
                self.replicas[0].add_member(f"{_host(number)}:{_PORT}")
            _wait_until(lambda: all(map(self._sees_all_voters, self.replicas.values())), "all vote")
            self._undo = undo.pop_all()

    def _sees_all_voters(self, replica: Replica) -> bool:
        return replica.status().voters == len(self._numbers) and replica.read(lambda: True)

    def start(self, number: int) -> Replica:
        """Restart a stopped or crashed node. It recovers from its files into a new ``State``."""
        host, state = _host(number), self._make_state()
        self.replicas[number] = replica = Replica(
            self._directory / host,
            state,
            f"{host}:{_PORT}",
            found=number == 0,
            name=host,
            config=self._config,
            transport=self.network.host(host),
        )
        self.states[number] = state
        self._numbers.add(number)
        return replica

    def stop(self, number: int) -> None:
        """Stop a node gracefully: it transfers leadership, and saves its state."""
        del self.states[number]
        self.replicas.pop(number).close()

    def crash(self, number: int) -> None:
        """Stop a node as ``kill -9`` would: it notifies nobody, and saves nothing."""
        self.replicas[number].abort()
        self.stop(number)

    def isolate(self, *numbers: int) -> None:
        """Cut these nodes off from all others until ``heal``. They still reach each other."""
        if unknown := set(numbers) - self._numbers:
            raise ValueError(f"there is no node {min(unknown)}")
        for number in numbers:
            for other in self._numbers.difference(numbers):
                self.network.cut(_host(number), _host(other))

    def heal(self) -> None:
        """Let all nodes reach each other again."""
        self.network.heal()

    def leader(self) -> int:
        """The node that a majority follows now; waits for one. Raises TimeoutError."""
        found: list[int] = []

        def is_found() -> bool:
            for number, replica in self.replicas.items():
                with suppress(RaftError):  # a deposed or isolated leader fails the read
                    if replica.is_leader and replica.read(lambda: True) and replica.is_leader:
                        found.append(number)
            return bool(found)

        _wait_until(is_found, "a node leads")
        return found[-1]

    def close(self) -> None:
        """Stop all nodes, and remove their directories."""
        self._undo.close()

    def _close_all(self) -> None:
        for number in list(self.replicas):
            self.crash(number)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _host(number: int) -> str:
    return f"node{number}"


def _wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = RealDeadline(WAIT_TIMEOUT_S)
    while deadline.left_s:
        with suppress(RaftError):
            if condition():
                return
        time.sleep(TICK_S)
    raise TimeoutError(f"not within {WAIT_TIMEOUT_S:g} s: {what}")
