"""A real node's request path, driven call by call from a ``VirtualLoop``.

The parser, batch sessions, the executor, the store, scripts and the requeueing of pops are the
node's own, on a ``PromptNode``. ``NodeConnection`` stands in for ``kvstore/node/connections/connection.py``.
Each call returns only when the node's threads have done their part, so a run is deterministic.

Two things differ from a real cluster: a blocked BLPOP waits in ``NodeConnection``, not in the
node's queues, and all addresses lead to this one node, as if replication took no time.
"""

import asyncio
import itertools
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, cast
from unittest.mock import patch

from kvstore.node.client_state.client import Client
from kvstore.node.execution import engine
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.request_stats import record_arrival
from kvstore.node.service.service import Service
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Encoded, join_encoded
from kvstore.store.commands.request_parser import RequestParser
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.in_process.prompt_node import PromptNode, serving

PASSWORD: Final = "a-password-for-tests"
_FIRST_ID: Final = 2**61


class DrivenNode:
    """The node, and a direct connection to it."""

    has_pooled_proxy = False  # whether runs against this node enable the proxy's pool

    def __init__(self, service: Service, clock: SteppedClock, sock: socket.socket) -> None:
        self.service, self.clock = service, clock
        self.connections: list[NodeConnection] = []
        self._direct = Executor(self.new_client(sock))

    def new_client(self, sock: socket.socket) -> Client:
        """Return a server-side client object, whose socket is open but never used."""
        client = Client(self.service, sock, "127.0.0.1:1")
        client.wire_protocol = "resp"
        self.service.access.log_in_as_default(client)
        return client

    def ask(self, *lines: str) -> bytes:
        """Run these commands on the direct connection, and return the encoded replies."""
        return join_encoded(self._direct.execute([line.encode().split() for line in lines]))

    def feed(self, line: str) -> None:
        """Run a push or a PUBLISH, and serve the connections that are waiting for it."""
        self.ask(line)
        step_loop(self.service.node.loop)
        for connection in [*self.connections]:
            connection.answer()


@contextmanager
def driven_node(directory: Path, *, has_password: bool = False) -> Iterator[DrivenNode]:
    """Yield a node. Session ids get a fixed length, so that byte positions are reproducible."""
    node, clock, ids = PromptNode(), SteppedClock(), itertools.count(_FIRST_ID)
    near, far = socket.socketpair()
    with (
        closing(near),
        closing(far),
        serving(node, directory, clock=clock) as server,
        patch("secrets.randbelow", lambda _: next(ids)),
    ):
        driven = DrivenNode(server.service, clock, near)
        if has_password:
            replies = driven.ask(f"ACL SETUSER default resetpass >{PASSWORD}", f"AUTH {PASSWORD}")
            assert replies == b"+OK\r\n" * 2, replies
        yield driven


class _Pushes:
    """Stands in for an ``OutputBuffer``. Any thread may push."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.push = self.messages.append


class NodeConnection(asyncio.Protocol):
    """The node's end of one connection."""

    def __init__(self, node: DrivenNode, transport: asyncio.Transport) -> None:
        self._node, self._transport = node, transport
        # The sockets are its own, because the node shuts down that of a subscriber that has moved.
        self._sockets = socket.socketpair()
        client = self._client = node.new_client(self._sockets[0])
        self._parser = client.parser = RequestParser(node.service.settings.request_bytes_max)
        self._executor = Executor(client)
        self._items: list[ParsedRequest] = []  # requests that were received but not yet started
        self._replies: Iterator[Encoded] | None = None  # the replies of the started requests
        self._awaited_key = ""  # the key of the last started request, if that is a BLPOP
        self._is_blocked = False
        self._pushes = _Pushes()
        client.activity.is_executing = lambda: self._is_blocked
        client.open_output_buffer = self._open_output_buffer  # type: ignore[method-assign]
        node.service.clients[client.id] = client
        node.connections.append(self)
        transport.set_protocol(self)

    def _open_output_buffer(self) -> None:
        self._client.output_buffer = cast("Any", self._pushes)

    def data_received(self, data: bytes) -> None:
        client, parser = self._client, self._parser
        client.activity.received_bytes += len(data)
        parser.feed(data)
        parser.set_authenticated(client.user is not None)
        items = parser.take()
        self._items += client.session_mode.take(client, items) if client.session_mode else items
        self.answer()

    def answer(self) -> None:
        """Execute what has arrived, up to a BLPOP that has to wait."""
        output: list[bytes] = []
        while not self._must_wait() and (self._replies or self._items):
            if self._replies is None:
                self._begin()
            elif (reply := next(self._replies, None)) is None:
                self._replies = None
                engine.finish(self._client)
            else:
                output.append(join_encoded([reply]))
                # The executor yields an empty reply before it blocks, but also after a pop has
                # delivered an element. Only the first case means that the client is blocked.
                is_pop = bool(self._awaited_key) and self._client.delivery is None
                self._is_blocked = is_pop and reply == b""
        self._transport.write(b"".join(output + self._pushes.messages))
        self._pushes.messages.clear()
        if self._client.is_closing:
            self._transport.close()

    def _begin(self) -> None:
        items, self._items = self._items, []
        last = items[-1]
        is_pop = isinstance(last, list) and last[0] == b"BLPOP"
        self._awaited_key = last[1].decode() if is_pop else ""  # type: ignore[index]
        self._client.unacked_pops.ack_all()
        record_arrival(self._client, items)
        self._replies = self._executor.execute(items)

    def _must_wait(self) -> bool:
        if self._is_blocked:
            self._is_blocked = self._node.ask(f"LLEN {self._awaited_key}") == b":0\r\n"
        return self._is_blocked

    def connection_lost(self, exc: Exception | None) -> None:
        client, service = self._client, self._node.service
        self._node.connections.remove(self)
        client.end_transaction()
        engine.finish(client)
        client.unacked_pops.on_disconnect(was_reset=exc is not None)
        del service.clients[client.id]
        if client.output_buffer is not None:
            client.cancel_push_feeds(may_resume=True)
        for sock in self._sockets:
            sock.close()
        if service.store.deliveries:
            service.pop_acks.cron()
            self._node.feed("PING")
