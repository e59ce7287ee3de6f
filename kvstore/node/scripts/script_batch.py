"""``ScriptBatch``: the requests that the worker runs together, with their encoding and results.

The message format is in ``kvstore/node/scripts/worker_protocol.py``. ``kvstore/node/scripts/scheduler.py``
decides when a batch runs, and commits its writes.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError, OutOfMemoryError
from kvstore.node.access.users import NO_PERMISSIONS_USER, User
from kvstore.node.persistence.disk_budget import Disk
from kvstore.node.persistence.rewrites import rewrite_error
from kvstore.node.scripts.call_observer import CallReport, decode_call_report
from kvstore.node.scripts.early_barriers import EarlyBarrier
from kvstore.node.scripts.script_cache import sha_of
from kvstore.node.scripts.script_request import ScriptRequest, scripts_first
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv, EncodedReply, Reply, without_traceback
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import parse_command
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state.dry_run import DryRun, needs_dry_run
from kvstore.store.state.entry_payload import (
    Envelope,
    Write,
    inline_envelope,
    split_envelope,
    with_batch_tag,
)
from kvstore.store.state.local.slow_log import SlowLog
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import ReadVersion
from kvstore.version import LOGGED_MESSAGES_LEVEL

# The commands that name or include a script.
_WITH_CODE: Final = frozenset(("EVAL", "EVALSHA", "EVAL_RO", "EVALSHA_RO", "SCRIPT"))
# A script counts as a queue's consumer if it calls a pop or one of these commands. A consumer may
# also add data, for example to record a finished job. It gets higher memory and disk limits for
# that, so that a full node can be drained (see ``Ceilings``).
_REMOVING: Final = frozenset(("LREM", "ZREM"))


class Ceilings(NamedTuple):
    """The most memory and disk space that the data may take after a script. 0 means no limit.

    A *consumer* is a script that pops or removes elements, and any other script is a *producer*.
    Consumers have higher limits, so that a queue can still be drained when producers have filled
    the node.
    """

    producer_memory_bytes: int = 0
    consumer_memory_bytes: int = 0
    producer_disk_bytes: int = 0
    consumer_disk_bytes: int = 0


class StepReport(NamedTuple):
    """The worker's report on one script, command or transaction that it has run."""

    took_us: int
    writes_count: int
    allows_oom: bool


class FinishedStep(NamedTuple):
    """A script, command or transaction that the worker has run."""

    number: int  # its index in the batch
    commands: Sequence[Argv]  # as the client sent them
    writes: Sequence[Write]
    allows_oom: bool


