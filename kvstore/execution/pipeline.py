"""Splits a client's pipeline into requests: the longest sequences that can execute together, in
order.

The event loop and the clients' threads both use this module, so they split at the same points. Each
request costs a round trip between nodes. Consecutive writes, scripts and transactions therefore
form one request, along with the short reads between them.

While other clients are active, a request also ends once it holds a *quantum* of work, which is a
few milliseconds of processor time (``kvstore/overload/fair_queue.py``). A transaction is never
split.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import islice
from typing import Final, NamedTuple, cast

from kvstore.client_state.client import Client
from kvstore.commands import registry
from kvstore.errors import KVError, TooLargeError
from kvstore.execution.admission import admit, check_request, is_fully_available
from kvstore.execution.multi import watch_error
from kvstore.execution.request import (
    MixedPipeline,
    PipelinedTransaction,
    PopAck,
    Request,
    RequestKind,
    TransactionPipeline,
    Watch,
)
from kvstore.execution.request_cost import command_cost_s, request_cost_s
from kvstore.persistence.rewrites import is_swap
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv
from kvstore.service.proposals import as_logged
from kvstore.state.transactions import CommandQueue
from kvstore.version import STEPS_LEVEL

# A longer pipeline is split into several proposals.
REQUEST_COMMANDS_MAX: Final = 1024
_ITEMS_MAX: Final = 3 * REQUEST_COMMANDS_MAX  # Each command may be wrapped in MULTI and EXEC.
PIPELINE_REQUEST_BYTES_MAX: Final = 4 * 1024 * 1024
# At most this many consecutive reads and short local commands share a request with writes. A longer
# sequence becomes a request of its own.
READS_BETWEEN_WRITES_MAX: Final = 10
# Ordinary commands between two scripts are sent to the script worker together with those scripts,
# but only up to this many. More become a separate request, because the store executes them faster.
COMMANDS_BETWEEN_SCRIPTS_MAX: Final = 50

_STORE_KINDS: Final[Sequence[RequestKind]] = ("write", "read", "script")
_READ_ONLY_KINDS: Final = ("read", "call")  # These change nothing and run no script.


def next_request(
    client: Client, items: Sequence[ParsedRequest], start: int, spec: CommandSpec
) -> tuple[Request | None, int]:
    """Return the request that begins at ``start``, and its end index.

    The request is None if the first command does not touch the store, and needs a handler instead.
    ``spec`` belongs to the first command, which is already admitted.
    """
    first = items[start]
    assert not isinstance(first, KVError)
    if may_block(spec, first):
        return Request(client, [first], "wait"), start + 1
    if not (spec.is_for_store or spec.name == "MULTI"):
        is_watch = spec.name == "WATCH" and watch_error(client, first) is None
        return Watch(client, first) if is_watch else None, start + 1
    if spec.name == "ONCE":
        return PopAck(client, [first], "write"), start + 1
    if len(items) == start + 1:  # A single command is the common case.
        request_kind = _grouping_traits_of(spec).kind
        return Request(client, [first], request_kind) if request_kind else None, start + 1
    pipeline = _RequestBuilder(client, items[start : start + _ITEMS_MAX], spec)
    request = pipeline.build(is_last=start + _ITEMS_MAX >= len(items))
    return request, start + (len(request.sent_commands()) if request else 1)


def may_block(spec: CommandSpec, argv: Argv) -> bool:
    """Whether an admitted command blocks when no element is available."""
    return "blocking" in spec.flags and registry.wait_ms(argv) is not None


def unfinished_multi_length(items: Sequence[ParsedRequest]) -> int:
    """Return how many trailing items belong to a MULTI whose EXEC has not arrived.

    Returns 0 if they exceed the size of one request.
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


class _GroupingTraits(NamedTuple):
    """The properties of a command or transaction that decide what it can be grouped with."""

    kind: RequestKind | None  # None means that it can't be grouped.
    is_long: bool  # It is a read that may be too slow to run between other commands.
    excludes_scripts: bool  # It can't share a request with scripts.


@cache  # There are only a few hundred specs.
def _grouping_traits_of(spec: CommandSpec) -> _GroupingTraits:
    flags, name = spec.flags, spec.name
    request_kind = next(
        (request_kind for request_kind in _STORE_KINDS if request_kind in flags),
        "call" if "in_batch" in flags else None,
    )
    # Treat DBSIZE as slow although it has the flag "fast". If it were grouped with scripts, it
    # would run in the script worker, which would have to fetch all key names to count them.
    is_slow = "fast" not in flags or name == "DBSIZE"
    # Commands that are grouped with scripts run in the script worker, which can't execute SESSION.
    # PUBLISH (flag "primary") is not grouped with scripts either, because its message would be sent
    # after those that later scripts publish.
    excludes_scripts = spec.group == "session" or "primary" in flags
    excludes_scripts |= is_slow and "logged" in flags
    return _GroupingTraits(request_kind, is_slow and request_kind == "read", excludes_scripts)


