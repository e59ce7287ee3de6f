"""Executes script batches inside the script worker.

Commands use the same functions that every node applies, on a ``Keyspace`` with the keys that the
scripts have declared or fetched. So each script sees the writes of earlier ones, although none is
in the log yet. The writes go back to the server as commands (effects replication).

Rule 1: a command on keys goes into the log if it changed something here. Commands are
deterministic, so on the same state it does the same on every node, and takes the same revision.
Even a read goes into the log if it has deleted an expired key, or has met any other expiry that is
later than the last log entry. The script's time is then in the log before a client sees what has
expired, so that nothing can come back (guarantee G5 in the manual). A command that may concern the
element of a blocking pop is logged too (``kvstore/node/scripts/worker_popped_keys.py``).
Rule 2: a limit never leaves a *step* (a script, command or transaction) half done. If a step has
hit a limit and has also written, the batch ends with ``StepRefusedError``, even if the script
caught the error. The limits are the node's memory and disk space, Lua's memory and stack, the size
of a key, and the features that all members support.

A script's own errors are not covered by rule 2. As in Redis, they undo nothing.

A node that is out of memory or disk space refuses writes that add data. As in Redis, a script may
still add data after it has called a deletion or a pop. That does not hold for a script that has
called LMOVE or RPOPLPUSH (``_MOVES`` explains why).

The node's memory also has a hard *ceiling*, and the server checks that the writes fit under it
(``kvstore/store/state/dry_run.py``). The worker protects its own memory too: if a single step creates
more data than the ceiling, the batch ends with ``StepRefusedError``.

``kvstore/node/scripts/scheduler.py`` is the server's side. ``kvstore/node/scripts/worker_process.py`` starts
the process in which this module runs.
"""

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn

from kvstore.errors import (
    BadRequestError,
    KVError,
    NoSpaceError,
    NotYetKnownError,
    OutOfMemoryError,
    TooLargeError,
    request_memory_error,
)
from kvstore.node.access.users import NO_PERMISSIONS_USER, User, parse_stored_user
from kvstore.node.scripts import lua_sandbox
from kvstore.node.scripts.call_observer import CallRecorder
from kvstore.node.scripts.lua_sandbox import RegisteredFunction
from kvstore.node.scripts.preadmitted_commands import preadmitted_commands
from kvstore.node.scripts.script_request import SCRIPT_BATCH_S, NoScriptError
from kvstore.node.scripts.worker_protocol import ScriptBatchHeader
from kvstore.node.scripts.worker_store_cache import (
    DELETIONS_PER_REPORT,
    QueryServer,
    RemoteKeyAccess,
    WorkerState,
)
from kvstore.protocol.arguments import (
    SubcommandError,
    matches_arity,
    parse_database,
    printable,
)
from kvstore.protocol.command import Command
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.limits import SMALL_REQUEST_BYTES, compute_room_bytes
from kvstore.protocol.replies import OK, Argv, Reply, SimpleString
from kvstore.protocol.resp import ReplyParser, decode_error, encode_reply, error_text
from kvstore.protocol.subscription_kind import get_channel_kind
from kvstore.protocol.unsupported_commands import module_hint
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS, validate_args
from kvstore.store.commands.key_stats import accessed_keys
from kvstore.store.data.dump import RESTORE_COMMANDS, without_keydb_stamp
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.unique_timestamps import ASK_FOR_TIME, UniqueTimestamps
from kvstore.store.state.entry_payload import IN_DATABASE, inline_envelope, split_envelope
from kvstore.store.state.function_libraries import (
    FLAGS,
    Function,
    decode_libraries,
    encode_functions,
    library_body,
    split_shebang,
)
from kvstore.store.state.transactions import COMMANDS_BYTES_MAX, queued_commands_size_bound
from kvstore.version import COMMAND_REVISIONS_LEVEL, PROGRAM

# If Lua uses more memory than this before a script starts, its garbage is collected. If that frees
# too little, the compiled scripts are dropped too.
KEPT_BYTES_MAX: Final = lua_sandbox.MEMORY_BYTES_MAX // 4

# Once a batch of scripts has produced this many bytes of writes and replies, it starts no further
# script or command.
SCRIPT_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024

_NOT_DONE: Final = ". Nothing of it was done"