class ScriptBatch:
    """Script requests that run together, and their results."""

    def __init__(
        self,
        requests: Sequence[ScriptRequest],
        read_version: ReadVersion,
        term: int,
        began_s: float,
    ) -> None:
        self.requests = requests
        # The requests that have not run, because the batch ended early, for example at its time or
        # size limit.
        self.remaining: Sequence[ScriptRequest] = ()
        self.began_s = began_s
        # Until the batch has run this many seconds, other clients' writes stay blocked and no slow
        # script is preempted. See rule 8 in ``kvstore/node/scripts/scheduler.py``.
        self.spared_s = 0.0
        self.has_reported_deletions = False
        self.read_version = read_version
        self.log_timestamp_ms = 0  # the timestamp of the last log entry when the batch started
        self.term = term  # the Raft term in which the batch started
        self.early_barrier: EarlyBarrier | None = None  # set if the scripts were expected to read
        self.has_conflict = False  # another write has changed the data while the scripts ran
        # The error for writes that add data, if the node was out of memory or disk space when the
        # batch started.
        self.rejection: KVError | None = None
        # If a script, command or transaction has exceeded a limit: its index in the batch, and the
        # error for its client.
        self.refusal: tuple[int, KVError] | None = None
        # For each request, a report on each script, command or transaction that it has run.
        self.step_reports: list[list[StepReport]] = []
        # Whether the batch saw expired keys, but logs no write, as during a pause. The current time
        # must then be logged. Otherwise a node with a slower clock could show those keys again.
        self.has_met_expired_keys = False
        self.replies: list[Sequence[Reply] | None] = []
        self.writes: list[list[Write]] = []  # one list of writes for each request
        # Below LOGGED_MESSAGES_LEVEL, the PUBLISH commands to broadcast after the commit, by
        # request. From that level on, they are among the writes.
        self.broadcasts: list[list[Argv]] = []
        self.calls = CallReport()  # the commands that the batch's scripts called

    def load_results(self, results: Sequence[Argv], level: int) -> None:
        """Validate and store the worker's results. Raises MALFORMED_MESSAGE_ERRORS.

        The worker is not trusted, because a script may have escaped the sandbox. ``level`` is the
        cluster level.
        """
        rest: Iterator[Argv] = iter(results)
        _, *ends = next(rest)
        if self.requests and not ends:
            raise ValueError
        self.requests, self.remaining = self.requests[: len(ends)], self.requests[len(ends) :]
        for request, end in zip(self.requests, ends, strict=True):
            replies = next(rest)
            numbers = map(int, end.split())
            steps = [*zip(numbers, numbers, numbers, strict=True)]
            is_whole = steps and len(replies) == sum(request.steps[: len(steps)])
            if not is_whole:
                raise ValueError
            self.replies.append([EncodedReply(reply) for reply in replies])
            writes: list[Write] = []
            messages: list[Argv] = []
            reports: list[StepReport] = []
            for took_us, count, allows_oom in steps:
                before = len(writes)
                for args in islice(rest, count):
                    envelope, command = _parse_write(args, request.user)
                    if "publishes" in command.spec.flags and level < LOGGED_MESSAGES_LEVEL:
                        messages.append(command)
                    else:
                        writes.append((envelope, command))
                reports.append(StepReport(took_us, len(writes) - before, bool(allows_oom)))
            self.step_reports.append(reports)
            self.writes.append(writes)
            self.broadcasts.append(messages)
        self.calls = decode_call_report([*rest])

    def abort_first_request(self) -> None:
        """End the batch before it runs, because a key that its first request watches has changed."""
        self.requests, self.remaining = self.requests[:1], self.requests[1:]
        self.replies, self.writes, self.broadcasts, self.step_reports = [None], [[]], [[]], [[]]

    def have_written(self) -> Iterator[bool]:
        """Yield one flag per request: True if it has changed data, or has a message for the log.

        A read that deletes an expired key does not count, although it appears in ``self.writes``.
        """
        return (any(_is_write(argv) for _, argv in writes) for writes in self.writes)

    def have_effects(self) -> Iterator[bool]:
        """Yield one flag per request: True if it has changed data or published a message."""
        return map(any, zip(self.have_written(), self.broadcasts, strict=True))

    def keep_expired_keys(self) -> None:
        """Cancel the deletion of expired keys, unless the scripts have also made other writes.

        During CLIENT PAUSE or a migration, scripts may read but the data must not change.
        """
        if any(self.writes) and not any(self.have_written()):
            self.writes, self.has_met_expired_keys = [[] for _ in self.writes], True

    def may_exceed(self, keys: Keyspace, ceilings: Ceilings) -> bool:
        """Whether the scripts' writes need ``check_ceilings``. The caller holds the store lock."""
        writes = [argv for each in self.writes for _, argv in each]
        return needs_dry_run(writes, min(filter(None, ceilings)) - keys.data_bytes)

    def check_ceilings(self, keys: Keyspace, ceilings: Ceilings) -> None:
        """Dry-run the scripts' writes, and set ``refusal`` if the data would grow too large.

        ``ceilings`` has the memory and disk limits. ``refusal`` names the first script, command or
        transaction that exceeds them. The store is not changed. The caller holds the store lock.
        """
        with DryRun(keys, self.read_version.now_ms) as dry_run:
            for step in self._finished_steps():
                memory_bytes, disk_bytes = _ceilings_of(step, ceilings)
                bytes_max = min(filter(None, (memory_bytes, disk_bytes)), default=0)
                # When the node accepted the request, it checked that it had room for the arguments.
                # So the data may grow beyond the limit by the size of those arguments. A node that
                # was already full (``rejection``) accepts scripts without that room, and allows
                # nothing extra.
                admitted = () if self.rejection else step.commands
                try:
                    dry_run.run(step.writes, bytes_max, admitted)
                except OutOfMemoryError as error:
                    disk_error = self.rejection if bytes_max == disk_bytes else None
                    self.refusal = step.number, disk_error or without_traceback(error)
                    return

    def check_rewrites(self, store: KeyValueStore, disk: Disk) -> None:
        """Check that the disk has room to save all keys that the scripts change.

        If not, set ``self.refusal`` to fail one of the batch's steps (its scripts, commands and
        transactions). The step that has made the most writes is chosen.
        """
        writes = ((envelope.database, argv) for each in self.writes for envelope, argv in each)
        if error := rewrite_error(store, disk, writes):
            step = max(self._finished_steps(), key=lambda each: len(each.writes))
            self.refusal = step.number, error

    def _finished_steps(self) -> Iterator[FinishedStep]:
        """Yield each script, command or transaction of the batch that has run, in order."""
        first = 0
        for request, report, writes in zip(
            self.requests, self.step_reports, self.writes, strict=True
        ):
            commands, rest = iter(request.commands), iter(writes)
            steps = zip(request.steps, report, strict=False)
            for number, (count, (_, writes_count, allows_oom)) in enumerate(steps, first):
                sent = [argv for _, argv in islice(commands, count)]
                yield FinishedStep(number, sent, [*islice(rest, writes_count)], allows_oom)
            first += len(request.steps)

    def record_step_times(self, slow_log: SlowLog) -> None:
        """Record the time of each script, command or transaction in the statistics and slow log.

        A transaction's time is attributed to its first script, or else to its first command.
        """
        times = slow_log.command_times
        # ``step_reports`` is empty if the batch was aborted, so ``zip`` can't be strict.
        for request, report in zip(self.requests, self.step_reports, strict=False):
            end = 0
            for step, (took_us, _, _) in enumerate(report):
                took_s = took_us / 1e6
                begin, end = end, end + request.steps[step]
                if not (commands := scripts_first(request.commands[begin:end])):
                    continue  # an empty transaction
                times.totals_s[commands[0][0]] += took_s
                times.counts[commands[0][0]] += 1
                times.update_mean(commands[0][0], took_s)
                if took_s >= slow_log.slower_than_s:
                    slow_log.record(took_s, commands, request.address, request.client_name)


