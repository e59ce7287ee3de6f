"""The command table, and lookups on it: a request's spec, its keys, its redacted form.

A command's spec determines whether it goes through the log, reads the store, or does neither. It
also determines HELP, COMMAND, completion in the prompt, ACL permissions, redaction, and the cluster
level that the command needs. The client library reads this table too.

Nothing here needs a store, a connection or a clock.
"""

from collections.abc import Collection, Mapping
from itertools import pairwise
from types import MappingProxyType
from typing import Final, Literal

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import matches_arity, printable, wrong_arity
from kvstore.protocol.command import Command, inner_command
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS, validate_eval_numkeys
from kvstore.protocol.replies import Argv
from kvstore.protocol.unsupported_commands import module_hint
from kvstore.store.commands import server_command_specs
from kvstore.store.data import dump, gets_command, keys, packed_values, sort
from kvstore.store.data.basic_types import (
    bitmaps,
    hashes,
    hyperloglog,
    increx,
    lcs,
    lists,
    sets,
    strings,
)
from kvstore.store.data.stream import delete_and_nack, group_commands, stream_commands, xinfo
from kvstore.store.data.zset import geo, member_commands, range_commands, set_algebra_commands
from kvstore.version import PROGRAM

# The modules that declare the commands on keys. HELP and the docs list them in this order.
_MODULES: Final = (
    *(strings, gets_command, increx, lcs, bitmaps, keys, dump, packed_values, sort),
    *(hashes, lists, sets, member_commands, range_commands, set_algebra_commands, geo, hyperloglog),
    *(stream_commands, group_commands, delete_and_nack, xinfo),
)
DECLARED: Final = tuple(each for module in _MODULES for each in module.commands.declared)
TABLE: Final = (*(row for row, _ in DECLARED), *server_command_specs.TABLE)
# The commands that only the nodes themselves use. No client may send them.
INTERNAL_TABLE: Final = (
    *(row for row, _ in keys.internal.declared),
    *server_command_specs.INTERNAL_TABLE,
)

COMMANDS: Final[Mapping[str, CommandSpec]] = MappingProxyType({row.name: row for row in TABLE})
assert not (_twice := [row.name for row in TABLE if COMMANDS[row.name] is not row]), (
    f"{_twice} is there twice"
)
INTERNAL: Final = frozenset(row.name.encode() for row in INTERNAL_TABLE)


# The commands that a client may send. Each is listed in upper and in lower case, so that most
# lookups need no call of ``upper``.
SPECS_BY_NAME: Final = {
    name: row for row in TABLE for name in (row.name.encode(), row.name.lower().encode())
}
# From this cluster level (feature version) on, all commands and options are available.
# ``level_of`` can't be asked without a request, so assume that it may need the newest level.
COMMANDS_LEVEL: Final = max(PROGRAM.level if row.level_of else row.level for row in TABLE)


def lookup(argv: Argv) -> CommandSpec:
    """Look up a request's command in the table, and return its spec. ``argv`` must not be empty.

    Raises BadRequestError for an unknown command or wrong arity.
    """
    if type(argv) is Command:
        return argv.spec
    spec = SPECS_BY_NAME.get(argv[0]) or SPECS_BY_NAME.get(argv[0].upper())
    if spec is None:
        raise BadRequestError(_unknown_command_text(argv))
    if not matches_arity(spec.arity, argv):
        raise wrong_arity(spec.name)
    return spec


def _unknown_command_text(argv: Argv) -> str:
    # As in Redis, the name and the arguments are truncated, so that the error is always short.
    args = ""
    for arg in argv[1:]:
        if len(args) >= 128:
            break
        args += f"'{printable(arg[: 128 - len(args)])}' "
    # Client libraries detect a missing module by matching Redis' error text. So keep that text
    # intact, and append our own hint about the module after it.
    hint = module_hint(argv[0])
    return f"unknown command '{printable(argv[0])}', with args beginning with: {args}{hint}"


_NAMES: Final = {name: command.name for name, command in SPECS_BY_NAME.items()}
_UNKNOWN: Final = "UNKNOWN"
_FULL_NAMES: Final = {
    row.name: {name.encode(): f"{row.name}|{name}" for name in row.subcommands}
    for row in TABLE
    if row.subcommands
}


def command_name(arg: bytes) -> str:
    """Return the upper-case name of the command ``arg``, or "UNKNOWN" if there is none.

    Statistics are keyed by this name, so clients can't make them grow by sending invented commands.
    """
    return _NAMES.get(arg) or _NAMES.get(arg.upper(), _UNKNOWN)


def full_command_name(argv: Argv) -> str:
    """The command name with its subcommand, as Redis names it: ``CONFIG|GET``."""
    name = argv.spec.name if type(argv) is Command else command_name(argv[0])
    if name not in _FULL_NAMES or len(argv) < 2:
        return name
    # If the subcommand is unknown, return only the command's name. The client's text could contain
    # a line break, and so forge a line in CLIENT LIST.
    return _FULL_NAMES[name].get(argv[1].upper(), name)


