"""The client library's connection pool, and its list of the cluster's nodes.

This module uses no locks, because they are unsafe with forks and signal handlers. Instead, each
step on shared data is one atomic operation of a builtin type.

Many methods take a ``caller``. That is a plain ``object()`` which ``KVStoreClient`` creates for
each call, and which the pool uses as the key for that call's connection.
"""

from __future__ import annotations

import itertools
import math
import os
import random
import socket
import time
import weakref
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar, cast

from kvstore.client.call_retries import SessionHandle
from kvstore.client.login import Login
from kvstore.errors import (
    UNKNOWN_AT_WITNESS,
    AccessError,
    BadRequestError,
    KVError,
    MovedAwayError,
    ProtocolError,
)
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.protocol.slot_map import SLOTS
from kvstore.settings.address import Address
from raft.transport.sockets import shutdown_socket
from raft.util.json_input import parse_json

JSONValue = None | bool | int | float | str | Sequence["JSONValue"] | Mapping[str, "JSONValue"]

T = TypeVar("T")

# The connect timeouts. The minimum is enough for a round trip to anywhere on earth. The maximum
# also allows for one lost packet, and is used for a node that has failed before. Longer timeouts
# would waste time on addresses behind NAT, Docker or Kubernetes, which often never answer.
CONNECT_S_MIN: Final = 0.5
CONNECT_S_MAX: Final = 1.5
# After a node fails to answer, it is skipped for SKIP_FACTOR times the duration of the failed
# attempt.
SKIP_FACTOR: Final = 4
VIEW_AGE_S_MAX: Final = 1.0
RECEIVE_BYTES: Final = 64 * 1024


# ---- One connection ------------------------------------------------------------------------------


class NodeConnection:
    """A connection to one node, used by one thread at a time. Unusable after an OSError."""

    def __init__(self, address: Address, timeout_s: float, login: Login) -> None:
        """Connect and log in. Raises OSError, or AccessError if the node refuses the login."""
        self.address = address
        auth = login.words
        self._socket = login.connect(address, timeout_s)
        self._parser = ReplyParser()
        select = [[b"SELECT", b"%d" % login.database]] if login.database else []
        try:
            for request in ([auth] if auth else []) + select:
                reply = self.ask(request, time.monotonic() + timeout_s)
                if (
                    isinstance(reply, AccessError)
                    and error_kind(reply) is ErrorKind.WITNESS_HAS_NO_USERS
                ):
                    raise ConnectionError(UNKNOWN_AT_WITNESS)
                if isinstance(reply, KVError):
                    raise reply
        except BaseException:
            self.close()
            raise

    def is_usable(self) -> bool:
        """Check that the idle connection has received neither data nor EOF.

        A node closes connections when it steps down. Without this check, the first write after a
        failover would be sent on a closed connection, and its outcome would be unknown.
        """
        self._socket.settimeout(0)
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            pass
        return False

    def send(self, data: bytes, deadline: float) -> None:
        self._socket.settimeout(seconds_until(deadline))
        self._socket.sendall(data)

    def replies(self, count: int, idle_timeout_s: float, deadline: float) -> Iterator[Reply]:
        """Yield the next ``count`` replies; TimeoutError after ``idle_timeout_s`` of silence."""
        while count:
            batch = self._parse_replies()
            if len(batch) > count:
                raise ConnectionError("it gave more replies than there were requests")
            count -= len(batch)
            yield from batch
            if not batch:
                self._receive(min(idle_timeout_s, seconds_until(deadline)))

    def pushes(self, idle_timeout_s: float) -> list[Reply]:
        """The next push messages; TimeoutError after ``idle_timeout_s`` of silence."""
        while not (batch := self._parse_replies()):
            self._receive(idle_timeout_s)
        return batch

    def _parse_replies(self) -> list[Reply]:
        try:
            return self._parser.take()
        except ProtocolError as error:
            raise ConnectionError(f"its answer is not RESP: {error}") from error

    def _receive(self, timeout_s: float) -> None:
        self._socket.settimeout(timeout_s)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionError("it closed the connection")
        self._parser.feed(data)

    def drain_replies(self) -> list[Reply]:
        """The replies that a node sent before it closed the connection."""
        self._socket.settimeout(0)
        with suppress(OSError, ProtocolError):
            while data := self._socket.recv(RECEIVE_BYTES):
                self._parser.feed(data)
        with suppress(ProtocolError):
            return self._parser.take()
        return []

    def ask(self, argv: Sequence[bytes], deadline: float) -> Reply:
        """Send one request and return its reply. Raises OSError."""
        self.send(encode_request(argv), deadline)
        (reply,) = self.replies(1, math.inf, deadline)
        return reply

    def begin_transaction(self, deadline: float) -> None:
        """Send MULTI and wait for its reply. Raises OSError, or KVError if it is refused.

        If the transaction's commands were sent without waiting and MULTI was refused, they would
        run outside a transaction.
        """
        reply = self.ask([b"MULTI"], deadline)
        if isinstance(reply, KVError):
            raise reply

    def close(self) -> None:
        self._socket.close()

    def shutdown(self) -> None:
        """Shut the socket down, to wake up another thread that is blocked reading from it."""
        shutdown_socket(self._socket)