def _ceilings_of(step: FinishedStep, ceilings: Ceilings) -> tuple[int, int]:
    """Return the memory and disk limits for this script or transaction. 0 means no limit."""
    specs = [(registry.lookup(argv), argv) for _, argv in step.writes]
    if not any(spec.may_add_data(argv) for spec, argv in specs):
        return 0, 0
    if any("takes" in spec.flags or spec.name in _REMOVING for spec, _ in specs):
        memory_bytes, disk_bytes = ceilings.consumer_memory_bytes, ceilings.consumer_disk_bytes
    else:
        memory_bytes, disk_bytes = ceilings.producer_memory_bytes, ceilings.producer_disk_bytes
    return 0 if step.allows_oom else memory_bytes, disk_bytes


def _is_write(argv: Argv) -> bool:
    spec = registry.lookup(argv)
    return "write" in spec.flags and not registry.only_reads(spec, argv)


def locate_step(requests: Sequence[ScriptRequest], number: int) -> tuple[int, int]:
    """Find the script, command or transaction that is at index ``number`` across all requests.

    Return the index of its request, and its index within that request.
    """
    for index, request in enumerate(requests):
        if number < len(request.steps):
            return index, number
        number -= len(request.steps)
    # The index is beyond the last request. The caller needs something to blame, so return the last
    # script, command or transaction.
    return len(requests) - 1, len(requests[-1].steps) - 1


