"""The fuzz targets, each with the behavior that it must show for any input.

| target | input | required behavior |
|---|---|---|
| commands | client requests | answer in both protocols, and keep the state hash correct |
| replies | server replies | return the same replies or ProtocolError, however the input is split |
| proxy-requests | client requests to kv-proxy | find the same requests and error as a node, however the input is split |
| proxy-replies | a node's replies to kv-proxy | return the same frames or LinkError, however the input is split |
| frames | a peer's frames after the handshake | return messages that survive re-encoding, or raise FrameError |
| handshakes | a peer's first frame | return a handshake that is safe to print, or raise FrameError |
| tls | a client's TLS records | receive only a prefix of the plaintext that was sent |
| log | one file in a log's directory | recover the log up to some record, or raise DataDirError |
| sealed-log | a log file with valid checksums | recover a well-ordered log, or raise DataDirError |
| backup | a damaged backup with a valid checksum | restore exactly its state, or raise StateDbError |
| payloads | a log entry with batch tags | decode commands that survive re-encoding, or raise ValueError; apply SETs the same with and without the fast path |
| session-rows | the saved row of a batch session | return a session that survives saving, or raise an error |
| dumps | a RESTORE value with a valid checksum | reject the value before it reaches the log, or store it |
| rules | the ACL rules of a user | return a user that survives saving and parsing, or raise an error |
| client-port | client bytes to a live node | keep serving other clients, and leak no memory |
| batches | batches after ONCE HELLO, each sent twice | like client-port, and execute no write twice |
| peer-port | peer bytes to a live node | like client-port |
| http-port | HTTP requests to a live node | like client-port, and log no unexpected error |
"""

import contextlib
import os
import random
import re
import shutil
import socket
import ssl
import struct
import tempfile
import threading
import zlib
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path
from typing import ClassVar, Final, Self, cast
from unittest.mock import patch

from kvstore.errors import KVError
from kvstore.failover.errors import LinkError
from kvstore.manager.ports import find_free_ports
from kvstore.node.access.access_control import AUTH_THROTTLE_WAIT_S_MAX
from kvstore.node.access.command_rules import commands_allowed_by
from kvstore.node.access.users import new_user, parse_stored_user, with_rules
from kvstore.node.persistence import snapshots
from kvstore.node.persistence.snapshots import verify_backup
from kvstore.node.persistence.state_machine import restore_backup
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.inline import LINE_BYTES_MAX, HangUpError
from kvstore.protocol.limits import SESSION_BATCH_REQUESTS_MAX
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import OK, Reply
from kvstore.protocol.resp import RequestScanner, encode_reply, encode_request
from kvstore.proxy import reply_scanner, request_scanner
from kvstore.settings.address import Address
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.request_parser import RequestParser
from kvstore.store.commands.text_protocol import encode_line, value_to_json
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.data.rdb.crc64 import crc64
from kvstore.store.state import batch_sessions
from kvstore.store.state.batch_sessions import FLOOR_ROW, BatchSession
from kvstore.store.state.entry_payload import (
    Envelope,
    decode_payload,
    decode_set_commands,
    encode_batch,
    encode_payload,
    encode_set_commands,
)
from kvstore.store.state.sessions import ClientSessions
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.entries import Entry, HardState, encode_entries
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    HashReport,
    Message,
    Ping,
    Proposal,
    ProposalReply,
    RejectReason,
    SnapshotChunk,
    VoteRequest,
)
from raft.storage import wal
from raft.storage.wal_format import SEGMENT_HEADER_BYTES, DataDirError, encode_record, scan_records
from raft.transport.frames import (
    PREFIX_BYTES,
    FrameError,
    Hello,
    Refused,
    decode_handshake,
    encode_handshake,
    encode_message,
    handshake_remaining_bytes,
)
from raft.transport.tls import Certificates, TlsSocket
from tests.fuzzing.mutations import mutated
from tests.kvstore.node.connections.test_server import Baseline, exchange, receive_all
from tests.kvstore.protocol.test_resp import replies_of
from tests.raft.support.certificates import make_certificates
from tests.raft.support.log_files import (
    IDENTITY,
    VOTE,
    entries,
    entry,
    open_log,
    segments,
    write_log,
)
from tests.raft.transport.test_frames import CLUSTER, MESSAGES, A, B, C, decode, decoder
from tests.support.in_process.prompt_node import agree_on
from tests.support.processes.cluster import SHORT_TIMERS, Cluster
from tests.support.rdb_values import VALUES
from tests.support.states import (
    NOW,
    State,
    apply_one,
    copy_directory,
    flush,
    open_db,
    read_one,
    snapshot,
    state,
    write,
)


class Target:
    """A part of the product that parses untrusted bytes. Use a target in a ``with`` block."""

    name: ClassVar[str]
    executions: ClassVar[int] = 150  # how many inputs the test suite tries (about 0.5 s)
    # The number of bytes at the start of an input that select a variant, such as the file to
    # damage. ``change`` does not mutate these bytes.
    choice_bytes: ClassVar[int] = 0
    is_live: ClassVar[bool] = False  # True if the input goes to a node in another process

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def open(self) -> None:
        """Prepare the valid data that ``make`` mutates into inputs."""

    def close(self) -> None:
        """Release the files and processes that ``open`` has created."""

    def make(self, rng: random.Random) -> bytes:
        raise NotImplementedError

    def change(self, rng: random.Random, data: bytes) -> bytes:
        """Mutate an input that has reached a new line of the product."""
        return data[: self.choice_bytes] + mutated(rng, data[self.choice_bytes :], changes_max=3)

    def run(self, data: bytes) -> None:
        """Feed the input to the product, and raise an exception if the product misbehaves."""
        raise NotImplementedError

    def check(self) -> None:
        """Raise an exception for damage that builds up over many inputs, such as a memory leak."""


