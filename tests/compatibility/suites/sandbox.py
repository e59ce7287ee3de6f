"""Runs one part of a suite against one target, in new network, mount and PID namespaces.

So the tests reach no server but their own, and no process outlives the run. The tests and the
nodes' data lie on a tmpfs, which makes the results independent of the machine's disk. The nodes
are those of the README's command, with default settings.

``run_part`` starts this module as a program inside the namespaces.
"""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from tests.compatibility.suites.catalog import PARTS, Part
from tests.compatibility.suites.downloads import (
    ARCHIVE,
    CACHE,
    REDIS,
    SetupError,
    require_program,
)
from tests.compatibility.suites.frameworks import OUTPUT, Results
from tests.raft.support.waits import eventually
from tests.support.program import ROOT
from tests.support.sampling import SEED_VARIABLE, run_seed

CONTROL: Final = "redis"
# Our targets are the primary of three nodes, and kv-proxy in front of three nodes.
OUR_TARGETS: Final = ("direct", "proxy")
LOGS: Final = CACHE / "logs"
PORT: Final = 6379
PORT_BEHIND_PROXY: Final = 7001
PART_TIMEOUT_S: Final = 900

# Killing the runner kills unshare, and with it every process of the PID namespace.
_UNSHARE: Final = (
    *("setpriv", "--pdeathsig=KILL", "unshare", "--map-root-user", "--net", "--pid"),
    *("--kill-child", "--mount-proc"),
)
# The shell stays as process 1, which has to reap orphans.
_INIT: Final = "sh", "-c", 'ip link set lo up && mount -t tmpfs tmpfs "$HOME" && "$@"; exit', "sh"
# On Debian, only root has ``ip`` in its PATH.
_PATH: Final = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
_SERVER_ERROR: Final = re.compile(r"^\S+ (?:ERROR|CRITICAL) .*|^Traceback .*", re.MULTILINE)


class Run(NamedTuple):
    results: Results
    logs: Path
    # What went wrong outside the tests, such as a node that has died or logged an error.
    trouble: str = ""


def check_namespaces() -> None:
    """Raise SetupError unless this user can create the namespaces."""
    for program in ("setpriv", "unshare"):
        require_program(program, "The suites need Linux, with the package util-linux.")
    if not shutil.which("ip", path=_PATH):
        raise SetupError("`ip` is not in PATH. Install the package iproute2.")
    if trouble := _run_confined("true"):
        raise SetupError(
            f"The suites run only in namespaces, which can't be created: {trouble}\nRun them as "
            "root, or on Ubuntu set kernel.apparmor_restrict_unprivileged_userns=0."
        )


def run_part(part: Part, target: str, attempt: int, skipped: Sequence[str]) -> Run:
    logs = LOGS / part.name / f"{target}-{attempt}"
    logs.mkdir(parents=True)
    (logs / OUTPUT).touch()
    trouble = _run_confined(sys.executable, "-m", __name__, part.name, target, str(logs), *skipped)
    return Run(part.suite.framework.read_results(logs), logs, trouble)


def _run_confined(*argv: str) -> str:
    """Run a command in new namespaces. Return its output if it fails, and otherwise nothing."""
    with tempfile.TemporaryDirectory(prefix="kv-suite-") as home:
        # No variable of the user, such as REDIS_URL, may change what a suite does.
        variables = {"HOME": home, "TMPDIR": home, "PATH": _PATH, "LANG": "C.UTF-8"}
        variables |= {"PYTHONHASHSEED": "0", SEED_VARIABLE: str(run_seed())}
        done = subprocess.run(
            [*_UNSHARE, *_INIT, *argv],
            cwd=ROOT,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
    return (done.stderr.strip() or f"exit status {done.returncode}") if done.returncode else ""


# ---- Inside the namespaces ----


def _unpack(part: Part, directory: Path) -> None:
    directory.mkdir()
    archive = part.suite.source.directory / ARCHIVE
    members = [f"*/{member}" for member in part.suite.members]
    flags = "--strip-components=1", "--no-same-owner", "--wildcards", "--no-wildcards-match-slash"
    subprocess.run(["tar", "-xf", archive, *flags, *members], cwd=directory, check=True)
    for edit in part.suite.edits:
        text = (directory / edit.file).read_text()
        assert edit.old in text, f"{edit} no longer fits"
        (directory / edit.file).write_text(text.replace(edit.old, edit.new))


def _start_server(argv: Sequence[object], log: Path) -> psutil.Process:
    """Start a program that listens at PORT, and wait until it does."""

    def is_listening() -> bool:
        with socket.socket() as sock:
            return not sock.connect_ex(("127.0.0.1", PORT))

    with log.open("wb") as output:
        process = psutil.Popen([str(each) for each in argv], stdout=output, stderr=output)
    eventually(is_listening, f"the server of {log} listens")
    return process


def _start_nodes(data: Path, base_port: int) -> dict[str, psutil.Process]:
    start = sys.executable, "cluster_manager.py", "--action=start"
    subprocess.run([*start, f"--data-dir={data}", f"--base-port={base_port}"], check=True)
    pids = {path.stem: json.loads(path.read_text())["pid"] for path in data.glob("*.pid")}
    return {name: psutil.Process(pid) for name, pid in pids.items()}


def _start_target(target: str, data: Path) -> dict[str, psutil.Process]:
    """Return the servers by name. Each logs to a file of that name in ``data``."""
    data.mkdir()
    if target == CONTROL:
        redis = REDIS.directory / "env/bin/redis-server", "--bind", "127.0.0.1", "--dir", data
        return {"redis": _start_server([*redis, "--save", ""], data / "redis.log")}
    if target == "direct":
        return _start_nodes(data, PORT)
    nodes = _start_nodes(data, PORT_BEHIND_PROXY)
    endpoints = ",".join(f"127.0.0.1:{PORT_BEHIND_PROXY + each}" for each in range(len(nodes)))
    proxy = sys.executable, "-m", "kvstore.proxy", "--endpoints", endpoints
    return nodes | {"proxy": _start_server(proxy, data / "proxy.log")}


def _run_tests(part: Part, skipped: Sequence[str], source: Path, logs: Path) -> None:
    """A test that has no result when the time is up counts as failed."""
    with (logs / OUTPUT).open("wb") as output, suppress(subprocess.TimeoutExpired):
        subprocess.run(
            part.suite.framework.command(part.files, skipped, logs),
            cwd=source,
            env=os.environ | part.suite.variables,
            stdout=output,
            stderr=output,
            timeout=PART_TIMEOUT_S,
        )


def _main(name: str, target: str, log_directory: str, *skipped: str) -> str | None:
    """Run the tests, and return what went wrong with the servers, if anything did."""
    part, logs = PARTS[name], Path(log_directory)
    source, data = Path.home() / "source", Path.home() / "data"
    _unpack(part, source)
    try:
        servers = _start_target(target, data)
        _run_tests(part, skipped, source, logs)
    finally:
        for log in data.glob("*.log"):
            shutil.copy(log, logs)
    for server, process in servers.items():
        if not process.is_running() or process.status() == psutil.STATUS_ZOMBIE:
            return f"{server} has exited"
        if error := _SERVER_ERROR.search((logs / f"{server}.log").read_text(errors="replace")):
            return f"{server} has logged: {error[0]}"
    return None


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
