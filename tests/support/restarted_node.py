"""``RestartedNode``: one server process that is killed, and started again with other settings."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Self

from kvstore.errors import KVError
from kvstore.manager.manager import SERVER_SCRIPT
from tests.raft.support.ports import find_free_ports
from tests.support.cluster import ANSWER_S, RespConnection, eventually


class RestartedNode:
    """A single node with its directory and ports. ``program`` is what the next start runs."""

    def __init__(self, directory: Path) -> None:
        self.program = SERVER_SCRIPT
        self._directory = directory
        self.port, peer_port, self._http_port = find_free_ports(3)
        self._log = directory / "log"
        self._process: subprocess.Popen[bytes] | None = None
        secret = self.write("secret", "the secret of the node of this test")
        self._flags: tuple[str, ...] = f"--peer-port={peer_port}", f"--cluster-secret-file={secret}"
        self._flags += (f"--http-port={self._http_port}",)
        (directory / "data").mkdir()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._kill()

    def write(self, name: str, *lines: str) -> Path:
        """Write a file beside the node's data."""
        path = self._directory / name
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def restart_with_flags(self, *flags: str, **environ: str) -> None:
        """Restart as the only node of a cluster."""
        own = "--primary", "--data-dir=data", f"--port={self.port}"
        self._restart([*own, f"--join=127.0.0.1:{self.port}", *flags], environ)

    def restart_with_conf(self, *lines: str, flags: Sequence[str] = (), **environ: str) -> None:
        """Restart with these lines in a redis.conf. With variables, it starts as the image does."""
        conf = self.write("redis.conf", "bind 127.0.0.1", f"port {self.port}", "dir data", *lines)
        image = ["--log-level=info", "--container"] if environ else []
        self._restart([*image, str(conf), *flags], environ)

    def _restart(self, args: Sequence[str], environ: dict[str, str]) -> None:
        self._kill()
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, str(self.program), *args, *self._flags],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={**os.environ, **environ},
            )
        self.await_log("serving clients")
        eventually(self._is_ready, "it has applied its log", explain=self._log.read_text)

    def _is_ready(self) -> bool:
        with closing(HTTPConnection("127.0.0.1", self._http_port, timeout=ANSWER_S)) as http:
            http.request("GET", "/readyz")
            return http.getresponse().status == HTTPStatus.OK

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def await_log(self, text: str) -> None:
        """Wait until the running process has logged ``text``."""
        read = self._log.read_text
        eventually(lambda: text in read(), f"it logs {text!r}", explain=read)

    def ask(self, login: str, line: str) -> Any:
        """The reply on a new connection, or the first error. ``login`` has AUTH's arguments, if any."""
        with RespConnection(("127.0.0.1", self.port)) as client:
            reply = client.ask("AUTH", *login.split()) if login else None
            return reply if isinstance(reply, KVError) else client.ask(*line.split())
