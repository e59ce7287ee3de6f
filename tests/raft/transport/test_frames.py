"""Tests of the peer wire format: messages survive a round trip, and corrupt frames are rejected."""

import contextlib
import struct
import tracemalloc
import zlib
from collections.abc import Callable
from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft.core import chunks
from raft.core.entries import DATA_BYTES_MAX, Entry, EntryChunk, EntryKind
from raft.core.membership import Membership
from raft.core.messages import (
    FIRST_VERSION,
    AppendEntries,
    AppendReply,
    AppMessage,
    ClockReport,
    CommitSubscription,
    DiskSpace,
    DiskSpaceReport,
    HashReport,
    Keepalive,
    Message,
    PeerVersion,
    Ping,
    Proposal,
    ProposalReply,
    ReadIndexReply,
    ReadIndexRequest,
    RejectReason,
    SnapshotChunk,
    SnapshotOutcome,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.transport import frames
from raft.transport.frames import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    TERM_MAX,
    FrameDecoder,
    FrameError,
    Hello,
    Refused,
    decode_handshake,
    encode_handshake,
    encode_message,
)

CLUSTER, A, B, C = "c1" * 8, "0a" * 8, "0b" * 8, "0c" * 8

HIGH = 2**64 - 1

# The numbers are maximal or distinct, so that a truncated or swapped field is noticed.
MESSAGES: list[Message] = [
    AppendEntries(A, B, 3, 7, 2, (Entry(8, 3, EntryKind.COMMAND, b"x" * 9),), 6, 11),
    AppendEntries(
        A,
        B,
        TERM_MAX,
        HIGH - 2,
        TERM_MAX - 1,
        (
            Entry(HIGH - 1, TERM_MAX - 1, EntryKind.NOOP, b""),
            Entry(HIGH, TERM_MAX, EntryKind.MEMBERSHIP, Membership().encode()),
        ),
        HIGH - 3,
        HIGH - 4,
    ),
    AppendEntries(A, B, 3, 7, 2, (Entry(8, 3, EntryKind.MARK, b"m" * 16),), 6, 11),
    AppendReply(
        A, B, TERM_MAX, False, HIGH, HIGH - 1, HIGH - 2, HIGH - 3, HIGH - 4, DiskSpace.NONE
    ),
    VoteRequest(A, B, TERM_MAX, HIGH, HIGH - 1, True),
    VoteRequest(A, B, 4, 8, 3, False, transfer=True),
    VoteReply(A, B, 4, True, False),
    TimeoutNow(A, B, 4),
    HashReport(A, B, 4, HIGH, HIGH - 1, True),
    ReadIndexRequest(A, B, 4, HIGH, True),
    AppMessage(A, B, 4, b"\x00data"),
    ReadIndexReply(A, B, 4, HIGH, HIGH - 1, HIGH - 2),
    SnapshotChunk(A, B, 4, HIGH, HIGH - 1, b"\x00state", True),
    SnapshotReply(A, B, 4, HIGH, HIGH - 1, SnapshotOutcome.INSTALLED),
    ClockReport(A, B, 4, HIGH, HIGH - 1, True),
    Keepalive(A, B, 4),
    Proposal(A, B, TERM_MAX, HIGH, HIGH - 1, HIGH - 2, (b"one", b"", b"\x00three")),
    Proposal(A, B, 4, 1, 2, 0, ()),
    ProposalReply(A, B, TERM_MAX, HIGH, HIGH - 1, HIGH - 2, RejectReason.NO_SPACE),
    DiskSpaceReport(A, B, 4, DiskSpace.LOW),
    CommitSubscription(A, B, TERM_MAX, True),
    Ping(A, B, TERM_MAX, HIGH, HIGH - 1, HIGH - 2, 2**16 - 1, *(True, False) * 4, True),
    Ping(A, B, 4, 1, hears_leader=True),
    Ping(A, B, 4, 1, padding=bytes(9), hears_leader=True),
    Ping(A, B, 4, 1, 2, 3, 5, *(False, True, True) * 3, padding=b"\x00padding"),
]
each_message = pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)


def decoder() -> FrameDecoder:
    return FrameDecoder(CLUSTER, sender=A, to=B)