# ---- What a request is about -------------------------------------------------------------------


def only_reads(spec: CommandSpec, argv: Argv) -> bool:
    """Return whether this use of a write command only reads, like SORT without STORE."""
    return spec.only_reads is not None and spec.only_reads(argv)


def has_write_subcommand(spec: CommandSpec, argv: Argv) -> bool:
    """Whether a request's subcommand changes replicated state, as FUNCTION LOAD does."""
    return len(argv) > 1 and printable(argv[1]).upper() in spec.write_subcommands


def unwrap_session(argv: Argv) -> Argv:
    """Strip the prefix ``SESSION DO id serial ...`` from a request, if it has one."""
    if len(argv) > SESSION_PREFIX_ARGS and argv[0].upper() == b"SESSION":
        return inner_command(argv)
    return argv


def required_cluster_level(argv: Argv) -> int:
    """Return the cluster level (feature version) that a validated write needs.

    The write may be proposed only once all members support that level.
    """
    argv = unwrap_session(argv)
    spec = lookup(argv)
    if spec.level_of is not None:
        return spec.level_of(argv)
    return spec.level


def keys_of(spec: CommandSpec, argv: Argv) -> list[bytes]:
    """Return the keys that a request names. Raises BadRequestError for a script's invalid numkeys."""
    if type(argv) is Command:
        return argv.keys
    if spec.key_slice is not None:
        return [*argv[spec.key_slice]]
    if "script" in spec.flags:
        return list(argv[3 : 3 + validate_eval_numkeys(argv)])
    if spec.node_subcommands and len(argv) > 1 and argv[1].upper() in spec.node_subcommands:
        return []
    end = spec.last_key + (len(argv) if spec.last_key < 0 else 0) + 1
    names = list(argv[spec.first_key : end : spec.key_step]) if spec.first_key else []
    return [*names, *spec.more_keys(argv)] if spec.more_keys else names


def wait_ms(argv: Argv) -> int | None:
    """Return how long a request may block: 0 means forever, and None that it never blocks.

    Raises BadRequestError.
    """
    read = lookup(argv).wait_ms
    return read(argv) if read else None


def has_absolute_expiry(argv: Argv) -> bool:
    """Whether a validated write gives an expiry as Unix time, rather than as a TTL."""
    spec = argv.spec if type(argv) is Command else lookup(argv)
    if spec.name == "SESSION":
        spec = lookup(argv := unwrap_session(argv))
    is_absolute = spec.has_absolute_expiry
    return is_absolute is not None and is_absolute(argv)


# The Redis settings whose values are redacted. CONFIG SET refuses them here, but the refused
# request still contains the password.
_SECRET_SETTINGS: Final = frozenset((b"requirepass", b"masterauth", b"masteruser"))


def redact_secrets(argv: Argv) -> Argv:
    """A request with its passwords redacted, as other clients may see it."""
    if [arg.upper() for arg in argv[:2]] == [b"CONFIG", b"SET"]:
        pairs = pairwise(argv)
        hidden = (b"(redacted)" if name.lower() in _SECRET_SETTINGS else arg for name, arg in pairs)
        return [argv[0], *hidden]
    name = command_name(argv[0])
    if name == "HELLO":
        return _redact_hello(argv)
    # Hide all arguments of an unknown command, because it may be a mistyped AUTH.
    shown = 1 if name == _UNKNOWN else COMMANDS[name].visible_args or len(argv)
    return [*argv[:shown], *[b"(redacted)"] * (len(argv) - shown)]


def _redact_hello(argv: Argv) -> Argv:
    """Redact the user and password in a HELLO.

    An unknown option may be a mistyped AUTH, so it is redacted too, with all that follows it.
    """
    shown = [*argv]
    at = 2
    while at < len(argv):
        hidden = {b"SETNAME": 0, b"AUTH": 2}.get(argv[at].upper())
        end = len(argv) if hidden is None else min(at + 1 + hidden, len(argv))
        start = at if hidden is None else at + 1
        shown[start:end] = [b"(redacted)"] * (end - start)
        at = end if hidden else end + 1
    return shown


# ---- HELP --------------------------------------------------------------------------------------


def help_entries(wire_protocol: Literal["resp", "lines"]) -> dict[str, tuple[str, str]]:
    """Map the name of each command available in this wire protocol to its (usage, summary)."""
    other = "lines" if wire_protocol == "resp" else "resp"
    return {
        spec.name: spec.line_help if wire_protocol == "lines" else (spec.usage, spec.summary)
        for spec in TABLE
        if other not in spec.flags
    }


def matches_help_topic(name: str, topics: Collection[str]) -> bool:
    """Return whether one of HELP's upper-case topics names this command or its group.

    If a group has the name of a command, as with SET, the topic means the command. The group is
    then written ``@SET``, as in redis-cli.
    """
    groups = {arg.removeprefix("@") for arg in topics if arg not in COMMANDS}
    return name in topics or COMMANDS[name].group.upper() in groups
