"""The cache of decoded values ("open keys") saves work, and changes no result."""

import gc
import weakref
from contextlib import closing
from random import Random
from unittest.mock import patch

import pytest

from benchmarks.blocks import new_store
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.engine import block_map, blocks, keyspace
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.open_keys import OPEN_KEYS_MAX, OPEN_NAME_BYTES_MAX
from kvstore.store.data.engine.value_types import LIST
from kvstore.store.state.entry_payload import split_envelope
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from tests.support.states import NOW, read_one, small_blocks, write, write_lines

_ON_COLLECTIONS = (
    *("HSET h {n} {n}", "HINCRBY h n 1", "HDEL h {n} n", "HPEXPIRE h 5 FIELDS 1 n", "HLEN h"),
    *("LPUSH l {n} {n} {n}", "RPOPLPUSH l m", "LREM m -1 {n}", "RPOP l", "LLEN m", "LTRIM m 1 -1"),
    *("ZADD z {n} {n}", "ZADD z 1 a 2 b", "ZPOPMIN z", "ZPOPMIN z", "ZREM z {n}", "ZCARD z"),
    *("XADD x MAXLEN ~ 0 * f {n}", "XADD x {step}-0 f {n}", "XADD x {step}-0 g {n}", "XLEN x"),
    *("XGROUP CREATE x g 0", "XREADGROUP GROUP g c COUNT 2 STREAMS x >", "XINFO STREAM x"),
    *("XACK x g {recent}-0", "XDEL x {recent}-0", "XSETID x {recent}-0", "SADD s {n}", "SPOP s"),
)
_ON_KEYS = (
    *("DEL {key}", "SET {key} 1", "PEXPIRE {key} 9", "PERSIST {key}", "RENAME {key} {other}"),
    *("COPY {key} {key} DB 1 REPLACE", "MOVE {key} 1", "SWAPDB 0 1", "FLUSHDB"),
)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_commands_give_the_same_results_with_and_without_the_value_cache(seed: int) -> None:
    rng, warm, cold = Random(seed), new_store(), new_store()
    cold.keys.blocks.open_name_bytes_max = -1
    with small_blocks():
        for step in range(10, 1200):
            line = rng.choice(_ON_KEYS if rng.random() < 0.05 else _ON_COLLECTIONS).format(
                n=rng.randrange(20) * 1001,
                step=step,
                recent=step - rng.randrange(10),
                key=rng.choice("hlmzxs"),
                other=rng.choice("hlmzxs"),
            )
            database = int(rng.random() < 0.1)
            argv = encode_exec([split_envelope(line.encode().split(), database)])
            outcomes = []
            for store in (warm, cold):
                cold.keys.blocks._recent_hashes.clear()
                events = store.context.events = []
                reply = repr(write(store, *argv, stamp_ms=NOW + step))
                sums = store.state_hash, store.memory_bytes, store.revision, store.dirty_count
                outcomes.append((reply, events, sums, [*store.keys._table.keys_with_blocks]))

            assert outcomes[0] == outcomes[1], line

    assert warm.state_hash == warm.recompute_state_hash()


def test_unfinished_change_to_a_list_is_invisible_to_the_next_command() -> None:
    store = new_store()
    write_lines(store, "RPUSH l a")

    for key in (b"l", b"missing"):
        elements = store.keys.open(key, LIST, lambda keys, parts: BlockList(keys.blocks, *parts))
        elements.push([b"b"], left=True)

    assert write(store, b"RPUSH", b"l", b"c") == 2
    assert read_one(store, [b"LLEN", b"missing"], NOW) == 0


def test_read_with_a_fast_clock_does_not_expire_a_key_for_writers() -> None:
    store = new_store()
    write_lines(store, "RPUSH l a", "PEXPIRE l 10", "RPUSH l b")

    assert read_one(store, [b"LLEN", b"l"], NOW + 10, stale=True) == 0
    assert write(store, b"RPUSH", b"l", b"c") == 3


@pytest.mark.parametrize(
    "lines",
    [
        ("HSET h f 1", "HINCRBY h f 1", "HDEL h f"),
        ("LPUSH wait a", "RPOPLPUSH wait active", "LREM active -1 a", "RPOP wait"),
        ("ZADD z 1 a", "ZPOPMIN z"),
        ("XADD x MAXLEN ~ 9 * f v", "XREADGROUP GROUP g c STREAMS x >", "XACK x g 1-1"),
    ],
)
def test_busy_queue_is_not_decoded_again_for_each_push_and_pop(
    lines: tuple[str, ...],
) -> None:
    store = new_store()
    write_lines(store, "XGROUP CREATE x g 0 MKSTREAM", *lines)

    with patch.object(keyspace, "OpenKey", side_effect=keyspace.OpenKey) as opened:
        write_lines(store, *lines * 3)

    assert opened.call_count == 0


def test_rpush_does_not_recompute_the_checksum_of_the_whole_list() -> None:
    store = new_store()
    write(store, b"RPUSH", b"l", *[b"0123456789"] * 400)
    write_lines(store, "RPUSH l first")

    with patch.object(blocks, "crc32", side_effect=blocks.crc32) as crc32:
        write_lines(store, "RPUSH l a", "RPUSH l b")

    assert [call.args[0] for call in crc32.call_args_list] == [b"\xffa", b"\xffb"]


def test_repeated_zpopmin_calls_sort_the_members_only_once() -> None:
    store = new_store()
    write_lines(store, "ZADD z 3 c 1 a 2 b")

    with patch.object(block_map, "_names", side_effect=block_map._names) as parsed:
        popped = [write(store, b"ZPOPMIN", b"z") for _ in range(3)]

    assert (popped, parsed.call_count) == ([[b"a", 1], [b"b", 2], [b"c", 3]], 1)


def test_cache_of_recently_used_values_has_a_bounded_size() -> None:
    store = new_store()

    for number in range(2 * OPEN_KEYS_MAX + 1):
        read_one(store, [b"LLEN", b"%d" % number], NOW)
    read_one(store, [b"LLEN", bytes(OPEN_NAME_BYTES_MAX + 1)], NOW)

    assert len(store.keys.blocks.open_keys) <= OPEN_KEYS_MAX
    assert max(map(len, store.keys.blocks.open_keys)) <= OPEN_NAME_BYTES_MAX


def test_old_data_is_freed_as_soon_as_a_snapshot_replaces_it(
    tmp_path,
) -> None:
    """Data loaded at startup is hidden from the garbage collector, so refcounts must free it."""
    with closing(StateDb(tmp_path, fsync=False)) as file:
        machine = StoreMachine(file)
        write_lines(machine.store, f"LEVEL {PROGRAM.level} x", "RPUSH l a")
        old = weakref.ref(machine.store.keys.blocks)
        gc.disable()
        try:
            machine.replace_store(KeyValueStore)

            assert old() is None
        finally:
            gc.enable()
