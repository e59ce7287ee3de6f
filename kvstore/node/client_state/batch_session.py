"""The wire protocol of batch sessions, which let a client retry any request safely.

The client groups its requests into numbered batches. This module gives each command a *tag*
(session, batch, attempt and position), by which the store recognizes a retry. See docs/adr/0038.

    ONCE HELLO
        Begins session mode. Returns the lowest batch number to use, which is normally the
        cluster's current time in ns. From then on every write must be in a batch, and WATCH answers
        ``OK versions position``: its keys' versions, and a position in the creation log
        (``kvstore/store/data/engine/creation_log.py``). Below level 12 there is no position.
    ONCE BATCH session batch count
        Has no reply. ``count`` ordinary requests follow, within the limits of
        ``kvstore/protocol/limits.py``. The session is a random number below 2^62. Batch numbers
        grow with the clock. The client reads all replies before it sends its next batch.
    ONCE RESUME session batch attempt position count
        Retries a batch, at any node, after a lost connection or the error RESUME. The unanswered
        requests follow. Positions count from 0, and attempts from 1. The client first restores its
        login, watches, database and any open MULTI. Returns OK, or EXPIRED if the outcome is
        unknown.
    ONCE FAILWATCH [position key...]
        Makes the next EXEC fail as if a watched key had changed. A client sends this if it has
        repeated a WATCH after reconnecting, and got other versions. If only the position differs,
        it adds the first position and the keys. EXEC then fails only if one of these keys may have
        been created or swapped since.
    ONCE ACK session batch
        Acknowledges a blocking pop from a list or sorted set. The ACK must be the client's next
        batch, and the client uses the element only afterwards. Returns 1, or 0 if the element was
        requeued, in which case the client must pop again.
    ONCE NACK session batch
        Requeues the popped element if the application did not get it. Returns 1, or 0 if nothing
        was requeued. The arguments name the pop, and the client sends the NACK in a different
        session. A NACK works even after the ACK, until the pop's session begins its next batch.
        Only the newest acknowledged elements are kept for this: up to 64 MiB, or 3 % of
        ``--max-memory`` if that is less.

Every logged-in user may send these commands, even during CLIENT PAUSE. A request in a batch can get
three additional errors:

    RESUME      Send ONCE RESUME, and then the unanswered requests again.
    EXPIRED     Neither this request nor any later one was executed. Reconnect, and send them as a
                new batch.
    REPLYLOST   The reply was not kept, because it was over the batch's limit, or came from KEYS,
                SCAN or a long SORT. The request may or may not have taken effect. It certainly did
                if the error's text says "was executed once". It never takes effect twice.

``kvstore/node/server_commands/once_commands.py`` has the other subcommands. They check connections,
cancel the batches of disconnected clients, cache scripts and list the nodes.

Rule 1: a retry must not execute a read again if a write follows it in the batch, because the read
would then see that write. So those reads go through the log, and their replies are kept. To know
which reads they are, the node waits for the whole batch before it executes any of it. Only one
batch is in flight at a time.

Rule 2: in session mode, no write executes without a tag. A write outside a batch is refused. If a
write somehow loses its tag inside the server, the connection is closed.

``kvstore/store/state/batch_sessions.py`` has the replicated side, and ``kvstore/node/execution/resume.py``
continues a batch. This module runs on whichever thread is handling the connection's requests.
"""

import re
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from kvstore.errors import BadRequestError, KVError, OutOfMemoryError, ProtocolError
from kvstore.protocol.batch_tag import IS_RESP3, PRECEDES_WRITE, BatchTag, tagged
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.fast_path import FastPathGets, FastPathSets
from kvstore.protocol.limits import (
    SESSION_BATCH_ATTEMPTS_MAX,
    SESSION_BATCH_BYTES_MAX,
    SESSION_BATCH_REQUESTS_MAX,
)
from kvstore.protocol.parser import ParsedRequest, measure_requests_bytes
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.state.batch_sessions import SESSION_ID_MAX
from kvstore.store.state.transactions import CommandQueue, queued_command_size_bound

BATCH_NUMBER_MAX: Final = 2**63 - 1

_NUMBER: Final = rb"\$\d\d?\r\n(\d{1,19})\r\n"
_FIRST_HEADER: Final = re.compile(rb"\*5\r\n\$4\r\nONCE\r\n\$5\r\nBATCH\r\n" + 3 * _NUMBER)
_HEADERS: Final = ([b"ONCE", b"BATCH"], [b"ONCE", b"RESUME"])
_ACKS: Final = ([b"ONCE", b"ACK"], [b"ONCE", b"NACK"])


class _Role(Enum):
    """How a command affects the ids (*tags*) that make a batch of requests safe to retry."""

    WRITE = auto()  # includes scripts that may write
    READ = auto()
    MULTI = auto()
    EXEC = auto()
    DISCARD = auto()
    OTHER = auto()


def _role_of_spec(spec: CommandSpec) -> _Role:
    if "read" in spec.flags or ("script" in spec.flags and spec.name.endswith("_RO")):
        return _Role.READ
    if spec.is_for_store:
        return _Role.WRITE
    return _Role.__members__.get("DISCARD" if spec.name == "RESET" else spec.name, _Role.OTHER)