# The commands without keys that scripts may call. _CALLABLE adds the commands on keys.
_KEYLESS_COMMANDS: Final = frozenset(
    ("SELECT", "TIME", "PING", "ECHO", "PUBLISH", "SPUBLISH", "WAIT", "WAITAOF", "INFO", "PUBSUB")
)
_CALLABLE: Final = _KEYLESS_COMMANDS | {
    name
    for name, row in registry.COMMANDS.items()
    if name in COMMAND_FUNCTIONS and "noscript" not in row.flags
}

# The writes that can unblock a client, by command group or by name.
_BLOCKING_GROUPS: Final = frozenset(("list", "sorted-set", "geo", "stream"))
_ANY_TYPE_WRITES: Final = frozenset(("RENAME", "RENAMENX", *RESTORE_COMMANDS, "MRESTORE", "SORT"))
_ACROSS_DATABASES: Final = frozenset(("COPY", "MOVE", "SWAPDB"))
# When a node is out of memory or disk space, a script may still add data if it has deleted
# something first. A script that has called one of these commands may not, even after a deletion.
#
# The reason is BullMQ, whose script finishes one job and takes the next with one of these commands.
# Without this rule, BullMQ's workers would keep taking jobs on a full node, where the jobs' own
# writes would fail.
_MOVES: Final = frozenset(("LMOVE", "RPOPLPUSH"))
_DELETIONS: Final = frozenset(("DEL", "UNLINK"))


class StepRefusedError(Exception):
    """A script, command or transaction has hit a limit, so none of its writes may take effect.

    The results of all requests that ran in the same batch are discarded too. The server sends the
    error to the one client at fault, and runs the other requests again.
    """

    def __init__(self, step: int, error: str) -> None:
        self.step = step  # which of the batch's scripts, commands and transactions failed
        self.error = error  # the error message for the client


class Script(NamedTuple):
    """A compiled script or library function."""

    function: object
    flags: frozenset[bytes] | None  # from its shebang line; None if it has none


class _CallCondition(NamedTuple):
    """One reason to refuse a command that a script calls. ``_CALL_CONDITIONS`` lists them."""

    # Whether this check is needed for the current script. Called once, when the script starts.
    is_in_force: Callable[[ScriptRunner], bool]
    applies_to: Callable[[CommandSpec], bool]
    check: Callable[[ScriptRunner, CommandSpec, Argv], None]  # It raises KVError to refuse.