class _OnDisk(Target):
    """A target that has a temporary directory."""

    directory: Path

    def open(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"kv-fuzz-{self.name}-"))

    def close(self) -> None:
        shutil.rmtree(self.directory)


def _joined(rng: random.Random, parts: Iterable[bytes], count_max: int = 6) -> bytes:
    return b"".join(rng.choices(list(parts), k=rng.randint(1, count_max)))


def _pieces(data: bytes) -> list[bytes]:
    """Cut the data into pieces; the same data are always cut at the same places."""
    rng = random.Random(zlib.crc32(data))
    ends = sorted(rng.randint(0, len(data)) for _ in range(rng.randint(1, 8)))
    return [data[start:end] for start, end in pairwise([0, *ends, len(data)])]


# ---- What clients send -------------------------------------------------------------------------

_TYPED: Final = """\
SET k v; GET k; SET k {"a": [1, 2.5, null]}; SET k v NX GET PX 100; SET k v IFEQ w; GETS k;
SETEX k 10 v; PSETEX k 10 v; SETNX k v; GETSET k v; GETDEL k; MSET a 1 b 2; MGET a b k; APPEND k x;
INCR n; INCRBY n 5; DECRBY n 9223372036854775807; DECR n; CAS k 3 v; DEL k n; DELETE k; UNLINK a b;
DELEX k IFEQ v; EXPIRE k 5 GT; PEXPIRE k -1; EXPIREAT k 9999999999; PEXPIREAT k 1 XX; PERSIST k;
TTL k; PTTL k; STRLEN k; EXISTS k n; TYPE k; KEYS *[a-c]?; DBSIZE; FLUSHALL ASYNC; PING; ECHO x;
SESSION OPEN; SESSION DO 1 1 1 APPEND s x; SESSION DO 1 2 1 INCR n; SESSION CLOSE 1; HELLO 3;
CLIENT SETNAME me; CONFIG GET max*; COMMAND DOCS get; SELECT 0; INFO; STATUS; CLUSTER; ROLE; HELP;
MULTI; QUIT; READONLY; WAIT 1 1; SENTINEL masters; MEMBER LIST; DISCARD; PURGE k 1; TIME; LOLWUT;
GETRANGE k 0 -1; SETRANGE k 5 x; SETBIT k 9 1; BITCOUNT k 0 -1 BIT; BITPOS k 1; BITOP XOR k a b;
BITFIELD k SET u8 #1 255 OVERFLOW FAIL INCRBY i5 100 1; LCS a b IDX WITHMATCHLEN; INCRBYFLOAT n 1e-3;
GETEX k EX 5; MSETNX c 1 d 2; RENAME k l; COPY l k DB 1 REPLACE; DUMP k; RESTORE k 0 x; OBJECT HELP;
SCAN 0 MATCH k* COUNT 5 TYPE string; RANDOMKEY; TOUCH k; EXPIRETIME k; MOVE k 2; SWAPDB 0 1; EXEC;
WATCH k; UNWATCH; EVAL return{KEYS[1],redis.call('incr','n')} 1 k; EVALSHA x 0; SCRIPT LOAD return;
FCALL f 1 k; FUNCTION LOAD x; FUNCTION LIST WITHCODE; FUNCTION RESTORE x FLUSH; FUNCTION STATS;
SUBSCRIBE c; PSUBSCRIBE c*; UNSUBSCRIBE; PUBLISH c m; PUBSUB NUMSUB c; ACL SETUSER ann on +get ~k*;
ACL LIST; ACL DELUSER ann; CLIENT LIST; CLIENT REPLY SKIP; SLOWLOG GET; MEMORY USAGE k;
COMMAND INFO get eval; SAVE"""
_REQUESTS: Final = tuple(line.strip().encode() for line in _TYPED.split(";"))
_AS_RESP: Final = tuple(encode_request(line.split()) for line in _REQUESTS)
_AS_LINES: Final = tuple(line + b"\n" for line in _REQUESTS)
_CLIENT_TOKENS: Final = (
    *(
        b"\r\n",
        b"\n",
        b"*1\r\n",
        b"$4\r\n",
        b"$-1\r\n",
        b"*0\r\n",
        b"$0\r\n\r\n",
        b'"',
        b"'",
        b"\\x",
    ),
    *(b"SESSION", b"DO", b"GET", b"NX", b"EX", b"[", b"[^-", b"-9223372036854775808", b"1e999"),
    *(b'{"a":', b"\xff\xfe", b"\xed\xa0\x80", b"\x00", b"POST / HTTP/1.1\r\n", b" "),
)


def _client_bytes(rng: random.Random) -> bytes:
    corpus = rng.choice((_AS_RESP, _AS_LINES))
    if rng.random() < 0.5:
        # Build a well-formed request with arguments from other requests. It gets past the parser,
        # which random bytes rarely do.
        argv = rng.choice(_REQUESTS).split()
        for _ in range(rng.randint(0, 3)):
            arg = rng.choice(
                (rng.choice(_CLIENT_TOKENS), rng.choice(rng.choice(_REQUESTS).split()))
            )
            position = rng.randint(1, len(argv))
            argv[position : position + rng.randint(0, 1)] = [arg]
        return _joined(rng, corpus) + encode_request(argv)
    return mutated(rng, _joined(rng, corpus), _CLIENT_TOKENS)


