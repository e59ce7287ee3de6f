"""What is done for requests: written once, for all roads.

Each kind of work has two halves. The first one asks others (the log, the primary, the scripts' process, those who
wait), and gives them a callback. The second one makes results of what they say. ``raft-loop`` lets the callback do
the second half, for the requests of many clients (``batch.py``). A thread that may wait sleeps between the halves, and
does the second one itself (``retry.py``).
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

# Reads that came together share one look at the store for about this long. Then others have their turn.
READS_S_MAX: Final = 0.05
PLAIN_S_MAX: Final = 0.001  # that a plain GET takes: nobody has to time it
GETS_TOGETHER: Final = 4096  # a look-up is full with so many keys: some 2 ms worth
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
    """Have these done together. Sorts them by their place in the log. Raises as ``propose_later``."""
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
    """Give each request its results. Returns those that are done: there may be no writes for a moment."""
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
    """Why nothing was read."""

    BUSY = auto()  # others have the store for longer than the reader can wait
    OUTDATED = auto()  # another node may have led meanwhile
    RIGHTS = auto()  # users have changed since the requests were admitted
    EXPIRED = auto()  # a key's time is over, which only the log can say for sure


def read(
    service: Service,
    requests: Sequence[Request],
    *,
    now_ms: int,
    rights: int,
    since: Pending | None = None,
    wait_s: float = -1,
) -> Unread | None:
    """Read the store for the first of these, as far as READS_S_MAX allows.

    ``rights`` is the revision of the users for whom they were admitted. ``since`` is the barrier behind which
    all is there that anybody can have seen. None: the reader takes what this node has.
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
    """Look up the keys of all plain GETs together, until then. Returns the requests to be read one by one."""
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
    """Give these their ``strings``. Returns those with a key that has expired, or is no short string."""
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
    """What a request reads, until then."""
    now_s = time.monotonic()
    for argv in run:
        began_s = now_s
        try:
            yield argv
        finally:  # also if its reply is so large that it is the last one
            now_s = time.monotonic()
            _note_time(request, argv, now_s - began_s)
        if now_s > until_s:
            return


def _note_time(request: Request, argv: Argv, took_s: float) -> None:
    """Tell the slow log, if that was long."""
    client = request.client
    slow_log = client.service.machine.slow_log
    if took_s >= slow_log.slower_than_s:
        slow_log.note(took_s, [argv], client.link.address, client.name)


# ---- Scripts -------------------------------------------------------------------------------------


def run_scripts(
    service: Service, requests: Sequence[Request], on_done: Callable[[Request, Outcome, int], None]
) -> None:
    """Have the scripts in these run, here or at the primary."""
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
    """Take what a script came to. Returns the error if no node could run it."""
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


# ---- Requests that wait for an element -----------------------------------------------------------


def wait(
    request: Request, on_read: Callable[[], None], on_done: Callable[[Result | None, int], None]
) -> BlockedClient:
    """Let the client wait if there is nothing for it. For the callbacks see ``BlockedClient``."""
    client = request.client
    (argv,) = request.run

    def refusal() -> KVError | None:
        found = admit(client, [*argv])
        # What it waits for is there already, and takes no more room in another list.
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
    """Take what has come. False: the client has left before it could get that, which then goes back."""
    client = request.client
    assert client.blocked is not None
    blocked = client.blocked
    client.end_wait()
    if result is None or client.unread.misses(blocked.delivery):
        return False
    if not blocked.places:  # there was something for it at once, so it took as long as others
        request.way = "read" if blocked.is_reading else "write"
    client.note_write(last_index)
    request.delivery = blocked.delivery
    request.take([result])
    return True
