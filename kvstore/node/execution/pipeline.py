"""Splits a client's pipeline into groups of consecutive commands that can execute together.

Such a group is a ``Request``. Each request costs a round trip between nodes, so requests are made
as long as possible. Consecutive writes, scripts and transactions form one request, along with the
short reads and the local commands between them. The event loop and the clients' threads both use
this module, so they split at the same points. docs/adr/0026 lists what can join.

While other clients are active, a request also ends once it holds a *quantum* of work, which is a
few milliseconds of processor time (``kvstore/node/overload/fair_queue.py``). A transaction is never
split.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any, Final, NamedTuple, cast

from kvstore.errors import KVError
from kvstore.node.client_state.client import Client
from kvstore.node.execution.admission import (
    admit,
    check_request,
    find_exempt_specs,
    is_fully_available,
)
from kvstore.node.execution.logged_reads import LoggedReadBudget
from kvstore.node.execution.multi import watch_error
from kvstore.node.execution.request import (
    MixedPipeline,
    PipelinedTransaction,
    PopAck,
    Request,
    RequestKind,
    SimpleTransactions,
    TransactionPipeline,
    Watch,
)
from kvstore.node.execution.request_cost import (
    ARGUMENT_S,
    COMMAND_S,
    SIMPLE_COMMAND_S,
    VISITED_BYTE_S,
    command_cost_s,
)
from kvstore.node.persistence.rewrites import can_rewrite_all, is_swap
from kvstore.node.server_commands.discovery_commands import guaranteed_copies
from kvstore.protocol.arguments import parse_database
from kvstore.protocol.command import Command
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import COMMANDS_WITH_DATABASE_ARG, simple_kind
from kvstore.store.state.transactions import COMMANDS_BYTES_MAX, queued_command_size_bound

# A longer pipeline is split into several proposals.
REQUEST_COMMANDS_MAX: Final = 1024
# How many pipelined commands to examine when building one request. The factor is 3 because MULTI
# and EXEC don't count toward REQUEST_COMMANDS_MAX, and may surround every command.
_ITEMS_MAX: Final = 3 * REQUEST_COMMANDS_MAX
PIPELINE_REQUEST_BYTES_MAX: Final = 4 * 1024 * 1024
# Pipelined writes execute as one request, even with up to this many reads or PINGs between two of
# them.
READS_BETWEEN_WRITES_MAX: Final = 50
# Ordinary commands between two scripts are sent to the script worker together with those scripts,
# but only up to this many. More become a separate request, because the store executes them faster.
COMMANDS_BETWEEN_SCRIPTS_MAX: Final = 50

_MULTI: Final = registry.COMMANDS["MULTI"]
_EXEC: Final = registry.COMMANDS["EXEC"]
_STORE_KINDS: Final[Sequence[RequestKind]] = ("write", "read", "script")
_READ_ONLY_KINDS: Final = ("read", "call", "watch")  # These change no key and run no script.
# Only this many commands keep their place in the order of arrival while they wait. A longer
# pipeline must not hold up other clients.
IMMINENT_COMMANDS_MAX: Final = 128
_IMMINENT_FLAGS: Final = frozenset(("read", "write", "script", "subscribes", "fast", "on_loop"))


def next_request(
    client: Client, items: Sequence[ParsedRequest], start: int, spec: CommandSpec
) -> tuple[Request | None, int]:
    """Group ``items[start]`` with the following commands that can execute together with it.

    ``spec`` is the spec of ``items[start]``, which must have passed ``admit``. Returns the group as
    a ``Request``, and the index after its last command. The request is None if the first command
    does not touch the store, and needs a handler instead, as PING does.
    """
    first = items[start]
    assert not isinstance(first, KVError)
    if may_block(spec, first):
        return Request(client, [first], "wait"), start + 1
    is_watch = spec.name == "WATCH" and watch_error(client, first) is None
    if not (spec.is_for_store or spec.name == "MULTI" or is_watch):
        return None, start + 1
    if spec.name == "ONCE":
        return PopAck(client, [first], "write"), start + 1
    request: Request | None = None
    if len(items) > start + 1:
        pipeline = _RequestBuilder(client, items[start : start + _ITEMS_MAX], spec)
        request = pipeline.build(is_last=start + _ITEMS_MAX >= len(items))
    elif kind := _grouping_traits_of(spec).kind:  # A single command is the common case.
        request = Request(client, [first], kind)
    if request is None:
        return Watch(client, first) if is_watch else None, start + 1
    return request, start + len(request.sent_commands())


def list_imminent_commands(
    client: Client, items: Sequence[ParsedRequest], start: int
) -> list[Command]:
    """Return those of ``items[start:]`` that will execute soon, because nothing slow is ahead."""
    commands: list[Command] = []
    for item in items:
        if type(item) is not Command or item.spec.flags.isdisjoint(_IMMINENT_FLAGS):
            break
        # Any number of subscription commands share one commit.
        if len(commands) >= IMMINENT_COMMANDS_MAX and "subscribes" not in item.spec.flags:
            return []
        commands.append(item)
        if may_block(item.spec, item):
            break
    return [] if client.service.pause.is_active else commands[start:]


def next_simple_request(client: Client, items: Sequence[Any]) -> Request | None:
    """Like ``next_request``, for commands that are simple (``simple_kind``), also in transactions.

    They need no admission of their own, and few of the rules for grouping can apply to them.
    Returns None if any other command or rule is involved.
    """
    service = client.service
    quantum_s = service.fair_queue.quantum_for(client.flow) if len(items) > 1 else 0.0
    means_s = service.machine.slow_log.command_times.means_s
    kinds: list[RequestKind] = []
    reads_count = 0  # The number of reads since the last write.
    cost_s = 0.0
    for item in items:
        if (kind := simple_kind(item)) is None:
            return None if kinds else _next_simple_transactions(client, items, quantum_s)
        if kind == "write":
            if reads_count > READS_BETWEEN_WRITES_MAX:
                break
            reads_count, executes_s = 0, means_s.get(item[0], 0.0)
        elif reads_count == READS_BETWEEN_WRITES_MAX < len(kinds):
            del kinds[-reads_count:]  # So many reads after a write begin the next request.
            break
        else:
            reads_count, executes_s = reads_count + 1, client.flow.read_s
        kinds.append(kind)
        cost_s += SIMPLE_COMMAND_S + ARGUMENT_S * len(item) + executes_s
        if cost_s >= quantum_s:
            break
    commands = items[: len(kinds)]
    if kinds.count(kinds[0]) == len(kinds):
        request = Request(client, commands, kinds[0])
    elif _may_mix_kinds(client, is_available=True) and _LONG_READS.isdisjoint(
        map(_spec_of, commands)
    ):
        request = MixedPipeline(client, commands, kinds)
    else:
        return None
    request.cost_s = cost_s
    return request


def _next_simple_transactions(
    client: Client, items: Sequence[Any], quantum_s: float
) -> Request | None:
    """Like ``next_simple_request``, for a pipeline that has only transactions that write."""
    means_s = client.service.machine.slow_log.command_times.means_s
    bodies: list[Sequence[Argv]] = []
    begin, writes, cost_s = 0, False, 0.0  # ``begin`` is the position of the latest MULTI.
    for at, item in enumerate(items):
        if type(item) is not Command or (item.spec is _MULTI) != (at == begin):
            return None
        if item.spec is _EXEC:
            # A single write needs no EXEC in the log, and reads need no log at all.
            if not writes or at - begin <= 2:
                return None
            bodies.append(items[begin + 1 : at])
            begin, writes = at + 1, False
            if cost_s >= quantum_s:
                break
        elif at > begin:
            if (kind := simple_kind(item)) is None:
                return None
            writes |= kind == "write"
            executes_s = client.flow.read_s if kind == "read" else means_s.get(item[0], 0.0)
            cost_s += 2 * SIMPLE_COMMAND_S + ARGUMENT_S * len(item) + executes_s
    may_inline = _may_inline_transactions(client) and _may_mix_kinds(client, is_available=True)
    if not (bodies and may_inline and can_rewrite_all(client.service.machine.disk.last)):
        return None
    request = SimpleTransactions(client, bodies, items[:begin])
    request.cost_s = cost_s
    return request


def may_block(spec: CommandSpec, argv: Argv) -> bool:
    """Whether a command blocks when no element is available. ``argv`` must be valid."""
    return "blocking" in spec.flags and registry.wait_ms(argv) is not None


def unfinished_multi_length(items: Sequence[ParsedRequest]) -> int:
    """Return how many commands at the end of ``items`` belong to a MULTI without an EXEC yet.

    The caller holds them back, to run the whole transaction as one request. Returns 0 if they are
    already too many or too large for one request.
    """
    size_bytes = 0
    for count, item in enumerate(islice(reversed(items), REQUEST_COMMANDS_MAX), 1):
        if isinstance(item, KVError) or item[0].upper() in (b"EXEC", b"DISCARD"):
            return 0
        size_bytes += sum(map(len, item))
        if size_bytes > PIPELINE_REQUEST_BYTES_MAX:
            return 0
        if item[0].upper() == b"MULTI":
            return count
    return 0


@dataclass(slots=True)
class _GroupingTraits:
    """The properties of a command or transaction that decide what it can be grouped with."""

    kind: RequestKind | None  # None if the command must execute alone.
    is_long: bool  # It is a read that may be too slow to run between other commands.
    excludes_scripts: bool  # It can't be in the same request as a script.


@cache  # There are only a few hundred specs.
def _grouping_traits_of(spec: CommandSpec) -> _GroupingTraits:
    flags = spec.flags
    kind = next((each for each in _STORE_KINDS if each in flags), None)
    is_slow = "fast" not in flags
    # The reads and writes that are grouped with a script run in the script worker. That can't execute
    # the SESSION commands, and would have to fetch all key names for a read such as DBSIZE.
    excludes_scripts = spec.group == "session" or (is_slow and "logged" in flags)
    is_read = kind == "read" or "logged" in flags
    excludes_scripts |= is_read and not (spec.first_key or spec.more_keys)
    return _GroupingTraits(kind, is_slow and kind == "read", excludes_scripts)


_WATCH_TRAITS: Final = _GroupingTraits("watch", is_long=False, excludes_scripts=True)
_LONG_READS: Final = frozenset(spec for spec in registry.TABLE if _grouping_traits_of(spec).is_long)
_MAY_WRITE: Final = frozenset(
    (_EXEC, *(spec for spec in registry.TABLE if spec.flags & {"write", "script"}))
)
_spec_of: Final = attrgetter("spec")


class _Run(NamedTuple):
    """Consecutive commands outside MULTI that run in one database."""

    commands: Sequence[Argv]
    kinds: Sequence[RequestKind]
    database: int


class _RequestBuilder:
    """Builds a ``Request`` from as many of a pipeline's first commands as can run together."""

    def __init__(self, client: Client, items: Sequence[ParsedRequest], first: CommandSpec) -> None:
        """``items`` are the pipelined commands, and ``first`` is the spec of ``items[0]``."""
        self._client = client
        self._items = items
        is_available = is_fully_available(client.service)
        self._may_mix_kinds = _may_mix_kinds(client, is_available=is_available)
        self._check = check_request if is_available else admit
        self._exempt = find_exempt_specs(client) if is_available else ()
        self._may_inline_transactions = _may_inline_transactions(client)
        self._is_disk_tight = not can_rewrite_all(client.service.machine.disk.last)
        self._database = client.database  # That of the next command, after any SELECT so far.
        self._split_points = client.service.blocked_clients.pipeline_splitter(client.database)
        self._read_budget = LoggedReadBudget(client.service.machine)
        self._is_watching = False  # A WATCH has been consumed, and its EXEC or UNWATCH has not.
        self._first_spec = first
        self._count = 0  # The number of items consumed so far.
        # A node that is out of memory or disk space still allows a few writes from a client that
        # has popped a job, so that the client can finish the job. Each write must be counted
        # against that allowance before the next is checked. So in that case the request that is
        # built here gets only one command or transaction.
        uses_reserve = client.reserve_claim.writes_left and client.service.write_rejection()
        self._commands_left = 1 if uses_reserve else REQUEST_COMMANDS_MAX
        self._size_bytes = 0
        self._cost_s = 0.0
        self._quantum_s = client.service.fair_queue.quantum_for(client.flow)
        # What the request holds so far, in order.
        self._segments: list[PipelinedTransaction | _Run] = []
        # The latest commands outside MULTI, which are not in ``_segments`` yet, with their kinds.
        self._commands: list[Argv] = []
        self._kinds: list[RequestKind] = []
        # For each database in which ``_commands`` run: where it begins there, and its number.
        self._databases = [(0, client.database)]
        # "read" if all commands so far are reads, "write" if all are writes, and so on. None for a
        # mixture, and for scripts.
        self._uniform_kind: RequestKind | None = None
        # The length of ``_commands`` up to and including its last write or script. That many
        # commands are certain to go into the request that is being built. The reads after them may
        # be left for the next request.
        self._included_count = 0
        self._has_long = False  # The commands so far include a read that may be slow.
        self._has_script = self._excludes_scripts = False
        self._since_script_count = 0  # The number of commands since the last script.

    def build(self, *, is_last: bool) -> Request | None:
        """Combine as many of the pipeline's next commands as possible into one request.

        Returns None if they begin with a transaction that must be queued command by command.
        ``is_last`` means that the pipeline ends with these commands, as far as we know.
        """
        spec: CommandSpec | None = self._first_spec
        while spec and self._consume(spec) and self._has_room():
            spec = self._admit(self._items[self._count])
        is_end = is_last and self._count == len(self._items)
        if not (self._segments or self._included_count):
            # There is no write or script, so the request consists of the leading reads. It ends
            # before the first command that does not touch the store (kind "call"), such as PING.
            self._included_count = len([*takewhile("read".__eq__, self._kinds)])
        elif is_end and not self._has_long and {*self._kinds[self._included_count :]} == {"read"}:
            # The pipeline ends with reads. Run them together with the writes, which saves a
            # separate read barrier.
            self._included_count = len(self._commands)
        left_count = len(self._commands) - self._included_count
        self._close_segment()
        members = [
            each if isinstance(each, Request) else self._build_non_multi_request(*each)
            for each in self._segments
        ]
        if not members:
            return None
        request = members[0]
        if len(members) > 1:
            sent = cast("Sequence[Argv]", self._items[: self._count - left_count])
            request = TransactionPipeline(self._client, members, sent)
        request.cost_s, request.size_bytes = self._cost_s, self._size_bytes
        return request

    def _build_non_multi_request(
        self, commands: Sequence[Argv], kinds: Sequence[RequestKind], database: int
    ) -> Request:
        """Build the request for a sequence of commands outside of any transaction."""
        only_reads = self._uniform_kind == "read" or len(self._segments) == 1
        is_uniform = len({*kinds}) == 1 and (kinds[0] not in _READ_ONLY_KINDS or only_reads)
        return (
            Request(self._client, commands, kinds[0], database)
            if is_uniform
            else MixedPipeline(self._client, commands, kinds, database)
        )

    def _close_segment(self) -> None:
        """Move the current run of commands outside MULTI to ``_segments``, and start a new run."""
        ends = [begin for begin, _ in self._databases[1:]] + [self._included_count]
        for (begin, database), end in zip(self._databases, ends, strict=True):
            if begin < (end := min(end, self._included_count)):
                run = _Run(self._commands[begin:end], self._kinds[begin:end], database)
                self._segments.append(run)
        self._commands, self._kinds, self._included_count = [], [], 0
        self._databases = [(0, self._database)]

    def _has_room(self) -> bool:
        """Whether the pipeline has another command, and the request is not full yet."""
        return (
            self._count < len(self._items)
            and self._commands_left > 0
            and self._size_bytes < PIPELINE_REQUEST_BYTES_MAX
            and self._cost_s < self._quantum_s
        )

    def _admit(self, item: ParsedRequest) -> CommandSpec | None:
        """Return the command's spec, or None if the command is to be rejected."""
        if type(item) is Command and item.spec in self._exempt:
            return item.spec
        spec = self._check(self._client, item)
        return None if isinstance(spec, KVError) else spec

    def _consume(self, spec: CommandSpec) -> bool:
        """Add the pipeline's next command or transaction to the group that executes together.

        Return False if it can't be added. For example, LLEN can't join an LPUSH while another
        client is blocked on that list. The blocked client must get the element before LLEN runs.
        """
        if spec.name == "MULTI":
            return self._consume_transaction()
        item = self._items[self._count]
        assert not isinstance(item, KVError)
        if self._count and is_swap(spec, item):
            # SWAPDB needs its own check for disk space, which is part of ``admit``. But ``_check``
            # may skip that part, so only the first command is certain to have passed it. End the
            # request here, and let SWAPDB begin the next.
            return False
        if not spec.is_for_store:
            return self._consume_local_command(spec, item)
        traits, size_bytes = _grouping_traits_of(spec), queued_command_size_bound(item)
        assert traits.kind is not None
        # After WATCH, a write of the client itself would make its transaction fail.
        is_too_early = self._is_watching and traits.kind != "read" and "logged" not in spec.flags
        if is_too_early or spec.name == "ONCE" or may_block(spec, item):
            return False
        cost_s = command_cost_s(self._client, spec, item, size_bytes)
        if traits.is_long and not self._has_long:
            visited_bytes = self._read_budget.try_charge(self._database, spec, item)
            if visited_bytes is not None:
                traits = replace(traits, is_long=False)
                cost_s += VISITED_BYTE_S * visited_bytes
        if not self._fits(traits, 1) or self._split_points.must_split_before(item):
            return False
        self._cost_s += cost_s
        self._append(item, traits, size_bytes)
        if traits.kind != "read":
            self._read_budget.writes.append((self._database, item))
            # A WATCH must not be included without the rest of its transaction.
            self._included_count = (
                self._included_count if self._is_watching else len(self._commands)
            )
        return True

    def _consume_local_command(self, spec: CommandSpec, item: Argv) -> bool:
        """Add a command that does not touch the store, if it can be answered after later writes."""
        client = self._client
        if not (self._segments or self._included_count or self._is_write_near()):
            return False  # Without a write, the reads around this command share their barrier.
        if spec.name == "WATCH":
            # If its transaction follows in this request, no other client's write can come between.
            may_inline = self._may_inline_transactions and self._may_mix_kinds
            if not (may_inline and self._fits(_WATCH_TRAITS, 1)) or watch_error(client, item):
                return False
            self._is_watching = True
            self._append(item, _WATCH_TRAITS, 0)
            return True
        # SCRIPT EXISTS would see the script of a later EVAL.
        traits = _GroupingTraits("call", is_long=False, excludes_scripts=spec.group == "scripting")
        if not (_can_answer_later(client, spec, item) and self._fits(traits, 1)):
            return False
        if "selects" in spec.flags and not self._select(item):
            return False
        self._is_watching &= spec.name != "UNWATCH"
        self._cost_s += COMMAND_S
        self._append(item, traits, 0)
        return True

    def _is_write_near(self) -> bool:
        near = self._items[self._count : self._count + READS_BETWEEN_WRITES_MAX + 1]
        return any(type(item) is Command and item.spec in _MAY_WRITE for item in near)

    def _select(self, select: Argv) -> bool:
        """Let the commands after ``select`` run in its database. Return False if they can't."""
        service = self._client.service
        try:
            database = service.store.databases.check(parse_database(select[1]))
        except KVError:
            return False
        if database == self._database:
            return True
        if service.blocked_clients.count and self._may_have_fed():
            return False
        self._split_points = service.blocked_clients.pipeline_splitter(database)
        self._database = database
        self._databases.append((len(self._commands) + 1, database))
        return True

    def _may_have_fed(self) -> bool:
        """Whether the commands so far may have pushed for a client that is blocked in any database."""
        if self._split_points.may_have_fed or self._has_script:
            return True
        consumed = cast("Sequence[Argv]", self._items[: self._count])
        return any(registry.lookup(argv).name in COMMANDS_WITH_DATABASE_ARG for argv in consumed)

    def _append(self, item: Argv, traits: _GroupingTraits, size_bytes: int) -> None:
        assert traits.kind is not None
        self._commands.append(item)
        self._kinds.append(traits.kind)
        self._record_consumed(traits, 1, size_bytes)
        self._count += 1

    def _consume_transaction(self) -> bool:
        """Add a whole MULTI ... EXEC to the request, if it has only reads, writes and scripts.

        Otherwise return False, and ``multi.py`` queues the commands one by one.
        """
        if not (self._may_inline_transactions and self._may_mix_kinds):
            return False
        client = self._client
        items: Sequence[Any] = self._items  # ``Any``, because ``_admit`` lets no error pass.
        specs: list[CommandSpec] = []
        is_long = excludes_scripts = is_cut = False
        cost_s, size_bytes = 0.0, 0
        for at in range(self._count + 1, len(items)):
            if (spec := self._admit(item := items[at])) is None:
                return False
            if spec.name == "EXEC":
                break
            if not spec.is_for_store or "immediate" in spec.flags:
                return False
            specs.append(spec)
            size_bytes += (item_bytes := queued_command_size_bound(item))
            cost_s += command_cost_s(client, spec, item, item_bytes)
            traits = _grouping_traits_of(spec)
            is_long |= traits.is_long
            excludes_scripts |= traits.excludes_scripts
            if traits.kind != "read":
                self._read_budget.writes.append((self._database, item))
            # Call ``must_split_before`` for every command, even after it has returned True. It also
            # records which keys are pushed to.
            is_cut |= self._split_points.must_split_before(item)
        else:
            return False
        if not specs or size_bytes > COMMANDS_BYTES_MAX:
            return False
        transaction = PipelinedTransaction(
            client, specs, items[self._count : at + 1], self._database
        )
        if self._is_disk_tight and client.service.rewrite_error(
            transaction.commands_with_databases()
        ):
            return False
        traits = _GroupingTraits(
            transaction.kind, is_long and transaction.kind == "read", excludes_scripts
        )
        if self._count and (is_cut or not self._fits(traits, len(specs))):
            return False
        if self._commands:
            self._included_count = len(self._commands)
            self._close_segment()
        self._segments.append(transaction)
        self._is_watching = False
        self._cost_s += cost_s
        self._record_consumed(traits, len(specs), size_bytes)
        self._count = at + 1
        return True

    def _fits(self, traits: _GroupingTraits, count: int) -> bool:
        """Whether the next ``count`` commands can execute together with those taken so far."""
        if traits.kind == self._uniform_kind or not self._count:
            return True
        between = len(self._commands) - self._included_count
        if traits.kind in _READ_ONLY_KINDS:
            between += count
        if (
            self._has_long
            or traits.is_long
            or between > READS_BETWEEN_WRITES_MAX
            or not self._may_mix_kinds
        ):
            return False
        beside = (
            self._since_script_count
            if traits.kind == "script"
            else self._since_script_count + count
        )
        is_near = beside <= COMMANDS_BETWEEN_SCRIPTS_MAX and not (
            self._excludes_scripts or traits.excludes_scripts
        )
        return is_near or not (self._has_script or traits.kind == "script")

    def _record_consumed(self, traits: _GroupingTraits, count: int, size_bytes: int) -> None:
        if not self._count and traits.kind != "script":
            self._uniform_kind = traits.kind
        elif traits.kind != self._uniform_kind:
            self._uniform_kind = None
        self._commands_left -= count
        self._size_bytes += size_bytes
        self._has_long |= traits.is_long
        self._excludes_scripts |= traits.excludes_scripts
        if traits.kind == "script":
            self._has_script, self._since_script_count = True, 0
        else:
            self._since_script_count += count


