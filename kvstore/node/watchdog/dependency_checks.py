"""Finds out whether this machine has what a node needs: at the start, and after each installation.

Rule 1: the check is a real trial in a child process (``dependency_probe.py``). It is repeated when
Python or its packages have changed, while Python can't be started, and when a script worker has
failed to start. Otherwise a check costs a few calls of ``stat``.
Rule 2: a machine that is short of memory, processes or time lacks nothing. Such a trial has no
result, and is repeated.
Rule 3: an upgrade of this program replaces its files while the node runs, and the trial with them.
That is no lack, and no trial is made until the restart. Only if a script worker then fails to start
does the node lack Lua.

The thread ``main`` makes the first check, and the thread ``watchdog`` all others.
"""

import errno
import logging
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore import version
from kvstore.errors import BadRequestError
from kvstore.health.dependencies import LUA, METRICS, OK, PYTHON, Dependencies, list_missing
from kvstore.node.scripts.worker_process import check_lupa
from kvstore.node.watchdog import dependency_probe
from kvstore.settings.config import Settings
from kvstore.system.background_process import start_module
from kvstore.text import manual_links

log = logging.getLogger(__name__)

_PROBE_S_MAX: Final = 10.0
_CONSEQUENCES: Final = {
    LUA: "it can't run scripts without Lua",
    METRICS: "it can't serve /metrics without prometheus_client",
    PYTHON: "it can't start Python for backups, uploads and dump.rdb",
}
_REPLACED: Final = (
    "it can't run scripts until its restart, because another version has replaced its files"
)
# Starting a program fails with these errors if the program is gone or damaged.
_BAD_PROGRAM_ERRORS: Final = (errno.ENOENT, errno.EACCES, errno.ENOEXEC, errno.ELOOP)
# A broken library ends a process with one of these signals. Any other comes from outside.
_CRASH_SIGNALS: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGABRT)


class DependencyChecks:
    """Keeps the latest results for one node, and logs each dependency that goes missing."""

    def __init__(self, settings: Settings) -> None:
        needs = {LUA: not settings.witness, METRICS: settings.http_port is not None}
        self._names = tuple(name for name, is_needed in needs.items() if is_needed)
        self._results: Dependencies = {}
        # The state of the installation to which ``_results`` belong.
        self._checked_stamp: Sequence[object] = ()
        self._own_version_file = _read_version_file()

    def check(self, *, has_worker_failed: bool = False) -> Dependencies:
        """Return the results, after a new trial if the installation or a script worker calls for one."""
        stamp = _read_installation_stamp()
        if not self._names or (stamp == self._checked_stamp and not has_worker_failed):
            return self._results
        results: Dependencies | None = self._results
        if _read_version_file() == self._own_version_file:
            results = try_dependencies(self._names)
        elif has_worker_failed:
            results = {**self._results, LUA: _REPLACED}
        if results is None:
            self._checked_stamp = ()
            return self._results
        for name, text in list_missing(results).items():
            if text != self._results.get(name):
                log.warning(
                    "this node lacks a dependency: %s. See %s", text, manual_links.DEPENDENCIES
                )
        # Python also fails while this program is being installed again, and no stamp shows the end.
        is_lasting = results.get(PYTHON, OK) == OK
        self._results, self._checked_stamp = results, stamp if is_lasting else ()
        return results


def _read_version_file() -> bytes:
    with suppress(OSError):
        return Path(version.__file__).read_bytes()
    return b""


def _read_installation_stamp() -> Sequence[object]:
    """Return a value that changes when Python or a package is installed or removed."""
    # The directories in ``sys.path`` that belong to no installation, such as a clone's, change for
    # many other reasons.
    libraries = (each for each in sys.path if each.endswith("-packages"))
    stamp: list[object] = []
    for path in (sys.executable, *libraries):
        with suppress(OSError):
            found = os.stat(path)
            stamp.append((path, found.st_ino, found.st_mtime_ns))
    return stamp


def try_dependencies(names: Sequence[str]) -> Dependencies | None:
    """Try Python and these dependencies. Return None if the machine is too busy to tell."""
    if (failures := _run_probe(names)) is None:
        return None
    if LUA in names and not failures[LUA]:
        # The node looks for the package too, with its own Python, before it starts a script worker.
        try:
            check_lupa()
        except BadRequestError:
            failures[LUA] = "the Python that runs the node does not find lupa"
    return {name: f"{_CONSEQUENCES[name]} ({why})" if why else OK for name, why in failures.items()}


def _run_probe(names: Sequence[str]) -> dict[str, str] | None:
    """Return why each dependency does not work, or "" if it does. None means no result."""
    pipe = subprocess.PIPE
    try:
        with start_module(dependency_probe.__name__, names, stdout=pipe, stderr=pipe) as child:
            try:
                output, errors = child.communicate(timeout=_PROBE_S_MAX)
            except subprocess.TimeoutExpired:
                child.kill()
                return None
    except OSError as error:
        if error.errno not in _BAD_PROGRAM_ERRORS:
            return None
        return _blame_python(names, f"{error.filename or sys.executable}: {error.strerror}")
    if child.returncode > 0:
        last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        if "MemoryError" in last_line:
            return None
        return _blame_python(names, last_line or f"exit status {child.returncode}")
    if child.returncode < 0 and -child.returncode not in _CRASH_SIGNALS:
        return None
    pattern = rf"^{dependency_probe.RESULT_PREFIX}({'|'.join(names)}):(.*)$"
    failures = dict(re.findall(pattern, output.decode(errors="replace"), re.MULTILINE))
    if untried := [name for name in names if name not in failures]:
        failures[untried[0]] = f"its package crashes Python with signal {-child.returncode}"
    return {PYTHON: "", **failures}


def _blame_python(names: Sequence[str], why: str) -> dict[str, str]:
    """Scripts need a child process, but the metrics do not, so nothing is known of those."""
    return {PYTHON: why} | ({LUA: why} if LUA in names else {})
