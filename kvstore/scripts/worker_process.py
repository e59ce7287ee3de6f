"""The script worker: a subprocess that runs Lua, and the server's handle to it.

A script may loop forever inside a C function, or exhaust memory. No Lua hook can stop that, but
killing a process can. So the worker holds no authoritative state, and the server validates
everything it sends.
"""

from __future__ import annotations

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
from kvstore.protocol.replies import Argv
from kvstore.scripts.worker_protocol import Pipe, PipeError
from kvstore.version import VERSION

# The default of busy-reply-threshold, after which Redis would accept SCRIPT KILL. A script has no
# effect until it finishes, so here it can simply be killed. Operators can raise the setting.
SCRIPT_S_MAX: Final = 5.0  # of CPU time
# On a loaded machine, a script's wall time may be this multiple of its CPU limit.
_DELAY_MAX: Final = 12
START_S_MAX: Final = 60.0  # for the worker to read a message and start the first script
_NONE: Final = 0  # no step has started
_PROGRESS_BYTES: Final = 64 * 1024  # the capacity of a pipe
_STEP: Final = struct.Struct(">I")
_LOOK_S: Final = 0.1  # how often the server checks on a long-running script
# The limit per message, and so on what a script batch reads or writes.
MESSAGE_BYTES_MAX: Final = 512 * 1024 * 1024
# Python, Lua's 128 MiB, and copies of what a script reads and writes.
_ADDRESS_SPACE_BYTES: Final = 4 * 1024 * 1024 * 1024
_ROOT: Final = Path(__file__).resolve().parents[2]


# The errors that decoding a malformed worker message can raise.
NONSENSE: Final = (KVError, LookupError, StopIteration, ValueError)


class JobFailedError(KVError):
    """The worker died during step ``number``. Nothing of its batch took effect."""

    def __init__(self, message: str, number: int) -> None:
        super().__init__(message)
        self.number = number


class TornError(Exception):
    """The store changed while scripts were reading it."""


class ScriptProcess:
    """The server's handle to the worker process. Used by one thread, except for ``kill``."""

    def __init__(self, redis_version: str) -> None:
        """Start the worker. Raises BadRequestError if ``lupa`` is missing or unusable, or OSError."""
        _check_lupa()
        ours, theirs = socket.socketpair()
        self._pipe = Pipe(ours, MESSAGE_BYTES_MAX)
        # The worker writes the number of each step that it starts to this pipe, counting from 1. If
        # it dies, the last step reported is to blame.
        begun, begins = os.pipe()
        os.set_blocking(begun, False)
        self._begun = open(begun, "rb", buffering=0)  # noqa: SIM115 - ``close`` does
        self._last_begun = _NONE
        self._why = ""  # set once the server has killed the worker
        fds = (theirs.fileno(), begins)
        words = (*map(str, fds), redis_version, VERSION)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvstore.scripts.worker_process", *words],
                cwd=_ROOT,
                env={
                    **os.environ,
                    "PYTHONSAFEPATH": "",
                },  # or Python would not search the working directory
                pass_fds=fds,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        except BaseException:
            self._pipe.close()
            self._begun.close()
            raise
        finally:
            theirs.close()
            os.close(begins)

    def run(
        self,
        now_ms: int,
        turn: Sequence[Argv],
        meanwhile: Callable[[], None],
        answer: Callable[[Argv], Sequence[Argv]],
        read: Callable[[Sequence[Argv]], None],
        on_wait: Callable[[float], None],
        script_s_max: float,
    ) -> None:
        """Run a script batch, allowing each step ``script_s_max`` of CPU time.

        Raises WorkerDiedError, after which the worker is gone.

        ``while_running`` is called once after the batch is sent. ``on_fetch`` answers the worker's
        queries, and ``on_results`` receives the results. Both may raise MALFORMED_MESSAGE_ERRORS.
        ``on_wait`` is called periodically during a long batch, with the seconds that the current
        script has taken.
        """
        step, since_s, worked_s = _NONE, time.monotonic(), 0.0
        look_s = since_s + _LOOK_S
        self._look()  # drain the previous batch's progress
        self._last_begun = _NONE
        try:
            self._pipe.send(now_ms, turn, START_S_MAX)
        except PipeError as error:
            raise self._failure(error) from None
        meanwhile()
        try:
            while True:
                message: Sequence[Argv] = ()
                with suppress(TimeoutError):
                    _, message = self._pipe.receive(_LOOK_S)
                if message and message[0][0] in (b"DONE", b"TORN"):
                    read(message)
                    return
                now_s = time.monotonic()
                if now_s >= look_s:  # even if the worker keeps sending queries
                    look_s = now_s + _LOOK_S
                    if step != self._look():
                        step, since_s, worked_s = self._last_begun, now_s, self._worked_s()
                    took_s = now_s - since_s
                    if step == _NONE and took_s > START_S_MAX:
                        self.kill(f"the script worker took more than {START_S_MAX:g} s to start")
                    elif step != _NONE and (
                        self._worked_s() - worked_s > script_s_max
                        or took_s > _DELAY_MAX * script_s_max
                    ):
                        self.kill(f"the script took more than {script_s_max:g} s")
                    else:
                        on_wait(0.0 if step == _NONE else took_s)
                if message:
                    self._pipe.send(now_ms, answer(message[0]), START_S_MAX)
        except (PipeError, *NONSENSE) as error:
            raise self._failure(error) from None

    def _worked_s(self) -> float:
        """Return the worker's CPU time on Linux, and monotonic time elsewhere."""
        if sys.platform != "linux":
            return time.monotonic()
        with suppress(OSError):  # the worker is dead, which the pipe will report
            return time.clock_gettime(~self._process.pid << 3 | 2)  # see clock_getcpuclockid(3)
        return 0.0

    def _failure(self, error: Exception) -> JobFailedError:
        """Stop the worker, and return an error that names the step to blame."""
        self._look()
        self.close()
        why = self._why or "the script took too much memory, or crashed Lua"
        if not self._why and isinstance(error, PipeError) and self._last_begun == _NONE:
            why = "the script worker exited before it ran a script: see this node's stderr"
        return JobFailedError(f"{why}. Nothing of it was done", self.step)

    def _look(self) -> int:
        """Return the last step that the worker has reported."""
        if begun := self._begun.read(_PROGRESS_BYTES):
            (self._last_begun,) = _STEP.unpack(begun[-_STEP.size :])
        return self._last_begun

    @property
    def step(self) -> int:
        """The index of the step that was running, or about to, at the last poll."""
        return max(self._last_begun - 1, 0)

    @property
    def is_killed(self) -> bool:
        """Whether the worker was killed, and so can't run another batch."""
        return bool(self._why)

    def kill(self, why: str) -> None:
        """Kill the worker. The running script fails with ``reason``. Any thread."""
        self._why = why
        self._process.kill()

    def close(self) -> None:
        """Kill the worker and reap it."""
        self._process.kill()
        self._process.wait()
        self._pipe.close()
        self._begun.close()


