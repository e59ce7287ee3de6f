"""Finds the connections whose clients have timed out before they got past their handshake.

After a stall, the listen queue is full of them. To serve them would take so long that the next
clients time out too, and the node would never recover (G17).

Only a handshake is dropped, because it changes nothing but its own connection. Any other command
executes, as in Redis: its client may have closed only its own direction.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Final

from kvstore.commands.request_parser import RequestParser
from kvstore.keepalive import has_timed_out
from kvstore.protocol.parser import ParsedRequest
from raft.transport.tls import HELLO_BYTE

PEEK_BYTES_MAX: Final = 1024
_COMMANDS: Final = (b"AUTH", b"HELLO", b"SELECT", b"READONLY")
_SUBCOMMANDS: Final = (
    *([b"CLIENT", each] for each in (b"SETINFO", b"SETNAME", b"MAINT_NOTIFICATIONS")),
    *([b"ONCE", each] for each in (b"PROXY", b"PROBE", b"HELLO", b"ID", b"NODES", b"FROM")),
)


def is_abandoned_handshake(sock: socket.socket, unanswered: Sequence[ParsedRequest]) -> bool:
    """Whether these last requests of a connection are a handshake whose client has timed out."""
    return bool(unanswered) and all(map(_is_handshake, unanswered)) and has_timed_out(sock)


def is_abandoned_connection(sock: socket.socket) -> bool:
    """Like ``is_abandoned_handshake``, for a connection that was just accepted. It reads nothing."""
    if not has_timed_out(sock):
        return False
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
    if not isinstance(item, list):
        return False
    words = [word.upper() for word in item[:2]]
    return words[0] in _COMMANDS or words in _SUBCOMMANDS
