"""The store operations that both request paths share: write, read, script and blocking command.

Each has two halves. The first submits the work with a callback, to the log, the primary, the script
worker or the wait queues. The second (``finish_*``) turns the outcome into results. The event loop
runs the second half in the callback, for many clients at once (``batch.py``). A client thread
sleeps between the halves and runs the second itself (``retry.py``).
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
from kvstore.protocol.fast_path import PlainGets, PlainSets
from kvstore.protocol.replies import OK, Argv
from kvstore.scripts.script_request import Job, OnDone, Outcome, StepFailedError
from kvstore.server.admission import admit
from kvstore.server.request import Request
from kvstore.service.service import Service
from kvstore.state.entry_payload import Write
from kvstore.state.state_machine import results_of, were_stopped
from kvstore.state.store import KeyValueStore, Result
from raft.core.errors import RaftError
from raft.requests.pending import Pending

# Batched reads hold the store lock for about this long before yielding it.
READS_S_MAX: Final = 0.05
PLAIN_S_MAX: Final = 0.001  # an upper bound for a fast-path GET, which therefore needs no timing
GETS_TOGETHER: Final = 4096  # keys per bulk lookup: about 2 ms
_size_of: Final = attrgetter("size")

# ---- Writes --------------------------------------------------------------------------------------


def propose(
    service: Service,
    requests: list[Request],
    on_done: Callable[[Pending], None],
    *,
    blind: bool,
    basis: int,
) -> None:
    """Propose the requests together, sorting the list into log order. Raises like ``propose_later``."""
    together: list[Write] = []
    sets: list[PlainSets] = []
    for request in requests:
        if type(request.run) is PlainSets:
            sets.append(request.run)
        else:
            together += request.for_log()
    if sets and together:
        requests.sort(key=lambda request: type(request.run) is not PlainSets)
    service.proposals.propose_later(together, on_done, sets=sets, blind=blind, basis=basis)


def written(requests: Sequence[Request], pending: Pending) -> Sequence[Request]:
    """Give each request its results. Returns those that ran: writes may be briefly stopped."""
    results = results_of(pending, sum(map(_size_of, requests)))
    are_sets = results[0][0] is OK and results.count(results[0]) == len(results)
    done, begin = [], 0
    for request in requests:
        found = results[begin : begin + request.size]
        begin += request.size
        if are_sets and type(request.run) is PlainSets:
            request.results, request.is_plain = found, True
            done.append(request)
        elif not were_stopped(found):
            request.take(found)
            done.append(request)
    return done


# ---- Reads ---------------------------------------------------------------------------------------


class Unread(Enum):
    """Why ``execute_reads`` read nothing."""

    BUSY = auto()  # the store lock was not available in time
    OUTDATED = auto()  # another node may have led since the barrier
    RIGHTS = auto()  # since the requests were admitted
    EXPIRED = auto()  # a key seems expired, which only the log can confirm


def read(
    service: Service,
    requests: Sequence[Request],
    *,
    now_ms: int,
    rights: int,
    since: Pending | None = None,
    wait_s: float = -1,
) -> Unread | None:
    """Execute as many of the reads as fit in READS_S_MAX.

    ``acl_revision`` is the ACL revision at admission. ``barrier`` is the completed read barrier, or
    None for a stale read of the local state.
    """
    machine = service.machine
    if not machine.lock.acquire(timeout=wait_s):
        return Unread.BUSY
    try:
        if since is not None and service.node.is_outdated(since):
            return Unread.OUTDATED
        if machine.store.users_revision != rights:
            return Unread.RIGHTS
        store, is_stale, slow_s = machine.store, since is None, machine.slow_log.slower_than_s
        until_s = time.monotonic() + READS_S_MAX
        left = _read_gets(store, requests, now_ms, until_s) if slow_s >= PLAIN_S_MAX else requests
        now_s = time.monotonic()
        for request in left:
            results: list[Result] = []
            began_s, run = now_s, request.for_store()
            is_quick = len(run) == 1 or (type(run) is PlainGets and slow_s >= PLAIN_S_MAX)
            reads = run if is_quick else _timed(request, run, until_s)
            try:
                store.read_run(reads, now_ms, results, database=request.database, stale=is_stale)
            except ExpiredKeysError:
                if len(requests) == 1 and not results:
                    return Unread.EXPIRED
            if results:
                request.take(results)
            now_s = time.monotonic()
            if now_s - began_s >= slow_s and len(run) == 1:
                _note_time(request, run[0], now_s - began_s)
            if now_s > until_s:
                break
    finally:
        machine.lock.release()
    return None


def _read_gets(
    store: KeyValueStore, requests: Sequence[Request], now_ms: int, until_s: float
) -> list[Request]:
    """Look up all fast-path GETs in bulk until ``until_s``. Returns the requests to read one by one."""
    left: list[Request] = []
    gets: list[Request] = []
    names: list[bytes] = []
    for request in requests:
        run = request.run
        if type(run) is not PlainGets:
            left.append(request)
            continue
        if gets and (request.database != gets[0].database or len(names) >= GETS_TOGETHER):
            left += _look_up(store, gets, names, now_ms)
            if time.monotonic() > until_s:
                return left
            gets, names = [], []
        gets.append(request)
        names += run.keys
    return left + _look_up(store, gets, names, now_ms) if gets else left


def _look_up(
    store: KeyValueStore, gets: list[Request], names: list[bytes], now_ms: int
) -> list[Request]:
    """Set each request's ``strings``. Returns those with an expired key or a value that is not a
    short string.
    """
    values = store.strings(gets[0].database, names, now_ms)
    if values is None and len(gets) == 1:
        return gets
    left, begin = [], 0
    for request in gets:
        end = begin + request.size
        if values is None:
            left += _look_up(store, [request], names[begin:end], now_ms)
        else:
            request.strings, request.is_plain = values[begin:end], True
        begin = end
    return left


def _timed(request: Request, run: Iterable[Argv], until_s: float) -> Iterator[Argv]:
    """Yield a request's commands until ``until_s``, timing each for the slow log."""
    now_s = time.monotonic()
    for argv in run:
        began_s = now_s
        try:
            yield argv
        finally:  # also if a large reply makes this the last command
            now_s = time.monotonic()
            _note_time(request, argv, now_s - began_s)
        if now_s > until_s:
            return


