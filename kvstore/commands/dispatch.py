"""From a request to the function that does it, and what is checked before.

Commands on keys are declared with their functions: see ``kvstore/data/declare.py``. The others are about the
connection, the server or the cluster: ``kvstore/service/`` has their functions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from kvstore.commands.look_ups import counting
from kvstore.commands.registry import (
    COMMANDS,
    DECLARED,
    INTERNAL,
    INTERNAL_TABLE,
    TABLE,
    keys_of,
    lookup,
)
from kvstore.data import group_commands, keys
from kvstore.data.declare import Function
from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol import request_checks
from kvstore.protocol.arguments import printable, wrong_arity
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv
from kvstore.protocol.request_checks import KEY_BYTES_MAX, SESSION_WORDS
from kvstore.version import PROGRAM
from raft.errors import NewerProgramNeededError

FUNCTIONS: Final[Mapping[str, Function]] = {
    row.name: counting(row, function) for row, function in (*DECLARED, *keys.internal.declared)
}

# By word: how many words a command has, as in its row, and its function; None: it is about more than
# the keys of one database.
Doing = Mapping[bytes, tuple[int, Function | None]]


def _doing(*flags: str) -> dict[bytes, tuple[int, Function | None]]:
    return {
        word: (row.arity, FUNCTIONS.get(row.name))
        for row in (*TABLE, *INTERNAL_TABLE)
        if row.flags.intersection(flags)
        for word in (row.name.encode(), row.name.lower().encode())
    }


ENTRIES: Final = _doing("write")  # what an entry of the log may hold
PARTS: Final = _doing("read", "write")  # what may stand within another command


def function_of(argv: Argv, doing: Doing = PARTS) -> Function | None:
    """Raises BadRequestError for an unknown command, and for a wrong number of words."""
    found = doing.get(argv[0])
    if found is None:
        found = doing.get(argv[0].upper())
        if found is None:
            raise BadRequestError(f"unknown command '{printable(argv[0])}'")
    arity, function = found
    if len(argv) != arity and not 0 < -arity <= len(argv):  # ``fits``, without a call
        raise wrong_arity(printable(argv[0]))
    return function


def check(argv: Argv) -> Command:
    """The row of a request that has passed every check that needs no state. Raises BadRequestError."""
    command = lookup(argv)
    check_words(command, argv)
    return command


def check_words(command: Command, argv: Argv) -> None:
    """The same for a request of which ``lookup`` has found the row."""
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
    """Raises NewerProgramNeededError if an entry's command failed because this program is too old.

    The primary checked the command before it proposed it. If ``check`` refuses it here, the primary
    knows more than this program, and ``error`` is not what the command came to there.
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


# ---- The shorter way ---------------------------------------------------------------------------


def _plain_words(command: Command) -> int:
    """With how many words a request takes the shorter way; 0: none does."""
    # A newer read must pass admission, which checks the cluster level. Writes wait for that level.
    if "write" not in command.flags and (not command.is_brief_read or command.level > 1):
        return 0
    is_plain = command.check is None or not command.flags.isdisjoint({"plain", "numbers"})
    return abs(command.arity) if is_plain else 0


def _check_xreadgroup(argv: Argv) -> None:
    """Raises BadRequestError also for one that may wait, whose way is another one."""
    if group_commands.parse_xreadgroup(argv).wait_ms is not None:
        raise BadRequestError("it may wait")


# Its way, to the log or to the store, and what is left to check.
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
# A write with its place in a session is plain if the write itself is.
_IN_SESSION: Final = -1
_PLAIN[b"SESSION"] = _IN_SESSION, "write", request_checks.check_session
_NOT_PLAIN: Final = (0, "", None)


def plain_way(run: Sequence[Argv]) -> str:
    """The way of all these requests, if they are plain and go the same one; else ""."""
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
