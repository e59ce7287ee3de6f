"""Admission control: decides whether a command may run now, or is rejected or paused. Any thread.

To add a reason to reject commands, add a ``node_condition(...)`` at the end of ``CONDITIONS``. It
then holds on every request path, because the fast paths are derived from the same list. The node
that receives a command checks it. A script's calls are checked by the node that runs the script,
and a rejected call undoes the script or its transaction, even under ``redis.pcall``.

These checks stand elsewhere:

- A script's calls have no client, so a plain ``Condition`` sees only the EVAL. The script worker
  has its own checks of the ACL, the cluster level and the memory, because Redis gives scripts other
  errors in another order (``kvstore/node/scripts/runner.py``).
- What a subscriber may send, and the redirect to the primary, depend on how the command would be
  executed. The executor decides both (``kvstore/node/execution/executor.py``).
- A limit on which all nodes must agree is checked when the entry is applied
  (``kvstore/store/state/store.py``, ``Keyspace.require_memory``).

Admission records nothing, so a command can be checked several times: on arrival, just before it
executes (permissions and free memory may have changed), and at EXEC. The exception is
``recheck_permissions``, whose refusal is final and goes into ACL LOG.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from functools import cache, partial, reduce
from itertools import repeat
from operator import attrgetter, call
from typing import Final, Literal, NamedTuple, TypeGuard

from kvstore.errors import BadRequestError, KVError, NotYetKnownError, StaleAdmissionError
from kvstore.node.client_state.batch_session import precedes_write
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import IN_EXEC
from kvstore.node.memory.consumer_reserve import is_acknowledgment
from kvstore.node.persistence.rewrites import SWAP_COMMANDS, is_swap
from kvstore.node.server_commands import witness_commands
from kvstore.node.server_commands.script_commands import SCRIPTS_NEED_RESP
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import SubcommandError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import (
    COMMANDS_WITH_DATABASE_ARG,
    SIMPLE_KINDS,
    parse_command,
    validate_args,
)
from kvstore.store.commands.handshake import Treatment, handshake_treatment
from kvstore.store.data.keys import databases_of
from kvstore.store.state.batch_sessions import ResumeError
from kvstore.store.state.function_libraries import find_function, split_shebang
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.version import PROGRAM

# A command whose spec has any of these flags uses keys or channels. After the data has been migrated
# to another cluster, such a command is redirected there.
DATA_FLAGS: Final = frozenset({"read", "write", "script", "publishes", "subscribes"})

_Check = Callable[[Client, CommandSpec, Argv], KVError | None]
_ClientTest = Callable[[Client], bool]


# ---- The conditions ----


class Condition(NamedTuple):
    """One reason to reject a command.

    ``check`` is the full test. ``node_passes`` and ``client_passes`` are optional quick tests: if
    one returns True, common commands skip ``check``.
    """

    applies_to: Callable[[CommandSpec], bool]
    # Returns the error for a command to which the condition applies, or None to let it pass.
    check: _Check
    # A quick test. True means that ``check`` can't fail in the node's current state.
    node_passes: Callable[[Service], bool] = lambda _: False
    # A quick test. True means that ``check`` can't fail for this client at the moment.
    client_passes: _ClientTest | None = None
    # Set if ``check_request`` tests the condition. Otherwise ``check_availability`` does, which
    # runs again at EXEC.
    is_about_request: bool = False
    check_script_call: Callable[[Service, Argv], KVError | None] | None = None


def node_condition(
    applies_to: Callable[[CommandSpec], bool],
    check: Callable[[Service, CommandSpec, Argv], KVError | None],
    node_passes: Callable[[Service], bool],
) -> Condition:
    """Return a condition whose check needs no client, and so covers the calls of scripts too.

    ``Condition`` explains the arguments. A check of keys needs ``lambda service: False`` as
    ``node_passes``, which costs each call of a script a round trip to the server process.
    ``tests/support/processes/refusing_server.py`` has an example.
    """

    def check_command(service: Service, argv: Argv) -> KVError | None:
        argv = registry.unwrap_session(argv)
        spec = registry.lookup(argv)
        if "write" in spec.flags and registry.only_reads(spec, argv):
            spec = spec.read_only_spec
        return check(service, spec, argv) if applies_to(spec) else None

    return Condition(
        lambda spec: spec.name == "SESSION" or applies_to(spec),
        lambda client, spec, argv: check_command(client.service, argv),
        node_passes,
        check_script_call=check_command,
    )


def _check_database_numbers(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    # Reject an invalid database number before it enters the log, because members that run an older
    # version would halt on such an entry.
    try:
        for number in databases_of(registry.unwrap_session(argv)):
            client.service.store.databases.check(number)
    except KVError as error:
        return without_traceback(error)
    return None


def _check_protocol(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    return BadRequestError(SCRIPTS_NEED_RESP) if client.wire_protocol == "lines" else None


def _check_acl(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    if client.is_unrestricted:
        return None
    return client.service.access.permission_error(client, spec, argv)


def _check_witness(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    if not client.service.settings.witness:
        return None
    return witness_commands.rejection(client, spec, argv)


def _check_script_evicted(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    """Return ResumeError if EVALSHA's script is missing, and may have been evicted.

    This applies only to a client that reconnects and retries by itself (ONCE HELLO). The error
    makes that client reconnect and send its scripts again.

    There is no error here unless the cache has evicted a script that was in use since the client
    connected. Without this error, a missing script gets the usual NOSCRIPT later.
    """
    if (mode := client.session_mode) is None:
        return None
    cache = client.service.scripts.cache
    if cache.evicted_used_at < mode.scripts_added_count or cache.get(argv[1].lower()) is not None:
        return None
    return ResumeError("a script that this connection has sent may have been evicted")


def _check_migrated(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    return client.service.machine.store.migrated_error


def _check_cluster_level(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    level = client.service.machine.store.cluster_level.level
    if level >= PROGRAM.level:
        return None
    needed = registry.required_cluster_level(argv)
    return NotYetKnownError.at(level, needed) if needed > level else None


def _check_swap_fits_disk(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    if not (is_swap(spec, argv) and _takes_writes_of(client)):
        return None
    return client.service.rewrite_error([(client.database, argv)])


def _check_write_rejection(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    """Reject a write that adds data while this node is out of memory or disk space.

    A job queue's workers must still be able to finish their jobs. So some extra space is reserved
    for them, and their writes pass if they fit into it.
    """
    service = client.service
    if not ((rejection := service.write_rejection()) and _takes_writes_of(client)):
        return None
    argv = registry.unwrap_session(argv)
    spec = registry.lookup(argv)
    reserve_bytes = service.reserve.left_bytes(client.reserve_claim)
    if "publishes" in spec.flags:
        # A message takes no memory once it is delivered, but it takes disk space in the log.
        rejection = service.write_rejection(needs_memory=False)
    elif not spec.may_add_data(argv):
        return None
    return None if spec.fits_reserve(argv, reserve_bytes) else rejection


def _takes_writes_of(client: Client) -> bool:
    """Whether this node accepts the client's writes, rather than redirect it to the primary."""
    return client.service.node.is_leader or client.is_served_by_any_node


