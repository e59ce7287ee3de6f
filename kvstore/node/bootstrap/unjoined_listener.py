"""Answers requests while a node is waiting to join a cluster, or for its ACL users to arrive.

On the client port it answers STATUS and CLUSTER, in RESP or plain text, and refuses all other
commands. On the peer port (``raft/transport/listener.py``) it also describes this node to other
nodes that are waiting to join.

Thread ``main`` does the joining, while thread ``unjoined-listener`` serves the client port.
"""

import json
import logging
import selectors
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Final

from kvstore.errors import KVError, NoPrimaryError
from kvstore.health.long_steps import StepProgress
from kvstore.node.bootstrap.bootstrap_answers import UnjoinedNode
from kvstore.node.server_commands import admin_commands
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.resp import LOADING, encode_reply
from kvstore.settings.address import Address, parse_host, parse_port
from kvstore.settings.config import Settings
from kvstore.store.commands.request_parser import RequestParser
from kvstore.store.commands.text_protocol import encode_line
from kvstore.system.sd_notify import show_status
from raft.core.membership import Identity, Member
from raft.transport.sockets import LISTEN_BACKLOG
from raft.util.clock import Clock

log = logging.getLogger(__name__)

# Limits for the connections to a node that has not joined yet. When CONNECTIONS_MAX is exceeded,
# the oldest connection is closed.
CONNECTIONS_MAX: Final = 64
UNJOINED_REQUEST_BYTES_MAX: Final = 4096
RECEIVE_BYTES: Final = 4096
POLL_INTERVAL_S: Final = 0.05


class _LoadingError(NoPrimaryError):
    """The LOADING error, which Redis also sends while it loads data. Redis clients retry on it."""

    resp_code = LOADING