def _check_lupa() -> None:
    """Raise BadRequestError unless ``lupa`` has Lua 5.1. Imports nothing: the server needs no Lua."""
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
    """Run script batches until the server closes the connection."""
    from kvstore.scripts.runner import ScriptRunner

    # An upgrade replaces the files under a running server. 0.5.0 does not pass its version.
    if sys.argv[4:] != [VERSION]:
        sys.exit(f"no scripts run until this node is restarted: {VERSION} has replaced its files")
    sock_fd, begins_fd = int(sys.argv[1]), int(sys.argv[2])
    pipe = Pipe(socket.socket(fileno=sock_fd), MESSAGE_BYTES_MAX)

    def ask(question: Sequence[Argv]) -> Sequence[Argv]:
        pipe.send(0, question)
        answer = pipe.receive()[1]
        if answer[0] == [b"TORN"]:
            raise TornError
        return answer

    def begin(step: int) -> None:
        os.write(begins_fd, _STEP.pack(step + 1))

    # The server kills a script that takes too long. If the server dies, this thread does.
    threading.Thread(target=_end_with, args=(sock_fd,), name="script-end", daemon=True).start()
    runner = ScriptRunner(ask, begin, sys.argv[3])
    _limit()
    while True:
        try:
            now_ms, turn = pipe.receive()
        except PipeError:
            return
        try:
            results = runner.run(now_ms, turn)
        except TornError:
            results = [[b"TORN"]]
        pipe.send(now_ms, results)


def _end_with(sock_fd: int) -> None:
    """Exit when the server closes the connection, even in the middle of a script."""
    watch = select.poll()
    watch.register(sock_fd, select.POLLHUP)
    while not watch.poll():  # macOS may also wake the poll for a message
        time.sleep(_LOOK_S)
    os._exit(0)


def _limit() -> None:
    """Give up files, sockets and processes, in case a script escapes the Lua sandbox."""
    limits = {
        resource.RLIMIT_AS: _ADDRESS_SPACE_BYTES,
        resource.RLIMIT_CORE: 0,
        resource.RLIMIT_FSIZE: 0,
        resource.RLIMIT_NOFILE: 1,  # stdin. With 0, a poll fails when it resumes after SIGSTOP.
        resource.RLIMIT_NPROC: 0,
    }
    # On Linux, make the OOM killer choose the worker rather than the server.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    for name, most in limits.items():
        # macOS has no address space limit. Elsewhere a lower limit may already be set.
        with suppress(ValueError, OSError):
            resource.setrlimit(name, (most, most))


if __name__ == "__main__":
    main()