class Commands(Target):
    """Fuzzes a node's request path, which parses, checks, applies and answers requests."""

    name = "commands"
    executions = 300

    def make(self, rng: random.Random) -> bytes:
        return _client_bytes(rng)

    def run(self, data: bytes) -> None:
        parser = RequestParser(1 << 20)
        parser.feed(data)
        store, twin = KeyValueStore(), KeyValueStore()
        for both in (store, twin):
            agree_on(both, PROGRAM.level)
            for line in ("SET k v", "SET n 7 PX 1000", "SESSION OPEN", "SET a 1"):
                write(both, *line.encode().split())
        for number, item in enumerate(parser.take()):
            reply = item if isinstance(item, KVError) else self._execute(store, twin, item, number)
            for protocol in (2, 3):
                encode_reply(reply, protocol, 1)
            encode_line({"value": value_to_json(reply)})
        assert store.state_hash == store.recompute_state_hash() == twin.state_hash

    @staticmethod
    def _execute(
        store: KeyValueStore, twin: KeyValueStore, argv: list[bytes], number: int
    ) -> Reply:
        try:
            command = validate(argv)
        except KVError as error:
            return error
        if "write" in command.flags:
            payload = encode_payload(NOW + 100 * number, argv)
            reply = apply_one(store, payload)
            again = apply_one(twin, payload)
            assert encode_reply(reply) == encode_reply(again), "two nodes answer differently"
            return reply
        if "read" in command.flags:
            with contextlib.suppress(ExpiredKeysError):
                return read_one(store, argv, NOW + 100 * number)
        return None


class Replies(Target):
    """Fuzzes the client library's reply parser."""

    name = "replies"
    executions = 1000
    _TOKENS = (
        *(
            b"*2\r\n",
            b"%1\r\n",
            b">1\r\n",
            b"|1\r\n",
            b"~1\r\n",
            b"$2\r\nab\r\n",
            b"$-1\r\n",
            b"_\r\n",
        ),
        *(b"=5\r\ntxt:x\r\n", b"!3\r\nERR\r\n", b":1\r\n", b"+OK\r\n", b"-ERR x\r\n", b",1.5\r\n"),
        *(b"-MOVED 1 host:1\r\n", b"-MISMATCH 3 x\r\n", b"(12\r\n", b"#t\r\n", b"*0\r\n", b"\r\n"),
    )

    def make(self, rng: random.Random) -> bytes:
        data = _joined(rng, self._TOKENS, 12)
        return mutated(rng, data, self._TOKENS) if rng.random() < 0.8 else data

    def run(self, data: bytes) -> None:
        assert replies_of([data]) == replies_of(_pieces(data)), "cuts change the outcome"


# ---- What kv-proxy receives --------------------------------------------------------------------

_BYTEWISE_MAX: Final = 300  # a longer input is not fed byte by byte
# The proxy's scanner has no size limit, so the node's scanner is compared without one.
_NO_LIMIT_BYTES: Final = 2**40


def _splits(data: bytes) -> list[list[bytes]]:
    """Return ways to split the data: not at all, into random pieces, and into single bytes."""
    bytewise = [[bytes([byte]) for byte in data]] if len(data) <= _BYTEWISE_MAX else []
    return [[data], _pieces(data), *bytewise]


def _scan_as_node(
    scanner: RequestScanner, data: bytes
) -> tuple[list[ParsedRequest], bytes, str | None]:
    """Run a node's scanner. Return the requests, the unparsed bytes and the error text."""
    items: list[ParsedRequest] = []
    try:
        return items, data[scanner.scan(data, items) :], None
    except (KVError, HangUpError) as error:
        return items, b"", str(error)


class ProxyRequests(Target):
    """Fuzzes the proxy's request scanner, and compares its results with a node's scanner."""

    name = "proxy-requests"
    executions = 250
    _TOKENS = (
        *_CLIENT_TOKENS,
        *(b"*-1\r\n", b"*01\r\n", b"*65\r\n", b"*2147483647\r\n", b"*2147483648\r\n", b"\r"),
        *(b"*-9223372036854775808\r\n", b"*-9223372036854775809\r\n", b"*-0\r\n", b"*+1\r\n"),
        *(b"$536870912\r\n", b"$536870913\r\n", b"$01\r\n", b"$1_0\r\n", b"Host: x\n"),
        *(encode_request([b"n" * 40]), encode_request([b"set", b"\r\n", b"v" * 1025])),
    )

    def make(self, rng: random.Random) -> bytes:
        data = _joined(rng, (*_AS_RESP, *_AS_LINES), 3)
        if rng.random() < 0.1:
            head = rng.choice((b"", b"*", b"*1\r\n", b"*1\r\n$"))
            line = b"1" * (LINE_BYTES_MAX + rng.randint(-2, 2))
            return data + head + line + rng.choice((b"", b"\r", b"\n", b"\r\n"))
        if rng.random() < 0.3:
            return data + _joined(rng, self._TOKENS, 3) + data
        return mutated(rng, data, self._TOKENS)

    def run(self, data: bytes) -> None:
        whole, *others = map(self._scan, _splits(data))
        assert all(other == whole for other in others), "cuts change the outcome"

    @staticmethod
    def _scan(pieces: list[bytes]) -> tuple[list[tuple[bytes, bytes]], str | None]:
        """Return the requests and the error that the proxy's scanner finds in the pieces.

        After each piece, check that a node's scanner agrees.
        """
        proxy, node = request_scanner.RequestScanner(), RequestScanner(_NO_LIMIT_BYTES)
        found, rest = [], b""
        for piece in pieces:
            requests = proxy.feed(piece)
            items, rest, error = _scan_as_node(node, rest + piece)
            assert proxy.error == error, f"{proxy.error!r}, but a node says {error!r}"
            assert len(requests) == len(items), "a node finds another number of requests"
            for (name, request), argv in zip(requests, items, strict=True):
                assert isinstance(argv, list)
                assert name == argv[0][:32].upper()
                assert _scan_as_node(RequestScanner(_NO_LIMIT_BYTES), request) == (
                    [argv],
                    b"",
                    None,
                )
            found += requests
            if error is not None:
                break
            assert proxy.has_rest == (bool(rest) or node.has_partial_request)
        return found, proxy.error


