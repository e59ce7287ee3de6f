"""Key access tracking (LRU/LFU): what a node records, and what it learns from other nodes."""

import threading
import tracemalloc
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch
from zlib import crc32

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.memory.access_gossip import KeyAccessGossip
from kvstore.store.commands.key_stats import record_key_access
from kvstore.store.data.engine import lru_lfu_tracking
from kvstore.store.data.engine.access_archive import AccessArchive
from kvstore.store.data.engine.access_generation import SHARDS, AccessGeneration
from kvstore.store.data.engine.lru_lfu_tracking import RETIRED_PER_FLUSH_MAX, KeyAccessTracker
from kvstore.store.state.entry_payload import decode_argvs
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of
from tests.support.states import write

DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def _is_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every flush process the new key accesses, however few there are."""
    monkeypatch.setattr(lru_lfu_tracking, "UNFLUSHED_BYTES_MAX", 0)


class Node:
    """A node's key access records, and its clock."""

    def __init__(self, *, counts: bool = False) -> None:
        self.uses = KeyAccessTracker(is_lfu=counts)
        self.now_ms = self.revision = 1000
        self.keys_count = 0
        self.settle()

    def settle(self) -> None:
        """Run two cron passes: the first one closes the batch of new accesses."""
        for _ in range(2):
            self.uses.flush(self.now_ms, self.revision, self.keys_count)

    def use(self, *keys: bytes) -> None:
        self.uses.record(0, keys)
        self.settle()

    def idle_s(self, key: bytes, version: int = 1, database: int = 0) -> int:
        return self.uses.idle_s(database, key, version, self.now_ms)

    def uses_count(self, key: bytes) -> int:
        return self.uses.export_history([crc32(key)])[0]


# ---- When a key was used --------------------------------------------------------------------------


def test_key_idle_time_counts_from_the_last_read_or_write() -> None:
    node = Node()
    node.now_ms += 5000
    node.use(b"read")
    node.revision += 1
    node.settle()
    written = node.revision
    node.now_ms += 2999

    assert (node.idle_s(b"old"), node.idle_s(b"read")) == (7, 2)
    assert node.idle_s(b"written", version=written) == 2
    node.uses.record(0, [b"old"])
    assert node.idle_s(b"old") == 0, "before anybody has looked"
    assert node.idle_s(b"old", database=1) == 7, "that is another key"
    assert node.idle_s(b"new", version=written + 1) == 0


@pytest.mark.parametrize(
    ("line", "is_use"),
    [
        *(("TOUCH k", True), ("SESSION DO 1 1 1 SADD k v", True), ("HGET k f", True)),
        *(("TTL k", False), ("OBJECT ENCODING k", False), ("EXISTS k", False), ("TYPE k", False)),
    ],
)
def test_commands_that_only_inspect_a_key_do_not_count_as_an_access(
    line: str, is_use: bool
) -> None:
    """As in Redis, browsing the keys with an admin tool must not make them all look used."""
    node = Node(counts=True)
    record_key_access(node.uses, 0, [line.encode().split()])
    node.settle()

    assert node.uses_count(b"k") == 2 * is_use


def test_idle_time_of_a_key_is_never_overestimated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An application that deletes idle keys must never delete a key that is in use."""
    monkeypatch.setattr(lru_lfu_tracking, "FINGERPRINTS_MIN", 10)
    node = Node()
    began_ms = node.now_ms
    used_ms: dict[bytes, int] = {}
    for number in range(100):
        node.now_ms += DAY_MS
        key = b"%d" % number
        node.use(key)
        used_ms[key] = node.now_ms

    for key, then_ms in used_ms.items():
        assert node.idle_s(key) <= (node.now_ms - then_ms) // 1000
    assert node.idle_s(b"99") == 0
    assert node.idle_s(b"90") == 9 * DAY_MS // 1000, "the last ones are known"
    assert 10 * DAY_MS <= 1000 * node.idle_s(b"0") < node.now_ms - began_ms
    assert len([*node.uses.all_fingerprints()]) <= 20


def test_access_tracker_capacity_grows_with_the_number_of_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lru_lfu_tracking, "FINGERPRINTS_MIN", 10)
    node = Node()
    node.keys_count = 100
    for _ in range(3):
        for number in range(99):
            node.now_ms += 1000
            node.use(b"%d" % number)

    assert node.idle_s(b"unused") == 3 * 99


def test_nodes_exchange_lru_data_less_often_when_many_keys_are_in_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lru_lfu_tracking, "FLUSHED_KEYS_PER_S", 100)
    monkeypatch.setattr(lru_lfu_tracking, "UNFLUSHED_BYTES_MAX", 10**6)
    node, reported = Node(), list[int]()
    for _ in range(100):
        node.now_ms += 100
        node.uses.record(0, (b"%d" % number for number in range(50)))
        reported.append(len(node.uses.flush(node.now_ms, 1, 0)))
        assert node.idle_s(b"0") == 0

    assert sum(reported) == 50 * len([*filter(None, reported)])
    assert 15 <= len([*filter(None, reported)]) <= 20


def test_lru_tracking_does_not_keep_long_key_names_in_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client may read missing keys whose names are many KiB long."""
    monkeypatch.setattr(lru_lfu_tracking, "FLUSHED_KEYS_PER_S", 0)
    monkeypatch.setattr(lru_lfu_tracking, "UNFLUSHED_BYTES_MAX", 500_000)
    node = Node()
    tracemalloc.start()
    try:
        node.use(*(bytes([number]) * 100_000 for number in range(10)))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert kept_bytes < 100_000
    assert node.idle_s(b"\x03" * 100_000) == 0