_ROLES: Final = {
    name: _role_of_spec(spec)
    for name, spec in registry.SPECS_BY_NAME.items()
    if spec.name != "ONCE"
}


def _role_of(item: ParsedRequest | Argv) -> _Role:
    if isinstance(item, KVError):
        return _Role.OTHER
    if role := _ROLES.get(item[0]) or _ROLES.get(item[0].upper()):
        return role
    return _Role.WRITE if [arg.upper() for arg in item[:2]] in _ACKS else _Role.OTHER


class BatchHeader(NamedTuple):
    """The header that a client sends before a batch of requests, to make them safe to retry.

    It is the command ONCE BATCH for the first attempt, and ONCE RESUME for a retry.
    """

    session: int
    batch: int
    attempt: int  # 0 for the first attempt, and from 1 for retries
    # The index in the batch of the first request that follows. A retry begins at the first
    # unanswered request.
    position: int
    requests_count: int

    @property
    def is_valid(self) -> bool:
        """Whether all numbers are in range."""
        session, batch, attempt, position, count = self
        return (
            0 < session <= SESSION_ID_MAX
            and 0 < batch <= BATCH_NUMBER_MAX
            and attempt <= SESSION_BATCH_ATTEMPTS_MAX
            and 0 < count <= SESSION_BATCH_REQUESTS_MAX - position
        )


def _parse_header(argv: Argv) -> BatchHeader | None:
    """Parse a batch's header command (ONCE BATCH or ONCE RESUME); None if it is malformed."""
    if not all(arg.isdigit() and len(arg) < 20 for arg in argv[2:]):
        return None
    numbers = [*map(int, argv[2:])]
    if argv[1] == b"BATCH" and len(numbers) == 3:
        numbers[2:2] = 0, 0
    elif argv[1] == b"BATCH" or len(numbers) != 5 or not numbers[2]:
        return None
    header = BatchHeader(*numbers)
    return header if header.is_valid else None


class ResumeRequest(list[bytes]):
    """The command ONCE RESUME, with which a reconnected client announces a retry.

    The unanswered commands of its interrupted batch follow. ONCE RESUME has a reply of its own, so
    it is executed like a command, just before those commands.
    """

    def __init__(self, header: BatchHeader, *, has_writes: bool) -> None:
        super().__init__((b"ONCE", b"RESUME"))
        self.header = header
        self.has_writes = has_writes  # whether the retried requests include a write


class ConnectionState(Protocol):
    """The part of ``Client`` that this module needs."""

    protocol: int
    queue: CommandQueue | None


class BatchSessionMode:
    """A connection's state once its client has asked for safe retries, with ONCE HELLO.

    Such a client sends its requests in batches. This class waits for each whole batch, and gives
    the commands ids (*tags*) by which the store recognizes a retry.
    """

    def __init__(self, scripts_added_count: int = 0) -> None:
        # How many scripts had been added to the script cache when this connection sent ONCE HELLO.
        # The cache records each script's last use by that count. So the count tells whether the
        # cache may have evicted a script that this connection has sent.
        self.scripts_added_count = scripts_added_count
        # True once the client has sent an invalid batch. The connection is then closed.
        self.is_broken = False
        # While a batch of requests is still arriving: its header, and the requests received so far.
        self._next_header: BatchHeader | None = None
        self._held: list[ParsedRequest] = []
        self._held_bytes = 0

    def parse_fast_path(
        self, client: ConnectionState, data: bytes, parse: Callable[[bytes], Sequence[list[bytes]]]
    ) -> Sequence[list[bytes]]:
        """Parse ``data`` in one step if it has one of two common forms. Otherwise return [].

        One form is a single complete batch: the header ONCE BATCH, and all its commands. The other
        is a series of GETs. The caller passes ``RequestParser.parse_resp_fast_path`` as ``parse``.
        """
        if self._next_header is not None or self.is_broken:
            return []
        found = _FIRST_HEADER.match(data)
        if found is None:
            requests = parse(data)
            return requests if type(requests) is FastPathGets else []
        requests = parse(data[found.end() :])
        header = BatchHeader(int(found[1]), int(found[2]), 0, 0, int(found[3]))
        if len(requests) != header.requests_count or not header.is_valid:
            return []
        if type(requests) is FastPathGets:
            return requests
        if type(requests) is FastPathSets:
            flags = IS_RESP3 if client.protocol == 3 else 0
            requests.tag = BatchTag(header.session, header.batch, 0, 0, flags)
            return requests
        requests = [*requests]
        _tag_commands(client, header, requests)
        return requests

    def take(self, client: ConnectionState, items: Sequence[ParsedRequest]) -> list[ParsedRequest]:
        """Accept parsed requests, and return those that can execute now.

        With ONCE BATCH, the client announces a number of requests. Those requests are held back
        until all of them have arrived.
        """
        ready: list[ParsedRequest] = []
        for item in items:
            if self.is_broken:
                break
            if self._next_header is not None:
                ready += self._hold(client, self._next_header, item)
            elif isinstance(item, KVError):
                ready.append(item)
            elif item[:2] in _HEADERS:
                self._next_header = _parse_header(item)
                if self._next_header is None:
                    ready.append(self._break(f"invalid ONCE {item[1].decode()}: see HELP ONCE"))
            elif _role_of(item) in (_Role.WRITE, _Role.EXEC):
                ready.append(BadRequestError("after ONCE HELLO, a write must follow ONCE BATCH"))
            else:
                ready.append(item)
        return ready

    @property
    def held_bytes(self) -> int:
        """The memory of the requests that wait for the rest of their batch."""
        return measure_requests_bytes(self._held)

    def release_held(self, client: ConnectionState) -> list[ParsedRequest]:
        """Return the buffered requests of the current batch, even if the batch is incomplete.

        Where necessary, the requests are given *tags*: ids by which the store recognizes a retry.
        """
        header, items = self._next_header, self._held
        self._next_header, self._held, self._held_bytes = None, [], 0
        if header is None:
            return []
        has_writes = _tag_commands(client, header, items)
        return [ResumeRequest(header, has_writes=has_writes), *items] if header.attempt else items

    def _hold(
        self, client: ConnectionState, header: BatchHeader, item: ParsedRequest
    ) -> list[ParsedRequest]:
        self._held.append(item)
        if len(self._held) == header.requests_count:
            return self.release_held(client)
        self._held_bytes += 0 if isinstance(item, KVError) else queued_command_size_bound(item)
        if self._held_bytes <= SESSION_BATCH_BYTES_MAX:
            return []
        return [
            self._break(f"a batch may have {SESSION_BATCH_BYTES_MAX} bytes before its last request")
        ]

    def _break(self, reason: str) -> KVError:
        self.is_broken = True
        self._next_header, self._held = None, []
        return ProtocolError(f"Protocol error: {reason}")


