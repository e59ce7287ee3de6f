"""Unacknowledged pops: how the log and the state record elements in flight to blocked clients.

    DELIVER name command...      run a blocking command, and record how to undo it
    DELIVERED name...            the clients have received it: drop the undo record
    UNREAD name undo...          only from nodes up to 0.8.0: record an acknowledged pop again
    REQUEUE name                 undo the pop, unless it was already undone or acknowledged
    ONCE ACK session batch       like DELIVERED, from the client of a batch session itself
    ONCE NACK session batch      that client's caller did not get it: undo the pop, even after its ACK
    UNACK session batch attempt pop-batch undo...
                                 that client left before the reply to its ACK: undo the pop after
                                 all, unless the client has resumed elsewhere

A name starts with the member and process to which the client is connected. If they are gone, the
primary requeues their deliveries. ``kvstore/feeds/blocking/pop_acks.py`` proposes these commands.
"""

from __future__ import annotations

from typing import NamedTuple

from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import decode_argvs, encode_argvs


class DeliveryOwner(NamedTuple):
    """The node process that is responsible for delivering an element to a client."""

    member_id: str
    boot_id: str


def delivery_name(owner: DeliveryOwner, number: int) -> bytes:
    return b"%s %s %d" % (owner.member_id.encode(), owner.boot_id.encode(), number)


def batch_suffix(session: int, batch: int) -> bytes:
    """The end of a delivery's name if its pop belongs to this batch of a batch session."""
    return b":%d:%d" % (session, batch)


def batch_of_delivery(name: bytes) -> tuple[int, int] | None:
    """The session and batch in a delivery's name, if it has a ``batch_suffix``."""
    _, *numbers = name.rpartition(b" ")[2].split(b":")
    return (int(numbers[0]), int(numbers[1])) if numbers else None


def delivery_owner(name: bytes) -> DeliveryOwner:
    """Parse the owner from a delivery's name."""
    return DeliveryOwner(*name.decode().rsplit(" ", 2)[:2])


def encode_pop_undo_record(database: int, undo: Argv) -> bytes:
    """Encode the undo record that the state keeps for a delivery."""
    return encode_argvs(0, [[b"%d" % database, *undo]])


def decode_pop_undo_record(text: bytes) -> tuple[int, Argv]:
    """The inverse of ``encode_pop_undo_record``."""
    _, [(database, *undo)] = decode_argvs(text)
    return int(database), undo
