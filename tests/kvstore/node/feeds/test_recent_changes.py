"""The change feed's history of recent changes, and its index of who watches which key."""

from random import Random

import pytest

from kvstore.node.feeds.recent_changes import RecentChanges, iter_changes_by_revision
from kvstore.node.feeds.watcher_index import PREFIX_BYTES_MAX, WatchIndex
from kvstore.protocol.glob_patterns import compile_glob
from kvstore.protocol.resp import encode_request
from kvstore.store.commands.follow_messages import Change, MessageFormat, encode_changes

PATTERNS = [b"*", b"a", b"a*", b"ab", b"ab*", b"*b", b"a?", b"[ab]b", b"a\\*", b"b*a", b"abc", b""]
LONG = b"abc" * PREFIX_BYTES_MAX


def change(key: bytes, revision: int) -> Change:
    return 0, key, revision, b"string", b"x"


def test_change_history_returns_all_changes_after_a_revision() -> None:
    recent = RecentChanges(10, bytes_max=1000)
    for revision in (11, 13, 14):
        recent.add(revision, (change(b"k", revision),), 10)

    assert [revision for revision, _ in recent.after(10, 9)] == [11, 13, 14]
    assert [revision for revision, _ in recent.after(11, 9)] == [13, 14]
    assert [revision for revision, _ in recent.after(12, 1)] == [13]
    assert not recent.after(14, 9)


def test_change_history_drops_its_oldest_entries_at_its_size_limit() -> None:
    recent = RecentChanges(0, bytes_max=100)
    for revision in range(1, 12):
        recent.add(revision, (change(b"k", revision),), 10)

    assert recent.begin == 4
    assert [revision for revision, _ in recent.after(4, 99)] == [5, 6, 7, 8, 9, 10, 11]


def test_oversized_value_evicts_all_older_entries_from_the_buffer_of_recent_changes() -> None:
    recent = RecentChanges(0, bytes_max=100)
    recent.add(1, (change(b"k", 1),), 10)
    recent.add(2, (change(b"k", 2),), 1000)

    assert (recent.begin, recent.end) == (1, 2)
    assert [revision for revision, _ in recent.after(1, 9)] == [2]


def test_each_write_in_a_batch_gets_its_own_position_in_the_change_feed() -> None:
    data = b"".join(encode_request([b"SET", key, b"x"]) for key in (b"a", b"b", b"a"))

    assert [*iter_changes_by_revision(9, data)] == [
        (7, (change(b"a", 7),)),
        (8, (change(b"b", 8),)),
        (9, (change(b"a", 9),)),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_change_feed_selects_exactly_the_clients_whose_patterns_match_a_key(seed: int) -> None:
    random = Random(seed)
    index = WatchIndex[int]()
    watching: dict[int, list[bytes]] = {}
    keys = [LONG, *(bytes(random.choices(b"abc*", k=random.randrange(4))) for _ in range(30))]
    for watcher in range(60):
        if watching and random.random() < 0.4:
            gone = random.choice([*watching])
            index.discard(gone, watching.pop(gone))
        watching[watcher] = random.sample(
            [*PATTERNS, LONG + b"*", LONG + b"c*"], random.randrange(1, 4)
        )
        index.add(watcher, {pattern: compile_glob(pattern) for pattern in watching[watcher]})

        for key in keys:
            wanted = {w for w, its in watching.items() if any(compile_glob(p)(key) for p in its)}
            assert {*index.watchers(key)} == wanted
            assert index.may_match([key]) or not wanted

    for watcher, patterns in watching.items():
        index.discard(watcher, patterns)
    assert not index
    assert not index.may_match(keys)


def test_http_change_feed_gives_an_id_only_to_the_last_event_of_a_write() -> None:
    """A browser resumes after the last id that it saw, and must not skip the rest of a write."""
    changes = [change(b"a", 7), (0, b"b", 7, b"none", None)]

    assert encode_changes(MessageFormat.EVENTS, 7, changes) == (
        b'data: {"key": "a", "value": "x", "version": 7, "more": true}\n\n'
        b'id: 7\ndata: {"key": "b", "deleted": true, "version": 7}\n\n'
    )
    assert encode_changes(MessageFormat.EVENTS, 7, []) == b"id: 7\n\n"
    assert encode_changes(MessageFormat.EVENTS, 0, changes[:1]).startswith(b"data: ")
