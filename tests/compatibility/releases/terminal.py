"""Runs the manual's examples as printed, in a shell inside a private network namespace.

The namespace has the manual's addresses, 10.0.0.1 to 10.0.0.9, with all ports free and no outside
access. It has its own /dev/shm. Paths such as /etc/kv-store are moved into the working directory.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import pytest

from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.program import PACKAGES, ROOT

TOOLS: Final = ("unshare", "nsenter", "ip", "nc", "curl", "openssl", "redis-cli", "redis-server")
HOSTS: Final = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
SECRETS: Final = (
    "mkdir -p /etc/kv-store && umask 077 && openssl rand -hex 32 > /etc/kv-store/cluster-secret && "
    "openssl rand -hex 16 | tee password > /etc/kv-store/password"
)
_SETUP: Final = (
    "mount -t tmpfs tmpfs /dev/shm && ip link set lo up && "
    "for n in 1 2 3 4 5 6 7 8 9; do ip address add 10.0.0.$n/32 dev lo; done"
)
_SYSTEM_PATH: Final = re.compile(r"(?<![\w.])/(?=(etc|var/lib|mnt)/kv-store|srv/|run/kv)")


class Terminal:
    def __init__(self, directory: Path) -> None:
        """Skip the test if a tool is missing, or if this user can't create a network namespace."""
        if missing := [name for name in TOOLS if not shutil.which(name)]:
            pytest.skip(f"not installed: {', '.join(missing)}")
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-c", f"{_SETUP} && echo ready && exec cat"],
            cwd=directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._holder.stdout is not None
        if self._holder.stdout.readline() != "ready\n":
            self._holder.communicate()
            pytest.skip("a test may not make a network namespace here")
        self._namespace = f"/proc/{self._holder.pid}/ns/net"
        self._started: list[subprocess.Popen[bytes]] = []
        self.directory = directory
        for path in (*ROOT.glob("*.py"), *(ROOT / name for name in PACKAGES)):
            (directory / path.name).symlink_to(path)
        programs = directory / ".venv" / "bin"
        programs.mkdir(parents=True)
        (programs / "activate").touch()
        (programs / "python").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (programs / "python").chmod(0o755)
        installed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
        for name, entry_point in installed.items():  # Write launchers as pip would.
            module, function = entry_point.split(":")
            (programs / name).write_text(
                f"#!/usr/bin/env python\nimport sys\nsys.path.insert(0, {str(directory)!r})\n"
                f"from {module} import {function}\nsys.exit({function}())\n"
            )
            (programs / name).chmod(0o755)
        self.environ = {
            "HOME": str(directory),
            "TZ": "UTC",
            "PATH": f"{programs}:{os.environ['PATH']}",
        }

    def local(self, text: str) -> str:
        """Return the text with system paths moved into the working directory."""
        return _SYSTEM_PATH.sub(f"{self.directory}/", text)

    def start(self, command: str) -> tuple[subprocess.Popen[bytes], Path]:
        """Start a command in the background, and return its process and its output file."""
        output = self.directory / f"output-{len(self._started)}"
        shell = "bash", "-euo", "pipefail", "-c", self.local(command)
        with output.open("wb") as file:
            process = subprocess.Popen(
                ["nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--wd", *shell],
                env=self.environ,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self._started.append(process)
        return process, output

    def start_on(self, host: str, command: str) -> None:
        """Start a server as if on the machine ``host``: at that address, in its own directory."""
        own = command.replace("--host 0.0.0.0", f"--host {host}").replace("python ", "python ../")
        self.start(f"mkdir -p {host} && cd {host} && exec {own}")

    def run(self, command: str) -> str:
        """Run a command, assert that it succeeds, and return its output."""
        process, output = self.start(command)
        assert process.wait(2 * WAIT_TIMEOUT_S) == 0, f"{command}\n{output.read_text()}"
        return output.read_text()

    def python(self, program: str) -> str:
        return self.run(f"python - <<'END_OF_PROGRAM'\n{program}\nEND_OF_PROGRAM")

    def kill(self, containing: str = "") -> None:
        """Kill the processes in this namespace whose command line contains the given text."""
        own, found = os.readlink(self._namespace), []
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                is_ours = os.readlink(f"/proc/{process.pid}/ns/net") == own
                is_meant = process.pid != self._holder.pid and containing in " ".join(
                    process.cmdline()
                )
                if is_ours and is_meant:
                    process.kill()
                    found.append(process)
        for process in found:
            eventually(partial(_has_ended, process), "it has ended")

    def close(self) -> None:
        self.kill()
        for process in self._started:
            process.wait()
        self._holder.communicate()


def _has_ended(process: psutil.Process) -> bool:
    """Return whether all threads have exited, so that the process's ports and files are free."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True