class UnjoinedNodeListener:
    """Answers on the client port while the node belongs to no cluster."""

    def __init__(self, me: Member, settings: Settings, clock: Clock) -> None:
        self.clock = clock
        self.me = me
        self.settings = settings
        self.waits_for = "this node is looking for a cluster"
        self.is_loading = False  # whether this start loads the data files of a Redis
        # Returns the progress of any slow work, such as loading a backup. Any thread may call it.
        self.progress: Callable[[], StepProgress | None] = lambda: None
        # True if the node is already a cluster member with a log, and only waits for the cluster's
        # ACL users before it serves clients.
        self.has_log = False
        # The address of a member of another cluster, if that member is blocking our restore.
        self.old_member: Address | None = None
        # Called when another node asks to join us (MEMBER JOIN), with that node's member id and
        # address. Returns a description of this node for the reply. Runs on the connection's
        # thread.
        self.on_join_request: Callable[[str, Address], UnjoinedNode] | None = None
        self._began_s = clock.now_s()
        self._closing = False
        self._thread: threading.Thread | None = None
        self._logged = ""

    # ---- Thread main ----

    def open(self, *listening: socket.socket) -> None:
        """Start answering on these sockets, which must already be bound."""
        for sock in listening:
            sock.listen(LISTEN_BACKLOG)
        self._thread = threading.Thread(
            target=self._run, args=listening, name="unjoined-listener", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop answering. The sockets stay open, and queue connections for the regular server."""
        self._closing = True
        if self._thread is not None:
            self._thread.join()

    def set_waiting_reason(self, what: str) -> None:
        """Set the text that says what this node is waiting for.

        STATUS shows it at once. The log and systemd get it only when it is set twice in a row, so
        that brief waits don't clutter the log.
        """
        if what == self.waits_for != self._logged:
            self._logged = what
            log.info("%s", what)
            show_status(f"Starting: {what}")
        self.waits_for = what

    # ---- Thread unjoined-listener ----

    def _run(self, *listening: socket.socket) -> None:
        connections: dict[socket.socket, RequestParser] = {}  # in order of arrival, oldest first
        with selectors.DefaultSelector() as selector:
            for each in listening:
                each.setblocking(False)
                selector.register(each, selectors.EVENT_READ)
            while not self._closing:
                for key, _ in selector.select(POLL_INTERVAL_S):
                    sock = key.fileobj
                    assert isinstance(sock, socket.socket)
                    if sock in listening:
                        # The client may have disconnected, or we may be out of file descriptors.
                        with suppress(OSError):
                            caller, _ = sock.accept()
                            caller.setblocking(False)
                            selector.register(caller, selectors.EVENT_READ)
                            connections[caller] = RequestParser(UNJOINED_REQUEST_BYTES_MAX)
                    elif sock in connections and not self._serve(sock, connections[sock]):
                        _close_connection(sock, connections, selector)
                    if len(connections) > CONNECTIONS_MAX:
                        _close_connection(next(iter(connections)), connections, selector)
            for sock in list(connections):
                _close_connection(sock, connections, selector)
        for each in listening:
            each.setblocking(True)

    def _serve(self, sock: socket.socket, parser: RequestParser) -> bool:
        """Answer the requests that have arrived, and return whether to keep the connection.

        Returns False at EOF, on an error, or if the client does not read its replies.
        """
        try:
            data = sock.recv(RECEIVE_BYTES)
            parser.feed(data)
            answers = b"".join(self._answer(item, parser.wire_protocol) for item in parser.take())
            return sock.send(answers) == len(answers) and bool(data) and not parser.broken
        except OSError:
            return False

    def handle_admin_request(self, request: bytes) -> bytes:
        """Serve an admin request from an authenticated node."""
        return self._answer(request.split(), "lines", is_node=True)

    def _answer(self, item: ParsedRequest, protocol: str | None, *, is_node: bool = False) -> bytes:
        if isinstance(item, KVError):
            return self._encoded_error(item, protocol, {})
        args = [arg.upper() for arg in item]
        if args in ([b"STATUS"], [b"CLUSTER"]):
            identity = Identity("", self.me.member_id, self.me.node_id)
            uptime_s = self.clock.now_s() - self._began_s
            fields = admin_commands.unjoined_fields(
                identity,
                self.waits_for,
                self.settings,
                uptime_s,
                is_loading=self.is_loading,
                progress=self.progress(),
            )
            # Don't report a cluster id, even if this node has one. With an id, clients would
            # believe this reply's empty member list. ``has_data`` tells tools instead that the node
            # is not empty.
            fields["has_data"] = self.has_log or self.is_loading
            if self.old_member is not None:
                fields["restore_waits_for"] = str(self.old_member)
            if protocol == "lines":
                return encode_line(fields)
            return encode_reply(json.dumps(fields).encode())
        if self.is_loading or self.settings.redis.is_single_node:
            return self._encoded_error(_LoadingError(self.waits_for), protocol, {})
        state = "does not serve yet" if self.has_log else "has not joined a cluster yet"
        text = f"{self.me.node_id} {state}: {self.waits_for}"
        asks_to_join = is_node and args[:2] == [b"MEMBER", b"JOIN"] and len(item) > 7
        more = self._describe_self(item) if asks_to_join else {}
        return self._encoded_error(NoPrimaryError(text), protocol, more)

    def _encoded_error(
        self, error: KVError, protocol: str | None, more: Mapping[str, object]
    ) -> bytes:
        if protocol != "lines":
            return encode_reply(error)
        return encode_line({"status": "ERROR", "code": error.code, "message": str(error), **more})

    def _describe_self(self, request: Sequence[bytes]) -> Mapping[str, object]:
        """Return the fields that describe this node, for the error reply to a MEMBER JOIN.

        The reply is an error because this node has no cluster yet that the sender could join.
        """
        try:
            member_id = request[3].decode()
            address = Address(parse_host(request[4].decode()), parse_port(request[5].decode()))
        except ValueError:
            return {}
        describe = self.on_join_request
        return {} if describe is None else {"waiter": asdict(describe(member_id, address))}


def _close_connection(
    sock: socket.socket,
    connections: dict[socket.socket, RequestParser],
    selector: selectors.BaseSelector,
) -> None:
    selector.unregister(sock)
    del connections[sock]
    sock.close()
