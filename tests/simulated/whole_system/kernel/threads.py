"""``threading`` on the simulated kernel, with a check of the order in which locks are taken.

``Event``, ``Semaphore`` and ``Queue`` are Python's own, on top of these classes.

If some thread has waited for lock B while it held A, no thread may ever wait for A while it holds
B, directly or through other locks. As in Linux's lockdep, all locks created by one source line
count as one. So a possible deadlock is reported even if it does not happen.
"""

import _thread
import sys
import traceback
from collections import deque
from collections.abc import Callable

from tests.simulated.whole_system.kernel.instrumentation import is_product_file, short_path
from tests.simulated.whole_system.kernel.scheduler import (
    CALL_S,
    Process,
    Task,
    Watchers,
    kernel,
    monotonic,
    offer_core,
    wait_until,
    wake_all,
)

THREAD_START_S = 60e-6


class Thread:
    """Stands in for ``threading.Thread``."""

    def __init__(self, group=None, target=None, name=None, args=(), kwargs=None, *, daemon=None):
        self.name = name or "thread"
        self.daemon = current_thread().daemon if daemon is None else daemon
        self.ident = self.native_id = None
        self._call = target, args, kwargs or {}
        self._has_ended = False
        self._joiners: Watchers = {}
        self._number = next(kernel.numbers)

    def __hash__(self) -> int:
        return self._number

    def run(self) -> None:
        (target, args, kwargs), self._call = self._call, None
        if target is not None:
            target(*args, **kwargs)

    def start(self) -> None:
        if self.ident is not None:
            raise RuntimeError("threads can only be started once")
        self.start_in(kernel.task.process)
        # Like the real ``start``, wait a moment, so the new thread may get ahead of the caller.
        offer_core(THREAD_START_S)
        wait_until(bool, (), kernel.random.uniform(1e-6, 2e-4))

    def start_in(self, process: Process) -> None:
        task = Task(self._bootstrap, process, self)
        self.ident = self.native_id = task.number
        process.tasks[task] = None
        task.wake()

    def _bootstrap(self) -> None:
        try:
            self.run()
        except SystemExit:
            pass
        except BaseException:  # noqa: BLE001
            report_exception(f"the thread {self.name}")
        self._has_ended = True
        del kernel.task.process.tasks[kernel.task]
        wake_all(self._joiners)

    def is_alive(self) -> bool:
        return self.ident is not None and not self._has_ended

    def join(self, timeout: float | None = None) -> None:
        if self.ident is None:
            raise RuntimeError("cannot join thread before it is started")
        if self is current_thread():
            raise RuntimeError("cannot join current thread")
        wait_until(lambda: self._has_ended, [self._joiners], timeout)


_hub_thread = Thread(name="hub", daemon=False)


def current_thread() -> Thread:
    return kernel.task.thread if kernel.task else _hub_thread


def get_ident() -> int:
    """Outside a simulated thread, return the real id, which Python checks after a fork."""
    return kernel.task.number if kernel.task else _thread.get_ident()


def list_threads() -> list[Thread]:
    return [task.thread for task in kernel.task.process.tasks] if kernel.task else []


def start_bare_thread(function: Callable, args: tuple) -> int:
    """Stands in for ``_thread.start_new_thread``, which does not wait for the thread."""
    thread = Thread(target=function, args=args, daemon=True)
    thread.start_in(kernel.task.process)
    return thread.ident


def report_exception(who: str) -> None:
    """Report the exception that is being handled as a bug."""
    error = sys.exception()
    frames = [f for f in traceback.extract_tb(error.__traceback__) if "/kernel/" not in f.filename]
    places = "".join(f"\n  {f.filename}:{f.lineno} in {f.name}: {f.line}" for f in frames[-5:])
    text = f"{who} of {kernel.task.process.name} died of {type(error).__name__}: {error}{places}"
    kernel.on_bug("crash", short_path(text))


class Local:
    """Stands in for ``threading.local``."""

    def __new__(cls, *args: object, **options: object) -> Local:
        local = super().__new__(cls)
        object.__setattr__(local, "_by_thread", ({current_thread(): {}}, args, options))
        return local

    def __getattribute__(self, name: str):
        own = _own_attributes(self)
        return own[name] if name in own else object.__getattribute__(self, name)

    def __setattr__(self, name: str, value: object) -> None:
        _own_attributes(self)[name] = value


def _own_attributes(local: Local) -> dict[str, object]:
    by_thread, args, options = object.__getattribute__(local, "_by_thread")
    if (thread := current_thread()) not in by_thread:
        by_thread[thread] = {}
        type(local).__init__(local, *args, **options)
    return by_thread[thread]


# ---- Locks -------------------------------------------------------------------------------------

# The lock order seen so far: held lock -> lock taken under it -> where. A lock is named by the
# source line that creates it.
_taken_after: dict[str, dict[str, str]] = {}
# This function may invert the order: it takes the loading lock under the store lock only while
# ``is_loading``, when no other thread takes them the other way round.
_MAY_INVERT = {"StoreMachine.replace_store"}


def _product_line(depth: int) -> str:
    """Return the file and line of a caller, or "" if that caller is not in the product."""
    frame = sys._getframe(depth + 1)
    path = frame.f_code.co_filename
    return f"{short_path(path)}:{frame.f_lineno}" if is_product_file(path) else ""


