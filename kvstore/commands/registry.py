"""What the command table says of a request. This is its row, its keys, and its words for others.

Nothing here needs a store, a connection or a clock.
"""

from __future__ import annotations

import binascii
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from types import MappingProxyType
from typing import Final, Literal

from kvstore.commands.server_table import INTERNAL_TABLE, TABLE
from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    UNIX_TIME_WORDS,
    canonical_int,
    fits,
    parse_timeout_ms,
    parse_wait_ms,
    printable,
    wrong_arity,
)
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv
from kvstore.protocol.request_checks import SESSION_WORDS, check_eval
from kvstore.version import NEW_DUMPS_LEVEL, USERS_LEVEL

# Of a RESTORE that all members can do from level 4 on.
OLD_DUMP_BYTES_MAX: Final = 1024 * 1024
# The first byte of a dump is its type: see ``kvstore/data/rdb.py``. Members of version 0.5.0 know those up to this.
LAST_OLD_DUMP: Final = b"\x19"

COMMANDS: Final[Mapping[str, Command]] = MappingProxyType({row.name: row for row in TABLE})
INTERNAL: Final = frozenset(row.name.encode() for row in INTERNAL_TABLE)


# What a client may send. Both usual spellings of a name are keys, which saves most requests an upper().
REQUESTS: Final = {
    word: row for row in TABLE for word in (row.name.encode(), row.name.lower().encode())
}
# From here on all members know every command that there is.
COMMANDS_LEVEL: Final = max(row.level for row in TABLE)


def lookup(argv: Argv) -> Command:
    """The row of a request, which has one word at least.

    Raises BadRequestError for an unknown command and for a wrong number of words.
    """
    command = REQUESTS.get(argv[0]) or REQUESTS.get(argv[0].upper())
    if command is None:
        raise BadRequestError(_unknown_command_text(argv))
    if not fits(command.arity, argv):
        raise wrong_arity(command.name)
    return command


def _unknown_command_text(argv: Argv) -> str:
    # As Redis does: name and arguments are cut, so that any request gives a short line.
    args = ""
    for arg in argv[1:]:
        if len(args) >= 128:
            break
        args += f"'{printable(arg[: 128 - len(args)])}' "
    return f"unknown command '{printable(argv[0])}', with args beginning with: {args}"


_NAMES: Final = {word: command.name for word, command in REQUESTS.items()}
_UNKNOWN: Final = "UNKNOWN"
_WITH_SUBCOMMANDS: Final = frozenset(row.name for row in TABLE if row.subcommands)


def name_of(word: bytes) -> str:
    """The command that a request's first word means, for counts; "UNKNOWN" if there is none.

    Clients can make up words without end, so none of those may be kept.
    """
    return _NAMES.get(word) or _NAMES.get(word.upper(), _UNKNOWN)


def full_name_of(argv: Argv) -> str:
    """The same with its subcommand, as Redis names it: ``CONFIG|GET``."""
    name = name_of(argv[0])
    if name not in _WITH_SUBCOMMANDS or len(argv) < 2:
        return name
    # Made-up words are no subcommands: one with a line break would look like one more row in a list.
    word = printable(argv[1]).upper()
    return f"{name}|{word}" if word in COMMANDS[name].subcommands else name


# ---- What a request is about -------------------------------------------------------------------


def options_of(command: Command, argv: Argv) -> Iterator[tuple[bytes, int]]:
    """Each option of a request in capitals, and its place.

    A key, a group or a member may have the name of an option. So this goes from one option to the
    next, as the command itself does, and never looks for a word.
    """
    at, followers = command.options
    while at < len(argv):
        word = argv[at].upper()
        yield word, at
        at += 1 + followers.get(word, 0)


def has_option(command: Command, argv: Argv, wanted: Collection[bytes]) -> bool:
    """Whether a request has one of these options."""
    return any(word in wanted for word, _ in options_of(command, argv))


def only_reads(command: Command, argv: Argv) -> bool:
    """Whether a request lacks the options with which the command writes."""
    return bool(command.writes_with) and not has_option(command, argv, command.writes_with)


def has_write_subcommand(command: Command, argv: Argv) -> bool:
    """Whether a request changes what is shared by its subcommand, as FUNCTION LOAD."""
    return len(argv) > 1 and printable(argv[1]).upper() in command.write_subcommands


def acting(argv: Argv) -> Argv:
    """The command that does something: the one within SESSION DO, else ``argv`` itself."""
    if len(argv) > SESSION_WORDS and argv[0].upper() == b"SESSION":
        return argv[SESSION_WORDS:]
    return argv


def required_level(argv: Argv) -> int:
    """The level that all members must have reached before this checked write may be proposed."""
    argv = acting(argv)
    command = lookup(argv)
    if command.name == "RESTORE" and argv[3][:1] == b"\0" and len(argv[3]) <= OLD_DUMP_BYTES_MAX:
        return USERS_LEVEL  # a string, which members knew before there were collections
    if command.name in ("RESTORE", "RESTORE-ASKING") and argv[3][:1] > LAST_OLD_DUMP:
        return NEW_DUMPS_LEVEL
    return command.level


