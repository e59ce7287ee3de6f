"""Load shedding for clients that have timed out and closed their connections.

After a stall, the listen queue is full of such clients. Serving them all would take so long that
the next clients time out too, and the node would never recover.

So the commands of a client that has already left are treated as follows:

- A client library's handshake (HELLO, AUTH and the like) is dropped, because it changes nothing but
  its own connection.
- A read is refused if it has had to wait behind other clients' requests.
- Any other command executes, as in Redis.

``kvstore/system/listen_queues.py`` limits how many connections can pile up in the listen queue.
"""

import socket
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BusyError, NoPrimaryError
from kvstore.node.execution.request import Request
from kvstore.protocol.parser import ParsedRequest
from kvstore.store.commands.handshake import Treatment, handshake_treatment
from kvstore.store.commands.request_parser import RequestParser
from kvstore.system.keepalive import has_timed_out
from raft.transport.tls import HELLO_BYTE

PEEK_BYTES_MAX: Final = 1024


def refuse_if_abandoned(request: Request) -> bool:
    """Fail a waiting request if its client has left. Return whether ``request.error`` is set.

    The wait may have been for other clients' requests, or for a new primary.
    """
    if request.client.disconnected_while_waiting:
        request.error = NoPrimaryError()
    elif request.kind == "read" and has_timed_out(request.client.socket.sock):
        request.error = BusyError("this node is overloaded, and the client has closed its side")
    return request.error is not None


def is_abandoned_handshake(sock: socket.socket, unanswered: Sequence[ParsedRequest]) -> bool:
    """Whether the client has given up, and all its pending commands are for setup, like HELLO."""
    return bool(unanswered) and all(map(_is_handshake, unanswered)) and has_timed_out(sock)


def has_sent_only_a_handshake(sock: socket.socket) -> bool:
    """Whether a client that closed before ``accept`` sent only setup commands, such as HELLO.

    This only peeks at the socket, so the data can still be read afterwards.
    """
    try:
        data = sock.recv(PEEK_BYTES_MAX, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return True
    if not data or data.startswith(HELLO_BYTE):
        return True
    parser = RequestParser(PEEK_BYTES_MAX)
    parser.feed(data)
    is_handshake = all(map(_is_handshake, parser.take()))
    return is_handshake and len(data) < PEEK_BYTES_MAX and not parser.has_partial


def _is_handshake(item: ParsedRequest) -> bool:
    return isinstance(item, list) and Treatment.DROPPED_IF_ABANDONED in handshake_treatment(item)
