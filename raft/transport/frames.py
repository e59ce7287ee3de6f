"""Encodes and decodes peer messages as binary frames.

    length 4 | version 1 | type 1 | cluster id 8 | sender 8 | receiver 8 | body | CRC32 4

Each node connects to each other node, and a connection carries messages one way. First both sides
send a HELLO. It holds the sender's boot id, whether it uses lease reads, and its application and
protocol versions. The versions ensure that no node is sent a frame that it can't decode. Entries
have the same format in a message as on disk.

Rule 1: every frame has a length, a format version, a checksum, and the ids of the cluster, the
sender and the receiver. So a damaged message is detected, and so is a message for another cluster
that happens to use the same port.
Rule 2: the length is checked before memory is allocated for the frame.
Rule 3: every layout is explicit. Nothing from the network is ever unpickled, because that could run
arbitrary code.

No I/O. The connections are in ``raft/transport/links.py`` and ``raft/transport/listener.py``.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from raft.core import chunks
from raft.core.entries import (
    DATA_BYTES_MAX,
    Entry,
    EntryChunk,
    EntryKind,
    decode_entries,
    entry_buffers,
)
from raft.core.membership import MemberId, Membership
from raft.core.messages import (
    DEFAULT_VERSION,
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

FORMAT_VERSION: Final = 3
FRAME_BYTES_MAX: Final = DATA_BYTES_MAX + (1 << 20)  # the largest entry, plus framing
ADMIN_FRAME_BYTES_MAX: Final = 256 << 10  # the largest admin request or reply
HANDSHAKE_BYTES_MAX: Final = 1024  # limits the memory that an unidentified caller can take
TEXT_BYTES_MAX: Final = 900  # the longest name or reason in a handshake
# Leaves headroom, so that a server which adopts a term can still increment it.
TERM_MAX: Final = 1 << 62
PREFIX_BYTES: Final = 4  # each frame begins with its length
# Short reads are merged into buffers of up to this size. Otherwise a frame that arrives a few bytes
# at a time would take far more memory than its length.
_MERGED_BYTES_MAX: Final = 4096


class FrameError(Exception):
    """The bytes from a peer are not a frame for this server; the text says what is wrong."""


class FrameType(IntEnum):
    """The meaning of a frame's body. The number is the byte on the wire."""

    HELLO = 1
    REFUSED = 2
    APPEND_ENTRIES = 3
    APPEND_REPLY = 4
    VOTE_REQUEST = 5
    VOTE_REPLY = 6
    HASH_REPORT = 7
    SNAPSHOT_CHUNK = 8
    SNAPSHOT_REPLY = 9
    TIMEOUT_NOW = 10
    CLOCK_REPORT = 11
    KEEPALIVE = 13  # Protocols 4 to 6 used the numbers 12 and 14.
    READ_INDEX_REQUEST = 15
    READ_INDEX_REPLY = 16
    ADMIN_REQUEST = 17
    ADMIN_REPLY = 18
    APP_MESSAGE = 19
    PROPOSAL = 20
    PROPOSAL_REPLY = 21
    DISK_SPACE_REPORT = 22
    PING = 23
    COMMIT_SUBSCRIPTION = 24


@dataclass(frozen=True, slots=True)
class _Handshake:
    """The fields of both handshake frames: cluster, sender, receiver and the sender's process."""

    cluster_id: str
    sender: MemberId
    to: MemberId
    boot_id: str  # random for each start of a process

    @property
    def ids(self) -> tuple[str, MemberId, MemberId]:
        """The cluster, sender and receiver ids, as in every frame header."""
        return self.cluster_id, self.sender, self.to


@dataclass(frozen=True, slots=True)
class Hello(_Handshake):
    """The handshake frame that each side sends first."""

    lease_reads: bool  # whether the sender uses lease reads; all members must agree
    node_id: str
    # The address at which the sender can be dialled. The receiver may not know it yet. It is empty
    # in the listener's reply.
    host: str = ""
    peer_port: int = 0
    peer_version: PeerVersion = DEFAULT_VERSION
    # For authentication (raft/transport/peer_auth.py). Both fields are hexadecimal.
    nonce: str = ""
    proof: str = ""
    is_authenticated: bool = False  # not sent: set by the receiver after checking the proof