def keys_of(command: Command, argv: Argv) -> list[bytes]:
    """The keys that a request names. Raises BadRequestError if it does not say how many those are."""
    if "script" in command.flags:
        return list(argv[3 : 3 + check_eval(argv)])
    # Cluster clients treat a shard channel as a key, to find its node. It is none.
    if command.group == "pubsub":
        return []
    end = command.last_key + (len(argv) if command.last_key < 0 else 0) + 1
    keys = list(argv[command.first_key : end : command.key_step]) if command.first_key else []
    return keys + _more_keys(command, argv) if command.more_keys else keys


def _more_keys(command: Command, argv: Argv) -> list[bytes]:
    """The keys that have no fixed place. None, if a wrong request does not tell them."""
    kind, _, number = command.more_keys.partition(" ")
    if kind in ("numkeys", "numpairs"):
        at, step = int(number), 2 if kind == "numpairs" else 1
        count = canonical_int(argv[at]) or 0
        return list(argv[at + 1 : at + 1 + max(count, 0) * step : step])
    if kind == "streams":
        rests = (argv[at + 1 :] for word, at in options_of(command, argv) if word == b"STREAMS")
        rest = next(rests, ())
        return list(rest[: len(rest) // 2])
    places = [at + 1 for word, at in options_of(command, argv) if word in command.writes_with]
    return [key for at in places[-1:] for key in argv[at : at + 1]]  # the last STORE counts


def wait_ms(argv: Argv) -> int | None:
    """How long a request may wait for an element; 0: without end. None: it does not wait.

    Raises BadRequestError.
    """
    command = lookup(argv)
    if "blocking" not in command.flags:
        return None
    if command.group != "stream":
        return parse_wait_ms(argv[1] if command.more_keys else argv[-1])
    for word, at in options_of(command, argv):
        if word == b"STREAMS":
            break
        if word == b"BLOCK":
            return parse_timeout_ms(b"".join(argv[at + 1 : at + 2]))
    return None


def names_unix_time(argv: Argv) -> bool:
    """Whether a write names the moment when a key expires, rather than its time to live."""
    argv = acting(argv)
    words = argv[0], *argv[2:8], *argv[8:][-4:]  # keys or fields may stand before the options
    return len(argv) > 2 and not UNIX_TIME_WORDS.isdisjoint(map(bytes.upper, words))


# This store refuses them, but those who come from Redis may try.
_SECRET_SETTINGS: Final = frozenset((b"requirepass", b"masterauth", b"masteruser"))


def without_secrets(argv: Argv) -> Argv:
    """A request as others may see it: with no password in it."""
    if [word.upper() for word in argv[:2]] == [b"CONFIG", b"SET"]:
        pairs = pairwise(argv)
        hidden = (
            b"(redacted)" if name.lower() in _SECRET_SETTINGS else word for name, word in pairs
        )
        return [argv[0], *hidden]
    name = name_of(argv[0])
    if name == "HELLO":
        return _hello_without_secrets(argv)
    # What is no command may be AUTH with a slip of the pen.
    shown = 1 if name == _UNKNOWN else COMMANDS[name].shown_words or len(argv)
    return [*argv[:shown], *[b"(redacted)"] * (len(argv) - shown)]


def _hello_without_secrets(argv: Argv) -> Argv:
    """From an option on that does not exist, nothing is shown: that may be AUTH with a slip of the pen."""
    shown = [*argv]
    at = 2
    while at < len(argv):
        hidden = {b"SETNAME": 0, b"AUTH": 2}.get(argv[at].upper())
        end = len(argv) if hidden is None else min(at + 1 + hidden, len(argv))
        start = at if hidden is None else at + 1
        shown[start:end] = [b"(redacted)"] * (end - start)
        at = end if hidden else end + 1
    return shown


def crc16_slot(key: bytes) -> int:
    """The cluster slot of a key, 0..16383. If it has a non-empty ``{tag}``, only the tag counts.

    Source: Redis cluster specification, "Key distribution model" and "Hash tags".
    """
    opening = key.find(b"{")
    if opening >= 0:
        closing = key.find(b"}", opening + 1)
        if closing > opening + 1:
            key = key[opening + 1 : closing]
    return binascii.crc_hqx(key, 0) & 16383


# ---- HELP --------------------------------------------------------------------------------------


def help_rows(language: Literal["resp", "lines"]) -> dict[str, tuple[str, str]]:
    """Usage and summary of each command of this language, by name."""
    other = "lines" if language == "resp" else "resp"
    return {
        row.name: row.line_help if language == "lines" else (row.usage, row.summary)
        for row in TABLE
        if other not in row.flags
    }


def is_asked_for(name: str, words: Collection[str]) -> bool:
    """Whether HELP with these words, in capitals, tells about a command: by its name or its group.

    SET is a command. So the group of that name is asked for as ``@SET``, as in redis-cli.
    """
    groups = {word.removeprefix("@") for word in words if word not in COMMANDS}
    return name in words or COMMANDS[name].group.upper() in groups