class ProxyReplies(Replies):
    """Fuzzes the proxy's scanner and decoder for the replies of a node."""

    name = "proxy-replies"
    executions = 400
    _TOKENS = (
        *(token for token in Replies._TOKENS if token[:1] not in b"|\r"),
        *(b"*-1\r\n", b"%-1\r\n", b"$0\r\n\r\n", b"$4\r\n\r\n\r\n\r\n", b":-1\r\n", b"-\xff\r\n"),
        *(b"$%022d\r\n\r\n" % 0, b"*%023d\r\n" % 1, b":%b\r\n" % (b"9" * 5000), b"*1\r\n" * 50),
    )
    _HEADER_BYTES_MAX = 24

    def run(self, data: bytes) -> None:
        splits = [self._scan(pieces) for pieces in _splits(data)]
        longest = max((frames for frames, _ in splits), key=len)
        for frames, has_failed in splits:
            assert has_failed == splits[0][1], "cuts change the outcome"
            # A ``feed`` call that raises returns no frames, so a failed scan may find fewer.
            assert frames == (longest[: len(frames)] if has_failed else longest)
        for frame in longest:
            assert reply_scanner.ReplyScanner().feed(frame) == [frame]
            with contextlib.suppress(LinkError):
                reply_scanner.decode(frame)

    def _scan(self, pieces: list[bytes]) -> tuple[list[bytes], bool]:
        """Return the frames in the pieces, and whether the scanner then raised LinkError."""
        scanner, frames = reply_scanner.ReplyScanner(), list[bytes]()
        try:
            for piece in pieces:
                frames += scanner.feed(piece)
        except LinkError:
            assert b"".join(pieces).startswith(b"".join(frames))
            return frames, True
        data, taken = b"".join(pieces), b"".join([*frames, scanner.take_begun()])
        assert data.startswith(taken), "the frames are not the input"
        assert len(data) - len(taken) <= self._HEADER_BYTES_MAX, "bytes are missing"
        return frames, False


# ---- What peers send ---------------------------------------------------------------------------


def _resealed(frame: bytes) -> bytes:
    """Give a changed frame the right length and checksum."""
    inner = struct.pack(">I", len(frame) - 4) + frame[4:-4]
    return inner + struct.pack(">I", zlib.crc32(inner))


class Frames(Target):
    """Fuzzes the decoder for messages from peers."""

    name = "frames"
    executions = 3000
    _FRAMES = tuple(encode_message(CLUSTER, message) for message in MESSAGES)

    def make(self, rng: random.Random) -> bytes:
        if rng.random() < 0.5:
            return mutated(rng, _joined(rng, self._FRAMES, 4))
        frame = rng.choice(self._FRAMES)
        # Keep the header intact, or the decoder would reject the frame without parsing its body.
        changed = _resealed(frame[:30] + mutated(rng, frame[30:-4]) + bytes(4))
        return rng.choice(self._FRAMES) + changed + rng.choice(self._FRAMES)

    def run(self, data: bytes) -> None:
        whole = self._decode_all([data])
        assert self._decode_all(_pieces(data)) == whole, "cuts change the outcome"
        for message in whole:
            if not isinstance(message, str):
                assert decode(encode_message(CLUSTER, message)) == [message]

    @staticmethod
    def _decode_all(pieces: Iterable[bytes]) -> list[Message | str]:
        frames = decoder()
        taken: list[Message | str] = []
        try:
            for piece in pieces:
                frames.feed(piece)
                taken += frames.messages()
        except FrameError as error:
            taken.append(str(error))
        return taken


class Handshakes(Target):
    """Fuzzes the decoder for a peer's first frame, which arrives before any authentication."""

    name = "handshakes"
    executions = 5000
    _GREETINGS = (
        encode_handshake(Hello(CLUSTER, A, B, C, True, "node-ä", "host.example", 16379)),
        encode_handshake(Refused(CLUSTER, A, B, C, "no")),
    )

    def make(self, rng: random.Random) -> bytes:
        greeting = rng.choice(self._GREETINGS)
        if rng.random() < 0.3:
            return mutated(rng, greeting)
        return _resealed(greeting[:6] + mutated(rng, greeting[6:-4])[:1000] + bytes(4))

    def run(self, data: bytes) -> None:
        if len(data) < PREFIX_BYTES:
            return
        try:
            length = handshake_remaining_bytes(data[:PREFIX_BYTES])
            if len(data) < PREFIX_BYTES + length:
                return
            greeting = decode_handshake(data[: PREFIX_BYTES + length])
        except FrameError as error:
            assert str(error)
            return
        text = greeting.node_id + greeting.host if isinstance(greeting, Hello) else greeting.reason
        assert not text or text.isprintable()


class Tls(_OnDisk):
    """Fuzzes a TLS server socket. The input seeds how one of the client's sends is corrupted."""

    name = "tls"
    executions = 100
    _TEXT = b"it is all or nothing, " * 1000

    def open(self) -> None:
        super().open()
        files = make_certificates(self.directory)
        self._context = Certificates(files).server_context(ssl.CERT_NONE)
        self._callers = ssl.create_default_context(cafile=files.authority)

    def make(self, rng: random.Random) -> bytes:
        return rng.randbytes(8)

    def run(self, data: bytes) -> None:
        ours, theirs = socket.socketpair()
        caller = threading.Thread(target=self._call, args=(theirs, random.Random(data)))
        caller.start()
        received = b""
        with (
            contextlib.closing(TlsSocket(ours, self._context)) as sock,
            contextlib.suppress(OSError),
        ):
            sock.handshake(10.0)
            while piece := sock.recv_all(may_wait=True):
                received += piece
        caller.join()
        assert self._TEXT.startswith(received)

    def _call(self, sock: socket.socket, rng: random.Random) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        engine = self._callers.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
        changed, is_secret, half = rng.randrange(4), False, len(self._TEXT) // 2
        with sock, contextlib.suppress(OSError):
            for number in range(4):
                try:
                    if is_secret:
                        engine.write(self._TEXT[:half] if number == 2 else self._TEXT[half:])
                    else:
                        engine.do_handshake()
                        is_secret = True
                except ssl.SSLWantReadError:
                    pass
                data = outgoing.read()
                if number == changed:
                    sock.sendall(mutated(rng, data))
                    return
                sock.sendall(data)
                if not is_secret:
                    incoming.write(sock.recv(65536))