@dataclass(frozen=True, slots=True)
class Refused(_Handshake):
    """The answer to a Hello that is not accepted. The caller logs the reason."""

    reason: str


# A frame: this header, the body, and a CRC32 over both. The length counts what follows it.
_HEADER = struct.Struct(">IBB8s8s8s")  # length, version, type, cluster id, sender, to
_LENGTH = struct.Struct(">I")
_CHECKSUM = struct.Struct(">I")
# The first two bytes of a TLS alert and of a TLS handshake. Read as a length, they exceed
# FRAME_BYTES_MAX, so they can't begin a real frame.
_TLS_RECORDS = (0x1503, 0x1603)
_FRAME_BYTES_MIN = _HEADER.size + _CHECKSUM.size
_IDS = slice(6, _HEADER.size)  # the position of the cluster's, sender's and receiver's ids

# The fixed part of a Hello frame: boot_id, lease_reads, peer_port, length of host. The text after
# it is:
#
#     <host><node_id> NUL <level> <version> <nonce> <proof> <protocol>
#
# A Hello of protocol 1 ends before the NUL, and one below protocol 7 lacks <protocol>. Both are
# decoded, so that the refusal can name the sender's version.
_HELLO = struct.Struct(">8s?HB")
_REFUSED = struct.Struct(">8s")  # the sender's boot id; the reason follows as text
# Term, prev_index, prev_term, commit_index and round. The encoded entries follow.
_APPEND_ENTRIES = struct.Struct(">QQQQQ")
_append_numbers = attrgetter("term", "prev_index", "prev_term", "commit_index", "round")
_SNAPSHOT_CHUNK = struct.Struct(">QQQ?")  # term, snapshot_id, offset, is_last; the data follows
_chunk_numbers = attrgetter("term", "snapshot_id", "offset", "is_last")
_APP_MESSAGE = struct.Struct(">Q")  # the term; the application's data follows
# The ``Proposal`` fields ``term``, ``boot``, ``stream`` and ``number``, then _ANY_INDEX and the
# number of commands. Next come the commands' lengths, and then the commands.
_PROPOSAL = struct.Struct(">QQQQQI")
# Protocol 9 lets a leader reject a proposal whose sender had applied too little of the log. This
# value stands for that applied index, and is never too low. This version ignores the field.
_ANY_INDEX: Final = (1 << 63) - 1
_PING = struct.Struct(">QQQQH9?")  # a Ping's fields from ``term`` to ``reaches_all``
# This byte is sent before a ping's padding if ``Ping.hears_leader`` is True. A peer that lacks
# that field takes it as part of the padding and ignores it.
_HEARS_LEADER: Final = b"\x01"
# In a PROPOSAL frame, this bit is set in a command's length if the command is an ``EntryChunk``.
_IS_CHUNK: Final = 1 << 31


class _NumericMessageCodec(NamedTuple):
    """The codec for a message whose fields have fixed sizes.

    ``layout`` packs the fields that follow ``sender`` and ``to``, in their order.
    """

    frame_type: FrameType
    message: type[Message]
    layout: struct.Struct
    make: Callable[[Iterable[object]], Message]  # raises ValueError for invalid values


def _decode_append_reply(fields: Iterable[object]) -> AppendReply:
    *others, disk_space = fields
    assert isinstance(disk_space, int)
    # Calling DiskSpace() is slow, so skip the call for the usual value 0.
    return AppendReply._make((*others, DiskSpace(disk_space) if disk_space else DiskSpace.PLENTY))


def _enum_message_constructor(
    kind: type[IntEnum], message: type[Message]
) -> Callable[[Iterable[object]], Message]:
    """A constructor for ``message`` that converts its last field to the enum ``kind``."""

    def make(fields: Iterable[object]) -> Message:
        *others, number = fields
        assert isinstance(number, int)
        return message._make((*others, kind(number)))

    return make


