"""Validates requests, and maps them to their command functions.

Commands on keys are declared with their functions: see
``kvstore/store/data/engine/command_declaration.py``. The others are about the
connection, the server or the cluster: ``kvstore/node/server_commands/`` has their functions.
"""

from collections.abc import Mapping
from typing import Final, Literal

from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol.arguments import printable, wrong_arity
from kvstore.protocol.batch_tag import TaggedArgv
from kvstore.protocol.command import Command
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX, SESSION_PREFIX_ARGS
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv
from kvstore.store.commands.key_stats import with_hit_counting
from kvstore.store.commands.registry import (
    COMMANDS,
    DECLARED,
    INTERNAL,
    INTERNAL_TABLE,
    SPECS_BY_NAME,
    TABLE,
    keys_of,
    lookup,
)
from kvstore.store.data import keys
from kvstore.store.data.engine.command_declaration import CommandFunction
from kvstore.version import PROGRAM
from raft.core.errors import NewerProgramNeededError

COMMAND_FUNCTIONS: Final[Mapping[str, CommandFunction]] = {
    row.name: with_hit_counting(row, function)
    for row, function in (*DECLARED, *keys.internal.declared)
}

# Maps a command's name to (arity, function). The function is None for commands such as SESSION and
# EXEC, which ``KeyValueStore`` implements directly.
HandlerTable = Mapping[bytes, tuple[int, CommandFunction | None]]


def _handler_table(*flags: str) -> dict[bytes, tuple[int, CommandFunction | None]]:
    return {
        spelling: (spec.arity, COMMAND_FUNCTIONS.get(spec.name))
        for spec in (*TABLE, *INTERNAL_TABLE)
        if spec.flags.intersection(flags)
        for spelling in (spec.name.encode(), spec.name.lower().encode())
    }


# The commands that a log entry of any level may hold. From BARE_READS_LEVEL on, it may hold reads too.
ENTRY_HANDLERS: Final = _handler_table("write")
# The commands that may be nested in another one, such as a transaction.
NESTED_HANDLERS: Final = _handler_table("read", "write")


def find_handler(argv: Argv, handlers: HandlerTable = NESTED_HANDLERS) -> CommandFunction | None:
    """Return the function that executes a request; None if the store executes the command itself.

    Raises BadRequestError for an unknown command or wrong arity.
    """
    try:
        arity, function = handlers[argv[0]]
    except KeyError:
        if (found := handlers.get(argv[0].upper())) is None:
            raise BadRequestError(f"unknown command '{printable(argv[0])}'") from None
        arity, function = found
    # This is the check of ``matches_arity``, inlined to save a function call.
    if len(argv) != arity if arity > 0 else len(argv) < -arity:
        raise wrong_arity(printable(argv[0]))
    return function


def parse_command(argv: Argv) -> Command:
    """Look up a request's command, and run every check that needs no state.

    Raises BadRequestError.
    """
    return argv if type(argv) is Command else validate_args(lookup(argv), argv)


def parse_commands(items: list[ParsedRequest]) -> list[ParsedRequest]:
    """Replace each valid request in ``items`` with its parsed Command.

    An invalid request stays as it is. It is rejected later, when its turn to execute comes.
    """
    for at, item in enumerate(items):
        if type(item) is list and len(item) == 1 and item[0] in _WITHOUT_ARGS:
            items[at] = _WITHOUT_ARGS[item[0]]
        elif type(item) is list or type(item) is TaggedArgv:
            try:
                items[at] = validate_args(lookup(item), item)
            except KVError:
                continue
    return items


def validate(argv: Argv) -> CommandSpec:
    """Like ``parse_command``, but returns only the spec."""
    return parse_command(argv).spec


def validate_args(spec: CommandSpec, argv: Argv) -> Command:
    """Like ``parse_command``, for a request whose spec is known and whose arity is right."""
    command = Command(argv)
    command.spec = spec
    command.options = None if spec.parse is None else spec.parse(argv)
    if spec.check is not None:
        spec.check(argv)
    command.keys = keys_of(spec, argv) if spec.key_slice is None else command[spec.key_slice]
    if type(argv) is TaggedArgv:
        command.tag = argv.tag
    if "write" in spec.flags:
        for key in command.keys:
            if len(key) > KEY_BYTES_MAX:
                raise TooLargeError(f"a key may have {KEY_BYTES_MAX} bytes at most")
        if spec.name == "SESSION" and argv[1].upper() == b"DO":
            command.options = inner = parse_command(argv[SESSION_PREFIX_ARGS:])
            if "write" not in inner.spec.flags:
                name = inner.spec.name.lower()
                raise BadRequestError(f"'{name}' is no write, and needs no session")
    return command


# A command that takes no arguments, such as MULTI or EXEC, is parsed once for all clients.
_WITHOUT_ARGS: Final = {
    name: parse_command([name]) for name, spec in SPECS_BY_NAME.items() if spec.arity == 1
}


def require_known_command(argv: Argv, error: KVError) -> None:
    """Raise NewerProgramNeededError if a command in the log failed because this node is too old.

    ``error`` is the error from applying the command. The primary validates every command before it
    proposes it. So if this node finds the command invalid, the primary must run a newer version,
    which has executed it. Continuing would make this node's state diverge.
    """
    if not isinstance(error, BadRequestError) or argv[0] in INTERNAL:
        return
    try:
        validate(argv)
    except TooLargeError:
        # This node knows the command, and merely has another size limit than the primary. That is
        # no reason to halt.
        pass
    except BadRequestError as mistake:
        raise NewerProgramNeededError(
            f"the log holds a command that version {PROGRAM.version} does not know ({mistake}): start "
            "the version that the primary runs"
        ) from None


def can_ack_before_apply(argv: Argv) -> bool:
    """Return whether a write's reply is always OK, so that it can be sent before it is applied."""
    spec = lookup(argv)
    return (
        spec.acks_before_apply(argv) if spec.acks_before_apply else "ack_before_apply" in spec.flags
    )


# ---- Simple commands, whose admission does not depend on their arguments -----------------------

COMMANDS_WITH_DATABASE_ARG: Final = frozenset({"COPY", "MOVE", "SWAPDB", "SESSION"})
SimpleKind = Literal["read", "write"]


def _simple_kind_of(spec: CommandSpec) -> SimpleKind | None:
    if spec.only_reads or spec.node_subcommands or spec.name in COMMANDS_WITH_DATABASE_ARG:
        return None
    if "write" in spec.flags:
        return "write"
    # A command that names a level is allowed only once all members support it. The fast path checks
    # that only for writes, so such reads must take the normal path.
    return "read" if spec.is_brief_read and spec.level == 1 else None


SIMPLE_KINDS: Final = {spec: _simple_kind_of(spec) for spec in TABLE}
_SESSION: Final = COMMANDS["SESSION"]


def simple_kind(item: ParsedRequest) -> SimpleKind | None:
    """Return "read" or "write" for a simple command, and None for any other.

    Simple commands share one admission check. So no command is simple that needs a check of its
    own, such as these:

    - A command that may block.
    - A command with an absolute expiry, such as EXPIREAT. The node may first have to write a log
      entry that relates Unix time to the cluster's internal clock.
    """
    if type(item) is not Command:
        return None
    command = item.options if item.spec is _SESSION and item.options else item
    spec = command.spec
    if spec.wait_ms and spec.wait_ms(command) is not None:
        return None
    if spec.has_absolute_expiry and spec.has_absolute_expiry(command):
        return None
    return SIMPLE_KINDS[spec]
