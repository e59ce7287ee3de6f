"""Validates requests, and maps them to their command functions.

Commands on keys are declared with their functions: see
``kvstore/data/engine/command_declaration.py``. The others are about the
connection, the server or the cluster: ``kvstore/service/`` has their functions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from kvstore.commands.key_stats import counting
from kvstore.commands.registry import (
    COMMANDS,
    DECLARED,
    INTERNAL,
    INTERNAL_TABLE,
    TABLE,
    keys_of,
    lookup,
)
from kvstore.data import keys
from kvstore.data.engine.command_declaration import Function
from kvstore.data.stream import group_commands
from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol import request_checks
from kvstore.protocol.arguments import printable, wrong_arity
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv
from kvstore.protocol.request_checks import KEY_BYTES_MAX, SESSION_WORDS
from kvstore.version import PROGRAM
from raft.core.errors import NewerProgramNeededError

FUNCTIONS: Final[Mapping[str, Function]] = {
    row.name: counting(row, function) for row, function in (*DECLARED, *keys.internal.declared)
}

# By command name: its arity and its function; None if it goes beyond the keys of one database.
Doing = Mapping[bytes, tuple[int, Function | None]]


def _doing(*flags: str) -> dict[bytes, tuple[int, Function | None]]:
    return {
        word: (row.arity, FUNCTIONS.get(row.name))
        for row in (*TABLE, *INTERNAL_TABLE)
        if row.flags.intersection(flags)
        for word in (row.name.encode(), row.name.lower().encode())
    }


ENTRIES: Final = _doing("write")  # what an entry of the log may hold
PARTS: Final = _doing("read", "write")  # what may be nested in another command


def function_of(argv: Argv, doing: Doing = PARTS) -> Function | None:
    """The function for a request. Raises BadRequestError for an unknown command or wrong arity."""
    found = doing.get(argv[0])
    if found is None:
        found = doing.get(argv[0].upper())
        if found is None:
            raise BadRequestError(f"unknown command '{printable(argv[0])}'")
    arity, function = found
    if len(argv) != arity and not 0 < -arity <= len(argv):  # ``matches_arity``, inlined
        raise wrong_arity(printable(argv[0]))
    return function


def check(argv: Argv) -> Command:
    """Run every check that needs no state, and return the spec. Raises BadRequestError."""
    command = lookup(argv)
    check_words(command, argv)
    return command


def check_words(command: Command, argv: Argv) -> None:
    """Like ``validate``, for a request whose spec is already known."""
    if command.check is not None:
        command.check(argv)
    if "write" in command.flags:
        for key in keys_of(command, argv):
            if len(key) > KEY_BYTES_MAX:
                raise TooLargeError(f"a key may have {KEY_BYTES_MAX} bytes at most")
        if command.name == "SESSION" and argv[1].upper() == b"DO":
            inner = check(argv[SESSION_WORDS:])
            if "write" not in inner.flags:
                raise BadRequestError(f"'{inner.name.lower()}' is no write, and needs no session")


def require_known(argv: Argv, error: KVError) -> None:
    """Raises NewerProgramNeededError if an entry's command failed because this version is too old.

    The primary validated the command before proposing it. If ``validate`` rejects it here, the
    primary runs a newer version, and ``error`` is not the result that it got.
    """
    if not isinstance(error, BadRequestError) or argv[0] in INTERNAL:
        return
    try:
        check(argv)
    except TooLargeError:
        pass  # limits have changed, and may change again
    except BadRequestError as mistake:
        raise NewerProgramNeededError(
            f"the log holds a command that version {PROGRAM.version} does not know ({mistake}): start "
            "the version that the primary runs"
        ) from None


def is_blind(argv: Argv) -> bool:
    """Whether the reply to a write is OK whatever the store holds."""
    command = lookup(argv)
    return command.is_blind(argv) if command.is_blind else "blind" in command.flags


# ---- Simple requests, which skip most validation -----------------------------------------------


def _plain_words(command: Command) -> int:
    """The argument count with which a request is simple; 0 if it never is."""
    if "write" not in command.flags and not command.is_brief_read:
        return 0
    is_plain = command.check is None or not command.flags.isdisjoint({"plain", "numbers"})
    return abs(command.arity) if is_plain else 0


def _check_xreadgroup(argv: Argv) -> None:
    """Raises BadRequestError also if the request may block, which makes it another kind."""
    if group_commands.parse_xreadgroup(argv).wait_ms is not None:
        raise BadRequestError("it may wait")


# By command name: the simple argument count, the request kind, and the check that remains.
_PLAIN: Final = {
    word: (
        _plain_words(command),
        "write" if "write" in command.flags else "read",
        command.check if "numbers" in command.flags else None,
    )
    for name, command in COMMANDS.items()
    for word in (name.encode(), name.lower().encode())
}
_PLAIN[b"XREADGROUP"] = 9, "write", _check_xreadgroup  # with COUNT
# A write inside SESSION DO is simple if the write itself is.
_IN_SESSION: Final = -1
_PLAIN[b"SESSION"] = _IN_SESSION, "write", request_checks.check_session
_NOT_PLAIN: Final = (0, "", None)


def plain_way(run: Sequence[Argv]) -> str:
    """The kind ("read" or "write") of the requests if all are simple and alike; else ""."""
    way = ""
    for argv in run:
        words, its_way, check_numbers = _PLAIN.get(argv[0], _NOT_PLAIN)
        if words == _IN_SESSION and plain_way([argv[SESSION_WORDS:] or [b""]]) == "write":
            words = len(argv)
        if len(argv) != words or its_way != (way or its_way):
            return ""
        if check_numbers is not None:
            try:
                check_numbers(argv)
            except BadRequestError:
                return ""
        way = its_way
    return way
