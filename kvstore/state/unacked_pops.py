"""Elements on their way to clients that have waited for them, as the log and the state hold them.

    DELIVER name command...      do a blocking command, and keep what would undo it
    DELIVERED name...            the clients have got it, so forget that
    UNREAD name undo...          one has not read it after all: keep this again, under a new name
    REQUEUE name                 undo it, unless that was done or forgotten before

A name begins with the member and the process to which the client is connected: if they are gone, the
primary gives back what they had under way. ``kvstore/feeds/blocking/pop_acks.py`` makes these commands.
"""

from __future__ import annotations

from typing import NamedTuple

from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import decode_words, encode_words


class Courier(NamedTuple):
    """The process that has to bring an element to a client."""

    member_id: str
    boot_id: str


def name_of(courier: Courier, number: int) -> bytes:
    """The name of a delivery."""
    return b"%s %s %d" % (courier.member_id.encode(), courier.boot_id.encode(), number)


def courier_of(name: bytes) -> Courier:
    """Who has to bring it."""
    return Courier(*name.decode().rsplit(" ", 2)[:2])


def encode_undo(database: int, undo: Argv) -> bytes:
    """What the state keeps of a delivery."""
    return encode_words(0, [[b"%d" % database, *undo]])


def decode_undo(text: bytes) -> tuple[int, Argv]:
    """The opposite."""
    _, [(database, *undo)] = decode_words(text)
    return int(database), undo
