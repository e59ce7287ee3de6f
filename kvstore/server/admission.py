"""Admission control: the only place that rejects or pauses a request. Any thread.

Nothing is recorded here, so a request can be checked repeatedly: on arrival, just before execution
(permissions and free memory may have changed), and at EXEC.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeGuard

from kvstore.commands import registry
from kvstore.commands.dispatch import check, check_words
from kvstore.data.keys import databases_of
from kvstore.errors import BadRequestError, KVError, NotYetKnownError
from kvstore.handlers import witness_commands
from kvstore.handlers.script_commands import NOT_IN_LINES
from kvstore.protocol.arguments import SubcommandError
from kvstore.protocol.command_spec import Command
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import Argv
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.state.function_libraries import find_function, split_shebang
from kvstore.state.store import LIBRARIES
from kvstore.version import PROGRAM, USERS_LEVEL

_NAMING_DATABASES: Final = frozenset({"COPY", "MOVE", "SWAPDB", "SESSION"})
# The flags of commands that are redirected once all keys have migrated to another store.
_ABOUT_KEYS: Final = frozenset({"read", "write", "script", "primary", "subscribes"})


def admit(client: Client, item: Item) -> Command | KVError:
    """Return the command's spec if the request may run now, or the error to reject it with."""
    found = allowed(client, item)
    if isinstance(found, KVError) or isinstance(item, KVError):
        return found
    return no_room(client, found, item) or found


def allowed(client: Client, item: Item) -> Command | KVError:
    """Like ``admit``, without the memory, disk, migration and cluster level checks."""
    if isinstance(item, KVError):
        return item
    try:
        command = check(item)
        if command.name in _NAMING_DATABASES:
            # An invalid number in the log would halt older members.
            for number in databases_of(registry.acting(item)):
                client.service.store.databases.check(number)
    except KVError as error:
        return error
    if "script" in command.flags and client.language == "lines":
        return BadRequestError(NOT_IN_LINES)
    if not client.may_all and (refusal := client.service.access.refusal(client, command, item)):
        return refusal
    if client.service.settings.witness and (
        refusal := witness_commands.refusal(client, command, item)
    ):
        return refusal
    if command.node_subcommands and item[1].upper() in command.node_subcommands:
        return command.of_node
    if registry.only_reads(command, item):
        return command.of_reading
    return command


def no_room(client: Client, command: Command, argv: Argv) -> KVError | None:
    """Return why a valid, authorized request can't run now: migration, cluster level, memory or disk."""
    service = client.service
    store = service.store
    if (moved_away := store.moved_away) and command.flags & _ABOUT_KEYS:
        return moved_away
    is_write = "write" in command.flags
    # A read that older members don't know can enter the log inside a transaction.
    if not (is_write or "script" in command.flags or command.level > 1):
        return None
    level = store.agreement.level
    if level < PROGRAM.level:
        needed = max(registry.required_level(argv), USERS_LEVEL if client.database else 1)
        if needed > level:
            return NotYetKnownError.at(level, needed)
    takes_writes = is_write and (service.node.is_leader or client.is_served)
    if takes_writes and (shortage := service.shortage()):
        acting = registry.lookup(registry.acting(argv))
        return None if "frees" in acting.flags else shortage
    return None


def has_wrong_arguments(item: Item | Argv) -> TypeGuard[Argv]:
    """Whether the command name and arity are valid, but an argument is not."""
    if isinstance(item, KVError):
        return False
    try:
        command = registry.lookup(item)
    except BadRequestError:
        return False
    try:
        check_words(command, item)
    except BadRequestError as error:
        return not isinstance(error, SubcommandError)
    return False


# ---- CLIENT PAUSE ----


def is_held_up(client: Client, item: Item, wait_s: float = 0.0) -> bool:
    """Whether CLIENT PAUSE holds the request. If so, wait up to ``wait_s`` before returning."""
    command = admit(client, item)
    if isinstance(command, KVError) or "unpaused" in command.flags:
        return False
    assert not isinstance(item, KVError)
    if command.name == "CLIENT" and item[1].upper() == b"UNPAUSE":
        return False
    asked: Iterable[tuple[Command, Argv]] = [(command, item)]
    if command.name == "EXEC" and client.queue:
        queued = client.queue.commands
        asked = ((q.command, q.argv) for q in queued if not isinstance(q, KVError))
    writes = any(_may_write(client.service, *each) for each in asked)
    return client.service.pause.holds_up(writes=writes, wait_s=wait_s)


def _may_write(service: Service, command: Command, argv: Argv) -> bool:
    if registry.has_write_subcommand(command, argv):
        return True
    if "script" not in command.flags or command.name.endswith("_RO"):
        return bool(command.flags & {"write", "primary"})
    if command.name == "FCALL":
        function = find_function(service.store.system_text(LIBRARIES) or b"", argv[1])
        return function is not None and b"no-writes" not in function.flags
    _, code, *_ = registry.acting(argv)
    if command.name == "EVALSHA":
        code = service.scripts.cache.get(code.lower()) or b""
    try:
        flags, _ = split_shebang(code)
    except BadRequestError:
        return False  # it can't run
    return flags is None or b"no-writes" not in flags


# ---- Permissions that change while a request is in flight ----


def refusal_since(client: Client, asked: Iterable[tuple[Command, Argv]]) -> KVError | None:
    """Check admitted commands again after an ACL change. Returns the first refusal, if any."""
    client.service.access.users_changed([client])
    if client.may_all:
        return None
    refusals = (client.service.access.refusal(client, *each) for each in asked)
    return next(filter(None, refusals), None)