def test_lru_tracking_tolerates_key_accesses_from_another_thread() -> None:
    """An exception here would end the cron thread, and with it the node."""

    class Busy(set[bytes]):
        """A set that grows during iteration, as if another thread had added a key."""

        def __iter__(self) -> Iterator[bytes]:
            rest = super().__iter__()
            self.add(b"key %d" % len(self))
            return rest

    node = Node()
    node.uses._pending[0] = Busy((b"a", b"b"))

    node.settle()

    assert b"a" in node.uses._pending[0], "the next look finds it"


def test_swapdb_resets_key_idle_times(node: PromptNode, server: TCPServer) -> None:
    """Accesses are recorded by database number, so after SWAPDB they describe the wrong keys."""
    uses, clock = node.machine.key_access, node.cluster_clock
    uses.flush(clock.now_ms() - DAY_MS, node.store.revision, 0)
    write(node.store, b"SET", b"k", b"v")
    uses.flush(clock.now_ms() - DAY_MS, node.store.revision, 1)
    with client_of(server) as client:
        assert client.object("IDLETIME", "k") >= DAY_MS // 1000

        client.swapdb(0, 1)
        client.select(1)

        assert client.object("IDLETIME", "k") < DAY_MS // 1000


# ---- How often it was used ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("uses_count", "frequency"),
    [(0, 5), (1, 5), (2, 6), (12, 6), (13, 7), (101, 9), (1001, 19), (10**5, 146), (10**6, 255)],
)
def test_lfu_counter_grows_as_in_redis(uses_count: int, frequency: int) -> None:
    """Redis' counter grows probabilistically, and counts the key's creation as an access."""
    node = Node(counts=True)
    node.uses.record(0, [b"k"] * uses_count)

    assert node.uses.frequency(0, b"k") == frequency


def test_lfu_counter_is_correct_even_when_read_during_an_update() -> None:
    node = Node(counts=True)
    lock, merge, has_asked = node.uses._moving, node.uses.merge_recent, threading.Event()
    answers = []

    def acquire() -> None:
        if lock.locked():
            has_asked.set()
        lock.acquire()

    def merge_and_ask(used: dict[int, int]) -> None:
        merge(used)
        if used:
            answers.append(reader.submit(node.uses.frequency, 0, b"k"))
            answers[0].add_done_callback(lambda _: has_asked.set())
            has_asked.wait()

    observed = MagicMock(__enter__=lambda _: acquire(), __exit__=lambda *_: lock.release())
    with (
        ThreadPoolExecutor(1) as reader,
        patch.multiple(node.uses, merge_recent=merge_and_ask, _moving=observed),
    ):
        node.use(b"k")

    assert answers[0].result() == 5


def test_lfu_count_decays_after_many_accesses_to_other_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lru_lfu_tracking, "FINGERPRINTS_MIN", 10)
    node = Node(counts=True)
    node.use(*[b"old"] * 10)
    assert (node.uses_count(b"old"), node.uses_count(b"new")) == (10, 0)

    node.use(*[b"new"] * 10)

    assert (node.uses_count(b"old"), node.uses_count(b"new")) == (0, 10)


