"""Measures the cost of changing a value stored in blocks: a long string, a hash, a sorted set."""

import gc
import os
import random
import statistics
import time
import timeit
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.store.data.engine.value_types import SORTED_SET
from kvstore.store.data.zset.sorted_set import SortedSet
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM

MILLION: Final = 1_000_000


def new_store() -> KeyValueStore:
    """Return an empty store at the latest cluster level."""
    store = KeyValueStore()
    store.apply(1, encode_payload(0, [b"LEVEL", b"%d" % PROGRAM.level, b"test"]))
    return store


def write(store: KeyValueStore, *args: bytes) -> None:
    """Apply a command as the next entry of the log."""
    store.apply(store.applied_index + 1, encode_payload(0, args))


def _measure_strings() -> None:
    commands = (
        *("EXPIRE a {}000", "PERSIST a", "RENAME a b", "RENAME b a", "MOVE a 3", "IN 3 MOVE a 0"),
        *("SETBIT a {}007 1", "SETRANGE a {}0 x", "APPEND a x", "BITFIELD a INCRBY u8 {}007 1"),
    )
    print("| microseconds | 32 bytes | 32 MB |\n|---|--:|--:|")
    columns = []
    for size_bytes in (32, 32 << 20):
        store = new_store()
        store.keys.put(b"a", os.urandom(size_bytes))
        times: dict[str, list[float]] = {}
        for number in range(1, 102):
            for command in commands:
                data = encode_payload(0, command.format(number).encode().split())
                began_s = time.perf_counter()
                store.apply(store.applied_index + 1, data)
                name = command.removeprefix("IN 3 ").split()[0]
                times.setdefault(name, []).append(time.perf_counter() - began_s)
        columns.append({name: statistics.median(each) * 1e6 for name, each in times.items()})
    for name in columns[0]:
        print(f"| {name} | {' | '.join(f'{column[name]:.0f}' for column in columns)} |")


def _save(store: KeyValueStore, file: StateDb) -> str:
    begun = store.begin_flush()
    began_s = time.perf_counter()
    slices = list(begun.slices(nullcontext()))
    file.save(StateHeader.of(begun, 1, b"", 0), slices)
    store.end_flush(saved=True)
    rows = sum(len(part.rows) for part in slices)
    return f"{rows} rows in {time.perf_counter() - began_s:.2f} s"


def _measure_hash() -> None:
    store = new_store()
    fields = [b"field:%d" % number for number in range(MILLION)]
    plain = dict.fromkeys(fields, b"")
    for field in fields:
        write(store, b"HSET", b"a", field, b"")
    random.Random(1).shuffle(fields)
    changes = (
        lambda field: plain.__setitem__(field, field[-3:]),
        lambda field: write(store, b"HSET", b"a", field, field[-3:]),
    )
    for name, change in zip(("a dict", "a hash"), changes, strict=True):
        do = partial(lambda change, left: change(next(left)), change, iter(fields))
        # In short runs, of which most are not interrupted.
        us = statistics.median(timeit.repeat(do, number=20, repeat=5000)) / 20 * 1e6
        print(f"{name} of a million fields: {us:.1f} us for a change")
    with (
        TemporaryDirectory() as directory,
        closing(StateDb(Path(directory), fsync=False)) as file,
    ):
        print("the first save:", _save(store, file))
        write(store, b"HSET", b"a", fields[0], b"new")
        print("after one change:", _save(store, file))
        began_s = time.perf_counter()
        file.load()
        print(f"a start, which checks all of it: {time.perf_counter() - began_s:.1f} s")


def _measure_sorted_set() -> None:
    store, rng = new_store(), random.Random(1)
    members = SortedSet(store.keys.blocks)
    members.fill((b"member:%d" % number, rng.randrange(MILLION)) for number in range(MILLION))
    store.keys.replace(b"a", SORTED_SET, members.parts, "zadd")
    for _ in range(MILLION // 10):  # not all blocks are full in a set that is in use
        score, number = rng.choices(range(MILLION), k=2)
        write(store, b"ZADD", b"a", b"%d" % score, b"member:%d" % number)
    writes = ("ZADD a {} member:{}", "ZINCRBY a 1 member:{}", "ZPOPMIN a")
    reads = ("ZSCORE a member:{}", "ZRANK a member:{}", "ZRANGE a 0 9", "ZRANGE a -10 -1")
    for command in (*writes, *reads):
        numbers = (rng.choices(range(MILLION), k=2) for _ in range(10_000))
        requests = iter([command.format(*pair).encode().split() for pair in numbers])
        if command in writes:
            do = partial(lambda left: write(store, *next(left)), requests)
        else:
            do = partial(lambda left: store.read_commands([next(left)], 0, []), requests)
        times_s = timeit.repeat(do, timer=time.thread_time, number=20, repeat=500)
        us = statistics.median(times_s) / 20 * 1e6
        print(f"a sorted set of a million members: {us:.1f} us for {command.split()[0]}")


def _measure_pauses() -> None:
    gc.freeze()  # as a server does when it has started
    store = new_store()
    for number in range(MILLION):
        write(store, b"HSET", b"%d" % number, b"field", b"value")
    pause_s = min(timeit.repeat(gc.collect, number=1, repeat=5))
    print(f"a million small hashes: {1000 * pause_s:.1f} ms of pause for the garbage collector")


if __name__ == "__main__":
    _measure_strings()
    _measure_hash()
    _measure_sorted_set()
    _measure_pauses()
