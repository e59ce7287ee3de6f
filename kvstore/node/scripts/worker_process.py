"""The script worker: a subprocess that runs Lua, and the server's handle to it.

A script may loop forever inside a C function, or exhaust memory. No Lua hook can stop that, but
killing a process can. So the worker holds no authoritative state, and the server validates
everything it sends.
"""

import os
import resource
import select
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError, KVError
from kvstore.node.scripts.oom_guard import IDLE_WAIT_S, OomGuard, open_oom_guard
from kvstore.node.scripts.task_runner import MAY_BLOCK, QUICK_BYTES_MAX, Task
from kvstore.node.scripts.worker_protocol import PipeError, WorkerPipe
from kvstore.protocol.replies import Argv
from kvstore.version import VERSION

# The default of busy-reply-threshold, in seconds of CPU time. After this time, Redis starts to
# accept SCRIPT KILL, whereas this server kills the script. Killing is safe, because a script's
# writes are applied only after it finishes.
SCRIPT_S_MAX: Final = 5.0
_FLUSH_ADVICE: Final = (
    "In 5 s a script can delete about 300,000 keys, or search a database of about a million. "
    "At such sizes, call SCAN from the client, and UNLINK each page"
)
# The script time limit counts CPU time. As a backstop, a script is also killed after this multiple
# of the limit in wall-clock time. The factor is high, because a script gets little CPU on a loaded
# machine.
_WALL_TIME_FACTOR: Final = 12
# How long the worker may take to read a message and start the first script.
START_S_MAX: Final = 60.0
_NO_STEP: Final = 0  # the worker has not started any script or command yet
_PROGRESS_BYTES: Final = 64 * 1024  # the capacity of a pipe
_STEP: Final = struct.Struct(">I")
_POLL_S: Final = 0.1  # how often the server checks on a long-running script
# The largest message between server and worker. It also limits how much a script batch can read or
# write.
WORKER_MESSAGE_BYTES_MAX: Final = 512 * 1024 * 1024
# The worker's address space must hold Python, Lua's 128 MiB, and copies of the data that a script
# reads and writes.
_ADDRESS_SPACE_BYTES: Final = 4 * 1024 * 1024 * 1024
_ROOT: Final = Path(__file__).resolve().parents[3]


# The errors that decoding a malformed worker message can raise.
MALFORMED_MESSAGE_ERRORS: Final = (KVError, LookupError, StopIteration, ValueError)


class WorkerDiedError(KVError):
    """The script worker died while running a batch. None of the batch's writes took effect.

    ``number`` is the index of the script, command or transaction that was running. ``was_idle`` is
    True if the worker died between two batches, so that no script is to blame. ``never_started``
    is True if it exited before its first script.
    """

    def __init__(
        self, message: str, number: int, *, was_idle: bool = False, never_started: bool = False
    ) -> None:
        super().__init__(message)
        self.number, self.was_idle, self.never_started = number, was_idle, never_started


class StateConflictError(Exception):
    """The store changed while scripts were reading it."""


