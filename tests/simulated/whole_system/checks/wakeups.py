"""Checks for lost wake-ups: no component of a node may have work due while the event loop sleeps.

Due work is derived here from each component's queues and deadlines, and not from what it has
scheduled.
"""

import math
import sys
from collections.abc import Iterator
from traceback import walk_stack

from kvstore.node.execution import batch, retries
from kvstore.node.feeds.blocking import blocked_clients, pop_acks
from kvstore.node.statistics import recent
from raft.transport import pacer
from raft.transport.event_loop import EventLoop
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.descriptors import Epoll
from tests.simulated.whole_system.kernel.scheduler import kernel

ROUNDING_S = 1e-6


def check_each_sleep() -> None:
    """Patch ``Epoll.poll``, so that the check runs whenever a node's event loop is about to sleep."""
    poll = Epoll.poll

    def checked_poll(epoll, timeout=None, maxevents=-1):
        if timeout != 0:
            loop = sys._getframe(1).f_locals.get("self")
            if isinstance(loop, EventLoop) and loop.steps:
                _check(loop, timeout)
        return poll(epoll, timeout, maxevents)

    Epoll.poll = checked_poll


def _check(loop: EventLoop, timeout_s: float) -> None:
    now_s, reader = loop.clock.now_s(), loop.steps[1].run.__self__
    for part, due_s, *timers in _needs(reader, now_s):
        # A component runs only when its own timer fires, even if the loop wakes earlier.
        runs_s = max(min(each.when_s for each in timers), now_s + timeout_s)
        if runs_s > max(due_s, now_s) + ROUNDING_S and not _is_being_changed(part):
            text = f"has work in {due_s - now_s:.3f} s, but runs in {runs_s - now_s:.3f} s"
            history.fail("wake-up", f"{type(part).__name__} of {kernel.task.process.name} {text}")
    for part, has_clients in _observers(reader._service):
        is_deaf = has_clients and part not in reader._service.machine.local.subscribers
        if is_deaf and not _is_being_changed(part):
            text = "has clients, but has not subscribed to applied entries"
            history.fail("wake-up", f"{type(part).__name__} of {kernel.task.process.name} {text}")


def _observers(service) -> Iterator[tuple]:
    """Yield each observer of applied entries, and whether it must be subscribed now."""
    scripts = service.forwarded_scripts
    yield scripts, scripts._sent or scripts._answered or scripts._held
    yield service.blocked_clients, service.blocked_clients.count


def _needs(reader, now_s: float) -> Iterator[tuple]:
    """Yield each component that has work, the work's deadline, and the component's timers."""
    service = reader._service
    if reader._deferred or reader._new_barriers or reader._postponed:
        yield reader, now_s, reader._deferred_step.timer
    for waiting in reader._timed_barriers:
        if waiting.connections:
            yield reader, waiting.deadline_s, reader._barrier_step.timer
            break
    for part, due_s in (
        (reader._batch, _batch_due_s(reader._batch, now_s)),
        (service.blocked_clients, _blocked_due_s(service.blocked_clients, now_s)),
        (service.scripts, _scripts_due_s(service.scripts, now_s)),
    ):
        if due_s < math.inf:
            yield part, due_s, part.step.timer
    if (acks := service.pop_acks)._acked or acks._lost or acks._sent:
        yield acks, min(acks._acks_due_s, now_s + pop_acks.POLL_S), acks.step.timer, acks._retry
    if (held := reader._batch._retries)._held:
        yield held, now_s + retries.RETRY_S, held._timer
    if (queue := service.fair_queue)._waiting and queue._expiry.when_s == math.inf:
        yield queue, now_s + queue.quantum_s, queue._expiry
    if (handshakes := reader.handshakes)._new or handshakes._begun:
        yield handshakes, now_s, handshakes.step.timer
    yield from _deadlines(service)
    for each in vars(reader.pacers).values():
        if each._queued:
            yield each, now_s + pacer.PAUSE_S, each.step.timer


def _deadlines(service) -> Iterator[tuple]:
    """Yield the same as ``_needs``, for the components that run only from a timer."""
    for lane in service.request_budget._lanes:
        if lane.holders:
            yield lane, min(each.expires_s for each in lane.holders.values()), lane._expiry
    if (subscribers := service.feeds.subscribers)._deadlines_s:
        yield subscribers, min(subscribers._deadlines_s.values()), subscribers._timer
    activity = service.statistics.recent
    yield activity, activity.current.began_s + recent.INTERVAL_S, activity._interval_end


def _batch_due_s(part, now_s: float) -> float:
    order = part._order
    if part._inbox or part._scripts.requests:
        return now_s
    queues = (*part._write_queues, *part._read_queues)
    times_s = [queue.in_flight_since_s + batch.LATE_S for queue in queues if queue.requests]
    for ticket, _ in order.waiting:
        ahead = [each for each in ticket.earlier if not each.lets_pass(ticket.lane, now_s)]
        times_s.append(max((each.expires_s for each in ahead), default=now_s))
    return min(times_s, default=math.inf)


def _scripts_due_s(part, now_s: float) -> float:
    if part._tasks._task or part._is_committing or part._is_stopping:
        return math.inf
    if part._queue or part._reruns or part._speculations:
        return now_s
    return part._slow_from_s if part._slow else math.inf


def _blocked_due_s(part, now_s: float) -> float:
    if part._inbox or part._answers or part._in_flight._ended:
        return now_s
    if not part.count:
        return math.inf
    if part._ready_keys or part._unchecked:
        # If an entry is being applied, the applier will report these keys when it is done.
        is_applying = part._node.driver.applier._is_taken
        return math.inf if is_applying else now_s + blocked_clients.RETRY_S
    deadline_s = part._deadlines[0][0] if part._deadlines else math.inf
    return min(deadline_s, part._next_claim_s, part._confirm_at_s, part._recheck_silent_at_s)


def _is_being_changed(part: object) -> bool:
    """Return whether another thread is suspended inside a method of ``part``."""
    tops = (task.gr_frame for task in kernel.task.process.tasks if task.gr_frame is not None)
    return any(frame.f_locals.get("self") is part for top in tops for frame, _ in walk_stack(top))
