"""Runs the programs of ``benchmarks/clients`` that increment counters, and reads their results."""

import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import redis

from benchmarks.harness.call_outcomes import Call
from benchmarks.harness.failing_clusters import FailingCluster
from benchmarks.harness.workload import LoadError
from kvstore.settings.address import Address

KEYS_READ: Final = 10_000  # with one request


class Library(NamedTuple):
    """A library, and the command that runs the incrementer with it."""

    name: str
    command: Sequence[str]


class ReportingProgram:
    """A running program that prints a line for each call, and the calls that it has reported."""

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self.argv = argv
        self.calls: list[Call] = []
        self._process = subprocess.Popen(
            argv,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # warnings of the libraries
            text=True,
            env=environment,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.calls.append(Call.parse(line))

    def check_running(self) -> None:
        """Raise LoadError if the program has exited."""
        if (status := self._process.poll()) is not None:
            raise LoadError(f"this client has exited with {status}: {self.argv!r}")

    def send_signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()


class Incrementer(ReportingProgram):
    """A running incrementer: a library, as a client of some kind."""

    def __init__(
        self,
        name: str,
        library: Library,
        kind: str,
        addresses: Sequence[Address],
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.library = library.name
        self.kind = kind
        self.node = addresses[0] if len(addresses) == 1 else None  # the only one that it knows
        client = "plain" if self.node else kind
        super().__init__(
            [*library.command, client, name, ",".join(map(str, addresses))], environment
        )


def read_values(cluster: FailingCluster, keys: Sequence[str]) -> dict[str, bytes]:
    """What the keys hold at the primary, without those that do not exist."""
    found: dict[str, bytes] = {}
    with redis.Redis(*cluster.primary(), **cluster.client_options) as client:
        for first in range(0, len(keys), KEYS_READ):
            asked = keys[first : first + KEYS_READ]
            values = zip(asked, client.mget(asked), strict=True)
            found |= {key: value for key, value in values if isinstance(value, bytes)}
    return found


def read_counters(cluster: FailingCluster, keys: Sequence[str]) -> dict[str, int]:
    """Like ``read_values``, for keys that hold integers."""
    return {key: int(value) for key, value in read_values(cluster, keys).items()}
