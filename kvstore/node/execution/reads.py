"""Executes read requests under the store lock, after their read barrier.

Any thread may call this module.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

from kvstore.errors import KVError, NoPrimaryError, StaleAdmissionError
from kvstore.node.execution.reply_encoding import LoadingError
from kvstore.node.execution.request import Request, Watch
from kvstore.node.persistence.state_machine import LOADING_TEXT
from kvstore.protocol.fast_path import FastPathGets
from kvstore.protocol.replies import Argv
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.store import KeyValueStore, Result
from raft.core.limits import STEP_S_MAX
from raft.requests.pending import PendingRequest

# An upper bound on the time of one fast-path GET. Such a GET need not be timed, unless the slow
# log's threshold is below this.
FAST_GET_S_MAX: Final = 0.001
LOOKUP_KEYS_MAX: Final = 4096  # The most keys in one bulk lookup, which then takes about 2 ms.
# A read's total processor time is estimated as this multiple of its execution time. Encoding and
# sending the reply take about twice as long as the read itself.
READ_COST_FACTOR: Final = 3
_acl_revision_of: Final = attrgetter("acl_revision")


class ReadAgainError(NoPrimaryError):
    """An internal signal that a read was not executed, and can be retried at once.

    For example, the primary has changed. Clients never see this error.
    """


def execute_reads(
    requests: Sequence[Request], barrier: PendingRequest | None, *, is_on_loop: bool
) -> KVError | None:
    """Execute read requests until all are done or STEP_S_MAX seconds have passed.

    Returns an error if none of them can run now, and otherwise None. ``barrier`` is the completed
    read barrier, or None for a stale read of the local state. The event loop does not wait for a
    busy store, and leaves the requests without results instead.
    """
    service = requests[0].client.service
    machine, clock = service.machine, service.clock
    now_ms = (barrier and barrier.cluster_ms) or service.node.cluster_clock.now_ms()
    if requests[0].has_expired_key:
        # The previous attempt found a key that expired after the last log entry. Reporting that key
        # as gone would be unsafe, because a new primary with a slower clock could bring it back. So
        # this retry ignores the node's clock: 0 makes the store judge expiry by the last timestamp
        # in the log.
        now_ms = 0
    may_wait = not (is_on_loop or machine.is_loading)
    if not (machine.lock.acquire() if may_wait else machine.try_lock(STEP_S_MAX)):
        # While the store is loading, a stale read gets LOADING. A linearizable read gets the same
        # error as during a failover.
        loading = LoadingError if barrier is None else NoPrimaryError
        return loading(LOADING_TEXT) if machine.is_loading else None
    try:
        if barrier is not None and service.node.is_outdated(barrier):
            return ReadAgainError("another node may have led since the read barrier")
        if _is_admission_stale(requests):
            return StaleAdmissionError()
        until_s, remaining = clock.now_s() + STEP_S_MAX, requests
        if machine.slow_log.slower_than_s >= FAST_GET_S_MAX:
            remaining = _read_fast_path_gets(
                machine.store, requests, now_ms, lambda: clock.now_s() > until_s
            )
        for request in remaining:
            if request.barrier is not None and barrier is not None:
                request.barrier.set_passed(barrier, clock.now_s())
            is_read = _read(
                request, now_ms, until_s, is_stale=barrier is None, is_on_loop=is_on_loop
            )
            if not is_read and len(requests) == 1:
                request.has_expired_key = True
                return ReadAgainError("a key seems expired, which only the log can confirm")
            if clock.now_s() > until_s:
                break
    finally:
        machine.lock.release()
    return None


def _is_admission_stale(requests: Sequence[Request]) -> bool:
    """Whether CLIENT PAUSE ALL began, or a request's ACL user changed, since authorization."""
    service = requests[0].client.service
    store = service.machine.store
    return service.pause.pauses_all or (
        min(map(_acl_revision_of, requests)) < store.acl_revision
        and any(store.has_user_changed(r.client.user_name, r.acl_revision) for r in requests)
    )


def _read(
    request: Request, now_ms: int, until_s: float, *, is_stale: bool, is_on_loop: bool
) -> bool:
    """Execute and time a request's commands, and stop when ``until_s`` has passed.

    Returns False if the first command must be retried, because it found a key that expired after
    the last log entry.
    """
    machine, clock = request.client.service.machine, request.client.service.clock
    results: list[Result] = []
    began_s, commands, is_done = clock.now_s(), request.read_commands(), True
    is_timed_as_one = len(commands) == 1 or (
        type(commands) is FastPathGets and machine.slow_log.slower_than_s >= FAST_GET_S_MAX
    )
    try:
        machine.store.read_commands(
            commands if is_timed_as_one else _timed_commands(request, commands, until_s),
            now_ms,
            results,
            database=request.database,
            stale=is_stale,
            is_on_loop=is_on_loop,
        )
    except ExpiredKeysError:
        is_done = bool(results)
    if results:
        request.set_results(results)
    took_s = clock.now_s() - began_s
    request.client.flow.read_s = READ_COST_FACTOR * took_s / (len(results) or 1)
    if is_timed_as_one:
        argv = (request.argvs if type(request) is Watch else commands)[0]
        times = machine.slow_log.command_times
        times.totals_s[argv[0]] += took_s
        times.counts[argv[0]] += len(results)
        if len(commands) == 1 and took_s >= machine.slow_log.slower_than_s:
            _log_slow_read(request, argv, took_s)
    return is_done


def _read_fast_path_gets(
    store: KeyValueStore, requests: Sequence[Request], now_ms: int, is_late: Callable[[], bool]
) -> list[Request]:
    """Execute the requests that consist only of GETs, by looking up their keys in bulk.

    Stops when ``is_late`` returns True. Returns the requests that the bulk lookup can't handle,
    which the caller must execute command by command.
    """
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
            if is_late():
                return remaining
            gets, names = [], []
        gets.append(request)
        names += commands.keys
    return remaining + _bulk_lookup(store, gets, names, now_ms) if gets else remaining


def _bulk_lookup(
    store: KeyValueStore, gets: list[Request], names: list[bytes], now_ms: int
) -> list[Request]:
    """Look up ``names``, the keys of all these GET requests, and store the values in their
    ``strings``.

    Returns the requests that can't be answered this way, because one of their keys has expired, is
    not a string, or is so long that it is split into blocks.
    """
    slow_log = store.local.slow_log
    began_s = slow_log.clock.now_s()
    values = store.get_strings(gets[0].database, names, now_ms)
    slow_log.command_times.totals_s[b"GET"] += slow_log.clock.now_s() - began_s
    if values is None and len(gets) == 1:
        return gets
    if values is not None:
        slow_log.command_times.counts[b"GET"] += len(names)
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
    service = request.client.service
    clock, slow_log = service.clock, service.machine.slow_log
    times = slow_log.command_times
    now_s = clock.now_s()
    for argv in commands:
        began_s = now_s
        try:
            yield argv
        # Use ``finally``, so that the command is also timed if the caller stops iterating here, as
        # it does after a large reply.
        finally:
            now_s = clock.now_s()
            times.totals_s[argv[0]] += (took_s := now_s - began_s)
            times.counts[argv[0]] += 1
            if took_s >= slow_log.slower_than_s:
                _log_slow_read(request, argv, took_s)
        if now_s > until_s:
            return


def _log_slow_read(request: Request, argv: Argv, took_s: float) -> None:
    client = request.client
    client.service.machine.slow_log.record(took_s, [argv], client.socket.address, client.name)
