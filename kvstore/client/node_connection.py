"""``NodeConnection``: a connection to one node, without failover, and helpers for its replies."""

import math
import selectors
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from kvstore.client.login import Login
from kvstore.errors import (
    UNKNOWN_AT_WITNESS,
    AccessError,
    KVError,
    NoPrimaryError,
    ProtocolError,
)
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.settings.address import Address
from raft.transport.sockets import shutdown_socket
from raft.util.json_input import parse_json

JSONValue = None | bool | int | float | str | Sequence["JSONValue"] | Mapping[str, "JSONValue"]


RECEIVE_BYTES: Final = 64 * 1024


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
                if isinstance(reply, NoPrimaryError):  # This node does not serve, but others may.
                    raise ConnectionError(str(reply))
                if isinstance(reply, KVError):
                    raise reply
        except BaseException:
            self.close()
            raise

    def is_usable(self) -> bool:
        """Check that the idle connection has received neither data nor EOF."""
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

    def send_part(self, data: bytes | memoryview, timeout_s: float) -> int:
        """Send as much as the socket takes within ``timeout_s``, and return the number of bytes."""
        # A TLS socket can continue after BlockingIOError, but not after a timeout.
        self._socket.settimeout(0)
        with suppress(BlockingIOError):
            return self._socket.send(data)
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_WRITE)
            selector.select(timeout_s)
        with suppress(BlockingIOError):
            return self._socket.send(data)
        return 0

    def receive(self, timeout_s: float) -> list[Reply]:
        """Wait for some bytes, and return the replies that they complete. Raises OSError."""
        self._receive(timeout_s)
        return self._parse_replies()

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


def seconds_until(deadline: float) -> float:
    # Never return 0, because a timeout of 0 would make a socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)


# ---- Replies -------------------------------------------------------------------------------------


def expect_type[T](kind: type[T], reply: Reply) -> T:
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
