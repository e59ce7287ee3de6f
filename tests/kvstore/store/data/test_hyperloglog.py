"""HyperLogLogs have the same bytes and the same estimates as in Redis."""

import random
from zlib import crc32

import pytest

from benchmarks.blocks import new_store, write
from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.replies import Reply
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.basic_types import hyperloglog
from kvstore.store.data.basic_types.hyperloglog import ELEMENT_BYTES_MAX, HyperLogLog
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, read_one

# Number of elements -> size, CRC-32 and PFCOUNT in Redis 7.0.15, after one PFADD per element.
REDIS = {
    1: (21, 1715768426, 1),
    10: (48, 2120009432, 10),
    100: (285, 430553865, 99),
    1000: (1897, 3603847296, 997),
    2000: (12304, 1062680918, 2004),
}


def elements(start: int, stop: int) -> list[bytes]:
    return [b"element:%d" % number for number in range(start, stop)]


def value(store: KeyValueStore, key: bytes) -> bytes:
    found = store.keys.get(key)
    assert isinstance(found, bytes)
    return found


def count(store: KeyValueStore, *keys: bytes) -> Reply:
    return read_one(store, [b"PFCOUNT", *keys], NOW)


@pytest.mark.slow
def test_pfadd_produces_the_same_bytes_and_counts_as_redis() -> None:
    store, done = new_store(), 0
    for number, expected in REDIS.items():
        for element in elements(done, number):
            write(store, b"PFADD", b"a", element)
        done = number
        data = value(store, b"a")

        assert (len(data), crc32(data), count(store, b"a")) == expected


@pytest.mark.slow
@pytest.mark.parametrize("size", [50, 1000, 3000])
def test_hyperloglog_bytes_are_the_same_for_single_adds_bulk_adds_and_merges(size: int) -> None:
    store = new_store()
    for element in elements(0, size):
        write(store, b"PFADD", b"one by one", element)
    write(store, b"PFADD", b"together", *elements(0, size))
    write(store, b"PFADD", b"first", *elements(0, size // 2))
    write(store, b"PFADD", b"second", *elements(size // 3, size))
    write(store, b"PFMERGE", b"merged", b"first", b"second")

    assert value(store, b"together") == value(store, b"one by one") == value(store, b"merged")
    assert count(store, b"first", b"second") == count(store, b"merged")


@pytest.mark.slow
@pytest.mark.parametrize("values_max", [3, 32, 51])
def test_hyperloglog_registers_keep_their_highest_value(values_max: int) -> None:
    rng = random.Random(values_max)
    counter, expected = HyperLogLog(None), [0] * 16384
    for _ in range(3000):
        index, register = rng.randrange(16384), rng.randint(1, values_max)
        assert counter.update_register_max(index, register) == (register > expected[index])
        expected[index] = max(expected[index], register)

    assert [*counter.registers()] == expected


def test_pfdebug_getreg_does_not_mark_the_key_as_modified() -> None:
    """PFDEBUG GETREG converts the value to the dense encoding, but keeps its expiry and version."""
    store = new_store()
    write(store, b"PFADD", b"a", *elements(0, 10))
    write(store, b"PEXPIRE", b"a", b"1000")
    before = store.keys.expiry_of(b"a"), store.keys.version(b"a")

    registers = HyperLogLog(value(store, b"a")).registers()

    write(store, b"PFDEBUG", b"GETREG", b"a")

    assert len(value(store, b"a")) == 12304
    assert HyperLogLog(value(store, b"a")).registers() == registers
    assert (store.keys.expiry_of(b"a"), store.keys.version(b"a")) == before


def test_pfselftest_detects_lost_registers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert hyperloglog.self_test() == "OK"
    monkeypatch.setattr(hyperloglog, "_to_dense", lambda registers: bytes(12288))

    with pytest.raises(BadRequestError, match="TESTFAILED"):
        hyperloglog.self_test()


def test_pfadd_rejects_an_oversized_element() -> None:
    """Hashing a huge element would stall every node that applies the entry."""
    validate([b"PFADD", b"a", b"x" * ELEMENT_BYTES_MAX])
    with pytest.raises(TooLargeError):
        validate([b"PFADD", b"a", b"x" * (ELEMENT_BYTES_MAX + 1)])


def test_corrupt_hyperloglog_never_crashes_pfadd_pfmerge_or_pfcount() -> None:
    """Clients can SET any bytes, and any exception but a KVError would stop every node."""
    rng, store = random.Random(1), new_store()
    write(store, b"PFADD", b"a", *elements(0, 700))
    for _ in range(150):
        data = bytearray(value(store, b"a"))
        for _ in range(rng.randrange(1, 5)):
            data[rng.randrange(4, len(data))] = rng.randrange(256)
        write(store, b"SET", b"b", bytes(data[: rng.choice((None, None, -1, 100))]))
        write(store, b"PFADD", b"b", *elements(0, rng.choice((1, 200))))
        write(store, b"PFMERGE", b"b", b"a")

        assert isinstance(count(store, b"b", b"a"), int | BadRequestError)


def test_hyperloglog_single_and_bulk_hashing_match_redis_at_any_length() -> None:
    counter = HyperLogLog(None)
    added = [bytes([byte]) * size for byte in (0, 97, 255) for size in range(30)]

    counter.add(added)
    in_lanes = [*hyperloglog._hash_elements(added * 3)]

    assert in_lanes == [*map(hyperloglog._hash_element, added * 3)]
    assert crc32(counter.to_bytes()) == 518558512