def _find_order(first: str, last: str, seen: set[str]) -> list[str] | None:
    """Return a known chain of nested locks from ``first`` to ``last``, or None."""
    for later, place in _taken_after.get(first, {}).items():
        if later not in seen:
            seen.add(later)
            rest = [] if later == last else _find_order(later, last, seen)
            if rest is not None:
                return [f"{place} takes the lock of {later} under that of {first}", *rest]
    return None


def _check_order(held: str, wanted: str) -> None:
    frame = sys._getframe(1)
    while frame.f_back and not is_product_file(frame.f_code.co_filename):
        frame = frame.f_back
    if frame.f_code.co_qualname in _MAY_INVERT:
        return
    place = f"{short_path(frame.f_code.co_filename)}:{frame.f_lineno}"
    if steps := _find_order(wanted, held, set()):
        first = f"{place} takes the lock of {wanted} under that of {held}"
        kernel.on_bug("lock order", "; ".join([first, *steps]))
    _taken_after[held][wanted] = place


class Lock:
    """Stands in for ``threading.Lock``. Like the real lock, it is not fair."""

    __slots__ = ("__weakref__", "_depth", "_line", "_owner", "_waiters")
    _is_reentrant = False

    def __init__(self, line: str | None = None) -> None:
        self._line = _product_line(1) if line is None else line
        self._at_fork_reinit()
        if self._line:
            _taken_after.setdefault(self._line, {})

    def _at_fork_reinit(self) -> None:
        self._owner: Task | None = None
        self._depth = 0
        self._waiters: Watchers = {}

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        task = kernel.task
        if self._is_reentrant and self._depth and self._owner is task:
            self._depth += 1
            return True
        offer_core(CALL_S / 4)
        if task is not None and (line := self._line) and blocking and timeout < 0:
            for held in task.held_locks:
                if held._line and held._line != line and line not in _taken_after[held._line]:
                    _check_order(held._line, line)
        if self._depth:
            timeout_s = 0 if not blocking else None if timeout < 0 else timeout
            if not wait_until(self._is_free, [self._waiters], timeout_s):
                return False
        self._owner, self._depth = task, 1
        if task is not None:
            task.held_locks.append(self)
        return True

    def _is_free(self) -> bool:
        return not self._depth

    def release(self, *error: object) -> None:
        if not self._depth or (self._is_reentrant and self._owner is not kernel.task):
            raise RuntimeError("release of a lock that is not held")
        self._depth -= 1
        if not self._depth:
            if self._owner is not None:
                self._owner.held_locks.remove(self)
                self._owner = None
            if self._waiters:
                wake_all(self._waiters)

    __enter__, __exit__ = acquire, release

    def locked(self) -> bool:
        return self._depth > 0

    def is_held_by_caller(self) -> bool:
        return self._depth > 0 and self._owner is kernel.task


class RLock(Lock):
    """Stands in for ``threading.RLock``."""

    __slots__ = ()
    _is_reentrant = True


def release_locks_of(process: Process) -> None:
    """Free a dead process's locks, because all simulated processes share module-level locks."""
    for task in process.tasks:
        for lock in task.held_locks:
            lock._owner, lock._depth = None, 0
            wake_all(lock._waiters)


class Condition:
    """Stands in for ``threading.Condition``."""

    def __init__(self, lock: Lock | None = None) -> None:
        self._lock = RLock(_product_line(1)) if lock is None else lock
        self.acquire, self.release = self._lock.acquire, self._lock.release
        self._waiting: deque[Task] = deque()

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        lock, task, waiting = self._lock, kernel.task, self._waiting
        if not lock.is_held_by_caller():
            raise RuntimeError("cannot wait on un-acquired lock")
        waiting.append(task)
        depth, lock._depth = lock._depth, 1
        lock.release()
        is_notified = wait_until(lambda: task not in waiting, (), timeout)
        lock.acquire()
        lock._depth = depth
        if task in waiting:
            waiting.remove(task)
        return is_notified

    def wait_for(self, predicate: Callable, timeout: float | None = None):
        deadline_s = None if timeout is None else monotonic() + timeout
        while not (result := predicate()):
            left_s = None if deadline_s is None else deadline_s - monotonic()
            if left_s is not None and left_s <= 0:
                break
            self.wait(left_s)
        return result

    def notify(self, n: int = 1) -> None:
        lock = self._lock
        if not (lock.is_held_by_caller() if lock._is_reentrant else lock.locked()):
            raise RuntimeError("cannot notify on un-acquired lock")
        for _ in range(min(n, len(self._waiting))):
            self._waiting.popleft().wake()

    def notify_all(self) -> None:
        self.notify(len(self._waiting))


def check_lock_is_held(owner: object, function: str) -> None:
    """Report a bug unless the caller holds the lock that a ``_locked`` function of ``owner`` needs."""
    owner = getattr(owner, "_core_lock", owner)
    owner = getattr(owner, "_driver", owner) if not hasattr(owner, "_lock") else owner
    lock = getattr(owner, "_lock", None) or owner.lock
    if not lock.is_held_by_caller():
        kernel.on_bug("lock", f"{_product_line(2)} calls {function} without its lock")
