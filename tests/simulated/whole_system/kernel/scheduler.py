"""The simulated kernel's scheduler: time, machines, processes and threads, all decided by one seed.

Each thread is a greenlet, and one runs at a time. There is one kernel in a real process.

Rule 1: time passes only here. ``kernel.now_s`` is the time of the event that runs.
Rule 2: each process has one core, as with Python's interpreter lock. Work costs time: each call of
a function of the product, each system call, each byte. No other thread of the process runs meanwhile.
Rule 3: a thread can lose the core only in a system call, at a lock, or when it waits.
Rule 4: a killed thread never runs again, so it executes no ``finally``.
"""

import asyncio
import gc
import hashlib
import struct
import sys
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from itertools import count
from random import Random

from greenlet import greenlet

# The CPU time of each kind of work on a machine whose ``slowdown`` is 1. With these values, one SET
# costs a node about as much as on a real 3 GHz core.
CALL_S = 0.6e-6
SYSTEM_CALL_S = 4e-6
SWITCH_S = 8e-6
BYTE_S = 1e-9
TIME_SLICE_S = 300e-6

BOOT_S = 1000.0  # The monotonic clock at the start of a run.
EPOCH_S = 1_704_067_200  # The Unix time at the start of a run: 2024-01-01.
_EVENTS_BETWEEN_COLLECTIONS = 200_000
_pack_switch = struct.Struct("dq").pack

Watchers = dict["Task", None]  # An ordered set of waiting threads.


class DeadlockError(Exception):
    """All threads wait, and no timer is set."""


MEMORY_BYTES = 16 << 30


class Machine:
    """A host: an address, a processor, a wall clock, and the processes that run on it."""

    def __init__(self, name: str, address: str, slowdown: float = 1.0) -> None:
        self.name, self.address = name, address
        self.slowdown = slowdown  # The factor for all CPU time. With 0, work takes no time.
        self.wall_offset_s = 0.0
        self.has_lua = True
        self.memory_pools = {name: MEMORY_BYTES}  # The kernel does not enforce them.
        self.processes: list[Process] = []
        self.disk = None
        self.on_step: Callable[[], None] | None = None


class Task(greenlet):
    """The greenlet of one thread."""

    def __init__(self, run: Callable[[], None], process: Process, thread: object) -> None:
        super().__init__(run, kernel.hub)
        self.process, self.thread, self.number = process, thread, next(kernel.numbers)
        self.is_waiting = True
        self.wait_count = 0  # Numbers the waits, so that the timeout of an earlier wait is ignored.
        self.cpu_s = 0.0
        self.held_locks: list = []
        self._event_loop: asyncio.AbstractEventLoop | None = None
        self._asyncio_task: asyncio.Task | None = None

    def resume(self) -> None:
        """Run this thread until it gives up the core.

        asyncio keeps the running loop and the current task in the state of the real thread, which
        all greenlets share. So each thread brings its own, and takes them away again.
        """
        if (loop := self._event_loop) is not None:
            asyncio._set_running_loop(loop)
            asyncio.tasks._swap_current_task(loop, self._asyncio_task)
        self.switch()
        self._event_loop = loop = asyncio._get_running_loop()
        if loop is not None:
            self._asyncio_task = asyncio.tasks._swap_current_task(loop, None)
            asyncio._set_running_loop(None)

    def wake(self) -> None:
        """End this thread's wait, if it waits."""
        if self.is_waiting:
            self.is_waiting = False
            self.wait_count += 1
            self.process.runnable.append(self)
            self.process.schedule()

    def time_out(self, wait_count: int) -> None:
        if wait_count == self.wait_count:
            self.wake()