def _can_answer_later(client: Client, spec: CommandSpec, argv: Argv) -> bool:
    """Whether a local command may execute after the writes that follow it in its pipeline."""
    if "awaits_copies" not in spec.flags:
        return spec.runs_in_batch(argv)
    # The command does not block if the commit itself makes enough copies.
    service = client.service
    is_async = service.settings.replication == "async"
    copies_count = 0 if is_async else guaranteed_copies(service.node.membership)
    return len(argv[1]) == 1 and argv[1].isdigit() and int(argv[1]) <= copies_count


def _may_mix_kinds(client: Client, *, is_available: bool) -> bool:
    """Whether this client's pipelined reads, writes and scripts may be grouped with each other.

    The answer is no in these cases:

    - The client is READONLY, gets push messages, or has tracking on.
    - CLIENT PAUSE is active, or the data has been migrated away.
    - The node is out of memory or disk space. An earlier command may free the space that a later
      one needs, so the later one must be checked after the earlier one has run.
    """
    service = client.service
    is_quiet = client.output_buffer is None and client.cache is None and not service.pause.is_active
    accepts_writes = is_available or not (service.write_rejection() or service.store.migrated_error)
    return is_quiet and accepts_writes and not client.is_readonly


def _may_inline_transactions(client: Client) -> bool:
    """Whether a pipelined MULTI ... EXEC can become a request directly, without being queued first."""
    # The commands must be queued if the client watches keys, or already has a MULTI open. They must
    # also be queued if the client has to be redirected to the primary, because the redirect is sent
    # when a command is queued.
    is_free = not client.watched.versions and client.queue is None
    is_here = client.service.node.is_leader or client.is_served_by_any_node
    return client.wire_protocol == "resp" and is_free and is_here