# ---- The log -----------------------------------------------------------------------------------


class Log(_OnDisk):
    """Fuzzes log recovery with one damaged file. The input's first two bytes choose the file."""

    name = "log"
    choice_bytes = 2

    def open(self) -> None:
        super().open()
        wal._PREALLOCATE_BYTES = 2048
        batches = ([entry(1)], entries(2, 3), [entry(4, data=b"x" + bytes(700))], entries(5, 9))
        self._logs = []
        for number, segment_bytes_max in enumerate((64 << 20, 300)):
            directory = self.directory / str(number)
            write_log(directory, *batches, segment_bytes_max=segment_bytes_max)
            with open_log(directory, segment_bytes_max=segment_bytes_max) as log:
                log.append(HardState(2, None), [entry(8, term=2)])
            files = [directory / "identity.json", *segments(directory)]
            self._logs.append((directory, [path.name for path in files]))
        # The log's contents after each record. Recovery may return any of these, because damage can
        # remove the last records without a trace.
        self._tails: list[list[Entry]] = [[]]
        for batch in (*batches, [entry(8, term=2)]):
            self._tails.append([*self._tails[-1][: batch[0].index - 1], *batch])

    def close(self) -> None:
        wal._PREALLOCATE_BYTES = 256 << 10
        super().close()

    def make(self, rng: random.Random) -> bytes:
        number = rng.randrange(len(self._logs))
        directory, names = self._logs[number]
        which = rng.randrange(len(names))
        content = (directory / names[which]).read_bytes()
        return bytes((number, which)) + self._damaged(rng, content)

    @staticmethod
    def _damaged(rng: random.Random, content: bytes) -> bytes:
        return mutated(rng, content, changes_max=3)

    def run(self, data: bytes) -> None:
        copy = self._copy(data)
        try:
            with open_log(copy) as log:
                if log.identity == IDENTITY:
                    tail = list(log.recovered.tail)
                    assert tail in self._tails, f"recovered {tail}"
                    assert log.recovered.hard_state in (
                        HardState(0, None),
                        VOTE,
                        HardState(2, None),
                    )
                    log.append(HardState(3, None), [entry(len(tail) + 1, term=3)])
                else:
                    raise AssertionError(f"the identity became {log.identity}")
        except DataDirError as error:
            assert str(copy) in str(error)

    def _copy(self, data: bytes) -> Path:
        directory, names = self._logs[data[0]]
        copy = copy_directory(directory, self.directory / "copy")
        (copy / names[data[1]]).write_bytes(data[2:])
        return copy


class SealedLog(Log):
    """Fuzzes log recovery with damaged records whose checksums are valid, as after a bug."""

    name = "sealed-log"

    def make(self, rng: random.Random) -> bytes:
        directory, names = self._logs[0]
        which = 1
        path = directory / names[which]
        content = path.read_bytes()
        with path.open("rb") as file:
            records = list(scan_records(path, file.fileno(), len(content)))
        damaged = rng.randrange(len(records) + 1)
        parts = [content[:SEGMENT_HEADER_BYTES]]
        if damaged == len(records):
            header = mutated(rng, parts[0][8:-4], changes_max=2)[: SEGMENT_HEADER_BYTES - 12]
            fields = parts[0][:8] + header.ljust(SEGMENT_HEADER_BYTES - 12, b"\0")
            parts[0] = fields + zlib.crc32(fields).to_bytes(4, "big")
        for number, (_offset, _size, kind, payload) in enumerate(records):
            if number == damaged:
                payload = mutated(rng, payload, changes_max=2)
                kind = rng.choice((kind, kind, kind, 0, 1, 2))
            record = bytearray(encode_record(None, payload))
            struct.pack_into(">I", record, 4, kind)
            record[12:16] = zlib.crc32(record[:12]).to_bytes(4, "big")
            parts.append(bytes(record))
        return bytes((0, which)) + b"".join(parts)

    def run(self, data: bytes) -> None:
        copy = self._copy(data)
        with contextlib.suppress(DataDirError), open_log(copy) as log:
            found = log.recovered
            indexes = [one.index for one in found.tail]
            terms = [one.term for one in found.tail]
            assert indexes == list(range(found.last_index - len(indexes) + 1, found.last_index + 1))
            assert terms == sorted(terms)
            assert not terms or terms[-1] <= found.hard_state.term
            encode_entries(found.tail)


# ---- State and backup --------------------------------------------------------------------------


def _filled_store() -> KeyValueStore:
    store = KeyValueStore()
    for number in range(40):
        write(store, b"SET", b"key%d" % number, b"%d" % number * 9)
    write(store, b"SET", b"long", b"0123456789" * 450, b"PX", b"5000")
    for line in ("SESSION OPEN", "SESSION DO 42 1 1 APPEND key39 9"):
        write(store, *line.encode().split())
    return store


