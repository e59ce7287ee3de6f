"""A crowd of client connections in one event loop, each of which increments its own counter.

A call that fails or times out is repeated on a new connection, and its wait lasts until it has a
reply. With Sentinel, the crowd shares each lookup of the master, which spares the Sentinels.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from benchmarks.harness.workload import LoadError
from kvstore.settings.address import Address

TIMEOUT_S: Final = 5.0  # of one attempt, unless the client relies on a proxy
RETRY_PAUSE_S: Final = 0.1
WAIT_S_MAX: Final = 120.0
CONNECTS_AT_ONCE: Final = 50
SETUP_S: Final = 1.0  # in which the crowd makes its tasks
CALM_S: Final = 3.0  # of load before the fault
AFTER_FAULT_S_MIN: Final = 10.0


class Route(NamedTuple):
    """How a client reaches the primary."""

    find_address: Callable[[], Address]
    password: str | None
    timeout_s: float


class Impact(NamedTuple):
    """What a fault has cost all clients."""

    longest_wait_s: float
    errors: int  # attempts that failed, and replies with a wrong count


class _Client:
    def __init__(self, number: int, route: Route) -> None:
        self._key = b"crowd:%d" % number
        self._route = route
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._count = 0
        self.errors = 0

    async def increment(self) -> None:
        """Return when the increment has a reply. Raises LoadError if that takes too long."""
        give_up_s = time.monotonic() + WAIT_S_MAX
        while time.monotonic() < give_up_s:
            try:
                async with asyncio.timeout(self._route.timeout_s):
                    count = int(await self.execute(b"INCR", self._key))
            except OSError, EOFError, LoadError:
                self.errors += 1
                self.close()
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self.errors += count != self._count + 1
                self._count = count
                return
        raise LoadError(f"a client had no reply for {WAIT_S_MAX:.0f} s")

    async def execute(self, *argv: bytes) -> bytes:
        """Return a reply of one line, without its type. Connects and logs in if it has to."""
        if self._streams is None:
            self._streams = await asyncio.open_connection(*self._route.find_address())
            if self._route.password is not None:
                await self.execute(b"AUTH", self._route.password.encode())
        reader, writer = self._streams
        writer.write(
            b"*%d\r\n" % len(argv) + b"".join(b"$%d\r\n%b\r\n" % (len(a), a) for a in argv)
        )
        line = await reader.readuntil(b"\r\n")
        if line.startswith(b"-"):
            raise LoadError(line.decode().strip())
        return line[1:-2]

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


class Crowd:
    """Clients that stay connected."""

    def __init__(self, size: int, route: Route) -> None:
        self._clients = [_Client(number, route) for number in range(size)]

    async def connect(self) -> None:
        for first in range(0, len(self._clients), CONNECTS_AT_ONCE):
            batch = self._clients[first : first + CONNECTS_AT_ONCE]
            await asyncio.gather(*(client.increment() for client in batch))

    async def measure(self, rate: int, inject_fault: Callable[[], object]) -> Impact:
        """Let the clients call in turn, until each has had a reply after the fault."""
        period_s = len(self._clients) / rate
        start_s = time.monotonic() + SETUP_S
        end_s = start_s + CALM_S + max(period_s, AFTER_FAULT_S_MIN)
        waits_s: list[float] = []

        async def call_regularly(client: _Client, due_s: float) -> None:
            while due_s < end_s:
                await asyncio.sleep(due_s - time.monotonic())
                await client.increment()
                waits_s.append(time.monotonic() - due_s)
                due_s = max(due_s + period_s, time.monotonic())

        asyncio.get_running_loop().call_later(SETUP_S + CALM_S, inject_fault)
        await asyncio.gather(
            *(call_regularly(each, start_s + n / rate) for n, each in enumerate(self._clients))
        )
        return Impact(max(waits_s), sum(client.errors for client in self._clients))

    def close(self) -> None:
        for client in self._clients:
            client.close()


async def measure_visit_rate(route: Route, visitors: int, seconds: float) -> float:
    """How often a second the visitors together connect, log in, send one read, and close."""
    start_s = time.monotonic()

    async def visit_repeatedly(client: _Client) -> int:
        visits = 0
        while time.monotonic() < start_s + seconds:
            await client.execute(b"EXISTS", b"session")
            client.close()
            visits += 1
        return visits

    counts = await asyncio.gather(*(visit_repeatedly(_Client(n, route)) for n in range(visitors)))
    return sum(counts) / (time.monotonic() - start_s)
