"""Defragmentation leaves the data unchanged, runs when needed, and returns memory to the OS."""

import random
import subprocess
import sys
from contextlib import nullcontext
from itertools import chain, islice
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.node.memory import defragmenter, free_pools
from kvstore.node.memory.defragmenter import Defragmenter
from kvstore.store.data.engine import blocks
from kvstore.store.data.table import key_table
from kvstore.store.state.entry_payload import encode_batch
from kvstore.store.state.memory_budget import data_bytes_max
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.compatibility.redis_replies.histories import random_writes
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import client_of
from tests.support.states import NOW, apply_one, small_blocks, state, write

MIB = 1 << 20
LIMIT_BYTES = 160 * MIB


def endless_steps(store):
    while True:
        yield from chain(*(keys.defragment() for keys in store.databases))
        yield from store.keys.blocks.defragment()


def list_flushed(flush):
    return [(each.database, each.rows, each.deleted) for each in flush.slices(nullcontext())]


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True])
def test_defragmentation_between_writes_changes_no_reply_or_saved_data(monkeypatch, is_sharded):
    monkeypatch.setattr(blocks, "_MOVED_BLOCKS", 2)
    if is_sharded:
        monkeypatch.setattr(key_table, "UNSHARDED_KEYS_MAX", 3)
    rng = random.Random(is_sharded)
    writes, stores = random_writes(rng, is_sharded), (KeyValueStore(), KeyValueStore())
    steps = endless_steps(stores[0])
    with small_blocks():
        for store in stores:
            write(store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
        for number in range(60):
            flushes = [store.begin_flush() for store in stores]
            for command in islice(writes, 30):
                payload = encode_batch(NOW + 100 * number, [command])
                moved, unmoved = (repr(apply_one(store, payload)) for store in stores)
                assert moved == unmoved, command
                for _ in range(rng.randrange(80 if is_sharded else 4)):
                    next(steps)
            assert list_flushed(flushes[0]) == list_flushed(flushes[1])
            for store in stores:
                store.end_flush(saved=True)
            assert state(stores[0]) == state(stores[1])
            assert [*stores[0].keys] == [*stores[1].keys], "KEYS has the same order"


def test_purging_memory_defragments_every_kind_of_stored_object(server, node):
    keys = node.store.keys

    def list_objects():
        (shard,), directory = keys._table.shards, keys.blocks._rows[1]
        indexed = *keys._table.expiries, *keys._table.keys_with_blocks
        assert {*map(id, indexed)} <= {*map(id, shard)}
        values = *directory.blocks.values(), keys._table.row(b"page")[3]
        return [*shard, *shard.values(), directory, *directory.keys, *directory.by_age, *values]

    with client_of(server) as client:
        client.rpush("queue", *["job" * 50] * 100)
        client.set("page", bytes(4000), ex=100)
        before = list_objects()

        assert client.memory_purge()

        assert not {*map(id, before)} & {*map(id, list_objects())}
        assert (client.llen("queue"), client.get("page")) == (100, "\0" * 4000)


class Process(Defragmenter):
    """A defragmenter in a fake process, whose ``size`` is a fraction of the memory limit."""

    def __init__(self, monkeypatch):
        self.size, self.runs_count, self.pools_count, self.held_count = 1.0, 0, 0, 0
        machine = SimpleNamespace(
            is_loading=False, store=SimpleNamespace(memory_bytes=0), clock=SteppedClock()
        )
        super().__init__(machine, Mock(), lambda: int(self.size * LIMIT_BYTES))
        self._pools = self
        thread = SimpleNamespace(start=lambda: setattr(self, "runs_count", self.runs_count + 1))
        monkeypatch.setattr(defragmenter, "threading", Mock(Thread=lambda **_: thread))

    def take_batch(self):
        return self._hold(1) if self.held_count < self.pools_count else False

    def give_back_batch(self):
        return self._hold(-1) if self.held_count else False

    def _hold(self, count):
        self.held_count += count
        self.size -= count / 100
        return True

    def tick(self, size, data_share=1.0, limit_bytes=LIMIT_BYTES):
        self.size = size
        self._machine.store.memory_bytes = int(data_share * data_bytes_max(limit_bytes))
        return self.cron(limit_bytes)


@pytest.fixture
def process(monkeypatch):
    return Process(monkeypatch)


@pytest.mark.parametrize(
    ("ticks", "runs_count"),
    [
        pytest.param([(1.1, 1)], 0, id="full"),
        pytest.param([(0.4, 0)], 0, id="empty"),
        pytest.param([(1.0, 0.5)], 1, id="half is deleted, and nothing freed"),
        pytest.param([(1.2, 1), (1.25, 1), (1.2, 1)], 1, id="a run that frees nothing"),
        pytest.param([(1.2, 1), (1.2, 0.8)], 2, id="more is deleted"),
        pytest.param([(1.2, 1), (1.0, 1), (1.2, 1)], 2, id="a second spike"),
    ],
)
def test_defragmentation_starts_when_rss_is_too_high_for_the_amount_of_data(
    process, ticks, runs_count
):
    for size, data_share in ticks:
        process.tick(size, data_share)

    assert process.runs_count == runs_count


def test_high_rss_after_defragmentation_is_reported_while_it_lasts(process):
    assert not process.tick(1.3)
    assert "208 MiB, or 1.30 times --max-memory" in process.tick(1.3)
    assert not process.tick(1.24)
    assert not [process.tick(2, limit_bytes=16 * MIB) for _ in range(2)][-1], "it covers only data"


def test_defragmenter_holds_on_to_free_pages_only_while_memory_usage_is_high(process):
    process.pools_count = 20
    process.tick(1.1)
    assert process.held_count == 0
    process.tick(1.2)
    assert process.held_count == 8
    process.tick(1.05)
    assert process.held_count == 8
    process.tick(0.8)
    assert process.held_count == 0


PINNED_ARENAS = """
from kvstore.node.memory.free_pools import FreePools
from kvstore.node.memory.resident_memory import resident_bytes

def fill():
    return [b"%300d" % number for number in range(120_000)]

pools, began = FreePools(), resident_bytes()
survivors = fill()[::2000]
sizes = [resident_bytes()]
for _ in range(5):
    while pools.take_batch():
        pass
    sizes.append(resident_bytes())
    list(pools.renew())
while pools.give_back_batch():
    pass
again = fill()
assert again[::2000] == survivors and again == [b"%300d" % n for n in range(120_000)]
print(*(size - began for size in sizes))
"""


@pytest.mark.slow
@pytest.mark.skipif(not free_pools.IS_SUPPORTED, reason="it needs Linux, with pages of 4 KiB")
def test_unused_memory_in_partly_filled_arenas_is_returned_to_the_os():
    root = Path(__file__).resolve().parents[4]
    output = subprocess.check_output([sys.executable, "-c", PINNED_ARENAS], cwd=root)

    pinned_bytes, *returned = map(int, output.split())

    assert pinned_bytes > 35 * MIB
    assert max(returned) < pinned_bytes / 2


@pytest.mark.parametrize(("limit_mib", "can_wait"), [(0, True), (57, True), (160, False)])
def test_defragmentation_yields_to_clients_unless_memory_is_running_out(limit_mib, can_wait):
    machine = Mock(clock=SteppedClock(), is_loading=True)
    defragmenter = Defragmenter(machine, Mock(), lambda: 200 * MIB)
    defragmenter._limit_bytes = limit_mib * MIB

    assert defragmenter._can_wait() == can_wait
