"""Replaces ``$`` in a blocking XREAD by the stream's last id. No I/O.

Sent again after a move, ``$`` would stand for a later entry, and those in between would be skipped.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.failover.commands import Request, may_block, pack, unpack
from kvstore.proxy.relay import ReplyEditor
from kvstore.proxy.reply_scanner import decode

STREAMS_MAX: Final = 16  # each takes a round trip


def new_entry_streams(request: Request) -> list[tuple[bytes, int]]:
    """The streams whose ``$`` is to be replaced, each with the index of that argument."""
    if request[0] != b"XREAD" or b"\n$\r" not in request[1] or not may_block(request):
        return []
    arguments = unpack(request[1])
    start = next((at + 1 for at, each in enumerate(arguments) if each.upper() == b"STREAMS"), 0)
    count, is_odd = divmod(len(arguments) - start, 2)
    ids = range(start + count, len(arguments))
    found = [(arguments[at - count], at) for at in ids if arguments[at] == b"$"]
    return found if start and not is_odd and len(found) <= STREAMS_MAX else []


def send_from_last_ids(
    request: Request, send: Callable[[Request, ReplyEditor | None], None]
) -> None:
    """Ask for each stream's last entry, and then send the XREAD. Only its reply is passed on."""
    arguments, streams = unpack(request[1]), new_entry_streams(request)

    def send_next() -> None:
        if streams:
            send(
                (b"XREVRANGE", pack(b"XREVRANGE", streams[-1][0], b"+", b"-", b"COUNT", b"1")), take
            )
        else:
            send((b"XREAD", pack(*arguments)), None)

    def take(reply: bytes) -> bytes:
        _, at = streams.pop()
        match decode(reply):  # after an error, such as NOPERM, "$" stays
            case []:
                arguments[at] = b"0-0"
            case [[bytes(entry_id), _]]:
                arguments[at] = entry_id
        send_next()
        return b""

    send_next()
