"""Node addresses, the choice of a node, and what a process knows about each node.

All connections of a process share one ``KnownNode`` for each address, and with it one failure
detector. There is no lock, because a fork could leave one held. Instead, each update is a single
assignment.
"""

import os
import re
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.failover.detector import Detector
from kvstore.failover.errors import LinkError
from kvstore.failover.handshakes import Handshakes
from kvstore.protocol.limits import SESSION_BATCH_REQUESTS_MAX
from kvstore.settings.endpoints import read_endpoints

IDLE_SESSIONS_MAX: Final = 1000
# Splits a URL into (scheme and login, hosts, rest). The hosts are separated by commas. They begin
# after the last "@", so a comma in the password is not mistaken for a separator.
_URL: Final = re.compile(r"([^/]*//(?:[^/?#]*@)?)([^/?#]*)(.*)", re.DOTALL)
_NEXT_URL: Final = re.compile(r"\s*;\s*(?=[\w+]+://)")

Address = tuple[str, int]


@dataclass(eq=False, slots=True)
class KnownNode:
    """What this process knows about the node at one address. Times come from ``now_s``."""

    host: str
    port: int
    # When the node last refused a connection, or the failure detector found it failed.
    failed_s: float = float("-inf")
    # The failure detector replaces this object when it wants connections to leave the node, after a
    # suspected or certain failure. A connection saves the object when it connects, and considers a
    # failover once the two differ.
    epoch: object = field(default_factory=object)
    # A marker like ``epoch``, but replaced only when the failure is certain. Then even connections
    # whose requests are unsafe to resend fail over.
    verdict_epoch: object = field(default_factory=object)
    detector: Detector = field(init=False)

    def __post_init__(self) -> None:
        self.detector = Detector(self)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def drop_connections(self, *, is_certain: bool = True) -> None:
        """Tell this node's connections to fail over.

        If the node is only suspected (``is_certain=False``), that applies only to connections whose
        requests are safe to resend.
        """
        if is_certain:
            self.verdict_epoch = object()
        self.epoch = object()


class IdleSession(NamedTuple):
    """A session for exactly-once writes that no connection is using. It is kept for reuse."""

    id: int
    batch: int  # the last sequence number that the session has used
    # A weak reference to the session's last ``Pop``. While that object exists, the client may still
    # have to put the popped element back. A new write in the session would prevent that, so the
    # session can't be reused yet.
    last_pop: Callable[[], object]
    # The process that owns the session. A forked child must not reuse its parent's sessions, and
    # ``os.register_at_fork`` does not work under uWSGI.
    pid: int


class KnownCluster:
    """The nodes that one URL names."""

    def __init__(self, nodes: list[KnownNode]) -> None:
        self.given = nodes
        self.nodes = nodes  # in order of preference; discovery replaces the list
        # The configured addresses that turned out to be load balancers. They are tried last.
        self.balancers: frozenset[KnownNode] = frozenset()
        self.id: str | None = None  # the cluster id, from the first node that was reached
        # Whether the last server that was reached supports exactly-once writes (the ONCE commands).
        # None before the first connection.
        self.has_sessions: bool | None = None
        self.has_warned = False
        # Reusing sessions keeps short connections from filling the cluster's session table.
        self.idle_sessions: deque[IdleSession] = deque(maxlen=IDLE_SESSIONS_MAX)
        # Writes that were unanswered when their connection closed, and that a node could still
        # execute late. Maps session id to batch number. An entry is removed once we have cancelled
        # the write (ONCE FENCE).
        self.abandoned: dict[int, int] = {}
        # Called for each cancelled batch, with its session id and the number of its first requests
        # that may have been executed before.
        self.on_fenced: Callable[[int, float], None] = lambda *_: None
        # The most writes that one ONCE FENCE cancels. It shrinks if a node refuses that many.
        self.fence_writes_max = SESSION_BATCH_REQUESTS_MAX
        self._handshakes: dict[tuple[int, int], Handshakes] = {}
        # (the node that connections should use, a copy of its ``failed_s``). The copy reveals
        # whether the node has failed since it was chosen.
        self._chosen: tuple[KnownNode, float] | None = None

    def handshakes(self, *, is_blocking: bool) -> Handshakes:
        """Return the queue that limits how many connections may be connecting at once.

        ``is_blocking`` means a synchronous connection, rather than an asyncio one. All synchronous
        connections of a process share one queue. Each event loop thread has its own.
        """
        key = os.getpid(), 0 if is_blocking else threading.get_ident()
        return self._handshakes.get(key) or self._handshakes.setdefault(key, Handshakes())

    @property
    def node_in_use(self) -> KnownNode:
        """The node to which this process sends its requests. It changes only when that node fails.

        A node that has just restarted is the preferred replacement, because a rolling restart is
        already done with it. Next come nodes that have never failed, and then the node whose last
        failure is oldest.
        """
        chosen = self._chosen
        if chosen is None or chosen[0].failed_s != chosen[1] or chosen[0] not in self.nodes:
            node = min(self.nodes, key=lambda each: (each.detector.is_silent, *self._rank(each)))
            chosen = self._chosen = node, node.failed_s
        return chosen[0]

    def best_node(self, rounds: Callable[[KnownNode], int] = lambda _: 0) -> KnownNode:
        """Return the node that a connection should try next.

        Nodes that still answer come first. Among them, pick the one that the connection has tried
        least often, according to ``rounds``. In a tie, prefer the node that the process' other
        connections use.
        """
        in_use = self.node_in_use
        return min(
            self.nodes,
            key=lambda each: (
                *(each.detector.is_silent, rounds(each), each is not in_use),
                *self._rank(each),
            ),
        )

    def _rank(self, node: KnownNode) -> tuple[bool, bool, float]:
        return node in self.balancers, not node.detector.has_restarted, node.failed_s

    def is_known(self, node: KnownNode) -> bool:
        """Whether we trust that the address belongs to this cluster, as a configured one does.

        Login and TLS errors from other addresses are not reported to the caller.
        """
        return node in self.given

    def on_misrouted(self, node: KnownNode) -> None:
        """Called when an address turns out to lead to several nodes, as a load balancer does.

        This does nothing here. ``DiscoveringCluster`` overrides it.
        """

    def check_id(self, node: KnownNode, cluster_id: str) -> None:
        """Raise a LinkError if the node's cluster id differs from the first one seen."""
        if self.id not in (None, cluster_id):
            raise LinkError(
                f"{node} belongs to another cluster now (if yours was rebuilt or restored, restart"
                " this process)"
            )
        # A process may reach one cluster through several URLs, each with its own ``KnownCluster``.
        # They must share ``abandoned``, the unanswered writes of closed connections. Those writes
        # are then cancelled whichever URL is used next.
        if self.id is None:
            self.abandoned = _abandoned.setdefault(cluster_id, {})
        self.id = cluster_id

    def is_replaced_by(self, cluster_id: str, answers: Mapping[KnownNode, str | None]) -> bool:
        """Whether our cluster was rebuilt or restored, and now has the id ``cluster_id``.

        ``answers`` maps each node that answered to its cluster id. All answers must be the new id,
        and must cover at least half of the configured addresses. So an unrelated cluster at one of
        three addresses is not mistaken for ours.
        """
        count = sum(answers.get(node) == cluster_id for node in self.given)
        return 2 * count >= len(self.given) and set(answers.values()) == {cluster_id}