def _is_too_many_clients(error: KVError) -> bool:
    return error_kind(error) in (ErrorKind.TOO_MANY_CLIENTS, ErrorKind.NO_THREAD_LEFT)


def seconds_until(deadline: float) -> float:
    # Never return 0, because a timeout of 0 would make a socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)


# ---- One cluster ---------------------------------------------------------------------------------


class ClusterView(NamedTuple):
    """The cluster as one node describes it."""

    cluster_id: str
    members: tuple[Address, ...]
    voters: frozenset[Address]
    primary: Address | None

    @classmethod
    def parse(cls, reply: Reply) -> ClusterView:
        """Parse a node's reply to the CLUSTER command.

        Raises AccessError if access is denied, MovedAwayError if the keys have migrated to another
        store, and ConnectionError for any other unusable reply.
        """
        if type(reply) is AccessError:
            needed = "KV_PASSWORD_FILE to the name of a file that has the password"
            if error_kind(reply) is ErrorKind.TLS_REQUIRED:
                needed = "KV_TLS_CA to the file with the CA certificate"
            raise AccessError(f"{str(reply).rstrip('.')}. Set {needed}.")
        if isinstance(reply, AccessError):
            raise reply
        # Our nodes accept CLUSTER without a subcommand, while Redis answers it with an error.
        if isinstance(reply, BadRequestError) and not _is_too_many_clients(reply):
            raise ConnectionError(
                f"no node of KV Store, maybe Redis: it answers {str(reply)!r:.80}"
            )
        if isinstance(reply, KVError):
            raise ConnectionError(f"the node refuses to serve: {reply}")
        try:
            info = parse_json_reply(reply)
            if moved_to := info.get("moved_to"):
                raise MovedAwayError([(SLOTS - 1, str(moved_to))])
            cluster_id = str(info["cluster_id"] or "")
            leader = cast("dict[str, str] | None", info["primary"])
            primary = leader and Address(str(leader["host"]), int(leader["port"]))
            members = {
                Address(str(member["host"]), int(member["port"])): member["voter"]
                for member in cast("list[dict[str, str]]", info["members"])
                # Skip members that are not meant for this client. A permanent learner serves only
                # the applications on its own machine, and a witness serves no clients.
                if not (member.get("stays_learner") or member.get("witness"))
            }
        except (ProtocolError, ValueError, LookupError, TypeError) as error:
            raise ConnectionError(f"no node of a KV store: it answers {reply!r:.80}") from error
        voters = frozenset(address for address, is_voter in members.items() if is_voter)
        return cls(cluster_id, tuple(members), voters, primary or None)