def _is_write(spec: CommandSpec) -> bool:
    """Whether a command changes data.

    A read that goes through the Raft log also has the flag "write". The flag "logged" marks those
    reads.
    """
    return "write" in spec.flags and "logged" not in spec.flags


_request_condition: Final = partial(Condition, is_about_request=True)

# The client gets the error of the first condition that fails.
CONDITIONS: Final = (
    _request_condition(
        lambda spec: spec.name in COMMANDS_WITH_DATABASE_ARG, _check_database_numbers
    ),
    _request_condition(lambda spec: "script" in spec.flags, _check_protocol),
    _request_condition(lambda spec: True, _check_acl, client_passes=attrgetter("is_unrestricted")),
    _request_condition(
        lambda spec: True, _check_witness, lambda service: not service.settings.witness
    ),
    _request_condition(lambda spec: spec.name.startswith("EVALSHA"), _check_script_evicted),
    Condition(
        lambda spec: "write" in spec.flags,
        _check_migrated,
        # A migration to another store may complete at any moment. So once a migration has begun,
        # every write must go through ``_check_migrated``.
        lambda service: service.machine.store.migration is None,
    ),
    Condition(
        lambda spec: "write" not in spec.flags and not spec.flags.isdisjoint(DATA_FLAGS),
        _check_migrated,
        lambda service: service.machine.store.migrated_error is None,
    ),
    Condition(
        # Check that no member is too old to know the command. New read commands need this check
        # too, because a read inside a transaction may enter the log.
        lambda spec: bool(spec.flags & {"write", "script"} or spec.level > 1 or spec.level_of),
        _check_cluster_level,
        lambda service: service.machine.store.cluster_level.level >= registry.COMMANDS_LEVEL,
    ),
    Condition(lambda spec: _is_write(spec) and spec.name in SWAP_COMMANDS, _check_swap_fits_disk),
    Condition(_is_write, _check_write_rejection, lambda service: service.write_rejection() is None),
)
_REQUEST_CONDITIONS: Final = [each for each in CONDITIONS if each.is_about_request]
_AVAILABILITY_CONDITIONS: Final = [each for each in CONDITIONS if not each.is_about_request]


