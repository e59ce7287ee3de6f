"""DUMP and RESTORE: every value survives a round trip, and invalid dumps are refused."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.replies import OK
from kvstore.store.data.dump import (
    DUMP_BYTES_MAX,
    check_dump,
    decode_dump,
    encode_dump,
    with_trailer,
)
from kvstore.store.data.rdb.crc64 import crc64
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbConsumerGroup,
    RdbPendingEntry,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.rdb_values import VALUES
from tests.support.states import NOW, read_made, write

_ELEMENTS = [b"%d" % number for number in range(2000)]
_GROUPS = [
    RdbConsumerGroup(
        b"all",
        7,
        None,
        {b"ann": 5, b"bob": 6},
        [RdbPendingEntry(3, 1, 2, b"bob"), RdbPendingEntry(4, 1, 1, b"ann")],
    ),
    RdbConsumerGroup(b"none", 0, 0, {}, []),
]


def _contents(count: int) -> list[RdbValue]:
    args = _ELEMENTS[:count]
    return [
        b"".join(args) * 100,
        ListValue(args),
        SetValue(sorted(args)),
        HashValue((element, element) for element in sorted(args)),
        ExpiringHashValue(
            (element, element, (NOW + 10**6) * (element < b"5")) for element in sorted(args)
        ),
        SortedSetValue((element, float(element)) for element in args),
        StreamValue(
            [(number + 1, [b"f", b"v"]) for number in range(count)], 2**70, 5, 10**6, _GROUPS
        ),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", [*_contents(1), *_contents(2000)], ids=lambda c: type(c).__name__
)
def test_dump_after_restore_returns_the_same_payload(content: RdbValue) -> None:
    store, data = KeyValueStore(), encode_dump(content)
    agree_on(store, PROGRAM.level)

    for _ in range(2):
        assert write(store, b"RESTORE", b"k", b"0", data, b"REPLACE") == OK
        assert read_made(store, [b"DUMP", b"k"], NOW) == data
    past = b"%d" % (NOW - 1000)
    assert write(store, b"RESTORE", b"k", past, data, b"REPLACE", b"ABSTTL") == OK

    assert read_made(store, [b"EXISTS", b"k"], NOW) == 0
    assert {*store._blocks} <= {b""}, "only the count of ids is left"


@given(st.binary(max_size=300) | st.integers(-(2**40), 2**40).map(lambda n: b"%d" % n))
def test_string_round_trips_through_the_dump_format(value: bytes) -> None:
    data = encode_dump(value)

    check_dump(data)

    assert decode_dump(data) == value
    with pytest.raises(BadRequestError):
        check_dump(data[:1] + bytes([data[1] ^ 1]) + data[2:])


def test_dump_that_is_too_large_is_refused() -> None:
    """The limit bounds the time that verifying a checksum can take."""
    with pytest.raises(TooLargeError):
        check_dump(b"x" * (DUMP_BYTES_MAX + 1))


@pytest.mark.parametrize("empty", [ListValue(), SetValue(), HashValue(), SortedSetValue()])
def test_dump_payload_that_holds_an_empty_collection_is_rejected(empty: RdbValue) -> None:
    with pytest.raises(BadRequestError, match="Bad data format"):
        check_dump(encode_dump(empty))


def test_error_for_a_dump_of_an_unsupported_type_names_the_type() -> None:
    array = bytes.fromhex("1c01000003016b")

    with pytest.raises(BadRequestError, match="Bad data format: its type is array"):
        check_dump(with_trailer(array))


def test_xautoclaim_can_claim_a_pending_entry_that_no_consumer_owns() -> None:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    given_back = next(data for data in VALUES if data[0] == 27)
    write(store, b"RESTORE", b"k", b"0", with_trailer(given_back))

    args = b"XAUTOCLAIM", b"k", b"g", b"ann", b"%d" % NOW, b"0", b"JUSTID"

    assert write(store, *args) == [b"0-0", [b"7-0"], []]


@given(st.binary(max_size=40))
def test_random_dump_with_a_valid_checksum_never_crashes_the_decoder(body: bytes) -> None:
    data = body + b"\x0a\x00"
    data += crc64(data).to_bytes(8, "little")

    try:
        check_dump(data)
    except BadRequestError:
        return

    assert decode_dump(data) is not None


@pytest.mark.parametrize("size_bytes", [0, 1, 1000, 40_000, 300_000])
def test_incremental_crc64_equals_one_shot_crc64(size_bytes: int) -> None:
    """Single bytes bypass the folding step that speeds up long inputs, so they check that step."""
    data = bytes(number * number % 251 for number in range(size_bytes))

    checksum = 0
    for byte in data[:1000]:
        checksum = crc64(bytes([byte]), checksum)

    assert crc64(data[1000:], checksum) == crc64(data)
    assert crc64(b"123456789") == 0xE9C6D914C4B8D9CA  # the standard check value