_FIXED_BODIES = tuple(
    _NumericMessageCodec(frame_type, message, struct.Struct(layout), make)
    for frame_type, message, layout, make in (
        (FrameType.APPEND_REPLY, AppendReply, ">Q?QQQQQB", _decode_append_reply),
        (FrameType.VOTE_REQUEST, VoteRequest, ">QQQ??", VoteRequest._make),
        (FrameType.VOTE_REPLY, VoteReply, ">Q??", VoteReply._make),
        (FrameType.TIMEOUT_NOW, TimeoutNow, ">Q", TimeoutNow._make),
        (FrameType.HASH_REPORT, HashReport, ">QQQ?", HashReport._make),
        (
            FrameType.SNAPSHOT_REPLY,
            SnapshotReply,
            ">QQQB",
            _enum_message_constructor(SnapshotOutcome, SnapshotReply),
        ),
        (FrameType.CLOCK_REPORT, ClockReport, ">QQQ?", ClockReport._make),
        (FrameType.KEEPALIVE, Keepalive, ">Q32x", Keepalive._make),  # Its last 32 bytes are zeros.
        (FrameType.READ_INDEX_REQUEST, ReadIndexRequest, ">QQ?", ReadIndexRequest._make),
        (FrameType.READ_INDEX_REPLY, ReadIndexReply, ">QQQQ", ReadIndexReply._make),
        (FrameType.COMMIT_SUBSCRIPTION, CommitSubscription, ">Q?", CommitSubscription._make),
        (
            FrameType.DISK_SPACE_REPORT,
            DiskSpaceReport,
            ">QB",
            _enum_message_constructor(DiskSpace, DiskSpaceReport),
        ),
        (
            FrameType.PROPOSAL_REPLY,
            ProposalReply,
            ">QQQQB",
            _enum_message_constructor(RejectReason, ProposalReply),
        ),
    )
)
_BODY_BY_CLASS = {body.message: body for body in _FIXED_BODIES}
_BODY_BY_TYPE = {int(body.frame_type): body for body in _FIXED_BODIES}


@lru_cache(maxsize=256)
def _id_bytes(hex_id: str) -> bytes:
    raw = bytes.fromhex(hex_id)
    assert len(raw) == 8, f"not an id: {hex_id!r}"
    return raw


def _build_frame(
    frame_type: FrameType, ids: tuple[str, MemberId, MemberId], body: bytes, *more: bytes
) -> bytes:
    """Return a frame whose body is ``body`` followed by the buffers in ``more``.

    Pass large data in ``more`` instead of joining it first, so that it is copied only once.
    """
    length = _FRAME_BYTES_MIN - _LENGTH.size + len(body)
    for buffer in more:
        length += len(buffer)
    assert length <= FRAME_BYTES_MAX, f"a frame of {length} bytes would be refused"
    cluster_id, sender, to = ids
    head = _HEADER.pack(
        length, FORMAT_VERSION, frame_type, _id_bytes(cluster_id), _id_bytes(sender), _id_bytes(to)
    )
    checksum = zlib.crc32(body, zlib.crc32(head))
    for buffer in more:
        checksum = zlib.crc32(buffer, checksum)
    return b"".join((head, body, *more, _CHECKSUM.pack(checksum)))


def encode_message(cluster_id: str, message: Message) -> bytes:
    """The message as one frame."""
    ids = (cluster_id, message.sender, message.to)
    if isinstance(message, AppendEntries):
        numbers = _APPEND_ENTRIES.pack(*_append_numbers(message))
        return _build_frame(FrameType.APPEND_ENTRIES, ids, numbers, *entry_buffers(message.entries))
    if isinstance(message, SnapshotChunk):
        numbers = _SNAPSHOT_CHUNK.pack(*_chunk_numbers(message))
        return _build_frame(FrameType.SNAPSHOT_CHUNK, ids, numbers, message.data)
    if isinstance(message, AppMessage):
        return _build_frame(
            FrameType.APP_MESSAGE, ids, _APP_MESSAGE.pack(message.term), message.data
        )
    if isinstance(message, Proposal):
        commands = message.commands
        numbers = _PROPOSAL.pack(*message[2:6], _ANY_INDEX, len(commands))
        lengths = [len(each) | _IS_CHUNK * (type(each) is EntryChunk) for each in commands]
        sizes = struct.pack(f">{len(commands)}I", *lengths)
        return _build_frame(FrameType.PROPOSAL, ids, numbers + sizes, *commands)
    if isinstance(message, Ping):
        fields = _PING.pack(*message[2:-2]) + _HEARS_LEADER * message.hears_leader
        return _build_frame(FrameType.PING, ids, fields, message.padding)
    body = _BODY_BY_CLASS[type(message)]
    return _build_frame(body.frame_type, ids, body.layout.pack(*message[2:]))


