"""The RDB format: the encodings of all Redis versions are read, and corrupt data is refused."""

import random
import tracemalloc
from contextlib import suppress
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.store.data.rdb.compact_encodings import lzf_decompress, read_listpack, write_listpack
from kvstore.store.data.rdb.serialization import (
    HashValue,
    ListValue,
    RdbError,
    RdbReader,
    RdbValue,
    SetValue,
    SortedSetValue,
    read_value,
    write_value,
)
from tests.support.rdb_values import VALUES

_DECOMPRESSED_BYTES_MAX: Final = 1000
_PEAK_BYTES_MAX: Final = 64 * 1024  # the most memory that reading a small value may allocate


def peak_bytes_to_read(data: bytes) -> int:
    """Return the peak memory that is allocated until the value is read or refused."""
    tracemalloc.start()
    try:
        with suppress(RdbError):
            read_value(RdbReader(data, _DECOMPRESSED_BYTES_MAX))
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("written", "value"), VALUES.items(), ids=lambda v: str(v[0]))
def test_rdb_reader_decodes_values_written_by_redis(written: bytes, value: RdbValue) -> None:
    reader = RdbReader(written, _DECOMPRESSED_BYTES_MAX)

    assert read_value(reader) == value
    assert reader.is_at_end
    assert read_value(RdbReader(write_value(value), _DECOMPRESSED_BYTES_MAX)) == value


def test_rdb_reader_skips_module_metadata_of_a_key() -> None:
    written = b"\xf3\x02" + b"abcd\x02\x07\x00" + b"efgh\x05\x01x\x00" + b"\x00\x01v"

    assert read_value(RdbReader(written, _DECOMPRESSED_BYTES_MAX)) == b"v"


_elements = st.binary(max_size=80) | st.integers(-(2**63), 2**63 - 1).map(lambda n: b"%d" % n)


@pytest.mark.slow
@given(
    _elements
    | st.lists(_elements).map(ListValue)
    | st.sets(_elements).map(SetValue)
    | st.dictionaries(_elements, _elements).map(lambda pairs: HashValue(pairs.items()))
    | st.dictionaries(_elements, st.floats(allow_nan=False)).map(
        lambda pairs: SortedSetValue(pairs.items())
    )
)
def test_value_round_trips_through_the_rdb_format(value: RdbValue) -> None:
    assert read_value(RdbReader(write_value(value), _DECOMPRESSED_BYTES_MAX)) == value


@pytest.mark.parametrize(
    "size_bytes", [63, 64, 126, 127, 2**14 - 6, 2**14, 2**16, 2**21 - 6, 2**21]
)
def test_list_element_of_any_length_round_trips_through_the_rdb_format(size_bytes: int) -> None:
    """A listpack stores an element's length before and after it, in a variable number of bytes."""
    elements = [b"x" * size_bytes, b"y"]

    assert read_listpack(write_listpack(elements)) == elements
    assert (
        read_value(RdbReader(write_value(ListValue(elements)), _DECOMPRESSED_BYTES_MAX)) == elements
    )


@pytest.mark.parametrize("bits", [14, 21])
def test_listpack_may_omit_the_leading_zero_of_a_backlen_as_in_redis_8_8(bits: int) -> None:
    value = b"v" * ((1 << bits) - 1 - 5)
    body = write_listpack([value, b"after"])[4:].replace(b"v\x00\xff", b"v\x7f")

    assert read_listpack((4 + len(body)).to_bytes(4, "little") + body) == [value, b"after"]


@pytest.mark.parametrize("seed", range(20))
def test_corrupt_rdb_value_causes_neither_a_crash_nor_a_large_allocation(seed: int) -> None:
    rng = random.Random(seed)
    for written in VALUES:
        data = bytearray(written)
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(1, len(data))] = rng.choice((0, 1, 127, 128, 129, 195, 254, 255))

        assert peak_bytes_to_read(bytes(data[: rng.randint(1, 2 * len(data))])) < _PEAK_BYTES_MAX


@pytest.mark.parametrize("kind", sorted({written[0] for written in VALUES}))
@pytest.mark.parametrize("length", ["8000100000", "c3018000100000"], ids=["plain", "compressed"])
def test_rdb_reader_allocates_no_memory_for_a_huge_announced_length(kind: int, length: str) -> None:
    assert peak_bytes_to_read(bytes([kind]) + bytes.fromhex(length) + b"\x01a") < _PEAK_BYTES_MAX


@pytest.mark.parametrize(
    "wrong",
    [
        "020201610161",  # a set with a duplicate member
        "040201610162016101ff",  # a hash with a duplicate field
        "0501016100000000000" + "0f87f",  # a score that is NaN
        "00c3050a0061e00000",  # a string that decompresses to 10 bytes, over the budget of 9
        "06",  # a module's value
        # Stream counters at their maximum: entries added, entries read by a group, and deliveries.
        "13000000010000000081ffffffffffffffff00",
        "13000000010000000000010167000181fffffffffffffffe0000",
        "1300000001000000000001016700010101" + 15 * "00" + "01" + 8 * "00" + "81ffffffffffffffff"
        "010163" + 8 * "00" + "01" + 15 * "00" + "01",
        "",
    ],
)
def test_rdb_reader_rejects_invalid_and_unsupported_values(wrong: str) -> None:
    with pytest.raises(RdbError):
        read_value(RdbReader(bytes.fromhex(wrong), decompress_budget=9))


@pytest.mark.parametrize(
    ("data", "size_bytes"),
    [
        (b"\x00a\x20\x05", 4),  # a back reference to before the start
        (b"\x00a\xe0\xff\x00", 10),  # more output than the declared size
        (b"\x00a", 2),  # less output than the declared size
    ],
)
def test_lzf_decompression_rejects_corrupt_data(data: bytes, size_bytes: int) -> None:
    with pytest.raises(ValueError):
        lzf_decompress(data, size_bytes)
