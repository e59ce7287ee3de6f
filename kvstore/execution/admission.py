"""Admission control: rejects or pauses a request. Any thread.

The fast path and the calls of scripts have checks of their own, which must agree with these: see
docs/adr/0026.

Nothing is recorded here, so a request can be checked repeatedly: on arrival, just before execution
(permissions and free memory may have changed), and at EXEC. The exception is
``recheck_permissions``, whose refusal is final and goes into ACL LOG.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypeGuard

from kvstore.client_state.batch_session import precedes_write
from kvstore.client_state.client import Client
from kvstore.client_state.client_states import IN_EXEC
from kvstore.commands import registry
from kvstore.commands.dispatch import (
    COMMANDS_WITH_DATABASE_ARG,
    parse_command,
    validate_args,
)
from kvstore.commands.handshake import Treatment, handshake_treatment
from kvstore.data.keys import databases_of
from kvstore.errors import BadRequestError, KVError, NotYetKnownError, StaleAdmissionError
from kvstore.memory.consumer_reserve import is_acknowledgment
from kvstore.persistence.rewrites import is_swap
from kvstore.protocol.arguments import SubcommandError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.server_commands import witness_commands
from kvstore.server_commands.script_commands import SCRIPTS_NEED_RESP
from kvstore.service.service import Service
from kvstore.state.batch_sessions import ResumeError
from kvstore.state.function_libraries import find_function, split_shebang
from kvstore.state.system_keys import LIBRARIES
from kvstore.version import PROGRAM, USERS_LEVEL

# The flags of commands that are redirected once all keys have migrated to another store.
_REDIRECTED_FLAGS: Final = frozenset({"read", "write", "script", "primary", "subscribes"})


def admit(client: Client, item: ParsedRequest) -> CommandSpec | KVError:
    """Return the command's spec if the request may run now, or the error to reject it with."""
    found = check_request(client, item)
    if isinstance(found, KVError) or isinstance(item, KVError):
        return found
    return check_availability(client, found, item) or found


def check_request(client: Client, item: ParsedRequest) -> CommandSpec | KVError:
    """Like ``admit``, without the memory, disk, migration and cluster level checks."""
    if isinstance(item, KVError):
        return item
    try:
        spec = parse_command(item).spec
        if spec.name in COMMANDS_WITH_DATABASE_ARG:
            # An invalid number in the log would halt older members.
            for number in databases_of(registry.unwrap_session(item)):
                client.service.store.databases.check(number)
    except KVError as error:
        return without_traceback(error)
    if "script" in spec.flags and client.wire_protocol == "lines":
        return BadRequestError(SCRIPTS_NEED_RESP)
    if not client.is_unrestricted and (
        refusal := client.service.access.permission_error(client, spec, item)
    ):
        return refusal
    if client.service.settings.witness and (
        refusal := witness_commands.rejection(client, spec, item)
    ):
        return refusal
    if spec.node_subcommands and item[1].upper() in spec.node_subcommands:
        return spec.node_spec
    if "write" in spec.flags and not registry.only_reads(spec, item):
        return spec
    return spec.read_only_spec if client.session_mode is None else _in_session(client, spec, item)


def _in_session(client: Client, spec: CommandSpec, argv: Argv) -> CommandSpec | KVError:
    """The end of ``check_request`` for a read or a script in a batch session."""
    if spec.name.startswith("EVALSHA") and _may_have_evicted(client, argv[1]):
        return ResumeError("a script that this connection has sent may have been evicted")
    return spec.logged_spec if precedes_write(argv) else spec.read_only_spec