def _note_time(request: Request, argv: Argv, took_s: float) -> None:
    client = request.client
    slow_log = client.service.machine.slow_log
    if took_s >= slow_log.slower_than_s:
        slow_log.note(took_s, [argv], client.link.address, client.name)


# ---- Scripts -------------------------------------------------------------------------------------


def run_scripts(
    service: Service, requests: Sequence[Request], on_done: Callable[[Request, Outcome, int], None]
) -> None:
    """Submit script requests, to run locally or on the primary. Continues in ``on_done``."""
    service.run_jobs([_job(request, partial(on_done, request)) for request in requests])


def _job(request: Request, on_done: OnDone) -> Job:
    client = request.client
    who = client.link.address, client.name
    return Job(
        *(request.commands(), client.user, client.protocol, request.watched, on_done, *who),
        steps=request.steps,
        touches=client.touches,
    )


def ran(request: Request, outcome: Outcome, last_index: int) -> RaftError | None:
    """Store the script's replies or error on the request. Returns the error if no node could run it."""
    request.client.note_write(last_index)
    if isinstance(outcome, RaftError):
        return outcome
    if isinstance(outcome, StepFailedError):
        request.fail_step(outcome.step, outcome.error)
    elif isinstance(outcome, KVError):
        request.fail_scripts(outcome)
    else:
        request.take_replies(outcome)
    return None


# ---- Blocking commands ----


def wait(
    request: Request, on_read: Callable[[], None], on_done: Callable[[Result | None, int], None]
) -> BlockedClient:
    """Start a command that blocks if no element is available. See ``BlockedClient`` for the callbacks."""
    client = request.client
    (argv,) = request.run

    def refusal() -> KVError | None:
        found = admit(client, [*argv])
        # Moving an existing element to another list needs no more memory.
        is_free = isinstance(found, OutOfMemoryError)
        return found if isinstance(found, KVError) and not is_free else None

    blocked = client.blocked = BlockedClient(
        *(argv, request.database, refusal, on_read, on_done), client.cache
    )
    client.note_blocked()
    client.show([argv])
    request.was_shown = True
    client.service.blocked_clients.begin(blocked)
    return blocked


def waited(request: Request, result: Result | None, last_index: int) -> bool:
    """Store the result on the request. Returns False if the client left; its element is then requeued."""
    client = request.client
    assert client.blocked is not None
    blocked = client.blocked
    client.end_wait()
    if result is None or client.unread.misses(blocked.delivery):
        return False
    if not blocked.places:  # it never blocked, so it is timed like any other command
        request.way = "read" if blocked.is_reading else "write"
    client.note_write(last_index)
    request.delivery = blocked.delivery
    request.take([result])
    return True
