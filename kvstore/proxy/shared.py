"""``Shared``: the cluster, the options and the counters of all connections of the proxy."""

import asyncio
import logging
import math
import socket
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.errors import AbandonedError, LinkError
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.failover.session import Session
from kvstore.proxy.abandoned_writes import AbandonedWrites
from kvstore.proxy.arrival_order import ArrivalOrder
from kvstore.proxy.greeting import DEAD_HOST_S
from kvstore.proxy.node_socket import Connector, NodeSocket
from kvstore.proxy.pool import Pool
from kvstore.proxy.watch_list import WatchList
from kvstore.proxy.write_barrier import WriteBarrier
from kvstore.system.listen_queues import ListenQueues

log = logging.getLogger(__name__)

BACKLOG: Final = 4096
REQUEST_BYTES_MAX: Final = 64 * 1024 * 1024  # the default of a node's --max-request-bytes


@dataclass(slots=True)
class Counters:
    """What /metrics counts."""

    connections: int = 0
    refused_connections: int = 0
    requests: int = 0
    moves: int = 0
    resumed_connections: int = 0
    unknown_requests: int = 0
    failed_requests: int = 0
    requeued_pops: int = 0
    abandoning_clients: int = 0
    refused_retries: int = 0


class NamedUpstream(Protocol):
    """The connection of a client that another client's request refers to by id.

    Examples of such requests are CLIENT KILL ID and CLIENT TRACKING REDIRECT.
    """

    @property
    def client_id(self) -> bytes: ...


@dataclass(eq=False)
class Shared:
    """The state that all connections of the proxy share. Only the event loop's thread uses it."""

    cluster: DiscoveringCluster
    options: FailoverOptions
    connector: Connector
    counters: Counters = field(default_factory=Counters)
    is_ready: bool | None = None  # whether any node serves; None until the first check
    exit_s: float = math.inf  # after SIGTERM, the time by which the process exits
    node: KnownNode | None = None  # the node that most recently accepted a connection
    last_failure: LinkError | None = None  # why ``node`` has failed, for the log
    request_bytes_max: int = REQUEST_BYTES_MAX  # as last reported by a node
    # A client counts as gone when its host has not answered for this long. The proxy takes this
    # setting from the nodes.
    dead_host_s: int = DEAD_HOST_S
    input_bytes: int = 0  # the unparsed input of all clients
    pool: Pool | None = None  # The ``Proxy`` sets it, before it accepts a client.
    arrival_order: ArrivalOrder = field(default_factory=ArrivalOrder)
    watched: WatchList = field(default_factory=WatchList)
    # The sessions of all clients that are connected to a node. The dict is used as an ordered set.
    ready_sessions: dict[Session, None] = field(default_factory=dict)
    # Maps each id that CLIENT ID has returned to that client's connection. After a failover the
    # connection has a new id at the node. The proxy uses this map to replace the old id in commands
    # such as CLIENT KILL ID.
    client_ids: dict[bytes, NamedUpstream] = field(default_factory=dict)
    servers: list[asyncio.Server] = field(default_factory=list)  # the listeners for applications
    watchdog_is_due: asyncio.Event = field(default_factory=asyncio.Event)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    # The tasks that a stopping proxy waits for.
    cleanups: set[asyncio.Task[None]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.listen_queues = ListenQueues(self._listening_sockets, BACKLOG)
        self.prober = TaskProber(self)
        self.barrier = WriteBarrier(self.cluster, self.start_cleanup)
        self.abandoned_writes = AbandonedWrites()
        self.cluster.on_fenced = self.abandoned_writes.on_fenced

    def _listening_sockets(self) -> Iterator[socket.socket]:
        for server in self.servers:
            for each in server.sockets:
                # Duplicate the socket, because asyncio's wrapper around it has no ``listen``
                # method.
                with each.dup() as sock:
                    yield sock

    def borrowed_login(self) -> list[bytes]:
        """Return some client's login requests, for use on the proxy's own connections.

        The proxy has no credentials of its own. The list is empty if no client that is connected to
        a node has a login.
        """
        logins = (each.state.logins for each in self.ready_sessions)
        return next(filter(None, logins), [])

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task, and keep it from the garbage collector."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def start_cleanup(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a task that cleans up after a disconnected client. A stopping proxy waits for it."""
        task = self.start(coroutine)
        self.cleanups.add(task)
        task.add_done_callback(self.cleanups.discard)

    def log_close(self, session: Session, reason: str) -> None:
        """Log that the proxy closes an application's connection. ``reason`` is a fixed text."""
        # Put the reason into the format string, because the log's rate limit is per format string.
        text = f"closed a client: {reason} client=%.80r"
        log.warning(text, session.state.label or "unnamed")

    def on_gave_up(self, error: Exception, *, unknown_count: int, failed_count: int) -> None:
        if isinstance(error, AbandonedError):  # it is no failure that a client leaves
            return
        self.counters.unknown_requests += unknown_count
        self.counters.failed_requests += failed_count
        log.warning("gave up on a connection reason=%r", str(error))

    def on_failure(self, node: KnownNode, failure: LinkError) -> None:
        if node is self.node and self.last_failure is None:
            self.last_failure = failure

    def on_connected(self, node: KnownNode) -> None:
        """Note a new connection to ``node``, and log once if the proxy has changed nodes."""
        if self.node is None or (self.node in self.cluster.balancers and node is not self.node):
            log.info("using node=%s", node)
        elif node is not self.cluster.node_in_use:
            # ``node`` is not the node that the proxy currently prefers, so do not log a move.
            # Either ``node`` has already failed again, or only this one connection uses it.
            return
        elif node is not self.node:
            self.counters.moves += 1
            reason = self.last_failure or "it is no member now"
            log.warning("moved from=%s to=%s reason=%r", self.node, node, str(reason))
        self.node, self.last_failure = node, None


class TaskProber:
    """Does the I/O for the failure detector's probes, on the proxy's asyncio event loop."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self.silence_s, self.is_adaptive = shared.options.silence_s, shared.options.is_adaptive

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._shared.start(run())

    async def open(self, node: KnownNode, timeout_s: float) -> NodeSocket:
        connection = NodeSocket(node, self._shared.connector)
        await connection.connect(timeout_s)
        return connection

    async def sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)

    def on_verdict(self, node: KnownNode, failure: LinkError) -> None:
        self._shared.on_failure(node, failure)
        self._shared.watchdog_is_due.set()
