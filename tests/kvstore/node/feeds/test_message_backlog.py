"""The Pub/Sub backlog returns exactly the messages after a position, or reports a gap."""

from __future__ import annotations

import random
from itertools import product

import pytest

from kvstore.node.feeds.message_backlog import (
    LOG,
    MESSAGE_OVERHEAD_BYTES,
    MessageBacklog,
    has_reached,
)
from kvstore.protocol.subscription_kind import SubscriptionKind


def message(source: bytes, number: int):
    return SubscriptionKind.CHANNEL, source, b"%d" % number


@pytest.mark.parametrize("has_faults", [False, True])
def test_pubsub_backlog_never_returns_an_incomplete_list_of_missed_messages(has_faults):
    """With ``has_faults``, some messages are lost, and the backlog is too small for the rest."""
    outcomes = set()
    for seed in range(30):
        chance, last = random.Random(seed), {b"a": 2, b"b": 0, LOG: 5}
        backlog = MessageBacklog((5 if has_faults else 99) * MESSAGE_OVERHEAD_BYTES, last[LOG])
        backlog.mark(b"a", 2)
        first, sent = dict(last), []
        for source in chance.choices([*last], k=8):
            # A log entry may cause several keyspace events, or none.
            last[source] += chance.randint(last[LOG] == 5, 2) if source == LOG else 1
            sent.append((source, last[source]))
            if source == LOG or not (has_faults and chance.random() < 0.2):
                backlog.add(*sent[-1], message(*sent[-1]))

        for numbers in product(*(range(first[each], last[each] + 1) for each in last)):
            position = dict(zip(last, numbers, strict=True))
            for source in b"a", b"b":
                backlog.mark(source, last[source])
            found = backlog.since(position)
            outcomes.add(found is None)
            assert found in (None, [message(s, n) for s, n in sent if n > position[s]]), seed

    assert outcomes == {False, has_faults}


def test_pubsub_backlog_cannot_replay_messages_from_before_it_was_created():
    backlog = MessageBacklog(10_000, log_index=7)
    backlog.add(b"a", 3, message(b"a", 3))

    assert backlog.since({LOG: 7, b"a": 2}) == [message(b"a", 3)]
    assert backlog.since({LOG: 6, b"a": 2}) is None
    assert backlog.since({LOG: 7, b"a": 1}) is None
    assert backlog.since({LOG: 7}) is None


def test_node_is_behind_on_pubsub_if_it_lacks_messages_from_any_peer():
    assert has_reached({b"a": 2, b"b": 0}, {b"a": 2})
    assert not has_reached({b"a": 1}, {b"a": 2})
    assert not has_reached({b"a": 2}, {b"a": 2, b"b": 0})