class NodeDirectory:
    """The nodes of one cluster, and which one is probably the primary. Thread-safe."""

    def __init__(self, seeds: Sequence[Address]) -> None:
        # The addresses that the user configured. They are never dropped, because the addresses that
        # the cluster reports may be unreachable from here.
        self.seeds = tuple(seeds)
        self._view: ClusterView | None = None  # the latest view; None until a node has answered
        self._learned_s = -math.inf  # the monotonic time at which ``_view`` was last updated
        self._primary: Address | None = None  # only a guess, until that node serves a request
        # Nodes that did not answer when last tried, and until when (monotonic) each is skipped.
        self._unreachable: dict[Address, float] = {}
        self._answer_s: dict[Address, float] = {}  # how long each node's last probe took
        self._round_robin = itertools.count()

    def nodes(self) -> list[Address]:
        """Return the addresses that the user configured, followed by those the cluster reported."""
        members = self._view.members if self._view is not None else ()
        return list(dict.fromkeys((*self.seeds, *members)))

    def watch_candidate_order(self) -> list[Address]:
        """Return all addresses in the order in which ``watch`` should try them.

        The order is random, except that the primary comes after the secondaries, and unreachable
        nodes come last.
        """
        nodes = self.nodes()
        random.shuffle(nodes)
        return sorted(nodes, key=lambda node: (node in self._unreachable, node == self._primary))

    def pick_node(self, asked: Container[Address]) -> Address:
        """Return the node to try next, preferably the primary.

        ``asked`` has the nodes at which the current request has already failed.
        """
        primary, nodes = self._primary, self.nodes()
        if primary is not None and primary not in self._unreachable:
            return primary
        # The primary is unknown or did not answer, so first try the nodes that have not failed yet.
        # One of them may be the new primary, or the same primary under an address that works.
        for node in nodes:
            if node not in self._unreachable and node not in asked:
                return node
        now_s = time.monotonic()
        if primary is not None and self._unreachable.get(primary, now_s) <= now_s:
            return primary
        due = [node for node in nodes if self._unreachable.get(node, now_s) <= now_s] or nodes
        return due[next(self._round_robin) % len(due)]

    def update_view(self, view: ClusterView) -> None:
        """Store the membership that a node has reported.

        Raises ConnectionError if that node belongs to no cluster, or not to this client's.
        """
        if not view.cluster_id:
            raise ConnectionError("it has joined no cluster yet")
        # The first node that answers decides which cluster this client belongs to. If two threads
        # race here with nodes of different clusters, the loser fails the check below.
        if self._view is None:
            self._view = view
        if self._view.cluster_id != view.cluster_id:
            raise ConnectionError(
                f"it belongs to another cluster ({view.cluster_id}, this client to "
                f"{self._view.cluster_id})"
            )
        self._view = view
        self._learned_s = time.monotonic()

    @property
    def is_stale(self) -> bool:
        """Whether the list of members is old enough that a node should be asked for it again."""
        return time.monotonic() - self._learned_s > VIEW_AGE_S_MAX

    def is_replaced_by(self, view: ClusterView) -> bool:
        """Whether ``view`` describes a new cluster that has taken over our cluster's addresses.

        That happens after a restore, for example. The new cluster must have a primary, and members
        at more than half of our voters' addresses.
        """
        # A leftover node of an old cluster may list the same addresses as ours. It can't win an
        # election alone, so requiring a primary keeps us from mistaking it for a new cluster.
        ours = self._view
        if ours is None or ours.cluster_id == view.cluster_id or view.primary is None:
            return False
        return 2 * len(ours.voters.intersection(view.members)) > len(ours.voters)

    def is_unreachable(self, address: Address) -> bool:
        """Whether the node did not answer when last tried."""
        return address in self._unreachable

    def connect_timeout_s(self, address: Address) -> float:
        return CONNECT_S_MAX if self.is_unreachable(address) else CONNECT_S_MIN

    def answer_s(self, address: Address) -> float:
        """Return how long the node took to answer its last CLUSTER probe, or 0 if it never has."""
        return self._answer_s.get(address, 0.0)

    def mark_reachable(self, address: Address, waited_s: float = 0.0) -> None:
        """Record that the node has answered after ``waited_s``, so that it is no longer skipped."""
        self._answer_s[address] = waited_s
        self._unreachable.pop(address, None)

    def mark_unreachable(self, address: Address, waited_s: float) -> None:
        self._unreachable[address] = time.monotonic() + SKIP_FACTOR * waited_s
        self.on_failure(address)

    def on_served(self, address: Address) -> None:
        """Record that this node has served a request, and send the next request there too."""
        self._primary = address

    def on_redirect(self, primary: Address) -> None:
        self._primary = primary

    def on_failure(self, address: Address) -> None:
        if self._primary == address:
            self._primary = None