def decode(data: bytes) -> list[Message]:
    frames = decoder()
    frames.feed(data)
    return list(frames.messages())


def resealed(frame: bytes, change: Callable[[bytearray], None]) -> bytes:
    """Apply ``change`` to the frame, and then correct its length and checksum."""
    inner = bytearray(frame[:-4])
    change(inner)
    struct.pack_into(">I", inner, 0, len(inner))
    return bytes(inner) + struct.pack(">I", zlib.crc32(inner))


@given(st.permutations(MESSAGES), st.lists(st.integers(1, 60), min_size=1))
@settings(max_examples=30)
def test_frame_decoder_yields_the_same_messages_however_the_stream_is_split(
    sent: list[Message], sizes: list[int]
) -> None:
    """TCP may split the stream anywhere."""
    stream = b"".join(encode_message(CLUSTER, m) for m in sent)
    frames, start = decoder(), 0
    got: list[Message] = []

    for i in count():
        if start >= len(stream):
            break
        end = start + sizes[i % len(sizes)]
        frames.feed(stream[start:end])
        got += frames.messages()
        start = end

    assert got == sent


@pytest.mark.parametrize("piece_bytes", [3, 10_000])
@pytest.mark.slow
def test_frame_decoder_keeps_at_most_two_copies_of_a_large_frame(piece_bytes: int) -> None:
    """One copy is the joined frame, and the other is the entry's data that is extracted from it."""
    message = entries_after(0, 0, Entry(1, 1, EntryKind.COMMAND, bytes(100_000)))
    frame, fed = encode_message(CLUSTER, message), decoder()
    found: list[Message] = []

    tracemalloc.start()
    try:
        for at in range(0, len(frame), piece_bytes):
            fed.feed(frame[at : at + piece_bytes])
            found += fed.messages()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert found == [message]
    assert peak_bytes < 2.5 * len(frame)


def entries_after(prev_index: int, prev_term: int, *entries: Entry) -> AppendEntries:
    """Return an append with these entries from a leader of term 3."""
    return AppendEntries(A, B, 3, prev_index, prev_term, entries, 0, 0)


@pytest.mark.parametrize(
    ("lie", "message"),
    [
        (
            entries_after(7, 2, Entry(9, 3, EntryKind.COMMAND, b"")),
            "9 of term 3 stands in place of 8",
        ),
        (entries_after(7, 2, Entry(8, 1, EntryKind.COMMAND, b"")), "entry 8 of term 1"),
        (entries_after(7, 2, *[Entry(8, 2, EntryKind.NOOP, b"")] * 2), "of 9"),
        (
            entries_after(7, 2, Entry(8, 4, EntryKind.COMMAND, b"")),
            "term 4 from a leader of term 3",
        ),
        (entries_after(7, 4), "term 4 from a leader of term 3"),
        (entries_after(7, 2, Entry(8, 3, EntryKind.MEMBERSHIP, b"[{}]")), "not a membership"),
    ],
)
def test_frame_decoder_rejects_messages_with_impossible_values(lie: Message, message: str) -> None:
    """The core and the log trust decoded messages, so the decoder must validate them."""
    with pytest.raises(FrameError, match=message):
        decode(encode_message(CLUSTER, lie))


def test_frame_decoder_rejects_a_term_above_the_maximum() -> None:
    """A server that adopted such a term could never start another election."""
    assert decode(encode_message(CLUSTER, VoteRequest(A, B, TERM_MAX, 0, 0, False)))

    with pytest.raises(FrameError, match="a frame of term"):
        decode(encode_message(CLUSTER, VoteRequest(A, B, TERM_MAX + 1, 0, 0, False)))


@each_message
def test_frame_with_a_corrupt_byte_never_decodes_to_a_message(message: Message) -> None:
    """The decoder either rejects the frame or, if the length was hit, waits for more bytes."""
    frame = encode_message(CLUSTER, message)

    for position in range(len(frame)):
        for mask in (0x01, 0x80, 0xFF):
            changed = bytearray(frame)
            changed[position] ^= mask
            with contextlib.suppress(FrameError):
                assert decode(bytes(changed)) == [], f"byte {position} ^ {mask}"


