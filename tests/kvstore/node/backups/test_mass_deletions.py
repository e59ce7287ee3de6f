"""Finding the beginning of a large deletion among ordinary writes."""

import random
from collections.abc import Iterable
from typing import Final

import pytest

from kvstore.node.backups.mass_deletions import Deletion, DeletionFinder
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from tests.support.states import NOW, write, write_lines

# A write: its time in milliseconds after NOW, and its commands. Several are a transaction.
TimedWrite = tuple[int, str]
SESSIONS: Final = [f"session:{n}" for n in range(1000)]
BEGIN_MS: Final = 200_000
END_MS: Final = 400_000


def find(*writes: Iterable[TimedWrite]) -> list[Deletion]:
    """Apply the writes to a store that has SESSIONS and 20,000 other keys."""
    store = KeyValueStore()
    names = [*SESSIONS, *(f"user:{n}" for n in range(20_000))]
    write_lines(store, f"LEVEL {PROGRAM.level} test", f"MSET {' v '.join(names)} v")
    finder = DeletionFinder(store)
    for at_ms, text in sorted((each for some in writes for each in some), key=lambda w: w[0]):
        commands = [line.encode().split() for line in text.split(";")]
        argv = encode_exec((NO_ENVELOPE, each) for each in commands) if ";" in text else commands[0]
        write(store, *argv, stamp_ms=NOW + at_ms)
    return finder.list_large_deletions()


def delete_in_batches(size: int, pause_ms: int, separator: str = " ") -> list[TimedWrite]:
    batches = (SESSIONS[at : at + size] for at in range(0, len(SESSIONS), size))
    return [
        (BEGIN_MS + number * pause_ms, "DEL " + separator.join(names))
        for number, names in enumerate(batches)
    ]


def create_and_delete(prefix: str) -> Iterable[TimedWrite]:
    """Yield an application's writes: five keys a second, each of which lives for a while."""
    rng = random.Random(1)
    for number in range(END_MS // 200):
        yield (at_ms := rng.randrange(END_MS)), f"SET {prefix}new{number} v"
        yield at_ms + rng.randrange(1, 5000), f"DEL {prefix}new{number}"


MISTAKES: Final = {
    "one command": delete_in_batches(1000, 0),
    "batches": delete_in_batches(50, 20),
    "slow batches": delete_in_batches(100, 5000),
    "single keys": delete_in_batches(1, 5),
    "slow single keys": delete_in_batches(1, 50),
    "transactions": delete_in_batches(10, 100, ";DEL "),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_deletion_is_found_whole_among_ordinary_deletions_of_other_keys(mistake: str) -> None:
    writes = MISTAKES[mistake]

    [found] = find(writes, create_and_delete("job:"))

    assert (found.first_ms, found.last_ms) == (NOW + BEGIN_MS, NOW + writes[-1][0])
    assert (found.command, found.keys, found.prefix) == ("DEL", 1000, b"session:")


@pytest.mark.parametrize("mistake", MISTAKES)
def test_deletion_is_found_whole_among_ordinary_deletions_of_the_same_prefix(mistake: str) -> None:
    [found] = find(MISTAKES[mistake], create_and_delete("session:"))

    assert NOW + BEGIN_MS - 2000 < found.first_ms <= NOW + BEGIN_MS
    assert found.keys >= 1000


def test_deletion_at_one_key_a_second_is_found_in_an_idle_cluster() -> None:
    [found] = find(delete_in_batches(1, 1000))

    assert (found.first_ms, found.keys) == (NOW + BEGIN_MS, 1000)


def test_deletion_of_several_prefixes_begins_with_its_first_key() -> None:
    first = [(0, "SET rare:1 v"), (BEGIN_MS - 5, "DEL rare:1")]
    users = [(BEGIN_MS + 1 + 5 * n, f"DEL user:{n}") for n in range(1000)]

    [found] = find(first, MISTAKES["single keys"], users)

    assert (found.first_ms, found.keys, found.prefix) == (NOW + BEGIN_MS - 5, 2001, b"")


def test_slow_cleanup_does_not_hide_a_mistake() -> None:
    cleanup = [(100 * n, f"DEL user:{n}") for n in range(4000)]

    mistake, other = find(cleanup, MISTAKES["batches"])

    assert (mistake.first_ms, mistake.keys, other.prefix) == (NOW + BEGIN_MS, 1000, b"user:")


def test_queue_that_is_busy_for_a_while_is_no_deletion() -> None:
    created = [(BEGIN_MS + 10 * n, f"SET job:{n} v") for n in range(1000)]
    deleted = [(BEGIN_MS + 10 * n + 200, f"DEL job:{n}") for n in range(1000)]

    assert find([(0, "SET k v")], created, deleted) == []


@pytest.mark.parametrize("pause_ms", [0, 30])
def test_deletion_of_keys_that_were_just_loaded_is_found(pause_ms: int) -> None:
    created = [(0, f"SET new:{n} v") for n in range(200)]
    deleted = [(1 + pause_ms * n, f"DEL new:{n}") for n in range(200)]

    assert [(each.first_ms, each.keys) for each in find(created, deleted)] == [(NOW + 1, 200)]


def test_long_pause_separates_two_deletions() -> None:
    found = find(delete_in_batches(500, 61_000))

    assert [each.first_ms - NOW for each in found] == [BEGIN_MS + 61_000, BEGIN_MS]


def test_expiry_renames_and_moves_are_no_deletions() -> None:
    writes = [
        *((0, f"PEXPIRE {name} 10") for name in SESSIONS),
        (20, f"DEL {' '.join(SESSIONS[:500])}"),
        (20, "PURGE " + " ".join(f"{name} {NOW + 10}" for name in SESSIONS[500:])),
        *((30, f"RENAME user:{n} user:{n + 1}") for n in range(200)),
        *((40, f"MOVE user:{n} 1") for n in range(300, 500)),
        (50, "SWAPDB 0 2"),
    ]

    assert find(writes) == []


def test_flush_of_a_small_database_is_found() -> None:
    found = find([(0, "IN 3 MSET a 1 b 2"), (5, "IN 3 DEL a"), (9, "IN 3 FLUSHDB")])

    assert found == [Deletion(NOW + 9, NOW + 9, "FLUSHDB", 1, 1, 3)]