class ScriptRunner:
    """Runs script batches, one request after another."""

    def __init__(
        self, query_server: QueryServer, on_step: Callable[[int], None], redis_version: str
    ) -> None:
        """``on_step`` is called before each script, command or transaction in a batch.

        Its argument is that item's index in the batch.
        """
        self._send_query = query_server
        self._on_step = on_step
        self._sandbox = lua_sandbox.Sandbox(self._on_redis_call, self._on_acl_check, redis_version)
        self._codes: dict[bytes, bytes] = {}  # the scripts, by their SHA-1
        self._scripts: dict[bytes, Script] = {}  # the compiled scripts, by their SHA-1
        self._libraries = b""  # the encoded libraries that ``_functions`` was built from
        # By lower-case function name: its library's code, and its original name.
        self._functions: dict[bytes, tuple[bytes, bytes]] = {}
        # The functions of each loaded library, by its code.
        self._loaded: dict[bytes, Mapping[bytes, RegisteredFunction]] = {}
        self._context = ExecutionContext()
        self._context.is_in_script = True
        self._calls = CallRecorder()
        self._context.local.key_access = RemoteKeyAccess(self._query_server, self._calls)
        # The cluster level: the feature version that all members support.
        self._level = PROGRAM.level
        self._state = WorkerState(self._context, self._query_server)
        # While the node is out of memory or disk space, the error for writes that add data.
        # Otherwise "".
        self._write_rejection = ""
        self._times = UniqueTimestamps()
        # The microseconds that TIME returns to scripts always end in this decimal digit. Each
        # node's own TIME replies end in other digits, so a script never gets the same timestamp as
        # a client of any node.
        #
        # On a secondary, the value is ASK_FOR_TIME instead of a digit. The worker then asks the
        # server process for each timestamp.
        self._time_digit = 0
        self._clock_ahead_us = 0  # Unix time minus monotonic time
        # What TIME returns to the running script, or 0 until the script first calls it.
        self._time_us = 0
        self._sandbox.on_log = self._calls.record_log
        # The batch ends at the time ``_until_s``, or when its writes and replies have used up
        # ``_bytes_left``.
        self._until_s = 0.0
        self._bytes_left = 0
        # The batch's cache of the number of subscribers, by the kind and name of the channel.
        self._subscriber_counts: dict[tuple[bytes, bytes], int] = {}
        # The state of the running request and script.
        self._writes: list[Argv] = []
        # The last of ``_writes`` if it is a deletion that the next one may be joined to, or else [].
        self._last_deletion: list[bytes] = []
        # Whether any client is waiting in BLPOP or the like, on the node that sent the request.
        self._has_blocked_clients = False
        self._database = 0
        self._keyspace = self._state.databases[0]  # the keys of the selected database
        self._reads_only = False
        # Whether the running script's writes must be checked, because the node is out of memory or
        # disk space.
        self._is_checked = False
        # These two flags matter only while the node is out of memory or disk space. A script may
        # then add data only if it has deleted or popped something (``_has_deleted``), so that a
        # queue can be drained. The script must also not have called LMOVE or RPOPLPUSH
        # (``_has_moved``), which would start a new job on the full node. See _MOVES.
        self._has_deleted = self._has_moved = False
        # The error message if the running script, command or transaction has hit a limit. Otherwise
        # "".
        self._limit_error = ""
        # The error message if a command has tried to create too much data. Otherwise "".
        self._growth_error = ""
        # Whether the running script, or any script in the running transaction, has the flag
        # ``allow-oom``.
        self._allows_oom = False
        self._user, self._needs_admission = NO_PERMISSIONS_USER, False
        self._select_conditions()

    def run_batch(self, now_ms: int, batch: Sequence[Argv]) -> list[Argv]:
        """Run a batch of requests, and return the DONE message with their replies and writes.

        ``kvstore/node/scripts/worker_protocol.py`` has the formats. Raises StepRefusedError.
        """
        rest = iter(batch)
        header = ScriptBatchHeader.decode(next(rest))
        self._level, self._write_rejection = header.level, header.rejection
        self._time_digit, self._needs_admission = header.time_digit, header.needs_admission
        self._clock_ahead_us = header.unix_us - _monotonic_us()
        context = self._context
        context.now_ms, context.revision = now_ms, header.revision
        context.log_timestamp_ms, context.has_met_unlogged_expiry = header.log_timestamp_ms, False
        context.set_cluster_settings(header.level, header.clock_offset_ms)
        context.local.hits = context.local.misses = 0
        # SPOP must pick the same members in this worker as on the nodes that apply the log entry.
        # Its random seed depends on a count of recent SPOPs. Reset that count, because it may
        # include SPOPs that ran here but never reached the log.
        context.draws = 0, 0
        self._subscriber_counts.clear()
        self._calls.begin_batch(wants_argv=header.wants_argv)
        if header.forgets_scripts:
            self._scripts.clear()
            self._codes.clear()
        for sha, code in itertools.islice(rest, header.scripts_count):
            self._codes[sha] = code
        rows = [*itertools.islice(rest, header.rows_count)]
        if header.forgets_rows == b"ALL":
            self._state = WorkerState(context, self._query_server)
        else:
            self._state.discard_changes(rows)
        self._state.load_rows(rows)
        self._state.limit_growth(header.growth_bytes_max or None)
        self._growth_error = ""
        ends: list[bytes] = []
        results: list[Argv] = [()]  # the header is filled in last
        first = 0  # how many scripts, commands and transactions precede this request
        self._until_s, self._bytes_left = time.monotonic() + SCRIPT_BATCH_S, SCRIPT_BATCH_BYTES_MAX
        for number, (protocol, steps, permissions, touches, blocked) in enumerate(rest):
            self._calls.request_index, self._calls.touches = number, touches == b"1"
            self._user, self._has_blocked_clients = (
                _user_from_permissions(permissions),
                blocked == b"1",
            )
            counts = [*map(int, steps.split())]
            commands = [*itertools.islice(rest, sum(counts))]
            replies, reports = self._run_request(commands, counts, first, int(protocol))
            first += len(counts)
            results += (replies, *self._writes)
            ends.append(b" ".join(reports))
            if self._is_budget_spent(time.monotonic()):
                break  # the remaining requests go in the next batch
        results[0] = (b"DONE", *ends)
        results += self._calls.encode_rows(context.local.hits, context.local.misses)
        return results

    def _run_request(
        self, commands: Sequence[Argv], counts: Sequence[int], first: int, protocol: int
    ) -> tuple[Argv, Sequence[bytes]]:
        """Run the scripts, commands and transactions (the *steps*) of one request, in order.

        This may stop before the last step, for example if the batch has used up its time. Returns
        the replies, and a report for each step that ran. A report has the step's duration in
        microseconds, its number of writes, and 1 if one of its scripts has the flag ``allow-oom``.
        """
        self._context.next_revision = self._context.revision + 1
        self._writes = []
        rest = iter(commands)
        replies: list[bytes] = []
        reports: list[bytes] = []
        began_s = time.monotonic()
        for count in counts:
            step = [*itertools.islice(rest, count)]
            self._on_step(first + len(reports))
            written, self._limit_error, self._allows_oom = len(self._writes), "", False
            self._last_deletion = []
            for argv in step:
                reply = self._execute_client_command(argv, protocol)
                # If the command fetched all key names, as KEYS does, the server may be holding back
                # other clients' writes. Tell it that the command is done. (For a command inside a
                # script, the sandbox has already told it.)
                if self._sandbox.on_return is not None:
                    self._report_names()
                self._bytes_left -= len(reply)
                replies.append(reply)
            now_s = time.monotonic()
            if self._growth_error:
                raise StepRefusedError(first + len(reports), self._growth_error)
            if writes_count := len(self._writes) - written:
                if self._limit_error:
                    raise StepRefusedError(first + len(reports), self._limit_error)
                writes_bytes = queued_commands_size_bound(self._writes[written:])
                # The server would refuse these writes too, but only once they are in its memory.
                if writes_bytes > COMMANDS_BYTES_MAX:
                    error = TooLargeError(f"a script may write {COMMANDS_BYTES_MAX} bytes at most")
                    raise StepRefusedError(first + len(reports), error_text(error))
                if writes_bytes > SMALL_REQUEST_BYTES:
                    arguments_count = sum(map(len, self._writes[written:]))
                    ((_, room),) = self._query_server([[b"ROOM"]])
                    room_bytes = compute_room_bytes(int(room), arguments_count)
                    if writes_bytes > room_bytes:
                        refusal = request_memory_error("a script's writes", room_bytes)
                        raise StepRefusedError(first + len(reports), error_text(refusal))
                self._bytes_left -= writes_bytes
            reports.append(b"%d %d %d" % ((now_s - began_s) * 1e6, writes_count, self._allows_oom))
            # ASK_FOR_TIME means that this worker runs on a secondary. If a request writes there,
            # its results are discarded and the primary runs it from the start. So running the rest
            # of it here would be wasted.
            will_be_discarded = self._time_digit == ASK_FOR_TIME and self._writes
            if len(reports) == len(counts) or will_be_discarded or self._is_budget_spent(now_s):
                break
            if self._has_blocked_clients and _wrote_undeclared_blocked_key(
                step, self._writes[written:]
            ):
                # A client in BLPOP or the like may be waiting for a key that was just written.
                # Stop, so that this client is served before the rest of the pipeline runs.
                break
            began_s = now_s
        return replies, reports

    def _query_server(self, query: Sequence[Argv]) -> Sequence[Argv]:
        """Send a query from this worker process to the server process, and return the answer.

        The answer may list all key names, as for KEYS. The server may then hold other clients'
        writes back until the command is done, because a write could make the script start over. So
        arrange for ``_report_names`` to tell the server when the command returns.
        """
        answer = self._send_query(query)
        if answer[0][0] == b"NAMES":
            self._sandbox.on_return = self._report_names
        return answer

    def _report_names(self) -> None:
        """Tell the server that KEYS, or a similar command, is done with the list of key names.

        The server may have paused other clients' writes to keep that list valid, and can now resume
        them.
        """
        self._sandbox.on_return = None
        self._send_query([[b"PROGRESS", b"NAMES"]])

    def _is_budget_spent(self, now_s: float) -> bool:
        """Whether the batch has used up its time or size budget."""
        return now_s > self._until_s or self._bytes_left < 0

    def _execute_client_command(self, argv: Argv, protocol: int) -> bytes:
        """Execute one client command, which may be a script, and return its encoded reply."""
        (database, session_tag, _), argv = split_envelope(argv)
        self._select(database)
        name = argv[0].upper()
        try:
            if name == b"SCRIPT":
                self._get_script(argv[1])
                return encode_reply(argv[1])
            if name == b"FUNCTION":
                self._free_lua_memory()
                return encode_reply(self.describe_library(argv[-1]))
            if name in _EVALS:
                return self._evaluate(name, argv, protocol)
            spec = registry.lookup(argv)
            if session_tag is not None or spec.name == "SESSION":
                raise BadRequestError("SESSION can't stand beside a script in a transaction")
            _check_permissions(self._user, spec, argv)
            if "publishes" in spec.flags:
                return encode_reply(self._publish(argv))
            return encode_reply(self._execute_command(spec, argv), protocol)
        except KVError as error:
            self._note_limit(error)
            return encode_reply(error)
        finally:
            if name in _RUN_LUA and (text := self._sandbox.take_limit_error()):
                self._limit_error = text + _NOT_DONE

    def _note_limit(self, error: KVError) -> None:
        """Remember ``error`` if it is due to a size limit, or to a feature that a member lacks.

        Such an error must not leave a script or transaction half done. So if the script or
        transaction also writes, it is refused as a whole, even if it catches the error.
        """
        if isinstance(error, TooLargeError | NotYetKnownError):
            self._limit_error = error_text(error) + _NOT_DONE

    def _select(self, database: int) -> None:
        self._database, self._keyspace = database, self._state.databases[database]

    def describe_library(self, code: bytes) -> bytes:
        """Load a library and return the description of its functions."""
        return encode_functions(
            Function(name, [flag for flag in FLAGS if flag in each.flags], each.description)
            for name, each in self._sandbox.load_library(library_body(code)).items()
        )

    # ---- Scripts ----

    def _evaluate(self, name: bytes, argv: Argv, protocol: int) -> bytes:
        called, count = argv[1], int(argv[2])
        self._time_us = 0
        is_function = name.startswith(b"FCALL")
        self._free_lua_memory()
        if is_function:
            called, (function, flags) = self._get_function(called)
        else:
            function, flags = self._get_script(called)
        self._reads_only, self._is_checked = name.endswith(b"_RO"), bool(self._write_rejection)
        self._has_deleted = self._has_moved = False
        if flags is not None:
            self._apply_flags(flags)
        self._select_conditions()
        keys, arguments = argv[3 : 3 + count], argv[3 + count :]
        self._state.prefetcher.observe_reply(arguments)
        run = self._sandbox.run
        if self._allows_oom:
            with self._state.unlimited_growth():
                reply = run(function, called, keys, arguments, protocol, is_function=is_function)
        else:
            reply = run(function, called, keys, arguments, protocol, is_function=is_function)
        self._calls.end_script(reply)
        self._state.prefetcher.end_script()
        return reply

    def _apply_flags(self, flags: frozenset[bytes]) -> None:
        """Apply the flags of a script's shebang line. Raises KVError if it may not start."""
        if self._reads_only and b"no-writes" not in flags:
            raise BadRequestError("Can not execute a script with write flag using *_ro command.")
        self._reads_only = b"no-writes" in flags
        if b"allow-oom" in flags:
            self._allows_oom = True
            if self._is_checked and isinstance(self._rejection_error(), OutOfMemoryError):
                self._is_checked = False
        elif self._is_checked and not self._reads_only:
            self._refuse()

    def _free_lua_memory(self) -> None:
        """Free most of Lua's memory for the next script, as earlier ones may have filled it."""
        sandbox = self._sandbox
        if sandbox.memory_bytes > KEPT_BYTES_MAX:
            sandbox.collect_garbage()
            # If garbage collection has freed too little, drop the compiled scripts too. Otherwise
            # memory would stay near KEPT_BYTES_MAX, and the next script would trigger garbage
            # collection again.
            if sandbox.memory_bytes > KEPT_BYTES_MAX // 2:
                self._scripts.clear()
                self._loaded.clear()
                sandbox.collect_garbage()

    def _get_script(self, sha: bytes) -> Script:
        script = self._scripts.get(sha)
        if script is None:
            code = self._codes.get(sha)
            if code is None:
                raise NoScriptError("No matching script. Please use EVAL.")
            flags, code = split_shebang(code)
            script = self._scripts[sha] = Script(self._sandbox.compile(code), flags)
        return script

    def _get_function(self, name: bytes) -> tuple[bytes, Script]:
        """Return a function's registered name and its compiled form, loading its library if needed."""
        if self._libraries is not self._state.libraries:
            self._libraries = self._state.libraries
            libraries = decode_libraries(self._libraries)
            self._functions = {
                function.name.lower(): (library.code, function.name)
                for library in libraries
                for function in library.functions
            }
            codes = {library.code for library in libraries}
            self._loaded = {code: each for code, each in self._loaded.items() if code in codes}
        if name.lower() not in self._functions:
            raise BadRequestError("Function not found")
        code, name = self._functions[name.lower()]
        if code not in self._loaded:
            self._loaded[code] = self._sandbox.load_library(library_body(code))
        function = self._loaded[code][name]
        return name, Script(function.callback, function.flags)

    def _select_conditions(self) -> None:
        """Before a script starts, choose the checks for the commands that it will call.

        Also work out which commands need none of those checks, and so can take the fast path.
        """
        self._conditions = [each for each in _CALL_CONDITIONS if each.is_in_force(self)]
        checked = map(_applies_to_of, self._conditions)
        self._preadmitted = {} if self._needs_admission else preadmitted_commands(*checked)

    def _refuse_noscript(self, spec: CommandSpec, argv: Argv) -> None:
        raise BadRequestError("This Redis command is not allowed from script")

    def _refuse_write(self, spec: CommandSpec, argv: Argv) -> None:
        raise BadRequestError("Write commands are not allowed from read-only scripts.")

    def _check_level(self, spec: CommandSpec, argv: Argv) -> None:
        # Below LOGGED_MESSAGES_LEVEL, the server broadcasts a script's messages.
        if registry.required_cluster_level(argv) > self._level and "publishes" not in spec.flags:
            raise NotYetKnownError("not all members know this command yet")

    def _check_write(self, spec: CommandSpec, argv: Argv) -> None:
        """Check a script's write on a node that is out of memory or disk space.

        A command that may add data is allowed only if both of these hold:

        - The script has already deleted or popped something, as when it drains a queue.
        - The script has not called LMOVE or RPOPLPUSH (_MOVES explains why).

        A message needs no memory. On a full disk, it may only follow a deletion or a pop.
        """
        if "publishes" in spec.flags:
            is_draining = self._has_deleted or self._has_moved
            if not (is_draining or isinstance(self._rejection_error(), OutOfMemoryError)):
                self._refuse()
        elif spec.may_add_data(argv):
            if self._has_moved or not self._has_deleted:
                self._refuse()
        elif spec.name in _MOVES:
            self._has_moved = True
        elif not self._has_deleted:
            self._has_deleted = isinstance(self._rejection_error(), OutOfMemoryError | NoSpaceError)

    def _refuse(self) -> NoReturn:
        self._limit_error = self._write_rejection
        raise self._rejection_error()

    def _rejection_error(self) -> KVError:
        return decode_error(self._write_rejection)

    def _on_redis_call(self, argv: Argv) -> Reply:
        """Execute a command that a script calls. Raises KVError."""
        command = self._preadmitted.get(argv[0])
        if command is None:
            return self._admit_and_execute(argv)
        spec, keys = command.spec, argv[command.key_slice]
        for key in keys:
            if len(key) > KEY_BYTES_MAX:
                return self._admit_and_execute(argv)
        if not command.argc_min <= len(argv) <= command.argc_max or (
            not self._user.is_unrestricted and self._user.denial(spec, argv) is not None
        ):
            return self._admit_and_execute(argv)
        try:
            reply = self._execute_command(spec, argv)
        except KVError as error:
            # This fast path ran the command without validating its arguments. Validate them now, to
            # find out how to count the failure. As in Redis, INFO commandstats counts invalid
            # arguments under ``rejected_calls``, and other errors under ``failed_calls``.
            self._admit_or_record_refusal(argv)
            self._record_failure(spec, argv, error)
            raise
        # Show the reply to the prefetcher: a script that gets the id 7 may read ``job:7`` next.
        # Skip integers, the most common replies.
        if type(reply) is not int:
            self._state.observe_reply(self._database, spec.name, argv, reply)
        self._calls.record_call(spec.name, self._database, keys if command.touches else (), argv)
        return reply

    def _admit_and_execute(self, argv: Argv) -> Reply:
        """Execute a script's call after all checks. Raises KVError."""
        argv = self._admit_or_record_refusal(argv)
        spec = argv.spec
        execute = self._execute_keyless if spec.name in _KEYLESS_COMMANDS else self._execute_command
        try:
            reply = execute(spec, argv)
        except KVError as error:
            self._record_failure(spec, argv, error)
            raise
        self._state.observe_reply(self._database, spec.name, argv, reply)
        name = registry.full_command_name(argv) if spec.subcommands else spec.name
        self._calls.record_call(name, self._database, accessed_keys(spec, argv), argv)
        return reply

    def _record_failure(self, spec: CommandSpec, argv: Argv, error: KVError) -> None:
        """Record a call that passed the checks, ran, and failed."""
        self._note_limit(error)
        name = registry.full_command_name(argv)
        self._calls.record_error(name, error, was_refused=False)
        self._calls.record_call(name, self._database, accessed_keys(spec, argv), argv)

    def _admit_or_record_refusal(self, argv: Argv) -> Command:
        try:
            return self._admit(argv)
        except KVError as error:
            self._note_limit(error)
            self._calls.record_error(registry.full_command_name(argv), error, was_refused=True)
            raise

    def _admit(self, argv: Argv) -> Command:
        """Validate a command from ``redis.call``. Raises KVError if the script may not run it."""
        spec = registry.SPECS_BY_NAME.get(argv[0]) or registry.SPECS_BY_NAME.get(argv[0].upper())
        if spec is None or (spec.subcommands and not _has_subcommand(spec, argv[1:2])):
            text = f"Unknown Redis command called from script {module_hint(argv[0])}"
            raise BadRequestError(text.rstrip())
        if not matches_arity(spec.arity, argv):
            raise _arity_error()
        _check_permissions(self._user, spec, argv)
        for condition in self._conditions:
            if condition.applies_to(spec):
                condition.check(self, spec, argv)
        try:
            command = validate_args(spec, argv)
        except SubcommandError:
            raise _arity_error() from None
        if self._needs_admission:
            try:
                self._call_server(b"ADMIT", argv)
            except KVError as error:
                self._limit_error = error_text(error)
                raise
        return command

    def _on_acl_check(self, argv: Argv) -> Reply:
        """Return 1 if the user may run a command, else 0, for ``redis.acl_check_cmd``.

        As in Redis, the command's trailing arguments may be missing.
        """
        spec = registry.SPECS_BY_NAME.get(argv[0].upper())
        if spec is not None and (not spec.subcommands or _has_subcommand(spec, argv[1:2])):
            with suppress(BadRequestError, IndexError):  # too few arguments to find the keys
                return int(self._user.denial(spec, argv) is None)
        raise BadRequestError("Invalid command passed to redis.acl_check_cmd()")

    def _execute_keyless(self, spec: CommandSpec, argv: Argv) -> Reply:
        """Execute one of _KEYLESS_COMMANDS."""
        match spec.name:
            case "SELECT":
                self._select(self._state.databases.check(parse_database(argv[1])))
                return OK
            case "TIME":
                # As in newer versions of Redis, time stands still for a script.
                self._time_us = self._time_us or self._next_time_us()
                return [b"%d" % part for part in divmod(self._time_us, 1_000_000)]
            case "PING":
                return argv[1] if len(argv) > 1 else SimpleString("PONG")
            case "WAIT" | "WAITAOF":
                # No node has the script's writes yet, because they are logged only after it ends.
                return 0 if spec.name == "WAIT" else [0, 0]
            case "ECHO":
                return argv[1]
            case "INFO" | "PUBSUB":
                return self._call_server(b"CALL", argv)
        return self._publish(argv)

    def _publish(self, argv: Argv) -> Reply:
        """Record a PUBLISH or SPUBLISH among the writes, and return the number of subscribers."""
        self._writes.append(argv)
        channel = get_channel_kind(argv).value, argv[1]
        if channel not in self._subscriber_counts:
            ((_, count),) = self._query_server([[b"SUBSCRIBERS", *channel]])
            self._subscriber_counts[channel] = int(count)
        return self._subscriber_counts[channel]

    def _call_server(self, query: bytes, argv: Argv) -> Reply:
        """Send a script's command to the server process. Return the reply, or raise its error."""
        ((_, encoded),) = self._query_server([[query, *argv]])
        parser = ReplyParser()
        parser.feed(encoded)
        (reply,) = parser.take()
        if isinstance(reply, KVError):
            raise reply
        return reply

    def _next_time_us(self) -> int:
        """Return the microseconds for TIME. No other script gets the same value."""
        if self._time_digit == ASK_FOR_TIME:
            ((_, time_us),) = self._query_server([[b"TIME"]])
            return int(time_us)
        return self._times.next(self._clock_ahead_us + _monotonic_us(), self._time_digit)

    # ---- Commands on keys ----

    def _execute_command(self, spec: CommandSpec, argv: Argv) -> Reply:
        """Execute a command on keys, and record it as a write if it changed anything."""
        if spec.name in RESTORE_COMMANDS:
            argv = without_keydb_stamp(argv)
        context, popped = self._context, self._state.popped
        before, context.revision = context.revision, 0
        try:
            return COMMAND_FUNCTIONS[spec.name](self._keyspace, argv)
        except OutOfMemoryError as error:
            self._growth_error = error_text(error)
            raise
        finally:
            if not (context.revision or context.has_met_unlogged_expiry or popped.is_affected):
                context.revision = before
            else:
                context.has_met_unlogged_expiry = popped.is_affected = False
                if self._database:
                    argv = inline_envelope((IN_DATABASE[self._database], argv))
                if spec.name in _DELETIONS and context.revision:
                    self._record_deletion(argv, before)
                else:
                    self._writes.append(argv)
                    context.revision = context.revision or before
                if self._level >= COMMAND_REVISIONS_LEVEL:
                    context.next_revision = context.revision + 1

    def _record_deletion(self, argv: Argv, revision_before: int) -> None:
        """Record a DEL or UNLINK. Join it to the write before it, if that is the same command.

        The nodes apply one deletion of many keys much faster than many deletions. It takes only one
        revision there, so it must here too.
        """
        last, keys_at = self._last_deletion, 3 if self._database else 1
        is_same = last[:keys_at] == [*argv[:keys_at]] and self._writes[-1] is last
        if is_same and len(last) <= DELETIONS_PER_REPORT:
            last += argv[keys_at:]
            self._context.revision = revision_before
        else:
            self._last_deletion = [*argv]
            self._writes.append(self._last_deletion)