class ConnectionPool:
    """One process's connections to a cluster, and the client session for its writes.

    ``KVStoreClient`` creates a new pool after a fork, and when it switches to another cluster. A
    connection is never in use by two calls at once.
    """

    def __init__(self, directory: NodeDirectory, login: Login) -> None:
        self.login = login
        self.process_id = os.getpid()
        self.directory = directory
        self.session: SessionHandle | None = None
        # A stack of idle connections for each node. It grows to at most one connection per thread.
        self._idle: dict[Address, list[NodeConnection]] = {}
        # The connections in use, each keyed by the ``caller`` object of the call that uses it.
        self._in_use: dict[object, NodeConnection] = {}
        # Close the sockets at garbage collection or exit if the user never closes the client.
        # Otherwise Python would emit a ResourceWarning.
        weakref.finalize(self, _close_idle, self._idle)

    def take_idle(self, caller: object, address: Address) -> NodeConnection | None:
        """Hand an idle connection to the caller for exclusive use. Return None if there is none."""
        stack = self._idle.get(address, [])
        while stack:
            with suppress(IndexError):  # another thread may have emptied the stack just now
                connection = self._in_use[caller] = stack.pop()
                if connection.is_usable():
                    return connection
                self.discard(caller)
        return None

    def open(self, caller: object, address: Address, timeout_s: float) -> NodeConnection:
        """Open a new connection for the caller's exclusive use. Raises OSError."""
        try:
            connection = self._in_use[caller] = NodeConnection(address, timeout_s, self.login)
        except KVError as error:
            # A node also refuses logins while it is starting or has too many clients. Turn such a
            # temporary refusal into a ConnectionError, so that the client tries another node.
            if not (error.retryable or _is_too_many_clients(error)):
                raise
            raise ConnectionError(f"the node refuses to serve: {error}") from error
        return connection

    def release(self, caller: object) -> None:
        """Return the caller's connection to the pool, after all its replies were read."""
        # Remove the connection from ``_in_use`` before adding it to ``_idle``. A KeyboardInterrupt
        # in between then merely loses the connection. In the other order, it could leave the
        # connection in both, where two calls could use it at once.
        connection = self._in_use.pop(caller, None)
        if connection is not None:
            self._idle.setdefault(connection.address, []).append(connection)

    def discard(self, caller: object) -> None:
        """Close the caller's connection, if it has one, instead of returning it to the pool."""
        connection = self._in_use.pop(caller, None)
        if connection is not None:
            connection.close()

    def detach(self, caller: object) -> NodeConnection:
        """Remove the caller's connection from the pool, and return it."""
        return self._in_use.pop(caller)

    def release_caller_resources(self, caller: object) -> None:
        """Clean up after a call: close its connection, if any, and unregister from the session."""
        self.discard(caller)
        session = self.session  # read once, because another thread may set it to None
        if session is not None:
            session.end(caller)

    def close_idle(self) -> None:
        _close_idle(self._idle)

    def close_after_fork(self) -> None:
        """In a forked child, close the inherited sockets. They stay open in the parent."""
        self.close_idle()
        for caller in self._in_use.copy():
            self.discard(caller)


def _close_idle(idle: dict[Address, list[NodeConnection]]) -> None:
    for stack in idle.copy().values():
        with suppress(IndexError):
            while True:
                stack.pop().close()


# ---- Replies -------------------------------------------------------------------------------------


def expect_type(kind: type[T], reply: Reply) -> T:
    """Return ``reply`` if it is of type ``kind``.

    An error reply is raised, and a reply of any other type raises ProtocolError.
    """
    if not isinstance(reply, kind):
        if isinstance(reply, KVError):
            raise reply
        raise ProtocolError(f"expected {kind.__name__} in the reply, got {reply!r:.80}")
    return reply


def parse_json_reply(reply: Reply) -> dict[str, JSONValue]:
    """The JSON object in a reply such as that to STATUS. Raises ProtocolError or ValueError."""
    found = parse_json(expect_type(bytes, reply))
    if not isinstance(found, dict):
        raise ProtocolError(f"expected a JSON object, got {found!r:.80}")
    return found