class Backup(_OnDisk):
    """Fuzzes restoring from a backup that was damaged before its checksum was computed."""

    name = "backup"
    executions = 40

    def open(self) -> None:
        super().open()
        (self.directory / "node").mkdir()
        store = _filled_store()
        with open_db(self.directory / "node") as db:
            flush(store, db)
            self._good = snapshot(db)
        self._state = state(store)

    def make(self, rng: random.Random) -> bytes:
        path = self.directory / "made"
        path.write_bytes(mutated(rng, self._good[: -snapshots._TRAILER.size], changes_max=3))
        fd = os.open(path, os.O_RDWR)
        snapshots.SnapshotReader(StateHeader(), fd).close()
        return path.read_bytes()

    def run(self, data: bytes) -> None:
        path = self.directory / "backup"
        path.write_bytes(data)
        try:
            verify_backup(path)
            verified = True
        except StateDbError:
            verified = False
        assert self._restored(path) == (self._state if verified else None)

    def _restored(self, path: Path) -> State | None:
        directory = self.directory / "new"
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        with open_log(directory), open_db(directory) as db:
            try:
                restore_backup(path, db)
            except StateDbError:
                assert state(db.load()[1]) == state(KeyValueStore()), "a part of it was taken"
                return None
            return state(db.load()[1])


# ---- Batch sessions ----------------------------------------------------------------------------


def _some_tag(rng: random.Random) -> BatchTag:
    """Return a random tag. Its numbers are small, so that two tags often collide."""
    return BatchTag(rng.randint(1, 5), rng.randint(1, 4), *(rng.randint(0, 1) for _ in range(3)))


class Payloads(Target):
    """Fuzzes log entries whose commands carry batch tags, which identify retried writes."""

    name = "payloads"
    executions = 1000
    _SESSIONS_MAX = 3

    def make(self, rng: random.Random) -> bytes:
        if rng.random() < 0.5:
            runs = [(_some_tag(rng), rng.randint(1, 3)) for _ in range(rng.randint(1, 3))]
            count = sum(count for _, count in runs)
            resp = b"".join(encode_request([b"SET", b"k%d" % n, b"v"]) for n in range(count))
            sets = parse_fast_path_sets(resp, resp.split(CRLF))
            assert sets is not None
            data = encode_set_commands(NOW, sets, runs)
        else:
            envelopes = (
                Envelope(rng.randint(0, 1), rng.choice((None, (1, 2, 1))), tag)
                for tag in (_some_tag(rng), None, _some_tag(rng))[: rng.randint(1, 3)]
            )
            data = encode_batch(NOW, [(each, [b"INCR", b"n"]) for each in envelopes])
        return mutated(rng, data, changes_max=2) if rng.random() < 0.7 else data

    def run(self, data: bytes) -> None:
        try:
            now_ms, writes = decode_payload(data)
        except ValueError:
            return
        tags = [envelope.batch_tag for envelope, _ in writes if envelope.batch_tag]
        if not tags or not all(
            tag.session and tag.position < SESSION_BATCH_REQUESTS_MAX for tag in tags
        ):
            return  # a node never creates such tags
        assert decode_payload(encode_batch(now_ms, writes)) == (now_ms, writes)
        if decode_set_commands(data):
            with patch.object(batch_sessions, "BATCH_SESSIONS_MAX", self._SESSIONS_MAX):
                self._apply_on_both_paths(data)

    def _apply_on_both_paths(self, data: bytes) -> None:
        outcomes = []
        for apply in (KeyValueStore.apply, KeyValueStore.apply_steps):
            store = KeyValueStore()
            agree_on(store, PROGRAM.level)
            for session in range(1, self._SESSIONS_MAX + 1):
                write(store, b"FENCE", b"%d" % session, b"2", b"0")
            results = apply(store, store.applied_index + 1, data)
            outcomes.append(([encode_reply(reply) for reply, _ in results], store.state_hash))
            assert store.state_hash == store.recompute_state_hash()
        assert outcomes[0] == outcomes[1], "the fast path changes the outcome"


class SessionRows(Target):
    """Fuzzes the decoding of batch sessions from the saved state."""

    name = "session-rows"
    executions = 2000
    choice_bytes = 1

    def make(self, rng: random.Random) -> bytes:
        if rng.random() < 0.1:
            return b"\0" + mutated(rng, rng.randbytes(8), changes_max=1)
        session = BatchSession(1)
        session.batch, session.done_count, session.used_ms = NOW * 10**6, 4, NOW
        kept = ((b":1\r\n",), (), None, (b"+OK\r\n", b"$1\r\nx\r\n"))
        session.replies = rng.choice((None, dict(enumerate(rng.sample(kept, rng.randint(0, 4))))))
        return b"\1" + mutated(rng, session.to_row(), changes_max=2)

    def run(self, data: bytes) -> None:
        row_id, sessions, again = FLOOR_ROW + data[0], ClientSessions(), ClientSessions()
        try:
            sessions.load([(row_id, data[1:])])
        except ValueError, struct.error:
            return
        again.load(filter(None, [sessions.row(row_id)]))
        assert again.row(row_id) == sessions.row(row_id)
        assert again.batches.hash == sessions.batches.hash


# ---- Rules -------------------------------------------------------------------------------------


class Rules(Target):
    """Fuzzes the rules of ACL SETUSER."""

    name = "rules"
    executions = 1000
    _TOKENS = (
        b"on off nopass resetpass reset >secret ~a:* %R~b:* %WR~ allkeys &c* allchannels ~ % + |"
        b" (+get ~b) (&n +@read) ( ) () resetchannels +@all -@all +get -@dangerous +config|get -client|kill +@read #"
        + b"0f"
        * 32
    ).split()

    def make(self, rng: random.Random) -> bytes:
        rules = b" ".join(rng.choices(self._TOKENS, k=rng.randint(1, 8)))
        return mutated(rng, rules, self._TOKENS) if rng.random() < 0.7 else rules

    def run(self, data: bytes) -> None:
        try:
            user = with_rules(new_user("ann"), data.split())
        except KVError:
            return
        again = parse_stored_user("ann", user.stored_text)
        if user.stored_text == user.text:
            assert again == user, (user.text, again.text)
        assert commands_allowed_by(again.command_rules) == commands_allowed_by(
            user.command_rules
        ), user.text
        for argv in ([b"GET", b"a:1"], [b"SET", b"b:1", b"x"], [b"CONFIG", b"GET", b"x"]):
            assert again.denial(validate(argv), argv) == user.denial(validate(argv), argv)