class ScriptWorker:
    """The server's handle to the worker process. Used by one task, except for ``kill``."""

    def __init__(self, redis_version: str) -> None:
        """Start the worker. Raises BadRequestError if ``lupa`` is missing or unusable, or OSError."""
        check_lupa()
        ours, theirs = socket.socketpair()
        self._pipe = WorkerPipe(ours, WORKER_MESSAGE_BYTES_MAX)
        # Before each script, command or transaction, the worker writes that item's number to this
        # pipe, counting from 1. If the worker dies, the last number shows which item is to blame.
        progress, progress_fd = os.pipe()
        os.set_blocking(progress, False)
        self._progress = open(progress, "rb", buffering=0)  # noqa: SIM115 - closed in ``close``
        self._last_started = _NO_STEP
        self._has_finished_a_batch = False
        self._kill_reason = ""  # set once the server has killed the worker
        fds = (theirs.fileno(), progress_fd)
        args = (*map(str, fds), redis_version, VERSION)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvstore.node.scripts.worker_process", *args],
                cwd=_ROOT,
                # With PYTHONSAFEPATH set, Python would not search the working directory.
                env={**os.environ, "PYTHONSAFEPATH": ""},
                pass_fds=fds,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        except BaseException:
            self._pipe.close()
            self._progress.close()
            raise
        finally:
            theirs.close()
            os.close(progress_fd)

    def run_batch(
        self,
        now_ms: int,
        batch: Sequence[Argv],
        on_fetch: Callable[[Argv], Task[Sequence[Argv]]],
        on_results: Callable[[Sequence[Argv]], None],
        on_wait: Callable[[float], None],
        script_s_max: float,
    ) -> Task[None]:
        """Run a batch of scripts in the worker process.

        Each script, command or transaction may use ``script_s_max`` of CPU time. Raises
        WorkerDiedError, after which the worker is gone.

        ``on_fetch`` answers the worker's queries, and ``on_results`` receives the results. Both may
        raise MALFORMED_MESSAGE_ERRORS. ``on_wait`` is called periodically during a long batch, with
        the seconds that the current script has taken.
        """
        check_time = self._make_time_check(on_wait, script_s_max)
        self._poll_progress()  # discard progress reports left over from earlier scripts
        self._last_started = _NO_STEP
        try:
            yield from self._send(now_ms, batch, check_time)
            while True:
                yield self._pipe.fileno()
                if self._pipe.read() > QUICK_BYTES_MAX:
                    yield MAY_BLOCK
                _, message = self._pipe.take_message()
                if message and message[0][0] in (b"DONE", b"TORN", b"REFUSED"):
                    # The worker has sent its final message for these scripts.
                    on_results(message)
                    self._has_finished_a_batch = True
                    return
                # A PROGRESS message can earn the script more time. Handle it before ``on_wait``
                # below decides whether to kill the script.
                if message and message[0][0] == b"PROGRESS":
                    yield from self._send(now_ms, (yield from on_fetch(message[0])), check_time)
                    message = ()
                check_time()  # even if the worker keeps sending queries
                if message:
                    # The worker asks for something, such as a key. See
                    # ``ScriptScheduler._answer_query``.
                    yield from self._send(now_ms, (yield from on_fetch(message[0])), check_time)
        except (PipeError, *MALFORMED_MESSAGE_ERRORS) as error:
            yield MAY_BLOCK
            raise self._close_after_error(error) from None

    def _make_time_check(
        self, on_wait: Callable[[float], None], script_s_max: float
    ) -> Callable[[], None]:
        """Return a function that enforces a new batch's time limits, at most every _POLL_S."""
        step, since_s, cpu_s = _NO_STEP, time.monotonic(), 0.0
        poll_s = since_s + _POLL_S

        def check_time() -> None:
            nonlocal step, since_s, cpu_s, poll_s
            if (now_s := time.monotonic()) < poll_s:
                return
            poll_s = now_s + _POLL_S
            if step != self._poll_progress():
                step, since_s, cpu_s = self._last_started, now_s, self._cpu_time_s()
            took_s = now_s - since_s
            if step == _NO_STEP and took_s > START_S_MAX:
                self.kill(f"the script worker took more than {START_S_MAX:g} s to start")
            elif step != _NO_STEP and (
                self._cpu_time_s() - cpu_s > script_s_max
                or took_s > _WALL_TIME_FACTOR * script_s_max
            ):
                self.kill(
                    f"the script took more than {script_s_max:g} s "
                    "(CONFIG SET busy-reply-threshold MILLISECONDS allows more). "
                    f"{_FLUSH_ADVICE}"
                )
            else:
                on_wait(0.0 if step == _NO_STEP else took_s)

        return check_time

    def _send(
        self, now_ms: int, message: Sequence[Argv], on_stall: Callable[[], None]
    ) -> Task[None]:
        if rest := self._pipe.start_send(now_ms, message):
            yield MAY_BLOCK
            self._pipe.finish_send(rest, on_stall)

    def _cpu_time_s(self) -> float:
        """Return the worker's CPU time on Linux, and monotonic time elsewhere."""
        if sys.platform != "linux":
            return time.monotonic()
        with suppress(OSError):  # the worker is dead, which the pipe will report
            return time.clock_gettime(~self._process.pid << 3 | 2)  # see clock_getcpuclockid(3)
        return 0.0

    def _close_after_error(self, error: Exception) -> WorkerDiedError:
        """Stop the worker, and return an error that says which script or command was running."""
        self._poll_progress()
        self.close()
        reason = self._kill_reason or "the script took too much memory, or crashed Lua"
        was_idle = never_started = False
        if (
            not self._kill_reason
            and isinstance(error, PipeError)
            and self._last_started == _NO_STEP
        ):
            reason = "the script worker exited before it ran a script: see this node's stderr"
            was_idle, never_started = self._has_finished_a_batch, not self._has_finished_a_batch
        return WorkerDiedError(
            f"{reason}. Nothing of it was done",
            self.step,
            was_idle=was_idle,
            never_started=never_started,
        )

    def _poll_progress(self) -> int:
        """Return which script or command of the batch the worker started last. The first is 1."""
        if progress := self._progress.read(_PROGRESS_BYTES):
            (self._last_started,) = _STEP.unpack(progress[-_STEP.size :])
        return self._last_started

    @property
    def step(self) -> int:
        """The index in the batch of the script or command that was last seen to be running.

        This is 0 if the worker has not started any yet.
        """
        return max(self._last_started - 1, 0)

    @property
    def is_killed(self) -> bool:
        """Whether the worker was killed, and so can't run another batch."""
        return bool(self._kill_reason)

    def kill(self, reason: str) -> None:
        """Kill the worker, from any thread. The running script fails with ``reason``."""
        self._kill_reason = reason
        self._process.kill()

    def close(self) -> None:
        """Kill the worker and reap it."""
        self._process.kill()
        self._process.wait()
        self._pipe.close()
        self._progress.close()