def test_frame_decoder_rejects_a_gigabyte_length_prefix_at_once() -> None:
    """The length is checked first, so no memory is allocated for it."""
    with pytest.raises(FrameError, match="claims 1073741824 bytes"):
        decode(struct.pack(">I", 1 << 30))
    with pytest.raises(FrameError, match="too few"):
        decode(struct.pack(">I", 3))
    assert decode(struct.pack(">I", FRAME_BYTES_MAX)) == []


def test_frame_decoder_reports_that_the_peer_speaks_tls() -> None:
    with pytest.raises(FrameError, match="the other side speaks TLS"):
        decode(bytes.fromhex("160301020001"))


def set_bytes(position: int, value: bytes) -> Callable[[bytearray], None]:
    def change(frame: bytearray) -> None:
        frame[position : position + len(value)] = value

    return change


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (set_bytes(4, b"\x01"), "format version 1"),
        (set_bytes(5, b"\x01"), "type 1 after the handshake"),
        (set_bytes(6, bytes.fromhex(C)), f"cluster {C}, not {CLUSTER}"),
        (set_bytes(14, bytes.fromhex(C)), f"sender {C}, not {A}"),
        (set_bytes(22, bytes.fromhex(C)), f"receiver {C}, not {B}"),
        (lambda frame: frame.append(0), "body"),
        (lambda frame: frame.pop(), "body"),
        (lambda frame: frame.__delitem__(slice(40, None)), "body"),
    ],
)
def test_frame_decoder_error_names_the_invalid_field(
    change: Callable[[bytearray], None], text: str
) -> None:
    with pytest.raises(FrameError, match=text):
        decode(resealed(encode_message(CLUSTER, MESSAGES[0]), change))


def test_frame_decoder_skips_a_frame_of_an_unknown_type() -> None:
    """A newer version may send message types that this version can safely ignore."""
    known = VoteReply(A, B, 1, True, False)
    frame = encode_message(CLUSTER, known)
    unknown = resealed(frame, set_bytes(5, b"\x63"))

    assert decode(unknown + frame + unknown) == [known]
    with pytest.raises(FrameError, match="checksum"):
        decode(unknown[:-1] + b"!")


def test_frame_decoder_rejects_a_snapshot_reply_with_an_unknown_status() -> None:
    reply = encode_message(CLUSTER, SnapshotReply(A, B, 4, 1, 0, SnapshotOutcome.MORE))

    (decoded,) = decode(reply)
    assert isinstance(decoded, SnapshotReply)
    assert decoded.outcome is SnapshotOutcome.MORE
    with pytest.raises(FrameError, match="9 is not a valid SnapshotOutcome"):
        decode(resealed(reply, set_bytes(len(reply) - 5, b"\x09")))


def test_frame_decoder_rejects_a_proposal_with_inconsistent_command_lengths() -> None:
    """The leader would otherwise append other bytes than the follower's clients wrote."""
    proposal = encode_message(CLUSTER, Proposal(A, B, 4, 1, 2, 3, (b"one", b"two")))

    for change in (lambda frame: frame.append(0), lambda frame: frame.pop()):
        with pytest.raises(FrameError, match="commands of 6 bytes do not fit"):
            decode(resealed(proposal, change))


def test_frame_decoder_yields_messages_before_a_bad_frame_and_none_after() -> None:
    """After a bad frame, nothing on the connection can be trusted."""
    first, frames = VoteReply(A, B, 1, True, False), decoder()
    good = encode_message(CLUSTER, first)
    frames.feed(good + resealed(good, set_bytes(5, b"\x01")) + good)

    taken = frames.messages()
    assert next(taken) == first
    with pytest.raises(FrameError):
        next(taken)
    with pytest.raises(FrameError):
        next(frames.messages())


def test_encoded_message_matches_the_bytes_of_wire_format_version_3() -> None:
    """Nodes of different releases talk to each other, so a new layout needs a new version."""
    reply = AppendReply(A, B, 1, True, 2, 3, 4, 5, 6, DiskSpace.LOW)

    numbers = "".join(f"{n:016x}" for n in range(2, 7))
    assert encode_message(CLUSTER, reply).hex() == (
        f"000000500304{CLUSTER}{A}{B}000000000000000101{numbers}01354183ad"
    )