def _check_length(length: int, bytes_max: int) -> None:
    if length > bytes_max:
        if length >> 16 in _TLS_RECORDS:
            raise FrameError("the other side speaks TLS, and this one does not")
        raise FrameError(f"a frame claims {length} bytes; at most {bytes_max} are accepted")
    if length < _FRAME_BYTES_MIN - _LENGTH.size:
        raise FrameError(f"a frame claims {length} bytes, too few for its header")


def _check_frame(frame: bytes | memoryview, checksum: int) -> int:
    """Verify a frame's version and checksum, and return its type. Raises FrameError.

    ``frame`` does not include the trailing checksum.
    """
    version, frame_type = frame[4], frame[5]
    # Check the version first, because a later format may have its checksum elsewhere.
    if version != FORMAT_VERSION:
        raise FrameError(f"a frame of format version {version}; this is {FORMAT_VERSION}")
    if zlib.crc32(frame) != checksum:
        raise FrameError("a frame's checksum is wrong")
    return frame_type


class FrameDecoder:
    """Turns bytes into messages, for one connection on which ``sender`` talks to ``to``."""

    def __init__(self, cluster_id: str, *, sender: MemberId, to: MemberId) -> None:
        self._ids = (cluster_id, sender, to)
        self._raw_ids = _id_bytes(cluster_id) + _id_bytes(sender) + _id_bytes(to)
        # The received bytes that are not decoded yet. They are joined only once the first frame is
        # complete.
        self._buffers: list[bytes | memoryview] = []
        self._missing_bytes = 0  # how many more bytes must arrive before decoding can continue

    def feed(self, data: bytes) -> None:
        """Add received bytes. They may begin and end anywhere in a frame."""
        self._missing_bytes -= len(data)
        if self._buffers and len(self._buffers[-1]) + len(data) <= _MERGED_BYTES_MAX:
            self._buffers[-1] = b"".join((self._buffers[-1], data))
        elif data:
            self._buffers.append(data)

    def messages(self) -> Iterator[Message]:
        """Yield all messages that are complete so far.

        Raises FrameError at the first bad frame, after yielding the messages before it.
        """
        while self._buffers and self._missing_bytes <= 0:
            if len(self._buffers) > 1:
                self._buffers = [b"".join(self._buffers)]
            data = memoryview(self._buffers[0])
            end = _LENGTH.size
            if len(data) >= end:
                (length,) = _LENGTH.unpack_from(data)
                _check_length(length, FRAME_BYTES_MAX)
                end += length
            if len(data) < end:
                # The frame is incomplete. Keep a copy of its bytes, because a memoryview would keep
                # the whole buffer alive, including earlier frames.
                self._buffers, self._missing_bytes = [bytes(data)], end - len(data)
                return
            frame = data[: end - _CHECKSUM.size]
            (checksum,) = _CHECKSUM.unpack_from(data, end - _CHECKSUM.size)
            message = self._decode(frame, _check_frame(frame, checksum))
            if message is not None and message.term > TERM_MAX:
                raise FrameError(f"a frame of term {message.term}")
            self._buffers = [data[end:]] if end < len(data) else []
            if message is not None:
                yield message

    @property
    def has_partial(self) -> bool:
        """Whether a frame is partly received. Valid once ``messages`` is exhausted."""
        return bool(self._buffers)

    def _decode(self, frame: memoryview, frame_type: int) -> Message | None:
        """Decode a frame; None for a type that only newer versions know, which is skipped."""
        if frame[_IDS] != self._raw_ids:
            raise FrameError(self._describe_wrong_ids(frame))
        _, sender, to = self._ids
        try:
            if body := _BODY_BY_TYPE.get(frame_type):
                return body.make((sender, to, *body.layout.unpack(frame[_HEADER.size :])))
            if frame_type == FrameType.APPEND_ENTRIES:
                term, index, index_term, *more = _APPEND_ENTRIES.unpack_from(frame, _HEADER.size)
                entries = tuple(decode_entries(frame, _HEADER.size + _APPEND_ENTRIES.size))
                _check_entries(entries, index, index_term, term)
                return AppendEntries(sender, to, term, index, index_term, entries, *more)
            if frame_type == FrameType.SNAPSHOT_CHUNK:
                term, snapshot_id, offset, is_last = _SNAPSHOT_CHUNK.unpack_from(
                    frame, _HEADER.size
                )
                data = bytes(frame[_HEADER.size + _SNAPSHOT_CHUNK.size :])
                return SnapshotChunk(sender, to, term, snapshot_id, offset, data, is_last)
            if frame_type == FrameType.APP_MESSAGE:
                (term,) = _APP_MESSAGE.unpack_from(frame, _HEADER.size)
                data = bytes(frame[_HEADER.size + _APP_MESSAGE.size :])
                return AppMessage(sender, to, term, data)
            if frame_type == FrameType.PING:
                return _decode_ping(frame, sender, to)
            if frame_type == FrameType.PROPOSAL:
                return _decode_proposal(frame, sender, to)
        except (struct.error, ValueError) as error:
            raise FrameError(f"a frame's body is wrong: {error}") from error
        if frame_type in (FrameType.HELLO, FrameType.REFUSED):
            raise FrameError(f"a frame of type {frame_type} after the handshake")
        return None

    def _describe_wrong_ids(self, frame: memoryview) -> str:
        found = (raw.hex() for raw in _HEADER.unpack_from(frame)[3:])
        pairs = zip(("cluster", "sender", "receiver"), found, self._ids, strict=True)
        wrong = [f"{what} {is_}, not {should}" for what, is_, should in pairs if is_ != should]
        return f"a frame of {' and '.join(wrong)}"