class BatchEncoder:
    """Encodes requests for the worker, and collects the scripts and keys that they name."""

    def __init__(self, requests: Sequence[ScriptRequest]) -> None:
        # The code of each script that the requests name, by SHA-1. The value is None if no request
        # includes the code.
        self.scripts: dict[bytes, bytes | None] = {}
        self.eval_scripts: dict[bytes, bytes] = {}  # the code that came with EVAL, by SHA-1
        # the declared keys, by database
        self.keys: defaultdict[int, list[bytes]] = defaultdict(list)
        self._requests = requests
        self._commands = [
            [self._encode_command(*write) for write in request.commands] for request in requests
        ]
        for request in requests:
            self.scripts.update(request.codes)

    def _encode_command(self, envelope: Envelope, argv: Argv) -> Argv:
        spec = registry.lookup(argv)
        if keys := registry.keys_of(spec, argv):
            self.keys[envelope.database] += keys
        if spec.name in _WITH_CODE:
            argv, code = _rewrite_to_script_sha(spec.name, argv)
            if code is not None or argv[1] not in self.scripts:
                self.scripts[argv[1]] = code
            if code is not None and spec.name != "SCRIPT":
                self.eval_scripts[argv[1]] = code
        write = envelope, argv
        # Remove the tag that identifies the command for exactly-once retries. The worker does not
        # need it, because it is the scheduler that stores the replies for a retry.
        return inline_envelope(with_batch_tag(write, None) if envelope.batch_tag else write)

    def encode_rows(
        self, find_user: Callable[[str], User | None], *, has_blocked_clients: bool
    ) -> Iterator[Argv]:
        """Encode the requests for the script worker, with each user's current permissions.

        ``has_blocked_clients`` says whether this node has clients waiting in BLPOP or the like. The
        worker may have to interrupt a pipeline so that they are served. A forwarded request carries
        its own node's flag.
        """
        users = {
            name: find_user(name) for name in {request.user.name for request in self._requests}
        }
        for request, commands in zip(self._requests, self._commands, strict=True):
            user = users[request.user.name]
            request.user = user if user and _may_run_scripts(user, request) else NO_PERMISSIONS_USER
            head = [b"%d" % request.protocol, b" ".join([b"%d" % count for count in request.steps])]
            head += [
                request.user.stored_permissions.encode("utf-8", "surrogateescape"),
                b"%d" % request.touches,
            ]
            head.append(
                b"%d" % (request.has_blocked_clients if request.name else has_blocked_clients)
            )
            yield head
            yield from commands


def _may_run_scripts(user: User, request: ScriptRequest) -> bool:
    """Whether the ACL still lets the user run the request's EVALs, FCALLs and the like.

    The request's other commands are checked later, in the script worker.
    """
    return user.is_unrestricted or all(
        _may_run_script(user, argv, is_logged=request.is_logged) for _, argv in request.commands
    )


def _may_run_script(user: User, argv: Argv, *, is_logged: bool = False) -> bool:
    spec = registry.lookup(argv)
    if "script" not in spec.flags or user.denial(spec, argv) is None:
        return True
    # A secondary that forwards a request through the log may rewrite EVALSHA as EVAL, because the
    # primary may lack the script. So for such a request, permission for EVALSHA is enough to run
    # EVAL.
    was_by_sha = is_logged and spec.name in ("EVAL", "EVAL_RO")
    return was_by_sha and _may_run_script(user, _rewrite_to_script_sha(spec.name, argv)[0])


def _rewrite_to_script_sha(name: str, argv: Argv) -> tuple[Argv, bytes | None]:
    """Replace a script's source in the command by its SHA-1: EVAL becomes EVALSHA.

    Return the new command, and the source, or None if the command had no source.
    """
    if name == "SCRIPT":  # LOAD
        return [argv[0], sha_of(argv[2])], argv[2]
    if name in ("EVALSHA", "EVALSHA_RO"):
        return [argv[0], argv[1].lower(), *argv[2:]], None
    by_sha = b"EVALSHA" if name == "EVAL" else b"EVALSHA_RO"
    return [by_sha, sha_of(argv[1]), *argv[2:]], argv[1]


def _parse_write(args: Argv, user: User) -> tuple[Envelope, Command]:
    """Parse and validate a write command that the worker says a script has made.

    The worker is not trusted. Raises BadRequestError if scripts can't make such a write, or if this
    user may not.
    """
    envelope, argv = split_envelope(args)
    command = parse_command(argv)
    spec = command.spec
    is_allowed = spec.is_for_store and spec.group != "session"
    if not is_allowed or envelope.session_tag or envelope.batch_tag:
        raise BadRequestError(f"{spec.name} is not a write that a script can make")
    if not user.is_unrestricted and user.denial(spec, command) is not None:
        raise BadRequestError(f"{spec.name} is not permitted for this user")
    return envelope, command
