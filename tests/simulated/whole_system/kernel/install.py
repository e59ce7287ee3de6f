"""Replaces parts of Python's standard library with the simulated kernel, and then imports the
product.

The product has no code for the simulator. ``_replace_seams`` patches its few functions that bypass
the standard library, or that would affect the real process that all simulated ones share.
"""

import _thread
import asyncio
import builtins
import datetime
import fcntl
import gc
import importlib
import io
import logging
import os
import posix
import queue
import random
import resource
import select
import selectors
import signal
import socket
import sqlite3
import ssl  # noqa: F401  # its classes must derive from the real socket
import subprocess
import sys
import threading
import time
from collections import UserDict, defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lupa import lua51

from tests.simulated.whole_system.kernel import (
    descriptors,
    disks,
    processes,
    releases,
    sockets,
    threads,
)
from tests.simulated.whole_system.kernel.descriptors import FIRST_FD, RawFile, own_table
from tests.simulated.whole_system.kernel.instrumentation import (
    CHECK_LOCK,
    COUNT_CALL,
    FIX_HASH,
    PRODUCT,
    ROOT,
    instrument_imports,
)
from tests.simulated.whole_system.kernel.processes import find_program, own_program
from tests.simulated.whole_system.kernel.releases import name_in_release
from tests.simulated.whole_system.kernel.scheduler import (
    MEMORY_BYTES,
    kernel,
    monotonic,
    offer_core,
    process_cpu_s,
    sleep,
    thread_cpu_s,
    wall_time,
)

# These modules need packages or a terminal that simulated programs do not have.
_NOT_IMPORTED = ("kvstore.django", "kvstore.testing", "kvstore.cli.manual_build", "raft.testing")
_NOT_IMPORTED += ("kvstore.redis.celery", "kvstore.redis.rq", "kvstore.client.repl", "raft.build")
_NOT_IMPORTED += ("kvstore.client.command_line", "kvstore.client.prompt_transaction")

LUA_STEP_S = 200e-6  # The simulated time for 10,000 Lua instructions.
_COUNT_LUA_INSTRUCTIONS = b"""
local charge, sethook = ..., debug.sethook
local function count() charge() end
function debug.sethook(hook, ...)
  if hook then sethook(hook, ...) else sethook(count, "", 10000) end
end
debug.sethook()
"""

_LuaRuntime = lua51.LuaRuntime
_entropy = random.Random(0)
_real_open, _real_seed = io.open, random.Random.seed


def install(main_module: str) -> None:
    """Install the simulated kernel for good, and import the product and ``main_module``."""
    gc.disable()
    for target, members in _stand_ins().items():
        for name, value in members.items():
            setattr(target, name, value)
    instrument_imports()
    _replace_seams()
    _separate_clients()
    _import_product(ROOT)
    importlib.import_module(main_module)
    # redis-py's pool keeps its connections in a set, whose order must be repeatable.
    _hash_by_age(sys.modules["redis.connection"].AbstractConnection)
    gc.collect()
    _real_freeze()


def import_release(version: str) -> None:
    """Import a released version of the product too, so that a ``Program`` can run it."""
    releases.ReleaseFinder(version).install()
    _replace_seams(version)
    _import_product(releases.trees[version], version)


def reseed(seed: int) -> None:
    """Derive all randomness of the kernel and of its programs from ``seed``."""
    kernel.random.seed(f"kernel {seed}")
    _entropy.seed(f"entropy {seed}")
    random.seed(f"programs {seed}")
    kernel.calls.clear()  # Do not charge the run for the calls made during imports.


def _do_nothing(*args: object, **options: object) -> None:
    pass


_real_freeze = gc.freeze


class _Datetime(datetime.datetime):
    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> _Datetime:
        return cls.fromtimestamp(wall_time(), tz)


def _read_clock(clock: int) -> float:
    if clock < 0:  # A negative id names the CPU clock of a process: see clock_getcpuclockid(3).
        return find_program(~(clock >> 3)).cpu_s
    return wall_time() if clock == time.CLOCK_REALTIME else monotonic()


def _by_descriptor(real: Callable, simulated: Callable) -> Callable:
    """Return a system call that is real for files on a disk, and simulated for the rest."""

    def call(fd, *args, **options):
        is_simulated = isinstance(fd, int) and fd >= FIRST_FD
        return (simulated if is_simulated else real)(fd, *args, **options)

    return call


def _set_blocking(fd: int, is_blocking: bool) -> None:
    own_table().get(fd).is_blocking = is_blocking


