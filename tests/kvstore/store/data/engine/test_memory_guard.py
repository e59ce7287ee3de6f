"""A command whose result would exceed the memory limit gets OOM, and changes nothing."""

import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

import pytest
import redis

from kvstore.errors import OutOfMemoryError
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.dump import check_dump, with_trailer
from kvstore.store.data.rdb.compact_encodings import write_listpack
from kvstore.store.data.rdb.serialization import write_length
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    NO_ENVELOPE,
    decode_payload,
    encode_batch,
    payload_memory_limit,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of
from tests.support.states import NOW, apply_one, flush, load, open_db, read_made, write, write_lines

MIB = 1 << 20
MIB_BITS = 8 * MIB
COUNT = 4000


def compressed(head: bytes, unit: bytes, count: int, tail: bytes = b"") -> bytes:
    """Return ``head + unit * count + tail`` as an LZF-compressed RDB string."""
    left = len(unit) * (count - 1)
    data = bytes([len(head + unit) - 1]) + head + unit
    data += bytes([0xE0, 255, len(unit) - 1]) * (left // 264)
    rest = (unit * 264)[: left % 264] + tail
    data += b"".join(bytes([0, byte]) for byte in rest)
    size = len(head) + len(unit) * count + len(tail)
    return b"\xc3" + write_length(len(data)) + write_length(size) + data


def list_dump(nodes_count: int) -> bytes:
    """Return the compressed dump of a list with 2,000 equal elements in each quicklist node."""
    node = write_listpack([b"ab"] * 2000)
    packed = b"\x02" + compressed(node[:6], node[6:10], 2000, node[-1:])
    return with_trailer(b"\x12" + write_length(nodes_count) + packed * nodes_count)


@pytest.fixture(scope="module")
def store() -> KeyValueStore:
    """Return a store with large values of several types. Tests change only the key ``d``."""
    store, random = KeyValueStore(), Random(1)
    agree_on(store, PROGRAM.level)
    names = [b"%040d" % number for number in range(COUNT)]
    write(store, b"SADD", b"set", *names)
    write(store, b"RPUSH", b"list", *names)
    write(store, b"HSET", b"hash", *(arg for name in names for arg in (name, name)))
    points = ((b"%f" % random.random(), b"%f" % random.random(), name) for name in names)
    write(store, b"GEOADD", b"zset", *(arg for point in points for arg in point))
    write(store, b"SET", b"bits", random.randbytes(2 * MIB))
    write(store, b"RPUSH", b"few", *[b"bits"] * 3)
    write(store, b"PFADD", b"hll", *names)
    return store


def within(store: KeyValueStore, headroom_bytes: int, argv: Argv) -> Reply:
    limit = store.keys.data_bytes + headroom_bytes
    return apply_one(store, encode_batch(NOW, [(NO_ENVELOPE, argv)], memory_limit=limit))


def peak_bytes(action: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def request(store: KeyValueStore, line: str) -> Sequence[bytes]:
    *args, last = line.encode().split()
    if args[0] == b"RESTORE":
        dumps = {
            b"runs": with_trailer(b"\0" + compressed(b"", b"x", 2 * MIB)),
            b"nodes": list_dump(5),
        }
        dump = dumps.get(last) or read_made(store, [b"DUMP", last], NOW)
        assert isinstance(dump, bytes)
        last = dump
    return [*args, last]


CREATING = [
    "SETBIT d 16000000 1",
    "SETBIT d 800000 0",
    "SETRANGE d 2000000 x",
    "BITFIELD d GET u8 0 SET u8 16000000 1",
    "BITOP NOT d bits",
    "BITOP XOR d bits missing",
    *(f"COPY {key} d" for key in ("bits", "set", "list", "hash", "zset")),
    *(f"RESTORE d 0 {key}" for key in ("runs", "nodes", "set", "list", "hash", "zset")),
    "SUNIONSTORE d set missing",
    "SINTERSTORE d set set",
    "SDIFFSTORE d set missing",
    "ZUNIONSTORE d 2 zset set",
    "ZINTERSTORE d 2 zset set",
    "ZDIFFSTORE d 2 zset missing",
    "ZRANGESTORE d zset 0 -1",
    "GEOSEARCHSTORE d zset FROMLONLAT 0 0 BYRADIUS 900 km",
    "GEORADIUS zset 0 0 900 km STOREDIST d",
    "SORT list ALPHA STORE d",
    "SORT few BY nosort GET * STORE d",
    "PFMERGE d hll",
]


@pytest.mark.slow
@pytest.mark.parametrize("line", CREATING)
def test_command_with_a_large_result_gets_oom_unless_the_result_fits(
    store: KeyValueStore, line: str
) -> None:
    write(store, b"DEL", b"d")
    argv, before = request(store, line), (store.state_hash, store.revision)

    assert isinstance(within(store, 5000, argv), OutOfMemoryError)
    assert (store.state_hash, store.revision) == before

    taken_bytes = peak_bytes(lambda: write(store, *argv))
    kept_bytes = store.keys.memory_usage(b"d")
    write(store, b"DEL", b"d")
    # PFMERGE needs only a small, constant amount of temporary memory.
    if not line.startswith("PFMERGE"):
        assert isinstance(within(store, max(taken_bytes, kept_bytes) // 2, argv), OutOfMemoryError)
    assert not isinstance(within(store, 3 * max(taken_bytes, kept_bytes), argv), Exception)
    assert store.keys.memory_usage(b"d") == kept_bytes


@pytest.mark.parametrize(
    "line",
    [
        "SETBIT d 7 1",
        "SETBIT bits 16000000 1",
        "ZRANGESTORE d zset 0 4",
        "SINTERSTORE d set missing",
        "SORT list BY nosort LIMIT 0 5 STORE d",
        "GEOSEARCHSTORE d zset FROMLONLAT 0 0 BYRADIUS 2 km",
        "SUNION set",
    ],
)
def test_transaction_that_stores_little_data_is_not_aborted_at_maxmemory(
    store: KeyValueStore, line: str
) -> None:
    write(store, b"DEL", b"d")

    replies = within(store, -1000, encode_exec([(NO_ENVELOPE, line.encode().split())]))

    assert isinstance(replies, list)
    assert not isinstance(replies[0], Exception)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "bytes_max"),
    [
        ("SETBIT d 80000000 1", MIB),
        ("SETRANGE d 10000000 x", MIB),
        ("BITFIELD d SET u8 80000000 1", MIB),
        ("COPY bits d", MIB // 4),
        ("BITOP OR d bits bits", 5 * MIB // 2),
    ],
)
def test_commands_that_create_long_strings_make_no_extra_copies(
    store: KeyValueStore, line: str, bytes_max: int
) -> None:
    write(store, b"DEL", b"d")

    assert peak_bytes(lambda: write_lines(store, line)) < bytes_max


@pytest.mark.slow
@pytest.mark.parametrize("line", ["DIGEST d", "SET d x IFEQ y", "DELEX d IFDEQ 0123456789abcdef"])
def test_conditional_write_does_not_copy_a_long_value_to_compare_it(
    store: KeyValueStore, line: str
) -> None:
    write(store, b"SET", b"d", bytes(200_000))
    transaction = encode_exec([(NO_ENVELOPE, line.encode().split())])

    assert peak_bytes(lambda: write(store, *transaction)) < 100_000


def test_getrange_copies_a_long_string_only_once(store: KeyValueStore) -> None:
    argv = [b"GETRANGE", b"bits", b"1", b"-2"]

    assert peak_bytes(lambda: read_made(store, argv, NOW)) < 5 * MIB // 2


@pytest.mark.slow
def test_restore_command_refuses_an_oversized_list_without_fully_decompressing_it(
    store: KeyValueStore,
) -> None:
    dump = list_dump(40)  # 3 MiB of elements once decompressed
    write(store, b"DEL", b"d")

    assert peak_bytes(lambda: check_dump(dump)) < MIB
    assert peak_bytes(lambda: within(store, MIB, [b"RESTORE", b"d", b"0", dump])) < MIB
    assert b"d" not in store.keys


@pytest.mark.parametrize("in_transaction", [False, True])
def test_restoring_a_key_leaks_no_memory_after_an_oom_error(
    in_transaction: bool,
) -> None:
    store, argv = KeyValueStore(), [b"RESTORE", b"d", b"0", list_dump(40)]
    agree_on(store, PROGRAM.level)
    tracemalloc.start()
    try:
        reply = within(store, MIB, encode_exec([(NO_ENVELOPE, argv)]) if in_transaction else argv)

        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()
    assert "OutOfMemoryError" in repr(reply)


@pytest.mark.slow
def test_data_size_accounting_is_the_same_after_a_restart(
    store: KeyValueStore, tmp_path: Path
) -> None:
    """Otherwise a node that has restarted would refuse other commands than its peers."""
    write_lines(store, "HEXPIRE hash 1000 FIELDS 1 " + "0" * 40, "XADD d * f v", "EXPIRE list 1000")
    with open_db(tmp_path) as db:
        flush(store, db)

    assert load(tmp_path).keys.data_bytes == store.keys.data_bytes


@pytest.mark.parametrize("acl_revision", [None, 7])
@pytest.mark.parametrize("database", [0, 3])
def test_raft_log_entry_carries_the_memory_limit_for_its_writes(
    database: int, acl_revision: int | None
) -> None:
    writes = [(IN_DATABASE[database], [b"COPY", b"a", b"b"])]
    payload = encode_batch(NOW, writes, acl_revision=acl_revision, memory_limit=12345)

    assert (payload_memory_limit(payload), decode_payload(payload)) == (12345, (NOW, writes))
    assert payload_memory_limit(encode_batch(NOW, writes)) == 0


# ---- On a node ---------------------------------------------------------------------------------


class FullCache:
    """A cache of 40 MiB that holds 38 keys of 1 MiB."""

    def __init__(self, node: PromptNode, server: TCPServer, clock: SteppedClock) -> None:
        self._node, self._server, self._clock = node, server, clock
        self.client = client_of(server)
        self.client.config_set("maxmemory", 40 * MIB, "maxmemory-policy", "allkeys-lru")
        for number in range(38):
            self.client.setbit(f"{number}", MIB_BITS, 1)

    def send_refused(self, *sizes_mib: int, in_transaction: bool = False) -> None:
        """Try to create a key of each size, a second apart."""
        for size_mib in sizes_mib:
            self._clock.skip(1)
            pipeline = self.client.pipeline(transaction=in_transaction)
            with pytest.raises(redis.ResponseError, match="try again"):
                pipeline.set("small", "v").setbit("large", size_mib * MIB_BITS, 1).execute()
            self.client.delete("small")

    def evict(self) -> int:
        """Apply the evictions that are due, and return how many keys are left."""
        for payloads in self._server.service.proposer.cron_payloads(lambda: None):
            self._node.propose(payloads)
        return len(self._node.store)


@pytest.fixture
def cache(node: PromptNode, server: TCPServer, clock: SteppedClock) -> Iterator[FullCache]:
    cache = FullCache(node, server, clock)
    with cache.client:
        yield cache


@pytest.mark.parametrize("in_transaction", [False, True])
def test_eviction_frees_memory_for_a_refused_command_that_is_repeated(
    cache: FullCache, in_transaction: bool
) -> None:
    cache.send_refused(25, 30, 25, in_transaction=in_transaction)
    cache.evict()

    assert not cache.client.setbit("large", 24 * MIB_BITS, 1)
    assert cache.evict() == 16, "the room is made only once"


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("sizes_mib", [(25,), (25, 30), (45, 45), (60, 60)])
def test_refused_command_evicts_nothing_if_it_is_not_repeated_or_can_never_fit(
    cache: FullCache, sizes_mib: Sequence[int], in_transaction: bool
) -> None:
    cache.send_refused(*sizes_mib, in_transaction=in_transaction)

    assert cache.evict() == 38


def test_refused_command_evicts_nothing_if_the_keys_with_a_ttl_are_too_few(
    cache: FullCache,
) -> None:
    cache.client.config_set("maxmemory-policy", "volatile-lru")
    for number in range(5):
        cache.client.expire(f"{number}", 1000)

    cache.send_refused(25, 25)

    assert cache.evict() == 38


@pytest.mark.parametrize("limits_mib", [(36,), (80, 36)])
def test_new_limit_ends_the_eviction_for_a_refused_command(
    cache: FullCache, limits_mib: Sequence[int]
) -> None:
    cache.send_refused(25, 25)

    for limit_mib in limits_mib:
        cache.client.config_set("maxmemory", limit_mib * MIB)

    assert cache.evict() == 35


def test_write_does_not_wait_for_eviction_after_maxmemory_is_lowered(
    node: PromptNode, server: TCPServer
) -> None:
    write_lines(node.store, *(f"SETBIT {number} {MIB_BITS} 1" for number in range(30)))
    with client_of(server) as client:
        client.config_set("maxmemory", 5 * MIB, "maxmemory-policy", "allkeys-lru")

        assert not client.setbit("new", MIB_BITS, 1)