def cluster_id_of(token: bytes) -> str:
    """Return the cluster id with which a connection's id (``token``) begins."""
    return token.partition(b":")[0].decode(errors="replace")


def member_id_of(token: bytes) -> bytes:
    """Return the member id of the node that has given out ``token``, or b"" for no token."""
    return token.partition(b":")[2].partition(b":")[0]


_nodes: Final[dict[Address, KnownNode]] = {}
_clusters: Final[dict[tuple[Address, ...], KnownCluster]] = {}
# Maps a cluster id to its ``KnownCluster.abandoned``, so that all URLs of a cluster share one dict.
_abandoned: Final[dict[str, dict[int, int]]] = {}


def shared_node(address: Address) -> KnownNode:
    """This process' ``KnownNode`` for an address."""
    return _nodes.setdefault(address, KnownNode(*address))


def shared_cluster(host: str, port: int | str, others: str | Iterable[str]) -> KnownCluster:
    """Return the process-wide ``KnownCluster`` for the node ``host:port`` and ``others``."""
    addresses = tuple(dict.fromkeys([(host, int(port)), *parse_nodes(others)]))
    return _clusters.setdefault(addresses, KnownCluster([shared_node(each) for each in addresses]))


def _after_fork() -> None:
    """In a forked child, stop using the parent's sockets and sessions."""
    for node in _nodes.values():
        node.drop_connections()
        node.detector.after_fork()
    for cluster in _clusters.values():
        cluster.idle_sessions.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)


def parse_nodes(nodes: str | Iterable[str]) -> list[Address]:
    """The addresses in ``"a:6379,[::1]:6380"``, or in a list of such strings."""
    texts = [nodes] if isinstance(nodes, str) else nodes
    hosts = [each.strip() for text in texts if text for each in text.split(",")]
    with suppress(ValueError):
        if all(re.fullmatch("[^/?#@]+", each) for each in hosts):
            urls = [f"redis://{each}" for each in hosts]
            return [each.address for each in read_endpoints(urls, is_lenient=True)]
    # The message does not quote the input, because in a malformed URL it may be part of a password.
    raise ValueError("give each node as host, host:port or [IPv6 address]:port")


def split_url(url: str) -> tuple[str, list[str]]:
    """Split ``redis://a,b,c/0`` into ``redis://a/0``, which redis-py can parse, and ``[b, c]``.

    Celery's form, ``redis://a/0;redis://b/0``, is accepted if the URLs differ only in their nodes.
    """
    urls = _NEXT_URL.split(url)
    if len(urls) > 1:
        urls[-1] = urls[-1].rstrip("; ")
    hosts: list[str] = []
    surroundings = set()
    for each in urls:
        if (match := _URL.fullmatch(each)) is None:
            return url, []  # let redis-py report what is wrong with the URL
        # Refuse a URL such as redis://a/0,b/0. redis-py would silently ignore both the second node
        # and the database number.
        if re.match(r"//|[^?#]*[,;]|.*[,\s]rediss?://", match[3]):
            raise ValueError("name all nodes in one URL, as in redis://a:6379,b:6379,c:6379/0")
        hosts += re.split("[,;]", match[2])
        surroundings.add((match[1], match[3]))
    if len(surroundings) > 1:
        raise ValueError(
            "the URLs differ in scheme, login, database or options: name all nodes in one URL,"
            " as in redis://:password@a:6379,b:6379,c:6379/0"
        )
    before, after = surroundings.pop()
    return before + hosts[0] + after, hosts[1:]