def check_availability(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    """Return why a valid, authorized request can't run now: migration, cluster level, memory or disk."""
    service = client.service
    store = service.store
    if (migrated_error := store.migrated_error) and spec.flags & _REDIRECTED_FLAGS:
        return migrated_error
    is_write = "write" in spec.flags
    # A read that older members don't know can enter the log inside a transaction.
    if not (is_write or "script" in spec.flags or spec.level > 1):
        return None
    level = store.cluster_level.level
    if level < PROGRAM.level:
        needed = max(registry.required_cluster_level(argv), USERS_LEVEL if client.database else 1)
        if needed > level:
            return NotYetKnownError.at(level, needed)
    takes_writes = (
        is_write
        and "logged" not in spec.flags
        and (service.node.is_leader or client.is_served_by_any_node)
    )
    swaps = takes_writes and is_swap(spec, argv)
    if swaps and (error := service.rewrite_error([(client.database, argv)])):
        return error
    if takes_writes and (rejection := service.write_rejection()):
        argv = registry.unwrap_session(argv)
        spec = registry.lookup(argv)
        reserve_bytes = service.reserve.left_bytes(client.reserve_claim)
        if spec.may_add_data(argv) and not spec.fits_reserve(argv, reserve_bytes):
            return rejection
    return None


def _may_have_evicted(client: Client, sha: bytes) -> bool:
    """Whether a session's client should reconnect, which makes it send its scripts again.

    That happens once at most while the cache turns over, so an unknown script still gets NOSCRIPT.
    """
    mode, cache = client.session_mode, client.service.scripts.cache
    if mode is None or cache.evicted_used_at < mode.scripts_added_count:
        return False
    return cache.get(sha.lower()) is None


def check_queued(client: Client, commands: Sequence[tuple[CommandSpec, Argv]]) -> KVError | None:
    """``check_availability`` for a transaction, which must fit into the consumer reserve as a whole."""
    for spec, argv in commands:
        if error := check_availability(client, spec, argv):
            return error
    service = client.service
    takes_writes = service.node.is_leader or client.is_served_by_any_node
    if not (takes_writes and (rejection := service.write_rejection())):
        return None
    argvs = [registry.unwrap_session(argv) for _, argv in commands]
    claim = client.reserve_claim
    if not claim.has_taken_job and is_acknowledgment(argvs):
        return rejection
    added = (argv for argv in argvs if registry.lookup(argv).may_add_data(argv))
    size_bytes = sum(len(arg) for argv in added for arg in argv)
    return rejection if size_bytes and size_bytes > service.reserve.left_bytes(claim) else None


def has_wrong_arguments(item: ParsedRequest | Argv) -> TypeGuard[Argv]:
    """Whether the command name and arity are valid, but an argument is not."""
    if isinstance(item, KVError):
        return False
    try:
        spec = registry.lookup(item)
    except BadRequestError:
        return False
    try:
        validate_args(spec, item)
    except BadRequestError as error:
        return not isinstance(error, SubcommandError)
    return False


# ---- CLIENT PAUSE ----


def paused_kind(client: Client, item: ParsedRequest) -> Literal["write", "read"] | None:
    """How CLIENT PAUSE treats a request; None if it is exempt, or will be rejected anyway."""
    spec = admit(client, item)
    if isinstance(spec, KVError) or spec.flags & {"unpaused", "no_auth"}:
        return None
    assert not isinstance(item, KVError)
    # A pause outlasts restarts, so an operator must be able to connect and end it.
    ends_pause = spec.name == "CLIENT" and item[1].upper() == b"UNPAUSE"
    if ends_pause or Treatment.UNPAUSED in handshake_treatment(item):
        return None
    commands: Iterable[tuple[CommandSpec, Argv]] = [(spec, item)]
    if spec.name == "EXEC" and client.queue:
        queued = client.queue.commands
        commands = ((q.command, q.argv) for q in queued if not isinstance(q, KVError))
    return "write" if any(_may_write(client.service, *each) for each in commands) else "read"


def is_paused(client: Client, item: ParsedRequest) -> bool:
    """Whether CLIENT PAUSE holds the request."""
    pause = client.service.pause
    if not (pause.is_active and (kind := paused_kind(client, item))):
        return False
    return pause.pauses_writes if kind == "write" else pause.pauses_all


def _may_write(service: Service, spec: CommandSpec, argv: Argv) -> bool:
    if registry.has_write_subcommand(spec, argv):
        return True
    if "script" not in spec.flags or spec.name.endswith("_RO"):
        return bool(spec.flags & {"write", "primary"})
    if spec.name == "FCALL":
        function = find_function(service.store.system_value(LIBRARIES) or b"", argv[1])
        return function is not None and b"no-writes" not in function.flags
    _, code, *_ = registry.unwrap_session(argv)
    if spec.name == "EVALSHA":
        code = service.scripts.cache.get(code.lower()) or b""
    try:
        flags, _ = split_shebang(code)
    except BadRequestError:
        return False  # it can't run
    return flags is None or b"no-writes" not in flags


# ---- Permissions that change while a request is in flight ----


def recheck_permissions(
    client: Client, commands: Iterable[tuple[CommandSpec, Argv]]
) -> KVError | None:
    """Check admitted commands again after an ACL change. Records and returns the first refusal."""
    client.refresh_user()
    error = permission_error(client, commands)
    client.service.access.record_denial(client, error)
    return error


def permission_error(
    client: Client, commands: Iterable[tuple[CommandSpec, Argv]]
) -> KVError | None:
    """The error for the first of these commands that the client's user may not run, if any."""
    if client.is_unrestricted:
        return None
    refusals = (client.service.access.permission_error(client, *each) for each in commands)
    return next(filter(None, refusals), None)


def recheck_local_command(client: Client, argv: Argv) -> None:
    """Raise the error for a running local command that would not be admitted now."""
    if error := recheck_permissions(client, [(registry.lookup(argv), argv)]):
        raise error
    if client.command_state is not IN_EXEC and is_paused(client, [*argv]):
        raise StaleAdmissionError