def test_eviction_policy_decides_whether_a_key_reports_its_frequency_or_its_idle_time(
    server: TCPServer,
) -> None:
    with client_of(server) as client:
        client.set("k", "v")
        for policy, question, other in (
            *(("allkeys-lfu", "FREQ", "IDLETIME"), ("volatile-lru", "IDLETIME", "FREQ")),
            *(("volatile-lfu", "FREQ", "IDLETIME"), ("noeviction", "IDLETIME", "FREQ")),
        ):
            client.config_set("maxmemory-policy", policy)
            assert client.object(question, "k") in (0, 5)
            with pytest.raises(redis.ResponseError, match="An LFU maxmemory policy is"):
                client.object(other, "k")


# ---- Exchange between nodes
# ------------------------------------------------------------------------


class ClusterNode(Node):
    """A node that sends its key accesses to other nodes, and receives theirs."""

    def __init__(self, *, counts: bool) -> None:
        super().__init__(counts=counts)
        self.reported: list[bytes] = []
        clock = SimpleNamespace(is_synchronized=True, now_ms=lambda: self.now_ms)
        self.node = SimpleNamespace(
            cluster_clock=clock,
            peers=SimpleNamespace(broadcast=self.reported.append, message_gaps={"b": 0}),
        )
        store = KeyValueStore()
        agree_on(store, PROGRAM.level)
        parts: Any = self.node, SimpleNamespace(key_access=self.uses, store=store)
        self.notices = KeyAccessGossip(*parts)
        self.look()
        self.reported.clear()

    def look(self) -> None:
        for _ in range(10):
            self.notices.cron()

    def receive(self, reported: Sequence[bytes]) -> None:
        for notice in reported:
            _, [(_, one, other)] = decode_argvs(notice)
            self.notices.on_message(one, other)


@pytest.mark.parametrize("counts", [False, True])
def test_key_accesses_at_one_node_are_gossiped_to_the_others(counts: bool) -> None:
    here, there = ClusterNode(counts=counts), ClusterNode(counts=counts)
    here.uses.record(0, [b"a"] * 200)
    here.uses.record(3, [b"b"])
    here.look()

    there.receive(here.reported)

    assert sum(map(len, here.reported)) < 50
    for database in (0, 3):
        question = database, {b"a": 1, b"b": 1}, DAY_MS
        assert there.uses.eviction_ranks(*question) == here.uses.eviction_ranks(*question)


@pytest.mark.parametrize("counts", [False, True])
def test_node_that_missed_lru_updates_gets_a_full_copy_from_a_peer(counts: bool) -> None:
    here = ClusterNode(counts=counts)
    here.use(*(b"%d" % number for number in range(12_000)))
    here.now_ms += DAY_MS
    there, other_policy = ClusterNode(counts=counts), ClusterNode(counts=not counts)
    for other in (there, other_policy):
        other.now_ms = here.now_ms
        other.uses.invalidate()
        other.look()

    here.node.peers.message_gaps = {"b": 1}
    here.look()
    for _ in range(2):  # A duplicate of the copy must change nothing.
        there.receive(here.reported)
        other_policy.receive(here.reported)

    assert max(map(len, here.reported)) < 64 * 1024, "heartbeats pass between them"
    marks = [*here.uses.all_fingerprints()]
    assert {*there.uses.all_fingerprints()} == {*marks}
    assert there.uses.export_history(marks) == here.uses.export_history(marks)
    assert there.uses.since_ms == here.uses.since_ms < here.now_ms
    assert there.uses.revision_times.points() == here.uses.revision_times.points()
    assert not [*other_policy.uses.all_fingerprints()], "its policy asks for something else"
    assert other_policy.uses.since_ms == here.now_ms