class Dumps(Target):
    """Fuzzes RESTORE with damaged values that have valid checksums, as any client can send."""

    name = "dumps"
    executions = 1000

    def make(self, rng: random.Random) -> bytes:
        return mutated(rng, rng.choice([*VALUES]), changes_max=3)

    def run(self, data: bytes) -> None:
        data += b"\x0a\x00"
        args = [b"RESTORE", b"k", b"0", data + crc64(data).to_bytes(8, "little"), b"REPLACE"]
        try:
            validate(args)
        except KVError:
            return
        store = KeyValueStore()
        agree_on(store, PROGRAM.level)
        for _ in range(2):
            assert write(store, *args) == OK
            dump = read_one(store, [b"DUMP", b"k"], NOW)
            if dump is None:  # a hash whose fields have all expired
                return
            args[3] = cast(bytes, dump)
        assert store.state_hash == store.recompute_state_hash()


# ---- A live node -------------------------------------------------------------------------------

_ENDS: Final = ("read", "half", "drop", "reset")


class ClientPort(Target):
    """Fuzzes a live node's client port. The input's first byte picks how the connection ends."""

    name = "client-port"
    executions = 50
    is_live = True
    _ARGS: tuple[str, ...] = (
        *SHORT_TIMERS,
        "--max-request-bytes",
        "1MiB",
        "--max-memory",
        "8MiB",
        "--max-log",
        "1MiB",
    )

    def open(self) -> None:
        self._cluster = Cluster(*self._ARGS, nodes=1)
        self._cluster.__enter__()
        self._address = self._cluster.address("node1")
        self._prepare()
        self._baseline = Baseline(self._cluster)

    def close(self) -> None:
        self._cluster.close()

    def _prepare(self) -> None:
        """Warm up the node, so that one-time allocations do not look like a memory leak."""
        for data in (*_AS_RESP, *_AS_LINES):
            self._send(self._address, data, "read")

    def make(self, rng: random.Random) -> bytes:
        return rng.randbytes(1) + _client_bytes(rng)

    def run(self, data: bytes) -> None:
        self._send(self._address, data[1:], _ENDS[data[0] % len(_ENDS)])
        assert exchange(self._address, b"PING\n").startswith(b'{"status": "OK"')

    @staticmethod
    def _send(address: tuple[str, int], data: bytes, end: str, first: bytes = b"") -> None:
        """Send the data in pieces. If ``first`` is given, send it before and await its reply."""
        # After wrong passwords the node delays its replies, so the timeout allows for that.
        with socket.create_connection(address, timeout=10 + AUTH_THROTTLE_WAIT_S_MAX) as sock:
            if first:
                sock.sendall(first)
                assert sock.recv(4096).startswith(b":")
            try:
                for piece in _pieces(data):
                    sock.sendall(piece)
                if end in ("read", "half"):
                    sock.shutdown(socket.SHUT_WR)
                    receive_all(sock)  # times out if the server hangs
                elif end == "reset":
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            except TimeoutError:
                raise
            except OSError:
                pass  # the node may close the connection

    def check(self) -> None:
        # Wait for a primary: the node may just have stepped down because of a slow disk.
        self._cluster.primary()
        assert self._cluster.ask("node1", "SET after fuzzing")["status"] == "OK"
        self._cluster.ask("node1", "DELETE after")
        with self._cluster.resp("node1") as connection:
            assert connection.ask("FLUSHALL") == "OK"
        self._baseline.check()
        log = self._cluster.node("node1").log.read_text(errors="replace")
        assert "Traceback" not in log, log[log.index("Traceback") - 200 :][:3000]


class Batches(ClientPort):
    """Sends each batch of INCRs twice in a session, and checks that no INCR runs twice."""

    name = "batches"
    executions = 100
    _COUNTER = re.compile(rb"once:[a-z]{8}")
    _AROUND_INCR = (
        *(b"%b", b"%b", b"MULTI;%b;EXEC", b"MULTI;%b;PING;EXEC", b"WATCH w;MULTI;%b;EXEC"),
        *(b"MULTI;%b", b"GET k;%b;GET k", b"EVAL return(1) 0;%b", b"BLPOP q 0.001;%b"),
    )
    _OTHERS = (b"ONCE HELLO", b"ONCE FAILWATCH", b"ONCE ACK 1 1", b"ONCE BATCH 1 1 1", b"RESET")

    def make(self, rng: random.Random) -> bytes:
        session, lines = rng.randrange(1, 2**62), []
        for batch in range(1, rng.choice((2, 2, 2, 4))):
            requests: list[bytes] = []
            for _ in range(rng.randint(1, 3)):
                key = b"once:" + bytes(rng.choices(range(ord("a"), ord("z") + 1), k=8))
                script = b"EVAL return(redis.call('INCR',KEYS[1])) 1 "
                increment = rng.choice((b"INCR ", b"INCR ", script)) + key
                requests += (rng.choice(self._AROUND_INCR) % increment).split(b";")
                requests += rng.choices(rng.choice((_REQUESTS, self._OTHERS)), k=rng.randint(0, 1))
            count = len(requests) + rng.choice((0, 0, 0, 0, -1, 1))
            first = b"ONCE BATCH %d %d %d" % (session, batch, count)
            resume = b"ONCE RESUME %d %d 1 %d %d" % (session, batch, rng.randint(0, 1), count)
            lines += [*rng.choice(([first], [first], [resume], [resume], [])), *requests]
        data = b"".join(encode_request(line.split()) for line in lines)
        return rng.randbytes(1) + (
            mutated(rng, data, _CLIENT_TOKENS, 2) if rng.random() < 0.4 else data
        )

    def run(self, data: bytes) -> None:
        for end in (_ENDS[data[0] % len(_ENDS)], "read"):
            self._send(self._address, data[1:], end, first=encode_request([b"ONCE", b"HELLO"]))
        with self._cluster.resp("node1") as connection:
            for key in set(self._COUNTER.findall(data)):
                count = connection.ask("GET", key)
                if isinstance(count, bytes) and count.isdigit():
                    assert int(count) <= data.count(key), f"{key!r} counts {count!r}"
                    connection.ask("DEL", key)