def _tag_commands(
    client: ConnectionState, header: BatchHeader, items: list[ParsedRequest] | list[list[bytes]]
) -> bool:
    """Attach an id (*tag*) to the commands in ``items``, so that the store can recognize a retry.

    ``items`` are the requests that the client sent as one batch. Commands after the last write get
    no tag, because it is safe to execute them again. Returns whether there is a write.
    """
    found: list[tuple[int, _Role]] = []
    last_write = -1
    is_queued, exec_writes = client.queue is not None, True
    for at, item in enumerate(items):
        role = _role_of(item)
        if role is _Role.WRITE:
            found.append((at, role))
            last_write, exec_writes = at, True
        elif role is _Role.READ:
            # A read inside MULTI needs no retry tag, because the EXEC gets one for the whole
            # transaction.
            if not is_queued:
                found.append((at, role))
        elif role is _Role.MULTI and not is_queued:
            is_queued, exec_writes = True, False
        elif role is _Role.EXEC:
            found.append((at, role))
            last_write = at if exec_writes else last_write
            is_queued, exec_writes = False, True
        elif role is _Role.DISCARD:
            is_queued, exec_writes = False, True
        elif isinstance(item, OutOfMemoryError):
            # The parser has skipped this request. It may be a write that an earlier attempt made.
            last_write, exec_writes = at, True
    session, batch, attempt, first, _ = header
    flags = IS_RESP3 if client.protocol == 3 else 0
    for at, role in found:
        argv: Argv = items[at]  # type: ignore[assignment]  # an error has no such role
        if at <= last_write:
            precedes = PRECEDES_WRITE if at < last_write else 0
            items[at] = tagged(
                argv, BatchTag(session, batch, attempt, first + at, flags | precedes)
            )
        elif role is not _Role.READ:
            items[at] = tagged(argv, None)
    return last_write >= 0


def precedes_write(argv: Argv) -> bool:
    """Return whether a write follows this command in the client's batch.

    If so, the command's reply must be stored, and a retry gets that stored reply. Executing the
    command a second time would let it see the later write.
    """
    tag: BatchTag | None = getattr(argv, "tag", None)
    return tag is not None and bool(tag.flags & PRECEDES_WRITE)


def tags_of(commands: Sequence[Argv], protocol: int) -> list[BatchTag | None]:
    """Return each command's tag, the id by which the store recognizes a retry of the command.

    A command that needs no tag gets None. For a pipeline of plain SETs (``FastPathSets``), only the
    first SET's tag is returned. Raises ProtocolError for a write without a tag.
    """
    if type(commands) is FastPathSets and commands.tag is not None:
        return [commands.tag]
    tags: list[BatchTag | None] = []
    for argv in commands:
        tag = None
        if hasattr(argv, "tag"):
            tag = argv.tag
        elif _role_of(argv) in (_Role.WRITE, _Role.EXEC):
            raise ProtocolError("a write is not part of a batch")
        if tag is not None and bool(tag.flags & IS_RESP3) != (protocol == 3):
            # A tag includes the RESP version for the command's reply. A HELLO earlier in the
            # pipeline has changed the version since this tag was made, so update it.
            tag = tag._replace(flags=tag.flags ^ IS_RESP3)
        tags.append(tag)
    return tags