class _RequestBuilder:
    """Builds one request from the longest prefix of ``items`` that can execute together."""

    def __init__(self, client: Client, items: Sequence[ParsedRequest], first: CommandSpec) -> None:
        """``first`` is the spec of the first item."""
        self._client = client
        self._items = items
        is_available = is_fully_available(client.service)
        self._may_mix_kinds = _may_mix_kinds(client, is_available=is_available)
        self._check = check_request if is_available else admit
        self._may_inline_transactions = _may_inline_transactions(client)
        self._split_points = client.service.blocked_clients.pipeline_splitter(client.database)
        self._next_spec: CommandSpec | KVError = first
        self._count = 0  # The number of items consumed so far.
        # A node that is out of memory or disk space still allows a few writes to a client that has
        # popped a job, so that it can finish the job. Each such write must be counted against that
        # allowance before the next is checked, so each is a request of its own.
        uses_reserve = client.reserve_claim.writes_left and client.service.write_rejection()
        self._commands_left = 1 if uses_reserve else REQUEST_COMMANDS_MAX
        self._size_bytes = 0
        self._cost_s = 0.0
        self._quantum_s = client.service.fair_queue.quantum_for(client.flow)
        # The parts of the request so far. Each is a transaction, or the commands between two
        # transactions together with their kinds.
        self._segments: list[
            PipelinedTransaction | tuple[Sequence[Argv], Sequence[RequestKind]]
        ] = []
        # The commands since the last transaction.
        self._commands: list[Argv] = []
        self._kinds: list[RequestKind] = []
        # The kind that all consumed commands share. It is None if they differ, or are scripts.
        self._uniform_kind: RequestKind | None = None
        # How many of ``_commands`` are certain to be in the request: those up to the last write or
        # script. The reads after them may be left for the next request.
        self._included_count = 0
        self._has_long = False  # A slow read has been consumed.
        self._has_script = self._excludes_scripts = False
        self._since_script_count = 0  # The number of commands since the last script.

    def build(self, *, is_last: bool) -> Request | None:
        """Return the first request, or None for a transaction that must be queued command by command.

        ``is_last`` means that no input is known to follow these items.
        """
        while self._consume_next():
            if self._count < len(self._items):
                self._next_spec = self._check(self._client, self._items[self._count])
        is_end = is_last and self._count == len(self._items)
        if not (self._segments or self._included_count):
            # There is no write or script. Take the reads up to the first command that does not
            # touch the store, such as PING.
            self._included_count = (*self._kinds, "call").index("call")
        elif is_end and not self._has_long and "call" not in self._kinds[self._included_count :]:
            # Include trailing reads, which saves them a round trip.
            self._included_count = len(self._commands)
        self._close_segment()
        members = [
            each if isinstance(each, Request) else self._build_non_multi_request(*each)
            for each in self._segments
        ]
        if not members:
            return None
        request = TransactionPipeline(self._client, members) if len(members) > 1 else members[0]
        request.cost_s = self._cost_s
        return request

    def _build_non_multi_request(
        self, commands: Sequence[Argv], kinds: Sequence[RequestKind]
    ) -> Request:
        """Build the request for a sequence of commands outside of any transaction."""
        only_reads = self._uniform_kind == "read" or len(self._segments) == 1
        is_uniform = len({*kinds}) == 1 and (kinds[0] not in _READ_ONLY_KINDS or only_reads)
        return (
            Request(self._client, commands, kinds[0])
            if is_uniform
            else MixedPipeline(self._client, commands, kinds)
        )

    def _close_segment(self) -> None:
        """End the current sequence of commands, before a transaction or at the end."""
        if self._included_count:
            self._segments.append(
                (self._commands[: self._included_count], self._kinds[: self._included_count])
            )
        self._commands, self._kinds, self._included_count = [], [], 0

    def _consume_next(self) -> bool:
        """Add the next command or transaction to the request. Returns False if the request ends
        here.

        One reason to end is that the command could see an element which an earlier command has
        pushed for a blocked client. That client must get the element first.
        """
        is_full = self._commands_left <= 0 or self._size_bytes >= PIPELINE_REQUEST_BYTES_MAX
        if is_full or self._cost_s >= self._quantum_s or self._count == len(self._items):
            return False
        item, spec = self._items[self._count], self._next_spec
        if isinstance(item, KVError) or isinstance(spec, KVError):
            return False
        if spec.name == "MULTI":
            return self._consume_transaction()
        if self._count and is_swap(spec, item):
            # SWAPDB needs its own check for disk space, which may have been skipped for all but the
            # first command. So end this request, and let SWAPDB begin the next.
            return False
        traits = _grouping_traits_of(spec)
        if (
            traits.kind is None
            or spec.name == "ONCE"
            or may_block(spec, item)
            or not self._fits(traits, 1)
        ):
            return False
        if self._split_points.must_split_before(item):
            return False
        self._commands.append(item)
        self._kinds.append(traits.kind)
        size_bytes = sum(map(len, item))
        self._cost_s += command_cost_s(self._client, spec, item, size_bytes)
        self._record_consumed(traits, 1, size_bytes)
        self._count += 1
        if traits.kind not in _READ_ONLY_KINDS:
            self._included_count = len(self._commands)
        return True

    def _consume_transaction(self) -> bool:
        """Consume MULTI ... EXEC if it holds only store commands.

        Otherwise return False, and ``multi.py`` queues the commands one by one.
        """
        if not (self._may_inline_transactions and self._may_mix_kinds):
            return False
        client = self._client
        queue = CommandQueue(client.database, client.service.store.databases.check)
        argvs: list[Argv] = []
        is_long = excludes_scripts = is_cut = False
        for at in range(self._count + 1, len(self._items)):
            item = self._items[at]
            spec = self._check(client, item)
            if isinstance(item, KVError) or isinstance(spec, KVError):
                return False
            if spec.name == "EXEC":
                break
            if not spec.is_for_store or "immediate" in spec.flags:
                return False
            try:
                queue.add(spec, as_logged(item))
            except TooLargeError:
                return False
            argvs.append(item)
            traits = _grouping_traits_of(spec)
            is_long |= traits.is_long
            excludes_scripts |= traits.excludes_scripts
            # Call this for every command, even once ``is_cut`` is true, because it also records
            # which keys the commands push to.
            is_cut |= self._split_points.must_split_before(item)
        else:
            return False
        if not argvs:
            return False
        sent = cast("Sequence[Argv]", self._items[self._count : at + 1])
        transaction = PipelinedTransaction(client, queue.store_commands(), sent)
        if client.service.rewrite_error(transaction.commands_with_databases()):
            return False
        traits = _GroupingTraits(
            transaction.kind, is_long and transaction.kind == "read", excludes_scripts
        )
        if self._count and (is_cut or not self._fits(traits, len(argvs))):
            return False
        self._included_count = len(self._commands)
        self._close_segment()
        self._segments.append(transaction)
        self._cost_s += request_cost_s(transaction)
        self._record_consumed(traits, len(argvs), queue.size_bytes)
        self._count = at + 1
        return True

    def _fits(self, traits: _GroupingTraits, count: int) -> bool:
        """Whether ``count`` more commands can execute together with those consumed so far."""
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


def _may_mix_kinds(client: Client, *, is_available: bool) -> bool:
    """Whether reads, writes and scripts of this client may share one request.

    They may not if the client is READONLY, gets push messages or has tracking on. They also may not
    during CLIENT PAUSE, after a migration, or while a member is older than 0.6.0. Nor may they
    while the node is out of memory or disk space: an earlier command may free the space that a
    later one needs, so the later one must be checked after the earlier one has run.
    """
    service = client.service
    is_quiet = client.output_buffer is None and client.cache is None and not service.pause.is_active
    is_known = service.store.cluster_level.level >= STEPS_LEVEL
    accepts_writes = is_available or not (service.write_rejection() or service.store.migrated_error)
    return is_quiet and is_known and accepts_writes and not client.is_readonly


def _may_inline_transactions(client: Client) -> bool:
    """Whether a pipelined MULTI ... EXEC can become a request directly, without being queued first."""
    # Queuing is needed to check watched keys, and to report a nested MULTI. It is also needed at a
    # node that does not serve this client, which must redirect it at the first queued command.
    is_free = not client.watched.versions and client.queue is None
    is_here = client.service.node.is_leader or client.is_served_by_any_node
    return client.wire_protocol == "resp" and is_free and is_here
