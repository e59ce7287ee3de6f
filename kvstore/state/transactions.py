"""MULTI, EXEC and WATCH: what a client has queued.

In the log a transaction is a single command, so it is done whole or not at all:

    EXEC basis  count (database key version)*  (words command)*

The basis says of which state the commands were computed, or "" if any will do. The count is that of
the watched keys, which must still have these versions (0: no such key). Each queued command follows
the number of its words, with its envelope in words (``kvstore/state/entry_payload.py``). It may be an EXEC
too: what several scripts wrote stands in one.

Pure. ``kvstore/state/store.py`` carries an EXEC out, ``kvstore/server/multi.py`` proposes it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol.arguments import parse_database
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import PLAIN, Envelope, Write, enclosed, in_words
from raft.core.entries import DATA_BYTES_MAX

# What an EXEC may hold. It has to fit into one entry of the log, with some room for what stands around
# it.
WATCHED_BYTES_MAX: Final = 4 << 20
COMMANDS_BYTES_MAX: Final = DATA_BYTES_MAX - 2 * WATCHED_BYTES_MAX

# The version of each watched key by its database and name; 0: there was no such key.
Watched = Mapping[tuple[int, bytes], int]


class Queued(NamedTuple):
    """A command that waits for EXEC."""

    command: Command
    envelope: Envelope
    argv: Argv

    @property
    def write(self) -> Write:
        """As the log holds it."""
        return self.envelope, self.argv


class CommandQueue:
    """What a client has said since MULTI."""

    def __init__(self, database: int, check: Callable[[int], int]) -> None:
        """``check`` is that of ``Databases``."""
        # An error stands for a command whose arguments are wrong: EXEC gives it in its place.
        self.commands: list[Queued | KVError] = []
        self.is_broken = False  # a command was refused
        self._database = database  # that the next command is about
        self._check = check
        self.size_bytes = 0

    def break_off(self) -> None:
        """EXEC must do nothing, so nothing has to be kept."""
        self.is_broken = True
        self.commands.clear()

    def add(self, command: Command | KVError, argv: Argv) -> None:
        """Queue a checked command, or the error for its arguments. Raises TooLargeError."""
        if self.is_broken:
            return
        self.size_bytes += exec_bytes(argv)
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
            except BadRequestError as error:  # by EXEC there may be more databases
                self.commands.append(error)
                return
        envelope = PLAIN
        if command.is_for_store:
            envelope, argv = enclosed(argv, self._database)
        self.commands.append(Queued(command, envelope, argv))

    def for_store(self) -> list[Queued]:
        """The commands that are done together. The others are about the connection."""
        return [
            each for each in self.commands if isinstance(each, Queued) and each.command.is_for_store
        ]


class Basis(NamedTuple):
    """The state that a script saw: its writes fit no other one."""

    revision: int
    now_ms: int  # the time counts too: a key may expire between two entries that change nothing


class LoggedExec(NamedTuple):
    """What an EXEC in the log says."""

    basis: Basis | None  # that the state must have; None: any
    watched: Sequence[tuple[int, bytes, int]]  # database, key, version
    commands: Sequence[Write]


def exec_bytes(argv: Argv) -> int:
    """How much a command adds to an EXEC, or slightly more."""
    return 32 + 4 * len(argv) + sum(map(len, argv))


def watched_bytes(watched: Iterable[tuple[int, bytes]]) -> int:
    """How much these watched keys add to an EXEC, or slightly more."""
    return sum(40 + len(key) for _, key in watched)


def encode_exec(
    commands: Iterable[Write], watched: Watched | None = None, basis: Basis | None = None
) -> list[bytes]:
    """The EXEC that does these commands together, if nothing watched has changed."""
    argv = [b"EXEC", b"%d %d" % basis if basis else b"", b"%d" % len(watched or ())]
    for (database, key), version in (watched or {}).items():
        argv += (b"%d" % database, key, b"%d" % version)
    for command in map(in_words, commands):
        argv += (b"%d" % len(command), *command)
    return argv


def decode_exec(argv: Argv) -> LoggedExec:
    """What ``encode_exec`` was given."""
    count = int(argv[2])
    basis = Basis(*map(int, argv[1].split())) if argv[1] else None
    at = 3 + 3 * count
    watched = [(int(argv[i]), argv[i + 1], int(argv[i + 2])) for i in range(3, at, 3)]
    commands = []
    while at < len(argv):
        end = at + 1 + int(argv[at])
        commands.append(enclosed(argv[at + 1 : end]))
        at = end
    return LoggedExec(basis, watched, commands)
