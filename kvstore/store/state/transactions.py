"""MULTI, EXEC and WATCH: a client's command queue, and its encoding in the log.

A transaction is a single command in the log, which makes it atomic:

    EXEC read_version  "count [position]" (database key version)*  (argc command)*

- ``read_version`` is empty for a client's transaction. A script's writes are logged as an EXEC too,
  and there it is the version of the whole store that the script ran on. If the store has changed
  since, the EXEC does nothing.
- ``count`` is the number of watched keys. Each must still have the given version, as
  ``Keyspace.watched_version`` computes it, where 0 means that the key must not exist. Nor may it
  have been created or swapped since ``position``, a position in
  ``kvstore/store/data/engine/creation_log.py``. Entries below level 12 have no position.
- Each queued command is preceded by its argument count. A command may have a prefix that names its
  database or its client's session. For example, ``IN 3 SET k v`` runs in database 3
  (``kvstore/store/state/entry_payload.py``).

A queued command may itself be an EXEC, which is how the writes of several scripts are combined.

This module does no I/O. ``kvstore/node/execution/multi.py`` proposes an EXEC, and
``kvstore/store/state/store.py`` executes it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha1
from itertools import chain
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol.arguments import CAS_MARKER_PREFIX, parse_database
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.protocol.resp import error_text
from kvstore.store.commands.registry import has_write_subcommand
from kvstore.store.state.entry_payload import (
    ENVELOPE_PREFIXES,
    NO_ENVELOPE,
    Envelope,
    Write,
    inline_envelope,
    split_envelope,
)
from raft.core.entries import DATA_BYTES_MAX

# Size limits of an EXEC. It must fit into one log entry, with a margin for the framing.
WATCHED_BYTES_MAX: Final = 4 << 20
COMMANDS_BYTES_MAX: Final = DATA_BYTES_MAX - 2 * WATCHED_BYTES_MAX

# Looking up an argument count here is five times as fast as parsing it with ``int``.
_ARGCS: Final = {b"%d" % argc: argc for argc in range(100)}


class Watched(NamedTuple):
    """The keys that a transaction watches. ``KeyValueStore.has_watched_key_changed`` checks them."""

    # The version of each key, by its database and name. 0 means that there was no such key.
    versions: Mapping[tuple[int, bytes], int]
    # A position in the creation log, up to which none of the keys was created or swapped. It is
    # None below EXACT_WATCH_LEVEL.
    position: int | None


class ExecAbortError(BadRequestError):
    """EXEC discarded the transaction without running any command."""

    resp_code = "EXECABORT"

    @classmethod
    def because_of(cls, error: KVError) -> ExecAbortError:
        reason = error_text(error).removeprefix("ERR ")
        return cls(f"Transaction discarded because of: {reason}")


class QueuedCommand(NamedTuple):
    """A command that waits for EXEC."""

    command: CommandSpec
    envelope: Envelope
    argv: Argv

    @property
    def write(self) -> Write:
        """The command in the form that is logged."""
        return self.envelope, self.argv


class DeferredChanges:
    """The changes of functions, scripts and users that a transaction has queued so far.

    EXEC runs FCALL and EVALSHA first, and commands such as FUNCTION LOAD after them. A call that is
    queued after such a change would therefore run the code from before it, and is refused. Likewise,
    a message would reach the subscribers whose permission the transaction has revoked.
    """

    def __init__(self) -> None:
        self._changes_functions = self._changes_users = False
        # The SHA-1 of each script that was sent after the last SCRIPT FLUSH; None without a flush.
        self._since_flush: set[bytes] | None = None

    def check(self, spec: CommandSpec, argv: Argv) -> BadRequestError | None:
        """Record a command that is about to be queued. Returns an error if it must be refused."""
        if self._changes_users and "publishes" in spec.flags:
            return BadRequestError(
                f"{spec.name} can't follow a change of the users in the same transaction: "
                "send the ACL command before MULTI"
            )
        if "script" not in spec.flags and not spec.subcommands:
            return None
        match spec.name:
            case "ACL":
                self._changes_users |= argv[1].upper() in (b"SETUSER", b"DELUSER", b"LOAD")
            case "FUNCTION":
                self._changes_functions |= has_write_subcommand(spec, argv)
            case "FCALL" | "FCALL_RO" if self._changes_functions:
                return BadRequestError(
                    f"{spec.name} can't follow a change of the functions in the same transaction: "
                    "send the FUNCTION command before MULTI"
                )
            case "SCRIPT" if argv[1].upper() == b"FLUSH":
                self._since_flush = set()
            case "SCRIPT" | "EVAL" | "EVAL_RO" if self._since_flush is not None:
                code = argv[-1] if spec.name == "SCRIPT" else argv[1]
                self._since_flush.add(sha1(code, usedforsecurity=False).hexdigest().encode())
            case "EVALSHA" | "EVALSHA_RO" if self._since_flush is not None:
                if argv[1].lower() not in self._since_flush:
                    return BadRequestError(
                        f"{spec.name} names a script that this transaction has flushed: use EVAL"
                    )
        return None


class CommandQueue:
    """The commands that a client has queued since MULTI."""

    def __init__(self, database: int, check: Callable[[int], int]) -> None:
        """``check(number)`` returns a valid database number, or raises BadRequestError."""
        # An error stands for a command with invalid arguments: EXEC returns it as that command's
        # reply.
        self.commands: list[QueuedCommand | KVError] = []
        self.is_aborted = False  # set if a command could not be queued
        self._database = database  # the database in which the next queued command will run
        self._check = check
        self.size_bytes = self.arguments_count = 0
        self.deferred_changes = DeferredChanges()

    def abort(self) -> None:
        """Make EXEC fail, and free the queued commands."""
        self.is_aborted = True
        self.commands.clear()

    def add(self, command: CommandSpec | KVError, argv: Argv) -> None:
        """Queue a checked command, or the error for its arguments. Raises TooLargeError."""
        if self.is_aborted:
            return
        self.size_bytes += queued_command_size_bound(argv)
        self.arguments_count += len(argv)
        if self.size_bytes > COMMANDS_BYTES_MAX:
            raise TooLargeError(
                f"a transaction may have {COMMANDS_BYTES_MAX} bytes at most: do it in several"
            )
        if isinstance(command, KVError):
            self.commands.append(command)
            return
        if command.name == "SELECT":
            try:
                self._database = self._check(parse_database(argv[1]))
            # Queue the error now, instead of checking the SELECT again at EXEC. More databases may
            # exist by then, but the commands queued in between are already bound to the old
            # database.
            except BadRequestError as error:
                self.commands.append(without_traceback(error))
                return
        envelope = NO_ENVELOPE
        if command.is_for_store:
            envelope, argv = split_envelope(argv, self._database)
        self.commands.append(QueuedCommand(command, envelope, argv))

    def store_commands(self) -> list[QueuedCommand]:
        """Return the queued commands, leaving out errors and connection commands like SELECT."""
        return [
            each
            for each in self.commands
            if isinstance(each, QueuedCommand) and each.command.is_for_store
        ]


class ReadVersion(NamedTuple):
    """The version of the whole store that a script ran on. Its writes are void on any other."""

    revision: int
    # The time at which the script ran. The write counter ``revision`` alone does not identify what
    # the script saw, because keys can expire without any write.
    now_ms: int


@dataclass(slots=True)  # three times as fast to create as a NamedTuple
class LoggedExec:
    """A decoded EXEC from the log."""

    read_version: ReadVersion | None  # for a script's writes: the state it ran on; otherwise None
    watched: Watched | None
    commands: Sequence[Write]


class _EncodedExec(list[bytes]):
    """An EXEC that was encoded on this node. It keeps its commands, so they need no decoding."""

    __slots__ = ("commands",)
    commands: Sequence[Write]


def queued_command_size_bound(argv: Argv) -> int:
    """An upper bound on the bytes that a command adds to an EXEC."""
    return 32 + 4 * len(argv) + sum(map(len, argv))


def queued_commands_size_bound(commands: Sequence[Argv]) -> int:
    """Return the sum of ``queued_command_size_bound`` for these commands, computed faster."""
    args = [*chain.from_iterable(commands)]
    return 32 * len(commands) + 4 * len(args) + sum(map(len, args))


def watched_key_size_bound(key: bytes) -> int:
    """An upper bound on the bytes that a watched key adds to an EXEC."""
    return 40 + len(key)


def encode_exec(
    commands: Iterable[Write],
    watched: Watched | None = None,
    read_version: ReadVersion | None = None,
) -> list[bytes]:
    """Encode an EXEC that runs ``commands`` atomically unless a watched key has changed."""
    argv = _EncodedExec((b"EXEC", b"%d %d" % read_version if read_version else b""))
    argv += _encode_watched(watched) if watched else (b"0",)
    argv.commands = [*commands]
    for write in argv.commands:
        command = write[1] if write[0] is NO_ENVELOPE else inline_envelope(write)
        argv.append(b"%d" % len(command))
        argv += command
    return argv


def _encode_watched(watched: Watched) -> list[bytes]:
    count, position = len(watched.versions), watched.position
    args = [b"%d" % count if position is None else b"%d %d" % (count, position)]
    for (database, key), version in watched.versions.items():
        args += (b"%d" % database, key, b"%d" % version)
    return args


def decode_exec(argv: Argv) -> LoggedExec:
    """The inverse of ``encode_exec``."""
    read_version = ReadVersion(*map(int, argv[1].split())) if argv[1] else None
    at, watched = 3, None
    if argv[2] != b"0":
        count, _, position = argv[2].partition(b" ")
        at += 3 * int(count)
        versions = {(int(argv[i]), argv[i + 1]): int(argv[i + 2]) for i in range(3, at, 3)}
        watched = Watched(versions, int(position) if position else None)
    # Shortcut: an EXEC that this node encoded still has its list of commands, so skip decoding.
    # Don't take the shortcut if a command starts with one of the ENVELOPE_PREFIXES. The other nodes
    # strip that prefix when they decode, and all nodes must get the same commands.
    if type(argv) is _EncodedExec and ENVELOPE_PREFIXES.isdisjoint(
        [command[0].upper() for _, command in argv.commands]
    ):
        return LoggedExec(read_version, watched, argv.commands)
    commands, end = [], len(argv)
    while at < end:
        start = at + 1
        at = start + (_ARGCS.get(argv[at]) or int(argv[at]))
        if argv[start].upper() in ENVELOPE_PREFIXES:
            commands.append(split_envelope(argv[start:at]))
        else:
            commands.append((NO_ENVELOPE, argv[start:at]))
    return LoggedExec(read_version, watched, commands)


def sets_cas_expiry(previous: Argv, command: Argv, *, is_in_session: bool) -> bool:
    """Return whether ``command`` is the SET with which ``KVStoreClient.cas`` completes a CAS.

    CAS can't set an expiry, so the client stores a marker with it, and then replaces the marker
    with ``SET ... IFEQ``. The two share a revision, because the client returns CAS's version.
    A script must not meet this rule, because it has seen two revisions. So the rule holds only for
    the client's own markers, and within SESSION DO, which no script can use.
    """
    match previous, command:
        case [b"CAS", key, _, marker], [b"SET", set_key, _, b"IFEQ", expected, *_]:
            is_own = is_in_session or marker.startswith(CAS_MARKER_PREFIX)
            return is_own and (set_key, expected) == (key, marker)
    return False
