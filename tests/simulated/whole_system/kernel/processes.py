"""Programs on the simulated kernel: their start and exit, signals, and ``subprocess.Popen``."""

import errno
import importlib
import io
import os
import posix
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from tests.simulated.whole_system.kernel.descriptors import (
    FIRST_FD,
    FileTable,
    PipeReader,
    RawFile,
    fail,
    own_table,
)
from tests.simulated.whole_system.kernel.disks import MOUNT_ROOT
from tests.simulated.whole_system.kernel.releases import name_in_release
from tests.simulated.whole_system.kernel.scheduler import (
    Machine,
    Process,
    Watchers,
    kernel,
    offer_core,
    sleep,
    wait_until,
    wake_all,
)
from tests.simulated.whole_system.kernel.threads import (
    Thread,
    current_thread,
    list_threads,
    release_locks_of,
    report_exception,
)

PYTHON_START_S = 0.05  # Far less than a real start takes, which would only add idle time.

_programs: dict[int, Program] = {}


class Program(Process):
    """A process that runs ``main`` as Python runs a script. What it prints goes to ``output``."""

    def __init__(
        self,
        machine: Machine,
        name: str,
        main: Callable[[], int | None],
        environ: Mapping[str, str] | None = None,
        parent: Program | None = None,
    ) -> None:
        super().__init__(machine, name, parent)
        self.release = ""  # The released version that child processes run; "" for the current one.
        self.fds = FileTable()
        self.inherited_real_fds: list[int] = []
        self.output = io.StringIO()
        self.streams = {"stdin": io.StringIO(), "stdout": self.output, "stderr": self.output}
        self.argv = [name]
        self.blocked_signals: set[int] = set()
        self.pending_signals: list[int] = []
        self.signal_handlers: dict[int, Callable[[], None]] = {}
        self.signal_watchers: Watchers = {}
        self._environ = {"HOME": str(MOUNT_ROOT / machine.name), **(environ or {})}
        self.at_exit.append(self._release_resources)
        _programs[self.pid] = self
        Thread(target=self._run_main, args=(main,), name="main", daemon=False).start_in(self)

    def _run_main(self, main: Callable[[], int | None]) -> None:
        sys.argv = self.argv
        os.environ.update(self._environ)
        vars(sys).update(self.streams)
        try:
            status = main()
        except SystemExit as error:
            status = error.code
        except BaseException:  # noqa: BLE001
            report_exception("the main thread")
            status = 1
        if isinstance(status, str):
            # Like CPython, ignore a closed pipe.
            with suppress(OSError):
                sys.stderr.write(f"{status}\n")
            status = 1
        for thread in list_threads():
            if not thread.daemon and thread is not current_thread():
                thread.join()
        self.exit(status or 0)

    def _release_resources(self) -> None:
        """Close the process's descriptors, free its locks, and kill its children, as systemd would."""
        for child in [each for each in self.machine.processes if each.parent is self]:
            child.exit(-signal.SIGKILL)
        self.fds.close_all()
        for fd in self.inherited_real_fds:
            posix.close(fd)
        release_locks_of(self)

    def kill(self) -> None:
        self.exit(-signal.SIGKILL)

    def send_signal(self, number: int) -> None:
        if self.returncode is not None:
            return
        if number in self.blocked_signals:
            if number not in self.pending_signals:
                self.pending_signals.append(number)
            wake_all(self.signal_watchers)
        elif number in self.signal_handlers:
            Thread(target=self.signal_handlers[number], name="signal", daemon=True).start_in(self)
        elif number != signal.SIGURG:  # SIGURG is ignored by default.
            self.exit(-number)

    def inherit(self, fd: int) -> int:
        """Copy a descriptor of the calling process into this one, and return its new number."""
        if fd >= FIRST_FD:
            return self.fds.add(own_table().get(fd))
        self.inherited_real_fds.append(posix.dup(fd))
        return self.inherited_real_fds[-1]


def own_program() -> Program:
    return kernel.task.process


def find_program(pid: int) -> Program:
    program = _programs.get(pid)
    return program if program is not None and program.returncode is None else fail(errno.ESRCH)


# ---- Signals. All threads of a process share one mask ------------------------------------------