def _new_lua_runtime(**options: object):
    """Return a Lua runtime whose instructions take simulated time."""
    if not own_program().machine.has_lua:
        raise ImportError("No module named 'lupa'")
    runtime = _LuaRuntime(**options)
    runtime.execute(_COUNT_LUA_INSTRUCTIONS, lambda: offer_core(LUA_STEP_S))
    return runtime


def _stand_ins() -> dict[object, dict[str, object]]:
    open_file = _by_descriptor(_real_open, lambda fd, *args, **options: RawFile(fd))
    environ = _ProcessDict()
    environ.update(os.environ)  # Code outside any simulated process keeps the real environment.
    return {
        builtins: {
            COUNT_CALL: kernel.calls.append,
            FIX_HASH: _hash_by_age,
            CHECK_LOCK: threads.check_lock_is_held,
            "open": open_file,
        },
        time: {
            "monotonic": monotonic,
            "perf_counter": monotonic,
            "monotonic_ns": lambda: int(monotonic() * 1e9),
            "time": wall_time,
            "time_ns": lambda: int(wall_time() * 1e9),
            "clock_gettime": _read_clock,
            "clock_gettime_ns": lambda clock: int(_read_clock(clock) * 1e9),
            "thread_time": thread_cpu_s,
            "process_time": process_cpu_s,
            "sleep": sleep,
        },
        datetime: {"datetime": _Datetime},
        threading: {
            "Thread": threads.Thread,
            "Lock": threads.Lock,
            "RLock": threads.RLock,
            "Condition": threads.Condition,
            "local": threads.Local,
            "current_thread": threads.current_thread,
            "get_ident": threads.get_ident,
            "enumerate": threads.list_threads,
            "active_count": lambda: len(own_program().tasks),
            "stack_size": _do_nothing,
            "_time": monotonic,
        },
        _thread: {"start_new_thread": threads.start_bare_thread},
        queue: {"SimpleQueue": queue._PySimpleQueue, "time": monotonic},
        socket: {
            "socket": sockets.Socket,
            "socketpair": sockets.open_socket_pair,
            "getaddrinfo": sockets.get_address_info,
            "gethostbyname": sockets.resolve,
            "gethostname": lambda: own_program().machine.name,
            "getfqdn": lambda name="": name,
            "has_dualstack_ipv6": lambda: False,
        },
        fcntl: {"ioctl": sockets.ask_socket},
        select: {
            "poll": descriptors.Poll,
            "epoll": descriptors.Epoll,
            "select": descriptors.select_fds,
        },
        selectors.PollSelector: {"_selector_cls": descriptors.Poll},
        selectors.EpollSelector: {"_selector_cls": descriptors.Epoll},
        asyncio.SelectorEventLoop: {"add_signal_handler": processes.set_loop_signal_handler},
        os: {
            "environ": environ,
            "read": _by_descriptor(posix.read, descriptors.read_fd),
            "write": _by_descriptor(posix.write, descriptors.write_fd),
            "close": _by_descriptor(posix.close, lambda fd: own_table().close(fd)),
            "set_blocking": _by_descriptor(posix.set_blocking, _set_blocking),
            "pipe": descriptors.open_pipe,
            "eventfd": descriptors.open_eventfd,
            "pwrite": disks.write_at,
            "pwritev": disks.write_durably_at,
            "RWF_DSYNC": disks.RWF_DSYNC,  # Some builds of Python lack this constant.
            "fsync": disks.sync,
            "fdatasync": disks.sync,
            "sync": _do_nothing,
            "stat": disks.stat_path,
            "fstat": disks.stat_fd,
            "urandom": _entropy.randbytes,
            "cpu_count": lambda: 2,
            "getpid": lambda: own_program().pid if kernel.task else 1,
            "getppid": lambda: own_program().parent.pid,
            "kill": lambda pid, number: find_program(pid).send_signal(number),
            "_exit": lambda status: own_program().exit(status),
        },
        signal: {
            "pthread_sigmask": processes.change_signal_mask,
            "sigwait": processes.wait_for_signal,
            "sigpending": lambda: {*own_program().pending_signals},
            "signal": processes.set_signal_handler,
            "setitimer": _do_nothing,
        },
        sqlite3: {"connect": partial(sqlite3.connect, factory=disks.SqliteConnection)},
        subprocess: {"Popen": processes.Popen},
        resource: {
            "getrlimit": lambda kind: (resource.RLIM_INFINITY, resource.RLIM_INFINITY),
            "setrlimit": _do_nothing,
            "getrusage": lambda who: resource.struct_rusage((process_cpu_s(), 0.0, *[0] * 14)),
        },
        lua51: {"LuaRuntime": _new_lua_runtime},
        gc: {"freeze": _do_nothing},
        logging: {"basicConfig": _do_nothing, "shutdown": _do_nothing},
        random: {"_urandom": _entropy.randbytes},
        random.Random: {
            "seed": lambda self, a=None: _real_seed(self, _entropy.random() if a is None else a)
        },
    }


