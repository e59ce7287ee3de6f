"""The one place that says no to a request, or: not yet. Any thread.

Nothing is noted here, so a request may be asked about as often as there is a reason to: when it has come, when its
turn has come (rights and room may have changed since), and at EXEC.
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
# What another store does if it has all keys.
_ABOUT_KEYS: Final = frozenset({"read", "write", "script", "primary", "subscribes"})


def admit(client: Client, item: Item) -> Command | KVError:
    """The row of a request that may be carried out now; else the reason why not."""
    found = allowed(client, item)
    if isinstance(found, KVError) or isinstance(item, KVError):
        return found
    return no_room(client, found, item) or found


def allowed(client: Client, item: Item) -> Command | KVError:
    """The same where there is room for all requests, and every member knows them."""
    if isinstance(item, KVError):
        return item
    try:
        command = check(item)
        if command.name in _NAMING_DATABASES:
            # Older members must not find a wrong number in the log: it would stop them.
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
    """Why a checked request of a user who may send it can't be done now."""
    service = client.service
    store = service.store
    if (moved_away := store.moved_away) and command.flags & _ABOUT_KEYS:
        return moved_away
    is_write = "write" in command.flags
    # A read that is newer than some members enters the log within a transaction.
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
    """Whether command and number of words are right, but an argument is wrong."""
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


# ---- CLIENT PAUSE, which says: not yet -----------------------------------------------------------


def is_held_up(client: Client, item: Item, wait_s: float = 0.0) -> bool:
    """Whether a request has to wait. If so, it has done that for up to ``wait_s``."""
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


# ---- Rights that change while a request is under way ---------------------------------------------


def refusal_since(client: Client, asked: Iterable[tuple[Command, Argv]]) -> KVError | None:
    """Users have changed since these were admitted: why this client may not do all of them any more."""
    client.service.access.users_changed([client])
    if client.may_all:
        return None
    refusals = (client.service.access.refusal(client, *each) for each in asked)
    return next(filter(None, refusals), None)
