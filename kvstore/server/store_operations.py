"""The store operations that both request paths share: write, read, script and blocking command.

Each has two halves. The first submits the work with a callback, to the log, the primary, the script
worker or the wait queues. The second (``finish_*``) turns the outcome into results. The event loop
runs the second half in the callback, for many clients at once (``batch.py``). A client thread
sleeps between the halves and runs the second itself (``retrying_runner.py``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from operator import attrgetter
from typing import Final

from kvstore.data.engine.execution_context import ExpiredKeysError
from kvstore.errors import KVError, OutOfMemoryError
from kvstore.feeds.blocking.blocked_clients import BlockedClient
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import FastPathGets, FastPathSets
from kvstore.protocol.replies import OK, Argv
from kvstore.scripts.script_request import OnDone, Outcome, ScriptRequest, StepFailedError
from kvstore.server.admission import admit
from kvstore.server.request import Request, Watch
from kvstore.service.service import Service
from kvstore.state.entry_payload import Write
from kvstore.state.state_machine import needs_new_admission, write_results
from kvstore.state.store import KeyValueStore, Result
from raft.core.errors import RaftError
from raft.requests.pending import PendingRequest

# Batched reads hold the store lock for about this long before yielding it.
READS_S_MAX: Final = 0.05
STORE_WAIT_S: Final = 0.05  # the longest that the event loop waits for the store lock
FAST_GET_S_MAX: Final = 0.001  # an upper bound for a fast-path GET, which therefore needs no timing
LOOKUP_KEYS_MAX: Final = 4096  # keys per bulk lookup: about 2 ms
_size_of: Final = attrgetter("size")
_acl_revision_of: Final = attrgetter("acl_revision")

# ---- Writes --------------------------------------------------------------------------------------


def propose_writes(
    service: Service,
    requests: list[Request],
    on_done: Callable[[PendingRequest], None],
    *,
    ack_before_apply: bool,
) -> None:
    """Propose the requests together, sorting the list into log order. Raises like ``propose_later``."""
    writes: list[Write] = []
    sets: list[FastPathSets] = []
    tagged_sets: list[tuple[BatchTag, FastPathSets]] = []
    for request in requests:
        if type(request.argvs) is not FastPathSets:
            writes += request.log_commands()
        elif request.tags and (tag := request.tags[0]):
            tagged_sets.append((tag, request.argvs))
        else:
            sets.append(request.argvs)
    if tagged_sets or (sets and writes):
        requests.sort(key=lambda each: bool(each.tags) if type(each.argvs) is FastPathSets else 2)
    service.proposer.propose_later(
        *(writes, on_done),
        sets=sets,
        tagged_sets=tagged_sets,
        ack_before_apply=ack_before_apply,
        acl_revision=min(map(_acl_revision_of, requests)),
    )


def assign_write_results(requests: Sequence[Request], pending: PendingRequest) -> Sequence[Request]:
    """Give each request its results. Returns those that ran: the others must be admitted again."""
    results = write_results(pending, sum(map(_size_of, requests)))
    are_sets = results[0][0] is OK and results.count(results[0]) == len(results)
    done, begin = [], 0
    for request in requests:
        found = results[begin : begin + request.size]
        begin += request.size
        if are_sets and type(request.argvs) is FastPathSets:
            request.results, request.is_fast_path = found, True
            done.append(request)
        elif not needs_new_admission(found):
            request.set_results(found)
            done.append(request)
    return done


# ---- Reads ---------------------------------------------------------------------------------------


class ReadRetryReason(Enum):
    """Why ``execute_reads`` read nothing."""

    STORE_BUSY = auto()  # the store lock was not available in time
    OUTDATED = auto()  # another node may have led since the barrier
    STALE_ADMISSION = auto()  # users have changed, or a pause has begun, since admission
    KEY_EXPIRED = auto()  # a key seems expired, which only the log can confirm


def execute_reads(
    service: Service,
    requests: Sequence[Request],
    *,
    now_ms: int,
    barrier: PendingRequest | None = None,
    is_on_loop: bool = False,
) -> ReadRetryReason | None:
    """Execute as many of the reads as fit in READS_S_MAX.

    ``barrier`` is the completed read barrier, or None for a stale read of the local state.
    """
    machine = service.machine
    if not machine.lock.acquire(timeout=STORE_WAIT_S if is_on_loop else -1):
        return ReadRetryReason.STORE_BUSY
    try:
        if barrier is not None and service.node.is_outdated(barrier):
            return ReadRetryReason.OUTDATED
        acl_revision = min(map(_acl_revision_of, requests))
        if acl_revision < machine.store.acl_revision or service.pause.pauses_all:
            return ReadRetryReason.STALE_ADMISSION
        store, is_stale, slow_s = machine.store, barrier is None, machine.slow_log.slower_than_s
        until_s = time.monotonic() + READS_S_MAX
        remaining = (
            _read_fast_path_gets(store, requests, now_ms, until_s)
            if slow_s >= FAST_GET_S_MAX
            else requests
        )
        now_s = time.monotonic()
        for request in remaining:
            results: list[Result] = []
            began_s, commands = now_s, request.read_commands()
            is_quick = len(commands) == 1 or (
                type(commands) is FastPathGets and slow_s >= FAST_GET_S_MAX
            )
            reads = commands if is_quick else _timed_commands(request, commands, until_s)
            try:
                store.read_commands(
                    reads,
                    now_ms,
                    results,
                    database=request.database,
                    stale=is_stale,
                    is_on_loop=is_on_loop,
                )
            except ExpiredKeysError:
                if len(requests) == 1 and not results:
                    return ReadRetryReason.KEY_EXPIRED
            if results:
                request.set_results(results)
            now_s = time.monotonic()
            if now_s - began_s >= slow_s and len(commands) == 1:
                shown = request.argvs if type(request) is Watch else commands
                _log_if_slow(request, shown[0], now_s - began_s)
            if now_s > until_s:
                break
    finally:
        machine.lock.release()
    return None


def _read_fast_path_gets(
    store: KeyValueStore, requests: Sequence[Request], now_ms: int, until_s: float
) -> list[Request]:
    """Look up all fast-path GETs in bulk until ``until_s``. Returns the requests to read one by one."""
    remaining: list[Request] = []
    gets: list[Request] = []
    names: list[bytes] = []
    for request in requests:
        commands = request.argvs
        if type(commands) is not FastPathGets:
            remaining.append(request)
            continue
        if gets and (request.database != gets[0].database or len(names) >= LOOKUP_KEYS_MAX):
            remaining += _bulk_lookup(store, gets, names, now_ms)
            if time.monotonic() > until_s:
                return remaining
            gets, names = [], []
        gets.append(request)
        names += commands.keys
    return remaining + _bulk_lookup(store, gets, names, now_ms) if gets else remaining


def _bulk_lookup(
    store: KeyValueStore, gets: list[Request], names: list[bytes], now_ms: int
) -> list[Request]:
    """Set each request's ``strings``. Returns those with an expired key or a value that is not a
    short string.
    """
    values = store.get_strings(gets[0].database, names, now_ms)
    if values is None and len(gets) == 1:
        return gets
    remaining, begin = [], 0
    for request in gets:
        end = begin + request.size
        if values is None:
            remaining += _bulk_lookup(store, [request], names[begin:end], now_ms)
        else:
            request.strings, request.is_fast_path = values[begin:end], True
        begin = end
    return remaining


def _timed_commands(request: Request, commands: Iterable[Argv], until_s: float) -> Iterator[Argv]:
    """Yield a request's commands until ``until_s``, timing each for the slow log."""
    now_s = time.monotonic()
    for argv in commands:
        began_s = now_s
        try:
            yield argv
        finally:  # also if a large reply makes this the last command
            now_s = time.monotonic()
            _log_if_slow(request, argv, now_s - began_s)
        if now_s > until_s:
            return


