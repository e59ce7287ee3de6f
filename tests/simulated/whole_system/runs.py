"""Runs a function as the first process of a simulation, each time in a new fork of this process.

So every run begins in the same state. The parent has the simulated kernel installed, and must
therefore use the module ``posix`` for its real system calls.
"""

import faulthandler
import json
import logging
import os
import posix
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from time import process_time as real_process_time
from typing import NamedTuple, NoReturn

from tests.simulated.whole_system.history import Failure, history
from tests.simulated.whole_system.kernel import disks, install
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.kernel.scheduler import BOOT_S, DeadlockError, kernel

SIMULATED_S_MAX = 3600.0
REAL_S_MAX = 900  # The limit in real time, which ends a thread that loops without ever yielding.
TEST_ADDRESS = "127.0.1.250"


class Job(NamedTuple):
    main: Callable[[], object]
    seed: int
    name: int = 0  # Copied to the job's ``Result``.


class Result(NamedTuple):
    name: int
    value: object  # The return value of ``main``, after a round trip through JSON.
    failures: list[Failure]
    summary: list[str]  # The events that led up to the last failure.
    trace: str
    simulated_s: float
    cpu_s: float
    reached: list[str]  # The product's functions that were called.
    call_counts: dict[str, int]


def restart_with_fixed_hashes() -> None:
    """Restart this program with a fixed hash seed, so that the order of sets is repeatable."""
    if sys.flags.hash_randomization:
        fixed = {"PYTHONHASHSEED": "0", "TZ": "UTC", "PYTHONDONTWRITEBYTECODE": ""}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | fixed)


def run_and_exit(main: Callable[[], int | None]) -> NoReturn:
    """Run ``main``, and exit without Python's usual shutdown, which would wait on simulated locks."""
    status = 1
    try:
        status = main() or 0
    except SystemExit as error:
        status = error.code
    except BrokenPipeError:
        pass
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    finally:
        with suppress(OSError):
            sys.stdout.flush()
        posix._exit(status)


def run_jobs(jobs: Iterable[Job], parallel_count: int = 1) -> Iterator[Result]:
    """Run the jobs, ``parallel_count`` at a time, and yield each result. Raises NamespaceError."""
    waiting = iter(jobs)
    running: dict[int, tuple[Job, int]] = {}
    try:
        while True:
            for job in islice(waiting, parallel_count - len(running)):
                result_fd = posix.open("/tmp", posix.O_TMPFILE | posix.O_RDWR, 0o600)
                running[posix.fork() or _run_in_child(job, result_fd)] = job, result_fd
            if not running:
                return
            pid, status = posix.wait()
            yield _read_result(*running.pop(pid), status)
    finally:
        for pid, (_, result_fd) in running.items():
            posix.kill(pid, 9)
            posix.waitpid(pid, 0)
            posix.close(result_fd)


def _read_result(job: Job, result_fd: int, status: int) -> Result:
    data = posix.pread(result_fd, posix.fstat(result_fd).st_size, 0)
    posix.close(result_fd)
    if not data:
        text = f"its real process has ended with {posix.waitstatus_to_exitcode(status)}: see stderr"
        return Result(job.name, None, [Failure("simulator", text, 0)], [], "none", 0, 0, [], {})
    if isinstance(fields := json.loads(data), str):
        raise disks.NamespaceError(fields)
    result = Result(*fields)
    return result._replace(failures=[Failure(*each) for each in result.failures])


def _run_in_child(job: Job, result_fd: int) -> NoReturn:
    try:
        try:
            disks.enter_namespaces()
            faulthandler.dump_traceback_later(REAL_S_MAX, exit=True, file=2)
            result = _simulate(job)
        except disks.NamespaceError as error:
            result = str(error)
        posix.write(result_fd, json.dumps(result).encode())
    except KeyboardInterrupt:
        pass
    except BaseException:  # noqa: BLE001
        posix.write(2, traceback.format_exc().encode())
    finally:
        posix._exit(0)  # Exit without unwinding the simulated threads.


def _simulate(job: Job) -> Result:
    install.reseed(job.seed)
    logging.root.handlers[:] = [history]
    logging.root.setLevel(logging.INFO)
    values = []
    # The test's own work takes no simulated time, so only the product's work is measured.
    machine = network.add_machine("test", TEST_ADDRESS, slowdown=0)
    first = Program(machine, "test", lambda: values.append(job.main()))
    kernel.on_bug, history.end_run = history.fail, lambda: _end_run(first)
    kernel.call_later(SIMULATED_S_MAX, _give_up, first, f"it runs after {SIMULATED_S_MAX:g} s")
    try:
        kernel.run_until_exit(first)
    except DeadlockError as error:
        _give_up(first, str(error))
    failures = history.failures
    if not (values or failures):
        text = f"the test has exited with {first.returncode}: {first.output.getvalue()}"
        failures.append(Failure("simulator", text, history.now_s))
    return Result(
        job.name,
        values[0] if values else None,
        failures,
        history.summarize(failures[-1].time_s) if failures else [],
        kernel.trace.hexdigest(),
        kernel.now_s - BOOT_S,
        real_process_time(),
        [*kernel.reached],
        history.call_counts,
    )


def _end_run(first: Program) -> None:
    first.exit(1)
    if kernel.task is not None:
        kernel.hub.switch()


def _give_up(first: Program, why: str) -> None:
    frame = next(iter(first.tasks)).gr_frame
    frames = [each for each in traceback.extract_stack(frame) if "/kernel/" not in each.filename]
    history.fail(
        "hang", f"{why}. The test waits in:\n{''.join(traceback.format_list(frames[-3:]))}"
    )
    first.exit(1)