def _decode_ping(frame: memoryview, sender: MemberId, to: MemberId) -> Ping:
    fields, rest = _PING.unpack_from(frame, _HEADER.size), bytes(frame[_HEADER.size + _PING.size :])
    padding = rest.removeprefix(_HEARS_LEADER)
    return Ping._make((sender, to, *fields, padding, len(padding) < len(rest)))


def _decode_proposal(frame: memoryview, sender: MemberId, to: MemberId) -> Proposal:
    """Decode the commands that a follower has forwarded. Raises ValueError or struct.error."""
    *numbers, _, count = _PROPOSAL.unpack_from(frame, _HEADER.size)
    at = _HEADER.size + _PROPOSAL.size
    lengths = struct.unpack_from(f">{count}I", frame, at)
    ends = [*accumulate([each & ~_IS_CHUNK for each in lengths], initial=at + 4 * count)]
    if ends[-1] != len(frame):
        raise ValueError(f"commands of {ends[-1] - ends[0]} bytes do not fit")
    commands = tuple(
        _decode_chunk(frame[begin:end]) if length & _IS_CHUNK else bytes(frame[begin:end])
        for length, (begin, end) in zip(lengths, pairwise(ends), strict=True)
    )
    return Proposal._make((sender, to, *numbers, commands))


def _decode_chunk(data: memoryview) -> EntryChunk:
    chunk = EntryChunk(data)
    chunks.validate_chunk(chunk)
    return chunk


def _check_entries(
    entries: Sequence[Entry], prev_index: int, prev_term: int, leader_term: int
) -> None:
    """Raise ValueError unless ``entries`` can validly follow ``prev_index`` in a leader's log.

    The core and the WAL only assert these conditions, so bad input must be rejected here.
    """
    for index, entry in enumerate(entries, prev_index + 1):
        if entry.index != index or entry.term < prev_term:
            raise ValueError(f"entry {entry.index} of term {entry.term} stands in place of {index}")
        prev_term = entry.term
        if entry.kind is EntryKind.MEMBERSHIP:
            Membership.decode(entry.data)
        elif entry.kind is EntryKind.CHUNK:
            chunks.validate_chunk(entry.data)
        elif entry.kind is EntryKind.PROTOCOL:
            int(entry.data)
    if prev_term > leader_term:
        raise ValueError(f"an entry of term {prev_term} from a leader of term {leader_term}")