# The worker's own reasons to refuse a script's call, in the order in which ``ScriptRunner._admit``
# checks them. A reason that holds outside scripts too belongs in ``kvstore/node/execution/admission.py``.
_CALL_CONDITIONS: Final = (
    _CallCondition(
        lambda runner: True, lambda spec: spec.name not in _CALLABLE, ScriptRunner._refuse_noscript
    ),
    _CallCondition(
        lambda runner: runner._reads_only,
        lambda spec: "write" in spec.flags,
        ScriptRunner._refuse_write,
    ),
    # The node is out of memory or disk space (see ``Service.write_rejection``).
    _CallCondition(
        lambda runner: runner._is_checked,
        lambda spec: "write" in spec.flags,
        ScriptRunner._check_write,
    ),
    _CallCondition(
        lambda runner: runner._level < registry.COMMANDS_LEVEL,
        lambda spec: True,
        ScriptRunner._check_level,
    ),
)
_applies_to_of: Final = attrgetter("applies_to")


def _wrote_undeclared_blocked_key(step: Sequence[Argv], writes: Sequence[Argv]) -> bool:
    """Whether a script may have unblocked a client by writing a key that it did not declare.

    The script's pipeline must then pause, so that the blocked client is served before the next
    command. Declared keys need no check here. The server knows those before the script runs, and
    splits the pipeline in advance (``kvstore/node/feeds/blocking/wait_queues.py``).
    """
    written: set[tuple[int, bytes]] = set()
    for (database, _, _), argv in map(split_envelope, writes):
        spec = registry.lookup(argv)
        if spec.name in _ACROSS_DATABASES:
            return True
        if spec.group in _BLOCKING_GROUPS or spec.name in _ANY_TYPE_WRITES:
            written.update((database, key) for key in registry.keys_of(spec, argv))
    for (database, _, _), argv in map(split_envelope, step if written else ()):
        keys = registry.keys_of(registry.lookup(argv), argv)
        written.difference_update((database, key) for key in keys)
    return bool(written)


def _arity_error() -> BadRequestError:
    return BadRequestError("Wrong number of args calling Redis command from script")


def _monotonic_us() -> int:
    return time.monotonic_ns() // 1000


def _has_subcommand(spec: CommandSpec, args: Argv) -> bool:
    """Whether ``args`` is empty, or holds the name of a subcommand of ``spec``."""
    return all(printable(arg).upper() in spec.subcommands for arg in args)


@lru_cache(maxsize=100)
def _user_from_permissions(permissions: bytes) -> User:
    return parse_stored_user("", permissions.decode("utf-8", "surrogateescape"))


def _check_permissions(user: User, spec: CommandSpec, argv: Argv) -> None:
    """Raise the script's ACL error if the user may not run the command."""
    if not user.is_unrestricted and (denial := user.denial(spec, argv)) is not None:
        what = f"access a {denial.reason}"
        if denial.reason == "command":
            what = f"run the '{denial.object}' command"
        raise BadRequestError(f"ACL failure in script: No permissions to {what}")


_EVALS: Final = frozenset((b"EVALSHA", b"EVALSHA_RO", b"FCALL", b"FCALL_RO"))
_RUN_LUA: Final = _EVALS | {b"SCRIPT", b"FUNCTION"}