class _ProcessDict(UserDict):
    """A dictionary that has separate contents in each simulated process."""

    def __init__(self) -> None:
        self._by_pid: dict[int, dict] = defaultdict(dict)

    @property
    def data(self) -> dict:
        return self._by_pid[kernel.task.process.pid if kernel.task else 0]


def _replace_seams(version: str = "") -> None:
    """Patch members of the product's modules, each before another module can import it by name."""

    def read_no_file(path: str) -> bytes:
        raise FileNotFoundError(path)

    seams = {
        # Turn off calls through ctypes. The product has fallbacks for systems that lack them.
        "raft.util.libc": {
            **dict.fromkeys(("_libc_send", "_libc_recv", "_libc_write")),
            "file_system_type": disks.read_file_system_type,
        },
        # These functions would read or change the real process.
        "kvstore.node.persistence.state_schema": {"keep_temporary_files_in": _do_nothing},
        "kvstore.system.background_process": {"_lower_priority": _do_nothing},
        "kvstore.node.memory.resident_memory": {"read_proc_file": read_no_file},
        "kvstore.node.scripts.worker_process": {"_set_resource_limits": _do_nothing},
        "kvstore.system.host_checks": {"_process_listening_on": _do_nothing},
        "kvstore.node.daemon.log_output": {"configure_logging": _do_nothing},
    }
    memory = {"physical_memory_bytes": lambda: MEMORY_BYTES}
    if version and not any(releases.trees[version].rglob("memory_pools.py")):
        seams["kvstore.store.state.memory_budget"] = memory
    else:
        memory["read_pools"] = lambda: own_program().machine.memory_pools
        seams["kvstore.system.memory_pools"] = memory
    for module, members in seams.items():
        _replace_members(_find_in_release(module, version) if version else module, members)


def _find_in_release(module: str, version: str) -> str:
    """Return the importable name of ``module`` in a release, which may have it in another folder."""
    tree = releases.trees[version]
    package, *_, name = module.split(".")
    [path] = (tree / package).rglob(f"{name}.py")
    return name_in_release(".".join(path.relative_to(tree).with_suffix("").parts), version)


def _replace_members(module: str, members: dict[str, object]) -> None:
    namespace = vars(importlib.import_module(module))
    assert members.keys() <= namespace.keys(), f"a seam in {module} has been renamed"
    namespace.update(members)


def _separate_clients() -> None:
    """Give each simulated process its own copy of the client modules' global state."""
    for module, *names in (
        ("kvstore.failover.nodes", "_nodes", "_clusters", "_abandoned"),
        ("kvstore.redis.discovery", "_clusters"),
        ("kvstore.manager.node_client", "_logins"),
    ):
        _replace_members(module, {name: _ProcessDict() for name in names})
    for module, name in (
        ("kvstore.manager.node_client", "_login"),
        ("kvstore.manager.node_client", "_secret"),
    ):
        kernel.keep_for_each_process(importlib.import_module(module), name)


def _import_product(tree: Path, version: str = "") -> None:
    """Import the whole product now, because a lazy import would distort a run's timing."""
    paths = [path for name in PRODUCT for path in sorted((tree / name).rglob("*.py"))]
    modules = [".".join(path.relative_to(tree).with_suffix("").parts) for path in paths]
    for module in [*modules, "kv_store_server", "cluster_manager"]:
        if not (module.startswith(_NOT_IMPORTED) or module.endswith("__main__")):
            importlib.import_module(name_in_release(module.removesuffix(".__init__"), version))


# ---- Hashes ------------------------------------------------------------------------------------

# Serial numbers of objects without a ``__dict__``. The objects are kept alive, so no id is reused.
_slotted: dict[int, tuple[int, object]] = {}


def _serial_number(self: object) -> int:
    try:
        return self._serial_number
    except AttributeError:
        if hasattr(self, "__dict__"):
            return vars(self).setdefault("_serial_number", next(kernel.numbers))
        return _slotted.setdefault(id(self), (len(_slotted), self))[0]


def _hash_by_age(cls: type) -> type:
    """Hash a class's objects by serial number, so that sets iterate alike in each replay."""
    hashes = [vars(base)["__hash__"] for base in cls.__mro__[:-1] if "__hash__" in vars(base)]
    cls.__hash__ = next((each for each in hashes if each is not _serial_number), _serial_number)
    return cls
