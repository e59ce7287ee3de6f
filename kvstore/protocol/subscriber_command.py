"""The encodings of the log command SUBSCRIBER, and of the table rows that it changes.

``kvstore/store/state/subscriptions.py`` explains the command, and applies it.
"""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from kvstore.protocol.replies import Argv
from kvstore.protocol.subscription_kind import Subscription, SubscriptionKind


class Action(Enum):
    """What a SUBSCRIBER command does."""

    ADD = b"ADD"
    REMOVE = b"REMOVE"
    SET = b"SET"  # Replace all of the subscriber's subscriptions.
    TAKE = b"TAKE"  # Like SET, but only for a resumable subscriber that is in the table.
    DROP = b"DROP"  # Delete the subscriber, unless a later attempt has taken it.
    MARK = b"MARK"  # Change nothing. Each node tells its subscribers their position in the log.


class SubscriberCommand(NamedTuple):
    """The arguments of the log command SUBSCRIBER."""

    action: Action
    id: bytes
    attempt: int = 0
    serial: int = 0
    owner: bytes = b""
    is_resumable: bool = False
    subscriptions: Sequence[Subscription] = ()

    def encode(self) -> Argv:
        numbers = b"%d" % self.attempt, b"%d" % self.serial
        header = self.action.value, self.id, *numbers, self.owner, b"%d" % self.is_resumable
        return [b"SUBSCRIBER", *header, *map(encode_subscription, self.subscriptions)]

    @classmethod
    def decode(cls, argv: Argv) -> SubscriberCommand:
        _, action, id_, attempt, serial, owner, is_resumable, *names = argv
        header = Action(action), id_, int(attempt), int(serial), owner, is_resumable == b"1"
        return cls(*header, [*map(decode_subscription, names)])


class SubscriberRow(NamedTuple):
    """What the table knows of a subscriber, apart from its subscriptions."""

    attempt: int
    serial: int
    first_index: int  # the log index of the entry that has added the subscriber
    is_resumable: bool
    wants_events: bool  # It is resumable, and has at some time subscribed to keyspace events.
    owner: bytes

    def encode(self) -> bytes:
        return b"%d %d %d %d %d %b" % self

    @classmethod
    def decode(cls, text: bytes) -> SubscriberRow:
        *numbers, owner = text.split(b" ", 5)
        attempt, serial, first_index, is_resumable, wants_events = map(int, numbers)
        return cls(attempt, serial, first_index, bool(is_resumable), bool(wants_events), owner)


class SubscriberChange(NamedTuple):
    """A SUBSCRIBER command that was applied, and the subscriber's row after it."""

    command: SubscriberCommand
    row: SubscriberRow | None


def encode_subscription(subscription: Subscription) -> bytes:
    kind, name = subscription
    return b"%b:%b" % (kind.value, name)


def decode_subscription(text: bytes) -> Subscription:
    kind, _, name = text.partition(b":")
    return SubscriptionKind(kind), name
