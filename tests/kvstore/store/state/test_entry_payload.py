"""The encoding of writes as the payloads of Raft log entries."""

import struct
import tracemalloc
from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.protocol.arguments import INT64_MAX
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    NO_ENVELOPE,
    Envelope,
    Write,
    decode_payload,
    encode_argvs,
    encode_batch,
    encode_payload,
    inline_envelope,
    pack_into_entries,
)
from raft.core.limits import SHARED_ENTRY_BYTES_MAX

NOW_MS = 1_800_000_000_000
TIMESTAMPS = st.integers(0, 2**64 - 1)
SERIALS = st.integers(1, INT64_MAX)
ENVELOPES = st.sampled_from(IN_DATABASE) | st.builds(
    Envelope, st.integers(0, 15), st.tuples(SERIALS, SERIALS, SERIALS), st.none()
)
# Each command begins with SET, so that its random arguments cannot be mistaken for an envelope.
ARGVS = st.lists(st.binary(max_size=40), max_size=11).map(lambda rest: [b"SET", *rest])
WRITES = st.lists(st.tuples(ENVELOPES, ARGVS), min_size=1, max_size=12)


def encode_format_2(now_ms: int, writes: list[Write]) -> bytes:
    """Encode the first write as a log of level 1 has it. Without a session, that is format 1."""
    (database, session_tag, _), argv = writes[0]
    if session_tag is None or database:
        return encode_payload(now_ms, inline_envelope(writes[0]))
    return struct.pack(">BQQQ", 2, *session_tag) + encode_payload(now_ms, argv)


def encode_format_3(now_ms: int, writes: list[Write]) -> bytes:
    """Encode the writes as a log of level 4 has them."""
    return encode_argvs(now_ms, [*map(inline_envelope, writes)])


Encoder = Callable[[int, list[Write]], bytes]


@pytest.mark.slow
@given(TIMESTAMPS, WRITES, st.sampled_from([encode_format_3, encode_batch]))
def test_batch_of_writes_round_trips_through_a_log_entry(
    now_ms: int, writes: list[Write], encode: Encoder
) -> None:
    assert decode_payload(encode(now_ms, writes)) == (now_ms, writes)


@pytest.mark.slow
@given(TIMESTAMPS, st.tuples(ENVELOPES, ARGVS))
def test_single_write_is_unchanged_after_encoding_and_decoding_a_log_entry(
    now_ms: int, write: Write
) -> None:
    assert decode_payload(encode_payload(now_ms, inline_envelope(write))) == (now_ms, [write])
    assert decode_payload(encode_format_2(now_ms, [write])) == (now_ms, [write])


@pytest.mark.slow
@given(st.lists(st.integers(0, SHARED_ENTRY_BYTES_MAX + 2), min_size=1, max_size=12))
def test_writes_are_packed_into_log_entries_of_bounded_size(sizes: list[int]) -> None:
    """An entry may exceed the limit only if it holds a single command, which cannot be split."""
    writes = [(NO_ENVELOPE, [b"%d" % number, bytes(size)]) for number, size in enumerate(sizes)]

    entries = []
    for payload, batch in pack_into_entries(NOW_MS, writes):
        assert decode_payload(payload) == (NOW_MS, batch)
        entries.append([4 + 4 * len(argv) + sum(map(len, argv)) for _, argv in batch])

    assert sum(map(len, entries)) == len(writes)
    assert all(sum(entry) <= SHARED_ENTRY_BYTES_MAX or len(entry) == 1 for entry in entries)
    for entry, following in pairwise(entries):
        assert sum(entry) + following[0] > SHARED_ENTRY_BYTES_MAX


@pytest.mark.slow
@given(
    WRITES,
    st.sampled_from([encode_format_2, encode_format_3, encode_batch]),
    st.binary(min_size=1, max_size=5),
)
def test_truncated_or_extended_entry_payload_is_rejected(
    writes: list[Write], encode: Encoder, more: bytes
) -> None:
    payload = encode(NOW_MS, writes)

    for length in range(len(payload)):
        with pytest.raises(ValueError, match="payload"):
            decode_payload(payload[:length])
    with pytest.raises(ValueError, match="payload"):
        decode_payload(payload + more)


@given(
    st.binary(max_size=60)
    | st.binary(max_size=60).map(lambda tail: b"\x01" + tail)
    | st.binary(max_size=60).map(lambda tail: b"\x02" + bytes(23) + b"\x01\x01" + tail)
    | st.binary(max_size=60).map(lambda tail: b"\x03" + bytes(11) + b"\x01" + tail)
    | st.binary(max_size=60).map(lambda tail: b"\x04" + bytes(11) + b"\x01" + tail)
)
def test_decoding_random_bytes_as_a_log_entry_raises_no_unexpected_error(data: bytes) -> None:
    try:
        _, writes = decode_payload(data)
    except ValueError:
        return
    assert all(argv and 0 <= envelope.database < 16 for envelope, argv in writes)


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">BQI", 1, 0, 2**32 - 1),
        struct.pack(">BQIIB", 3, 0, 2**32 - 1, 1, 0),
        struct.pack(">BQIII", 3, 0, 1, 2**32 - 1, 2**32 - 1),
        struct.pack(">BQIIB", 4, 0, 2**32 - 1, 1, 0),
        struct.pack(">BQIIB", 4, 0, 2**32 - 1, 1, 2),
    ],
)
def test_entry_payload_with_huge_counts_is_rejected_without_allocating(data: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="cut short"):
            decode_payload(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 1 << 20


def test_entry_payload_in_a_newer_format_is_rejected() -> None:
    payload = encode_batch(0, [(NO_ENVELOPE, [b"PING"])])

    with pytest.raises(ValueError, match="unknown payload format 5"):
        decode_payload(b"\x05" + payload[1:])
    with pytest.raises(ValueError, match="columns 0b100000 of a payload are unknown"):
        decode_payload(payload[:17] + b"\x20" + payload[18:])
