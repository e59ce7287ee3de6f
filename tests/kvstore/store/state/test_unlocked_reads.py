"""Threads read some fields of the store without its lock, while an entry is being applied.

Each test runs one thread's code between every two lines of the other's, so none needs a real race.
"""

import itertools
import sys
from collections.abc import Callable

import pytest

from kvstore.store.data.table.records import EMBEDDED_BYTES_MAX
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.states import NOW, write, write_lines

NAME = b"script 1"
TEXTS = {
    "none": b"",
    "short": b"s",
    "long": b"l" * (EMBEDDED_BYTES_MAX + 1),
    "longer": b"m" * (EMBEDDED_BYTES_MAX + 2),
}


def interleave(run: Callable[[], object], between: Callable[[], object]) -> None:
    """Call ``between`` before each line that ``run`` executes."""

    def trace(frame, event, arg):
        if event == "line":
            between()
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        run()
    finally:
        sys.settrace(former)


def set_text(store: KeyValueStore, text: bytes) -> None:
    assert write(store, b"SYSTEM", NAME, b"%d" % store.system_version(NAME), text) == 1


@pytest.fixture
def store() -> KeyValueStore:
    store = KeyValueStore()
    write_lines(store, f"LEVEL {PROGRAM.level} x")
    return store


@pytest.mark.parametrize(("old", "new"), [*itertools.permutations(TEXTS, 2)])
def test_lock_free_read_sees_either_the_old_or_the_new_value(store, old, new):
    set_text(store, TEXTS[old])
    texts, versions, old_version = set(), set(), store.system_version(NAME)

    def read() -> None:
        texts.add(store.system_value(NAME) or b"")
        versions.add(store.system_version(NAME))

    interleave(lambda: set_text(store, TEXTS[new]), read)

    assert texts == {TEXTS[old], TEXTS[new]}
    assert versions == {old_version, store.system_version(NAME)}


@pytest.mark.parametrize("first", range(len(TEXTS)))
def test_repeated_updates_never_give_a_lock_free_reader_a_torn_value(store, first):
    texts, found = itertools.islice(itertools.cycle(TEXTS.values()), first, None), []

    interleave(
        lambda: found.extend((store.system_version(NAME), store.system_value(NAME) or b"")),
        lambda: set_text(store, next(texts)),
    )

    assert found[1] in TEXTS.values()


def test_unlocked_reads_of_store_statistics_never_raise_during_writes(store):
    """INFO, STATUS and the metrics read these fields without the store lock."""

    def read() -> None:
        assert min(len(store), store.memory_bytes, store.dirty_count, store.state_hash) >= 0
        for keys in store.databases:
            assert min(keys.expiring_count, keys.expiring_hashes_count, keys.mean_ttl_ms(NOW)) >= 0

    lines = (
        *("SET a 1 PX 50", "IN 3 SET b 1 PX 60", "HSET h f v", "HPEXPIRE h 70 FIELDS 1 f"),
        *("SETRANGE long 70000 x", "SWAPDB 0 5", "IN 3 DEL b", "FLUSHALL"),
    )
    interleave(lambda: write_lines(store, *lines), read)