class Process:
    """Threads that share a core, file descriptors and signals."""

    def __init__(self, machine: Machine, name: str, parent: Process | None = None) -> None:
        self.machine, self.name, self.parent = machine, name, parent
        self.pid = 1000 + next(kernel.numbers)
        self.returncode: int | None = None
        self.tasks: dict[Task, None] = {}
        self.runnable: list[Task] = []
        self.exit_watchers: Watchers = {}
        self.at_exit: list[Callable[[], None]] = []
        self.cpu_s = 0.0
        self.stall_chance = 0.0
        # This process's values of ``kernel.process_variables``, saved while another process runs.
        self.variables = [default for _, _, default in kernel.process_variables]
        self._freeze_count = 0
        self._busy_until_s = 0.0
        self._is_scheduled = False
        machine.processes.append(self)

    @property
    def is_frozen(self) -> bool:
        return self._freeze_count > 0

    def freeze(self) -> None:
        """Stop all threads, as SIGSTOP does. Time goes on."""
        self._freeze_count += 1

    def thaw(self) -> None:
        self._freeze_count -= 1
        self.schedule()

    def exit(self, returncode: int) -> None:
        """End the process at once. If the caller is one of its threads, this call never returns."""
        if self.returncode is None:
            self.returncode = returncode
            self.machine.processes.remove(self)
            kernel.killed.extend(self.tasks)
            for step in self.at_exit:
                step()
            wake_all(self.exit_watchers)
        if kernel.task is not None and kernel.task.process is self:
            kernel.hub.switch()

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Wait for the exit, and return the status. Return None after the timeout."""
        wait_until(lambda: self.returncode is not None, [self.exit_watchers], timeout_s)
        return self.returncode

    def schedule(self) -> None:
        if self.runnable and not self._is_scheduled:
            self._is_scheduled = True
            kernel.call_at(max(kernel.now_s, self._busy_until_s), self._run_one_thread)

    def _run_one_thread(self) -> None:
        if self._freeze_count or self.returncode is not None:
            self._is_scheduled = False
            return
        runnable = self.runnable
        task = runnable.pop(int(kernel.random.random() * len(runnable)))
        took_s = kernel.run_task(task)
        task.cpu_s += took_s
        self.cpu_s += took_s
        self._busy_until_s = kernel.now_s + took_s
        self._is_scheduled = False
        self.schedule()


class Kernel:
    """The event queue, the running thread, and a hash of everything that has happened."""

    def __init__(self) -> None:
        self.hub = greenlet.getcurrent()
        self.random = Random(0)
        self.numbers = count(1)
        self.now_s = BOOT_S
        self.task: Task | None = None
        # Keeps killed threads alive, or greenlet would run their ``finally`` blocks.
        self.killed: list[Task] = []
        self.trace = hashlib.blake2b(digest_size=8)
        # The chances that a lock or a system call preempts a thread, or stalls it for long.
        self.preemption_chance = 0.03
        self.stall_chance = 0.0
        # The globals with a separate value in each process, as (namespace, name, initial value).
        self.process_variables: list[tuple[dict, str, object]] = []
        self.calls: list[str] = []
        self.reached: set[str] = set()
        self.work_s = 0.0  # The CPU time that the running thread has used since it was scheduled.
        # Called for each bug that the kernel detects, with the name of the check and a description.
        self.on_bug: Callable[[str, str], None] = lambda check, text: None
        self._events: list[tuple[float, int, Callable[..., None], tuple]] = []
        self._variables_owner: Process | None = None

    def call_at(self, time_s: float, call: Callable[..., None], *args: object) -> None:
        heappush(self._events, (time_s, next(self.numbers), call, args))

    def call_later(self, delay_s: float, call: Callable[..., None], *args: object) -> None:
        self.call_at(monotonic() + delay_s, call, *args)

    def run_until_exit(self, process: Process) -> None:
        """Run all processes until this one has exited. Raises DeadlockError."""
        events = self._events
        while process.returncode is None:
            for _ in range(_EVENTS_BETWEEN_COLLECTIONS):
                if not events:
                    raise DeadlockError("all threads wait, and no timer is set")
                self.now_s, _, call, args = heappop(events)
                call(*args)
                if process.returncode is not None:
                    return
            # Collect garbage only here, so that finalizers run at the same point in each replay.
            gc.collect()

    def run_task(self, task: Task) -> float:
        """Run a thread until it blocks or is preempted. Return the simulated time that it has used."""
        self.trace.update(_pack_switch(self.now_s, task.number))
        if task.process is not self._variables_owner:
            self._switch_variables(task.process)
        self.task, self.work_s = task, SWITCH_S
        task.resume()
        self.count_calls()
        self.task = None
        return self.work_s * task.process.machine.slowdown

    def count_calls(self) -> None:
        if calls := self.calls:
            self.work_s += len(calls) * CALL_S
            self.reached.update(calls)
            calls.clear()

    def _switch_variables(self, process: Process) -> None:
        saved = self._variables_owner.variables if self._variables_owner else None
        for index, (namespace, name, _) in enumerate(self.process_variables):
            if saved is not None:
                saved[index] = namespace[name]
            namespace[name] = process.variables[index]
        self._variables_owner = process

    def keep_for_each_process(self, module: object, name: str) -> None:
        """Give each process that starts from now on its own value of a module's global."""
        self.process_variables.append((vars(module), name, getattr(module, name)))