class PeerPort(ClientPort):
    """Fuzzes a live node's peer port. Half of the inputs begin with a valid handshake.

    A node trusts a peer after the handshake, because Raft tolerates crashes but not lies. So all
    valid messages here have term 0, which makes them stale and harmless.
    """

    name = "peer-port"

    def _prepare(self) -> None:
        super()._prepare()
        node, status = self._cluster.node("node1"), self._cluster.ask("node1", "STATUS")
        cluster, member = cast(str, status["cluster_id"]), cast(str, status["member_id"])
        self._address = Address(node.address.host, node.peer_port)
        self._hello = encode_handshake(Hello(cluster, A, member, C, False, "x", "127.0.0.1", 1))
        messages: list[Message] = [
            AppendEntries(A, member, 0, 7, 0, tuple(entries(8, 9, term=0)), 6, 11),
            AppendReply(A, member, 0, False, 0, 11, 7, 5, 2),
            VoteRequest(A, member, 0, 8, 3, True),
            HashReport(A, member, 0, 8, 2**64 - 1, True),
            SnapshotChunk(A, member, 0, 2**64 - 1, 0, b"state", True),
            Proposal(A, member, 0, 1, 0, 1, (b"one", b"two")),
            ProposalReply(A, member, 0, 1, 0, 1, RejectReason.NOT_NOW),
            Ping(A, member, 0, 1, 8, 2**64 - 1, 60, has_requests=True, padding=b"padding"),
        ]
        self._frames = [encode_message(cluster, message) for message in messages]
        self._send(self._address, self._hello + self._frames[1], "half")

    def make(self, rng: random.Random) -> bytes:
        if rng.random() < 0.5:
            # Keep the handshake intact, so that the node goes on to parse the mutated frames.
            return rng.randbytes(1) + self._hello + mutated(rng, _joined(rng, self._frames))
        return rng.randbytes(1) + mutated(rng, self._hello + _joined(rng, self._frames))

    def run(self, data: bytes) -> None:
        self._send(self._address, data[1:], _ENDS[data[0] % len(_ENDS)])
        assert self._cluster.ask("node1", "PING")["status"] == "OK"


class HttpPort(ClientPort):
    """Fuzzes a live node's HTTP port, which serves browsers, load balancers and Prometheus."""

    name = "http-port"
    executions = 100
    _REQUESTS = tuple(
        b"%b HTTP/1.1\r\nHost: 127.0.0.1\r\n%b\r\n" % (line, rest)
        for line, rest in (
            (b"GET /livez", b""),
            (b"HEAD /readyz?primary", b"Connection: close\r\n"),
            (b"GET /status.json", b"Authorization: Basic ZGVmYXVsdDp4\r\n"),
            (b"GET /metrics", b"Accept-Encoding: gzip\r\n"),
            (b"GET /backup", b"Range: bytes=0-99\r\n"),
            (b"GET /", b""),
        )
    ) + tuple(
        b"POST /command HTTP/1.1\r\nHost: [::1]:80\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
        for body in (b'["SET", "k", "v"]', b'["SCAN", "0", "COUNT", "10"]', b'["DEL", "\\ud800"]')
    )
    _TOKENS = (
        *(b"\r\n", b"\n", b" ", b":", b"/", b"%00", b"..", b"\xb2", b"-1", b"1e9", b"HTTP/0.9"),
        *(b"Content-Length: 99999999999\r\n", b"Content-Length: \xb2\r\n", b"[[", b"null", b"{}"),
        *(b"Transfer-Encoding: chunked\r\n", b"Expect: 100-continue\r\n", b"Host: x\r\n"),
    )

    def open(self) -> None:
        self._http_port = find_free_ports(1)[0]
        self._ARGS = (*ClientPort._ARGS, f"--http-port={self._http_port}")
        super().open()

    def _prepare(self) -> None:
        super()._prepare()
        self._address = self._address._replace(port=self._http_port)
        for request in self._REQUESTS:
            self._send(self._address, request, "read")

    def make(self, rng: random.Random) -> bytes:
        requests = _joined(rng, self._REQUESTS, 3)
        return rng.randbytes(1) + mutated(rng, requests, self._TOKENS)

    def run(self, data: bytes) -> None:
        self._send(self._address, data[1:], _ENDS[data[0] % len(_ENDS)])
        assert b"\r\n\r\nok\n" in exchange(self._address, self._REQUESTS[0])

    def check(self) -> None:
        super().check()
        log = self._cluster.node("node1").log.read_text(errors="replace")
        assert "connection failed" not in log, log[log.index("connection failed") :][:300]


_ALL: Final[tuple[type[Target], ...]] = (
    *(Commands, Replies, ProxyRequests, ProxyReplies),
    *(Frames, Handshakes, Tls, Log, SealedLog, Backup),
    *(Payloads, SessionRows, Dumps, Rules, ClientPort, Batches, PeerPort, HttpPort),
)
TARGETS: Final[dict[str, type[Target]]] = {target.name: target for target in _ALL}