# ---- Full admission ----


def admit(client: Client, item: ParsedRequest) -> CommandSpec | KVError:
    """Return the command's spec if the request may run now, or the error to reject it with."""
    found = check_request(client, item)
    if isinstance(found, KVError) or isinstance(item, KVError):
        return found
    return check_availability(client, found, item) or found


def check_request(client: Client, item: ParsedRequest) -> CommandSpec | KVError:
    """Validate and authorize a command. Return its spec, or the error to reject it with.

    Unlike ``admit``, this does not check whether the node can run the command now. For example, it
    ignores a lack of memory or disk space. See ``check_availability``.
    """
    if isinstance(item, KVError):
        return item
    try:
        spec = parse_command(item).spec
    except KVError as error:
        return without_traceback(error)
    for check in _request_checks(spec):
        if refusal := check(client, spec, item):
            return refusal
    # Choose the variant of the spec that fits these arguments. For example, a write command whose
    # arguments change nothing gets ``read_only_spec``.
    if spec.node_subcommands and item[1].upper() in spec.node_subcommands:
        return spec.node_spec
    if "publishes" in spec.flags and client.service.store.cluster_level.level < spec.level:
        return spec.node_spec
    if "write" in spec.flags and not registry.only_reads(spec, item):
        return spec
    if client.session_mode is not None and precedes_write(item):
        return spec.logged_spec
    return spec.read_only_spec


