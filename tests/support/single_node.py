"""A server process that is a cluster of its own, for tests that stop, damage or limit it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.cluster import SHORT_TIMERS, Process, ask


class SingleNode(Process):
    """A server that is its own cluster, or waits for others if it bootstraps none."""

    def __init__(
        self, directory: Path, port: int, *flags: str, founds: bool = True, **more: Any
    ) -> None:
        self.directory = directory / "data" / "node1"
        self.address = ("127.0.0.1", port)
        # Its own address is in --join, so that it does not find a cluster on the default ports.
        own = (f"--port={port}", f"--join=127.0.0.1:{port}", *SHORT_TIMERS)
        super().__init__(directory, *own, *(["--primary"] if founds else []), *flags, **more)

    def serves(self) -> None:
        """Wait until it takes writes."""
        self.await_output("role=LEADER")
        self.await_output("serving")
        assert ask(self.address, "SET k 1")["status"] == "OK"

    def kill(self) -> None:
        self.popen.kill()
        self.popen.wait()

    def stop(self) -> int:
        self.popen.terminate()
        return self.exit_status()