def check_lupa() -> None:
    """Raise BadRequestError unless ``lupa`` is installed and includes Lua 5.1.

    This does not import ``lupa``, because the server process needs no Lua.
    """
    package = find_spec("lupa")
    if package is None:
        raise BadRequestError(
            "scripts need the package lupa on this node: run pip install lupa in its environment, and try again"
        )
    if PathFinder.find_spec("lupa.lua51", package.submodule_search_locations) is None:
        raise BadRequestError(
            "the package lupa on this node has no Lua 5.1, as that of Debian: start the node in a "
            "virtual environment, after pip install lupa there"
        )


# ---- Inside the worker ----


def main() -> None:
    """Run the script worker: execute batches of scripts until the server closes the connection."""
    from kvstore.node.scripts.runner import ScriptRunner, StepRefusedError

    # An upgrade may have replaced the program's files while the server was running, so check that
    # both have the same version.
    if sys.argv[4:] != [VERSION]:
        sys.exit(f"no scripts run until this node is restarted: {VERSION} has replaced its files")
    sock_fd, progress_fd = int(sys.argv[1]), int(sys.argv[2])
    pipe = WorkerPipe(socket.socket(fileno=sock_fd), WORKER_MESSAGE_BYTES_MAX)

    def ask(query: Sequence[Argv]) -> Sequence[Argv]:
        pipe.send(0, query)
        answer = pipe.receive()[1]
        if answer[0] == [b"TORN"]:
            raise StateConflictError
        return answer

    is_busy = threading.Event()

    def begin(step: int) -> None:
        os.write(progress_fd, _STEP.pack(step + 1))
        if guard is not None and not is_busy.is_set():
            is_busy.set()

    try:
        runner = ScriptRunner(ask, begin, sys.argv[3])
    except ImportError as error:
        sys.exit(f"the script worker can't load Lua: {error}")
    # A dead server can't kill a script that loops forever. So this thread exits the worker process
    # when the server's socket closes.
    guard = open_oom_guard()
    threading.Thread(
        target=_watch, args=(sock_fd, guard, is_busy), name="script-watchdog", daemon=True
    ).start()
    _set_resource_limits()
    while True:
        try:
            now_ms, batch = pipe.receive()
        except PipeError:
            return
        try:
            results = runner.run_batch(now_ms, batch)
        except StateConflictError:
            results = [[b"TORN"]]
        except StepRefusedError as refusal:
            results = [[b"REFUSED", b"%d" % refusal.step, refusal.error.encode()]]
        pipe.send(now_ms, results)
        if guard is not None:
            is_busy.clear()


def _watch(sock_fd: int, guard: OomGuard | None, is_busy: threading.Event) -> None:
    """Exit when the server closes the connection or the guard says so, even during a script."""
    watch = select.poll()
    watch.register(sock_fd, select.POLLHUP)
    if guard is None:
        # On macOS, an incoming message may also end the poll, with no event. Keep waiting then.
        while not watch.poll():
            time.sleep(_POLL_S)
        os._exit(0)
    while (wait_s := guard.check()) is not None and not watch.poll(1000 * wait_s):
        is_busy.wait(IDLE_WAIT_S)
    os._exit(1 if wait_s is None else 0)


def _set_resource_limits() -> None:
    """Give up files, sockets and processes, in case a script escapes the Lua sandbox."""
    limits = {
        resource.RLIMIT_AS: _ADDRESS_SPACE_BYTES,
        resource.RLIMIT_CORE: 0,
        resource.RLIMIT_FSIZE: 0,
        # Allow only file descriptor 0, which stdin already uses, so that nothing new can be opened.
        # A limit of 0 would make ``poll`` fail when the process resumes after SIGSTOP.
        resource.RLIMIT_NOFILE: 1,
        resource.RLIMIT_NPROC: 0,
    }
    # On Linux, make the OOM killer choose the worker rather than the server.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    for name, limit in limits.items():
        # macOS has no address space limit. Elsewhere a lower limit may already be set.
        with suppress(ValueError, OSError):
            resource.setrlimit(name, (limit, limit))


if __name__ == "__main__":
    main()