def change_signal_mask(how: int, numbers: Iterable[int]) -> set[int]:
    program = own_program()
    before, numbers = program.blocked_signals, set(numbers)
    masks = {signal.SIG_BLOCK: before | numbers, signal.SIG_UNBLOCK: before - numbers}
    program.blocked_signals = masks.get(how, numbers)
    return before


def wait_for_signal(numbers: Iterable[int]) -> int:
    program = own_program()
    pending = program.pending_signals
    found = wait_until(lambda: [n for n in pending if n in numbers], [program.signal_watchers])
    pending.remove(found[0])
    return found[0]


def set_signal_handler(number: int, handler: Callable) -> None:
    own_program().signal_handlers[number] = lambda: handler(number, None)


def set_loop_signal_handler(loop, number: int, callback: Callable, *args: object) -> None:
    own_program().signal_handlers[number] = lambda: loop.call_soon_threadsafe(callback, *args)


# ---- Child processes ---------------------------------------------------------------------------


class _ChildStream:
    """A child's standard stream, over a descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        return self._fd

    @property
    def buffer(self) -> _ChildStream:
        return self

    def read(self) -> bytes:
        return b"".join(iter(lambda: os.read(self._fd, 1 << 16), b""))

    def write(self, data: str | bytes) -> None:
        rest = data.encode() if isinstance(data, str) else data
        while rest:
            rest = rest[os.write(self._fd, rest) :]

    def flush(self) -> None:
        pass


class Popen:
    """Stands in for ``subprocess.Popen``, for ``python -m MODULE``: it calls the module's ``main``."""

    def __init__(self, args: Sequence[str], *, pass_fds: Sequence[int] = (), **options) -> None:
        if args[1:2] != ["-m"]:
            fail(errno.ENOENT)
        offer_core(1e-3)
        parent = own_program()
        module = importlib.import_module(name_in_release(args[2], parent.release))

        def main() -> int | None:
            sleep(PYTHON_START_S)
            return module.main()

        name = f"{parent.name}/{args[2].rpartition('.')[2]}"
        self._child = child = Program(parent.machine, name, main, options.get("env"), parent)
        # An inherited descriptor gets a new number here, so rewrite the arguments that name one.
        numbers = {str(fd): str(child.inherit(fd)) for fd in pass_fds}
        child.argv = [args[2], *(numbers.get(each, each) for each in args[3:])]
        self.args, self.pid = args, child.pid
        self.stdin = self._redirect("stdin", options.get("stdin"))
        self.stdout = self._redirect("stdout", options.get("stdout"))
        self.stderr = self._redirect("stderr", options.get("stderr"))

    def _redirect(self, name: str, target: int | None) -> RawFile | None:
        """Redirect a standard stream of the child. For a pipe, return the parent's end."""
        child = self._child
        if target == subprocess.STDOUT:
            child.streams[name] = child.streams["stdout"]
        elif target == subprocess.PIPE:
            pipe = PipeReader()
            ours, theirs = (pipe.writer, pipe) if name == "stdin" else (pipe, pipe.writer)
            child.streams[name] = _ChildStream(child.fds.add(theirs))
            return RawFile(own_table().add(ours))
        elif target is not None and target >= 0:
            child.streams[name] = _ChildStream(child.inherit(target))
        return None

    def __enter__(self) -> Popen:
        return self

    def __exit__(self, *error: object) -> None:
        for stream in filter(None, (self.stdin, self.stdout, self.stderr)):
            stream.close()
        self.wait()

    @property
    def returncode(self) -> int | None:
        return self._child.returncode

    def poll(self) -> int | None:
        return self.returncode

    def send_signal(self, number: int) -> None:
        self._child.send_signal(number)

    def wait(self, timeout: float | None = None) -> int:
        if (status := self._child.wait(timeout)) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def communicate(self, data: bytes = b"", timeout: float | None = None) -> tuple:
        if self.stdin is not None:
            self.stdin.write(data)
            self.stdin.close()
        outputs = tuple(each and each.readall() for each in (self.stdout, self.stderr))
        self.wait(timeout)
        return outputs

    def kill(self) -> None:
        self._child.kill()

    def terminate(self) -> None:
        self._child.send_signal(signal.SIGTERM)