def _log_if_slow(request: Request, argv: Argv, took_s: float) -> None:
    client = request.client
    slow_log = client.service.machine.slow_log
    if took_s >= slow_log.slower_than_s:
        slow_log.record(took_s, [argv], client.socket.address, client.name)


# ---- Scripts -------------------------------------------------------------------------------------


def submit_scripts(
    service: Service, requests: Sequence[Request], on_done: Callable[[Request, Outcome, int], None]
) -> None:
    """Submit script requests, to run locally or on the primary. Continues in ``on_done``."""
    service.run_scripts(
        [_to_script_request(request, partial(on_done, request)) for request in requests]
    )


def _to_script_request(request: Request, on_done: OnDone) -> ScriptRequest:
    client = request.client
    who = client.socket.address, client.name
    return ScriptRequest(
        *(
            request.enveloped_commands(),
            client.user,
            client.protocol,
            request.watched,
            on_done,
            *who,
        ),
        steps=request.steps,
        touches=client.touches_keys,
    )


def assign_script_replies(request: Request, outcome: Outcome, last_index: int) -> RaftError | None:
    """Store the script's replies or error on the request. Returns the error if no node could run it."""
    request.client.record_write(last_index)
    if isinstance(outcome, RaftError):
        return outcome
    if isinstance(outcome, StepFailedError):
        request.fail_step(outcome.step, outcome.error)
    elif isinstance(outcome, KVError):
        request.fail_scripts(outcome)
    else:
        request.set_script_replies(outcome)
    return None


# ---- Blocking commands ----


def start_blocking(
    request: Request, on_read: Callable[[], None], on_done: Callable[[Result | None, int], None]
) -> BlockedClient:
    """Start a command that blocks if no element is available. See ``BlockedClient`` for the callbacks."""
    client = request.client
    (argv,) = request.argvs

    def refusal() -> KVError | None:
        client.refresh_user()
        found = admit(client, [*argv])
        # Moving an existing element to another list needs no more memory.
        is_free = isinstance(found, OutOfMemoryError)
        return found if isinstance(found, KVError) and not is_free else None

    blocked = client.blocked = BlockedClient(
        *(argv, request.database, refusal, on_read, on_done), client.cache, *request.tags
    )
    client.update_blocked_index()
    client.feed_monitors([argv])
    request.was_monitored = True
    client.service.blocked_clients.block(blocked)
    return blocked


def finish_blocking(request: Request, result: Result | None, last_index: int) -> bool:
    """Store the result on the request. Returns False if the client left; its element is then requeued."""
    client = request.client
    assert client.blocked is not None
    blocked = client.blocked
    client.finish_blocking()
    if result is None or client.unacked_pops.requeue_if_disconnected(blocked.delivery):
        return False
    if not blocked.wait_entries:  # it never blocked, so it is timed like any other command
        request.kind = "read" if blocked.is_reading else "write"
    client.record_write(last_index)
    request.delivery = blocked.delivery
    request.set_results([result])
    return True