@pytest.mark.slow
@pytest.mark.parametrize("counts", [False, True])
def test_lru_tracking_stays_within_its_memory_limit(counts: bool) -> None:
    node = Node(counts=counts)
    node.keys_count, node.uses.bytes_max = 10**6, 240_000
    tracemalloc.start()
    try:
        for start in range(0, 20_100, 100):
            node.use(*(b"%d" % number for number in range(start, start + 100)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 240_000
    oldest, newest = (
        node.uses.eviction_ranks(0, {key: 0}, node.now_ms)[0] for key in (b"0", b"20000")
    )
    assert oldest < newest


@pytest.mark.parametrize("counts", [False, True])
def test_accesses_to_thousands_of_keys_are_tracked_within_a_small_memory_budget(
    counts: bool,
) -> None:
    node, keys = Node(counts=counts), [b"%d" % number for number in range(5000)]
    node.keys_count, node.uses.bytes_max, node.uses.has_archive = 10**6, 480_000, True
    tracemalloc.start()
    try:
        for start in range(0, len(keys), 100):
            node.use(*keys[start : start + 100])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    unused = node.uses.eviction_ranks(0, {b"unused": 0}, node.now_ms)[0]
    archive = node.uses._archive  # The archive is memory-mapped, so tracemalloc does not see it.
    assert archive is not None
    assert peak_bytes + archive.slots_count * archive.slot_bytes(is_lfu=counts) < 480_000
    assert (
        sum(node.uses.eviction_ranks(0, {key: 0}, node.now_ms)[0] > unused for key in keys) > 4800
    )


@pytest.mark.parametrize("counts", [False, True])
@pytest.mark.parametrize("factor", [0.5, 0.9, 4])
def test_archived_accesses_survive_a_change_of_the_memory_limit(
    counts: bool, factor: float
) -> None:
    node, keys = Node(counts=counts), [b"%d" % number for number in range(2000)]
    node.keys_count, node.uses.bytes_max, node.uses.has_archive = 10**6, 480_000, True
    for batch in (keys, *([b"%d:%d" % (at, n) for n in range(1500)] for at in range(2))):
        node.use(*batch)

    node.uses.bytes_max = int(factor * node.uses.bytes_max)
    node.uses._dropped = AccessGeneration()  # Its archiving resizes the archive.
    node.settle()

    ranks = node.uses.eviction_ranks(0, dict.fromkeys([b"unused", *keys], 0), node.now_ms)
    assert sum(rank > ranks[0] for rank in ranks) > 1400


@pytest.mark.parametrize("counts", [False, True])
def test_accesses_that_wait_to_be_archived_count_for_eviction(counts: bool) -> None:
    node = Node(counts=counts)
    node.uses._dropped = AccessGeneration()
    node.uses._dropped.update({crc32(b"used"): node.now_ms})

    unused, used = node.uses.eviction_ranks(0, {b"unused": 0, b"used": 0}, node.now_ms)

    assert unused < used


def test_lfu_counter_of_an_unused_key_decays_as_other_keys_are_accessed() -> None:
    node = Node(counts=True)
    node.keys_count, node.uses.bytes_max, node.uses.has_archive = 10, 32_000, True
    node.use(*[b"once popular"] * 100)
    for start in range(0, 4000, 100):
        node.use(*(b"%d" % number for number in range(start, start + 100)))

    assert node.uses.eviction_ranks(0, {b"once popular": 0}, node.now_ms)[0] == 0


# ---- No step grows with the accesses --------------------------------------------------------------


@pytest.mark.parametrize("counts", [False, True])
def test_old_lru_data_is_compacted_in_small_steps(
    counts: bool,
) -> None:
    node, count = Node(counts=counts), 5 * RETIRED_PER_FLUSH_MAX // 2
    node.keys_count = 10**6
    node.uses.merge_history(range(count), [1000] * count)
    node.uses.merge_recent(dict.fromkeys(range(count, 2 * count), 1))
    node.uses.bytes_max, node.uses.has_archive = 2 << 20, True

    with patch.object(AccessArchive, "add_counts" if counts else "add_times") as add:
        for flushes in range(1, 5):
            node.uses.flush(node.now_ms, node.revision, node.keys_count)
            assert add.call_count == min(flushes, 3)

    parts = [call.args[0] for call in add.mock_calls]
    assert max(map(len, parts)) == RETIRED_PER_FLUSH_MAX
    assert sorted(chain(*parts)) == [*range(count)]


def test_lfu_counter_of_a_deleted_key_is_forgotten() -> None:
    node = Node(counts=True)
    node.uses.has_archive, node.uses._dropped = True, AccessGeneration()
    node.uses._dropped.update({crc32(b"deleted", 0): 9, crc32(b"kept", 0): 9})

    node.uses.forget_count(0, b"deleted")
    node.uses.flush(node.now_ms, node.revision, 100)

    ranks = [node.uses.eviction_ranks(0, {key: 0}, node.now_ms)[0] for key in (b"deleted", b"kept")]
    assert ranks == [0, 9]


def test_lru_data_is_spread_evenly_over_many_small_dicts() -> None:
    generation = AccessGeneration()
    generation.update({crc32(b"session:%d" % number): 1 for number in range(100 * SHARDS)})

    assert max(map(len, generation._shards)) < 200