def check_availability(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    """Return why a valid, authorized command can't run now, or None if it can.

    The data may have been migrated to another server, a member may be too old for the command, or
    this node may be out of memory or disk space.
    """
    for check in _availability_checks(spec):
        if refusal := check(client, spec, argv):
            return refusal
    return None


@cache  # There are only a few hundred specs.
def _request_checks(spec: CommandSpec) -> Sequence[_Check]:
    return [each.check for each in _REQUEST_CONDITIONS if each.applies_to(spec)]


@cache
def _availability_checks(spec: CommandSpec) -> Sequence[_Check]:
    return [each.check for each in _AVAILABILITY_CONDITIONS if each.applies_to(spec)]


def check_queued(client: Client, commands: Sequence[tuple[CommandSpec, Argv]]) -> KVError | None:
    """Return why the commands of a transaction can't run now, or None if they can.

    Each command must pass ``check_availability``. On a node that is out of memory or disk space, a
    client that has popped a job may still write a few bytes to finish it. That byte limit applies
    to the transaction as a whole.
    """
    for spec, argv in commands:
        if error := check_availability(client, spec, argv):
            return error
    service = client.service
    if not (_takes_writes_of(client) and (rejection := service.write_rejection())):
        return None
    argvs = [registry.unwrap_session(argv) for _, argv in commands]
    claim = client.reserve_claim
    if not claim.has_taken_job and is_acknowledgment(argvs):
        return rejection
    added = (argv for argv in argvs if registry.lookup(argv).may_add_data(argv))
    size_bytes = sum(len(arg) for argv in added for arg in argv)
    return rejection if size_bytes and size_bytes > service.reserve.left_bytes(claim) else None


_SCRIPT_CONDITIONS: Final = [each for each in CONDITIONS if each.check_script_call]


class ScriptAdmission(NamedTuple):
    """Checks the commands that scripts call against each ``node_condition``."""

    service: Service

    def is_needed(self) -> bool:
        return not all(each.node_passes(self.service) for each in _SCRIPT_CONDITIONS)

    def check(self, argv: Argv) -> KVError | None:
        for each in _SCRIPT_CONDITIONS:
            if each.check_script_call and (error := each.check_script_call(self.service, argv)):
                return error
        return None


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


# ---- Shortcuts, derived from the conditions ----


class Shortcut:
    """Says whether common commands may skip checks such as the ACL and the memory limit.

    They may while none of those checks could fail. ``simple_kind`` defines the common
    commands. Only the event loop uses this class.

    The two ``is_open_for_*`` functions run for every request. They are attributes rather than
    methods, for speed.
    """

    def __init__(self, service: Service, conditions: Sequence[Condition] = CONDITIONS) -> None:
        client_tests = [each.client_passes for each in conditions if each.client_passes]
        node_tests = {
            kind: [
                each.node_passes
                for each in conditions
                if not each.client_passes and any(map(each.applies_to, _simple_specs(kind)))
            ]
            for kind in ("read", "write")
        }
        # ``is_open_for_client(client)`` is True if no per-client check, such as an ACL check, could
        # reject a command from that client.
        self.is_open_for_client = reduce(_both, client_tests)
        # ``is_open_for_kind("read")`` is True if nothing in this node's state, such as a lack of
        # memory, could get a read rejected. Likewise for "write". The answer is cached until
        # ``self.expire()`` is called.
        self.is_open_for_kind = cache(lambda kind: _passes_all(node_tests[kind], service))

    def expire(self) -> None:
        """Forget the cached answers of ``is_open_for_kind``.

        The answers are valid for only one iteration of the event loop, so the loop must call this
        in each iteration that has asked for one.
        """
        self.is_open_for_kind.cache_clear()


def _both(first: _ClientTest, second: _ClientTest) -> _ClientTest:
    return lambda client: first(client) and second(client)


def _simple_specs(kind: str) -> Iterable[CommandSpec]:
    """Yield the commands that skip admission while the shortcut is open for ``kind``."""
    yield from (spec for spec, its_kind in SIMPLE_KINDS.items() if its_kind == kind)
    if kind == "write":  # A transaction of simple commands skips it too.
        yield from (registry.COMMANDS["MULTI"], registry.COMMANDS["EXEC"])


def _passes_all(tests: Iterable[Callable[[Service], bool]], service: Service) -> bool:
    return all(map(call, tests, repeat(service)))


_AVAILABILITY_TESTS: Final = [
    each.node_passes for each in _AVAILABILITY_CONDITIONS if each.check is not _check_swap_fits_disk
]


def is_fully_available(service: Service) -> bool:
    """Whether ``check_availability`` would now pass every command, so that it can be skipped.

    SWAPDB is the exception: it always needs its own check of the disk space.
    """
    return _passes_all(_AVAILABILITY_TESTS, service)


def _is_exempt_if_quick_tests_pass(spec: CommandSpec) -> bool:
    """Whether ``check_request`` has nothing to do for a command once the quick tests have passed."""
    has_variants = spec.only_reads or spec.node_subcommands or "publishes" in spec.flags
    return not has_variants and {*_request_checks(spec)} <= {
        each.check for each in _GENERAL_CONDITIONS
    }


# The conditions of ``check_request`` that apply to every command, such as the ACL.
_GENERAL_CONDITIONS: Final = [
    each for each in _REQUEST_CONDITIONS if all(map(each.applies_to, registry.TABLE))
]
_EXEMPT_SPECS: Final = frozenset(filter(_is_exempt_if_quick_tests_pass, registry.TABLE))


def find_exempt_specs(client: Client) -> Container[CommandSpec]:
    """Return the specs that ``check_request`` would now return for any valid use of their command.

    A pipeline asks once, and saves the check for most of its commands.
    """
    for each in _GENERAL_CONDITIONS:
        if not (
            (each.client_passes and each.client_passes(client)) or each.node_passes(client.service)
        ):
            return ()
    # In a batch session, a read's spec depends on the commands that follow it.
    return _EXEMPT_SPECS if client.session_mode is None else ()


# ---- CLIENT PAUSE ----


def paused_kind(client: Client, item: ParsedRequest) -> Literal["write", "read"] | None:
    """Return whether CLIENT PAUSE treats a request as a write or as a read.

    Returns None if the request is exempt from pauses, or will be rejected anyway.
    """
    spec = admit(client, item)
    if isinstance(spec, KVError) or spec.flags & {"unpaused", "no_auth"}:
        return None
    assert not isinstance(item, KVError)
    # CLIENT UNPAUSE and the commands that set up a connection are never paused. An operator must be
    # able to connect and end a pause, because even a restart does not end it.
    ends_pause = spec.name == "CLIENT" and item[1].upper() == b"UNPAUSE"
    if ends_pause or Treatment.UNPAUSED in handshake_treatment(item):
        return None
    commands: Iterable[tuple[CommandSpec, Argv]] = [(spec, item)]
    if spec.name == "EXEC" and client.queue:
        queued = client.queue.commands
        commands = ((q.command, q.argv) for q in queued if not isinstance(q, KVError))
    return "write" if any(_may_write(client.service, *each) for each in commands) else "read"


def is_paused(client: Client, item: ParsedRequest) -> bool:
    """Whether the command has to wait because of CLIENT PAUSE."""
    pause = client.service.pause
    if not (pause.is_active and (kind := paused_kind(client, item))):
        return False
    return pause.pauses_writes if kind == "write" else pause.pauses_all


def _may_write(service: Service, spec: CommandSpec, argv: Argv) -> bool:
    if registry.has_write_subcommand(spec, argv):
        return True
    if "script" not in spec.flags or spec.name.endswith("_RO"):
        return bool(spec.flags & {"write", "publishes"})
    if spec.name == "FCALL":
        function = find_function(service.store.system_value(LIBRARIES) or b"", argv[1])
        return function is not None and b"no-writes" not in function.flags
    _, code, *_ = registry.unwrap_session(argv)
    if spec.name == "EVALSHA":
        code = service.scripts.cache.get(code.lower()) or b""
    try:
        flags, _ = split_shebang(code)
    except BadRequestError:
        return False  # A script with an invalid shebang line can't run.
    return flags is None or b"no-writes" not in flags


# ---- Permissions that change while a request is in flight ----


def recheck_permissions(
    client: Client, commands: Iterable[tuple[CommandSpec, Argv]]
) -> KVError | None:
    """Check the permissions for commands again, because the ACL has changed since the first check.

    Returns the error for the first forbidden command, if any, and adds it to ACL LOG.
    """
    client.refresh_user()
    error = permission_error(client, commands)
    client.service.access.record_denial(client, error)
    return error


def permission_error(
    client: Client, commands: Iterable[tuple[CommandSpec, Argv]]
) -> KVError | None:
    """Return the error for the first of these commands that the client's user may not run, if any."""
    if client.is_unrestricted:
        return None
    refusals = (client.service.access.permission_error(client, *each) for each in commands)
    return next(filter(None, refusals), None)


def recheck_local_command(client: Client, argv: Argv) -> None:
    """Raise an error if an ACL change or CLIENT PAUSE now forbids this running command."""
    if error := recheck_permissions(client, [(registry.lookup(argv), argv)]):
        raise error
    if client.command_state is not IN_EXEC and is_paused(client, [*argv]):
        raise StaleAdmissionError
