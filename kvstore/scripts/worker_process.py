"""The process that runs scripts. The server starts, feeds and ends it.

A script may loop for ever within a C function, or fill the memory. No hook of Lua can help against
that, but the end of a process can. So this one holds nothing that matters, and the server believes
nothing that it says without a check.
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

# As Redis' busy-reply-threshold, after which it would take SCRIPT KILL. Nothing of a script is done
# before it ends, so here it can simply end. Operators can give scripts more time by that setting.
SCRIPT_S_MAX: Final = 5.0  # of work
# On a machine that is busy with other things, a script may take so many times as long.
_DELAY_MAX: Final = 12
START_S_MAX: Final = 60.0  # until the process has read a message and runs the first script
_NONE: Final = 0  # no step has begun
_PROGRESS_BYTES: Final = 64 * 1024  # a pipe holds no more
_STEP: Final = struct.Struct(">I")
_LOOK_S: Final = 0.1  # how often the server looks at a script that takes long
# The limit of each message: what a turn reads, and what it writes.
MESSAGE_BYTES_MAX: Final = 512 * 1024 * 1024
# Python, Lua's 128 MiB, and copies of what a script reads and writes.
_ADDRESS_SPACE_BYTES: Final = 4 * 1024 * 1024 * 1024
_ROOT: Final = Path(__file__).resolve().parents[2]


# The errors that Python and this store raise for messages that no honest process sends.
NONSENSE: Final = (KVError, LookupError, StopIteration, ValueError)


class JobFailedError(KVError):
    """The process has ended while it did this step. Nothing of its turn was done."""

    def __init__(self, message: str, number: int) -> None:
        super().__init__(message)
        self.number = number


class TornError(Exception):
    """The state has changed while scripts ran on it."""


class ScriptProcess:
    """The process as the server sees it. Used by one thread, but for ``kill``."""

    def __init__(self, redis_version: str) -> None:
        """Start it. Raises BadRequestError if the package ``lupa`` can't do, or OSError."""
        _check_lupa()
        ours, theirs = socket.socketpair()
        self._pipe = Pipe(ours, MESSAGE_BYTES_MAX)
        # The process writes the number of each step that it begins, from 1 on. The last one counts. If
        # the process ends, that step is to blame.
        begun, begins = os.pipe()
        os.set_blocking(begun, False)
        self._begun = open(begun, "rb", buffering=0)  # noqa: SIM115 - ``close`` does
        self._last_begun = _NONE
        self._why = ""  # we have killed it
        fds = (theirs.fileno(), begins)
        words = (*map(str, fds), redis_version, VERSION)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvstore.scripts.worker_process", *words],
                cwd=_ROOT,
                env={**os.environ, "PYTHONSAFEPATH": ""},  # else it would not look there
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
        """Run the jobs of a turn, each step with ``script_s_max`` of work at most.

        Raises JobFailedError; then the process is gone.

        ``meanwhile`` is called once while they run. ``answer`` is called with the questions of the process, and
        ``read`` with what the jobs came to. Both may raise NONSENSE. ``on_wait`` is called again and again while a
        turn takes long, with the seconds that the present script has taken.
        """
        step, since_s, worked_s = _NONE, time.monotonic(), 0.0
        look_s = since_s + _LOOK_S
        self._look()  # the last turn's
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
                if now_s >= look_s:  # also if it asks and asks
                    look_s = now_s + _LOOK_S
                    if step != self._look():
                        step, since_s, worked_s = self._last_begun, now_s, self._worked_s()
                    took_s = now_s - since_s
                    if step == _NONE and took_s > START_S_MAX:
                        self.kill(
                            f"the process for scripts took more than {START_S_MAX:g} s to start"
                        )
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
        """How much processor time the process has had; any steady time where only Linux could tell."""
        if sys.platform != "linux":
            return time.monotonic()
        with suppress(OSError):  # it is dead, as the pipe will tell
            return time.clock_gettime(~self._process.pid << 3 | 2)  # see clock_getcpuclockid(3)
        return 0.0

    def _failure(self, error: Exception) -> JobFailedError:
        """End the process after this error, and say which step is to blame."""
        self._look()
        self.close()
        why = self._why or "the script took too much memory, or crashed Lua"
        if not self._why and isinstance(error, PipeError) and self._last_begun == _NONE:
            why = "the process for scripts ended before it ran any: see this node's stderr"
        return JobFailedError(f"{why}. Nothing of it was done", self.step)

    def _look(self) -> int:
        """See which step the process has begun last."""
        if begun := self._begun.read(_PROGRESS_BYTES):
            (self._last_begun,) = _STEP.unpack(begun[-_STEP.size :])
        return self._last_begun

    @property
    def step(self) -> int:
        """The number of the step that ran when the server looked last, or is about to."""
        return max(self._last_begun - 1, 0)

    @property
    def is_killed(self) -> bool:
        """Whether it has been told to end, so that it can run no other turn."""
        return bool(self._why)

    def kill(self, why: str) -> None:
        """End the process; the script that runs gets this for an error. From any thread."""
        self._why = why
        self._process.kill()

    def close(self) -> None:
        """End the process, and wait for that."""
        self._process.kill()
        self._process.wait()
        self._pipe.close()
        self._begun.close()


def _check_lupa() -> None:
    """Raises BadRequestError. Imports nothing: the server itself needs no Lua."""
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


# ---- Inside the process --------------------------------------------------------------------------


def main() -> None:
    """Run turns until the server closes its end."""
    from kvstore.scripts.runner import ScriptRunner

    # An upgrade replaces the files of a program that still runs. 0.5.0 does not say its version.
    if sys.argv[4:] != [VERSION]:
        sys.exit(f"no scripts run until this node is restarted: {VERSION} has replaced its program")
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

    # The server ends a script that takes too long. If the server is dead, this does.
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
    """End this process when the other end of the connection is closed, whatever a script does."""
    watch = select.poll()
    watch.register(sock_fd, select.POLLHUP)
    while not watch.poll():  # macOS may wake it for a message too
        time.sleep(_LOOK_S)
    os._exit(0)


def _limit() -> None:
    """Give up what scripts do not need, should one break out of Lua: files, sockets, processes."""
    limits = {
        resource.RLIMIT_AS: _ADDRESS_SPACE_BYTES,
        resource.RLIMIT_CORE: 0,
        resource.RLIMIT_FSIZE: 0,
        resource.RLIMIT_NOFILE: 1,  # stdin. With none, a poll fails when it goes on after a SIGSTOP.
        resource.RLIMIT_NPROC: 0,
    }
    # Linux: if memory runs out, the kernel ends this process and not the server.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    for name, most in limits.items():
        # macOS has no limit of addresses. Elsewhere a lower one may stand already.
        with suppress(ValueError, OSError):
            resource.setrlimit(name, (most, most))


if __name__ == "__main__":
    main()