kernel = Kernel()
for _module, _name in (sys, "argv"), (sys, "stdin"), (sys, "stdout"), (sys, "stderr"):
    kernel.keep_for_each_process(_module, _name)


# ---- Called by simulated threads ---------------------------------------------------------------


def monotonic() -> float:
    """Return the time as the running thread sees it, including the CPU time of its current slice."""
    task = kernel.task
    if task is None:
        return kernel.now_s
    # Without this cost, a busy wait on the clock would never end.
    kernel.work_s += CALL_S / 8
    work_s = kernel.work_s + len(kernel.calls) * CALL_S
    return kernel.now_s + work_s * task.process.machine.slowdown


def wall_time() -> float:
    """Return the Unix time on the running thread's machine."""
    offset_s = kernel.task.process.machine.wall_offset_s if kernel.task else 0.0
    return monotonic() - BOOT_S + EPOCH_S + offset_s


def thread_cpu_s() -> float:
    return kernel.task.cpu_s + monotonic() - kernel.now_s if kernel.task else 0.0


def process_cpu_s() -> float:
    return kernel.task.process.cpu_s + monotonic() - kernel.now_s if kernel.task else 0.0


def take_step() -> None:
    """Let a failpoint stop the running thread here."""
    if kernel.task is not None and (on_step := kernel.task.process.machine.on_step):
        on_step()


def offer_core(work_s: float = SYSTEM_CALL_S) -> None:
    """Charge the running thread ``work_s`` of CPU time, and perhaps preempt it."""
    task = kernel.task
    if task is None:
        return
    take_step()
    kernel.work_s += work_s
    draw = kernel.random.random()
    if draw < kernel.stall_chance + task.process.stall_chance:
        sleep(kernel.random.uniform(0.01, 0.15))
    elif kernel.work_s + len(kernel.calls) * CALL_S > TIME_SLICE_S or (
        draw < kernel.preemption_chance and task.process.runnable
    ):
        task.process.runnable.append(task)
        kernel.hub.switch()


def wait(deadline_s: float | None) -> None:
    """Block the running thread until ``Task.wake`` or the deadline."""
    task = kernel.task
    task.is_waiting = True
    if deadline_s is not None:
        kernel.call_at(deadline_s, task.time_out, task.wait_count)
    kernel.hub.switch()


def wait_until(condition: Callable, watched: Iterable[Watchers], timeout_s: float | None = None):
    """Wait until ``condition()`` is true or the timeout passes, and return the condition's last
    value.

    The condition is checked again whenever ``wake_all`` is called on one of ``watched``.
    """
    if (value := condition()) or (timeout_s is not None and timeout_s <= 0):
        return value
    task = kernel.task
    assert task is not None, "only a simulated thread can wait"
    deadline_s = None if timeout_s is None else monotonic() + timeout_s
    for watchers in watched:
        watchers[task] = None
    while True:
        wait(deadline_s)
        if (value := condition()) or (deadline_s is not None and kernel.now_s >= deadline_s):
            break
    for watchers in watched:
        watchers.pop(task, None)
    return value


def wake_all(watchers: Watchers) -> None:
    for task in watchers:
        task.wake()


def sleep(duration_s: float) -> None:
    if duration_s < 0:
        raise ValueError("sleep length must be non-negative")
    wait_until(bool, (), max(duration_s, 1e-6))