def encode_handshake(message: Hello | Refused) -> bytes:
    """The Hello or Refused as one frame of at most HANDSHAKE_BYTES_MAX."""
    boot_id = _id_bytes(message.boot_id)
    if isinstance(message, Hello):
        host = message.host.encode()[:255]  # the maximum length of a DNS name
        body = _HELLO.pack(boot_id, message.lease_reads, message.peer_port, len(host))
        level, version, protocol = message.peer_version
        version_token = version.replace(" ", "_")
        version_text = (
            f"\0{level} {version_token} {message.nonce} {message.proof} {protocol}".encode()
        )
        name = message.node_id.replace("\0", "?").encode()[
            : TEXT_BYTES_MAX - len(host) - len(version_text)
        ]
        return _build_frame(FrameType.HELLO, message.ids, body, host + name + version_text)
    reason = message.reason.encode()[:TEXT_BYTES_MAX]
    return _build_frame(FrameType.REFUSED, message.ids, _REFUSED.pack(boot_id), reason)


def encode_admin_frame(
    frame_type: FrameType, ids: tuple[str, MemberId, MemberId], text: bytes
) -> bytes:
    """Encode an admin request or reply as one frame."""
    return _build_frame(frame_type, ids, text)


def admin_frame_remaining_bytes(prefix: bytes) -> int:
    """The bytes that follow the first PREFIX_BYTES of an admin frame. Raises FrameError."""
    (length,) = _LENGTH.unpack(prefix)
    _check_length(length, ADMIN_FRAME_BYTES_MAX)
    return int(length)


def decode_admin_frame(frame_type: FrameType, data: bytes) -> bytes:
    """The inverse of ``encode_admin_frame``. Raises FrameError."""
    frame = data[: -_CHECKSUM.size]
    found = _check_frame(frame, *_CHECKSUM.unpack(data[-_CHECKSUM.size :]))
    if found != frame_type:
        raise FrameError(f"a frame of type {found} instead of {frame_type}")
    return frame[_HEADER.size :]


def handshake_remaining_bytes(prefix: bytes) -> int:
    """How many bytes follow the first PREFIX_BYTES of a handshake. Raises FrameError."""
    (length,) = _LENGTH.unpack(prefix)
    _check_length(length, HANDSHAKE_BYTES_MAX - _LENGTH.size)
    return int(length)


def decode_handshake(data: bytes) -> Hello | Refused:
    """The inverse of ``encode_handshake``. The caller has to check the ids."""
    frame = data[: -_CHECKSUM.size]
    frame_type = _check_frame(frame, *_CHECKSUM.unpack(data[-_CHECKSUM.size :]))
    cluster_id, sender, to = (raw.hex() for raw in _HEADER.unpack_from(frame)[3:])
    try:
        if frame_type == FrameType.HELLO:
            boot_id, lease_reads, port, length = _HELLO.unpack_from(frame, _HEADER.size)
            text = frame[_HEADER.size + _HELLO.size :]
            name, _, version_text = text[length:].partition(b"\0")
            return Hello(
                cluster_id,
                sender,
                to,
                boot_id.hex(),
                lease_reads,
                _printable(name),
                _printable(text[:length]),
                port,
                *_parse_version_and_auth(version_text),
            )
        if frame_type == FrameType.REFUSED:
            (boot_id,) = _REFUSED.unpack_from(frame, _HEADER.size)
            reason = _printable(frame[_HEADER.size + _REFUSED.size :])
            return Refused(cluster_id, sender, to, boot_id.hex(), reason)
    except struct.error as error:
        raise FrameError(f"a frame's body is wrong: {error}") from error
    raise FrameError(f"a frame of type {frame_type} instead of a handshake")


def _parse_version_and_auth(text: bytes) -> tuple[PeerVersion, str, str]:
    """Parse the version, nonce and proof of a Hello.

    A missing or malformed version means FIRST_VERSION.
    """
    level, version, number, proof, protocol = (*_printable(text).split(" "), *[""] * 4)[:5]
    if not _is_number(level):
        return FIRST_VERSION, "", ""
    effective_protocol = int(protocol) if _is_number(protocol) else FIRST_VERSION.protocol
    return PeerVersion(int(level), version, effective_protocol), number, proof


def _is_number(version_token: str) -> bool:
    return version_token.isascii() and version_token.isdigit() and len(version_token) <= 9


def _printable(text: bytes) -> str:
    """Untrusted text, made safe for a log line and a thread's name."""
    return "".join(c if c.isprintable() else "?" for c in text.decode(errors="replace"))