def test_handshake_without_a_version_field_decodes_as_the_first_version() -> None:
    """The first version's Hello ends with the node name. A digit there is not a version."""
    hello = encode_handshake(Hello(CLUSTER, A, B, C, False, "node 2", "h", 1, FIRST_VERSION))
    start, end = hello.index(b"node 2"), hello.index(b"\0" + b"1 0.1.0", 40)
    body = hello[4:start] + b"node 2"
    frame = (len(body) + 4).to_bytes(4, "big") + body
    old = frame + zlib.crc32(frame).to_bytes(4, "big")

    decoded = decode_handshake(old)

    assert end == start + 6
    assert isinstance(decoded, Hello)
    assert (decoded.node_id, decoded.peer_version) == ("node 2", FIRST_VERSION)


@pytest.mark.proof
@given(st.text(max_size=40), st.booleans(), st.integers(0, 65535))
def test_text_in_a_handshake_is_sanitized_for_logging(
    text: str, lease_reads: bool, port: int
) -> None:
    """An unauthenticated peer's text is logged, so it must be short and free of control codes."""
    program = PeerVersion(port + 1, "1.2.3")
    hello = Hello(CLUSTER, A, B, C, lease_reads, text, "host-ä.example", port, program)
    refused = Refused(CLUSTER, A, B, C, text * 100)

    name = decode_handshake(encode_handshake(hello))
    reason = decode_handshake(encode_handshake(refused))

    assert isinstance(name, Hello)
    assert isinstance(reason, Refused)
    assert (name.ids, name.boot_id, name.lease_reads) == (hello.ids, C, lease_reads)
    assert (name.host, name.peer_port, name.peer_version) == ("host-ä.example", port, program)
    assert name.node_id == "".join(c if c.isprintable() else "?" for c in text)
    assert reason.reason.isprintable()
    assert len(encode_handshake(refused)) <= HANDSHAKE_BYTES_MAX


@pytest.mark.parametrize("version", ["4 0.4.0", "6 0.5.0 ab cd", "9 1.0"])
def test_hello_without_a_protocol_counts_as_the_lowest(version: str) -> None:
    assert frames._parse_version_and_auth(version.encode())[0].protocol == FIRST_VERSION.protocol


def test_piece_of_a_large_write_is_not_mistaken_for_a_whole_command() -> None:
    """A chunk that was decoded as a command would be passed to the state machine."""
    part = chunks.drop_marker(7)
    decoder = FrameDecoder(CLUSTER, sender=A, to=B)

    decoder.feed(encode_message(CLUSTER, Proposal(A, B, 4, 1, 2, 3, (bytes(part), part))))

    (proposal,) = decoder.messages()
    assert isinstance(proposal, Proposal)
    assert [(type(each), each) for each in proposal.commands] == [(bytes, part), (EntryChunk, part)]


@pytest.mark.parametrize(
    "message",
    [
        Proposal(A, B, 4, 1, 2, 3, (EntryChunk(b"short"),)),
        AppendEntries(A, B, 3, 7, 2, (Entry(8, 3, EntryKind.CHUNK, b"short"),), 6, 11),
        AppendEntries(A, B, 3, 7, 2, (Entry(8, 3, EntryKind.PROTOCOL, b"seven"),), 6, 11),
    ],
)
def test_frame_decoder_rejects_malformed_internal_log_entries(message: Message) -> None:
    decoder = FrameDecoder(CLUSTER, sender=A, to=B)
    decoder.feed(encode_message(CLUSTER, message))

    with pytest.raises(FrameError, match="body is wrong"):
        list(decoder.messages())


@pytest.mark.slow
def test_largest_allowed_entry_fits_in_one_frame() -> None:
    entry = Entry(8, 3, EntryKind.COMMAND, bytes(DATA_BYTES_MAX))
    message = AppendEntries(A, B, 3, 7, 2, (entry,), 6, 11)
    decoder = FrameDecoder(CLUSTER, sender=A, to=B)

    decoder.feed(encode_message(CLUSTER, message))

    assert next(decoder.messages()) == message
