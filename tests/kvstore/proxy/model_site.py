"""Many real proxies and their connections against model nodes, on virtual time.

A model node is one CPU that serves three queues in turn: new connections, commands that its event
loop answers itself, and other requests. Each job costs a fixed amount of CPU time.
"""

import asyncio
import errno
import math
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any, Final

from kvstore.failover.commands import pack, unpack
from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.node.connections.client_mover import STEP_S
from kvstore.proxy.command_line import SILENCE_TIMEOUT_S
from kvstore.proxy.monitor import Monitor
from kvstore.proxy.ordered_writer import OrderedWriter
from kvstore.proxy.request_scanner import RequestScanner
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import Upstream
from kvstore.proxy.watchdog import Watchdog
from tests.kvstore.proxy.virtual_network import (
    LATENCY_S,
    Cutter,
    Transport,
    VirtualLoop,
    link,
    virtual_system,
)

HANDSHAKE_S: Final = 0.001  # a node's CPU time for one TLS handshake
COMMAND_S: Final = 0.00005
REQUEST_S: Final = 0.0002
ELECTION_S: Final = {"kill": 0.1, "freeze": 1.2, "cut off": 1.2}
CUT_NOTICED_S: Final = 0.7  # how long a node takes to notice that it has lost its majority
_INCR: Final = (b"INCR", pack(b"INCR", b"n"))


def now_s() -> float:
    return asyncio.get_running_loop().time()


class ModelNode:
    """One node. ``fault`` is empty, or a key of ELECTION_S, or "stop"."""

    def __init__(self, site: Site, name: str) -> None:
        self.site, self.name = site, name
        self.fault, self.fault_s = "", math.inf
        self.connections: dict[bytes, _Connection] = {}
        self.is_listening = True
        self.handshakes = 0  # how many handshakes the node has completed
        self.new, self.commands, self.requests = deque(), deque(), deque()
        self._is_working = False

    @property
    def state(self) -> bytes:
        if self.fault == "stop":
            return b"STOPPING"
        if self.fault == "cut off":
            return b"UNAVAILABLE" if now_s() >= self.fault_s + CUT_NOTICED_S else b"SERVING"
        return b"SERVING" if self.site.has_primary else b"ELECTING"

    def add(self, queue: deque, job: Callable[[], float]) -> None:
        """Queue a job. The job returns the seconds of CPU time that it costs."""
        queue.append(job)
        self.wake()

    def wake(self) -> None:
        if not self._is_working:
            self._work()

    def _work(self) -> None:
        queues = [self.new, self.commands]
        if self.site.has_primary and self.fault != "cut off":
            queues.append(self.requests)
        self._is_working = self.fault not in ("kill", "freeze") and any(queues)
        if self._is_working:
            cost_s = sum(queue.popleft()() for queue in queues if queue)
            while self.commands:  # one iteration of a real event loop serves all of these
                cost_s += self.commands.popleft()()
            asyncio.get_running_loop().call_later(cost_s, self._work)

    async def accept(self, make: Callable[[], asyncio.Protocol]) -> Transport:
        await asyncio.sleep(2 * LATENCY_S)
        if self.fault in ("kill", "stop") or not self.is_listening:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        done = asyncio.get_running_loop().create_future()

        def handshake() -> float:
            if done.cancelled():
                return COMMAND_S
            done.set_result(None)
            self.handshakes += 1
            return HANDSHAKE_S

        self.add(self.new, handshake)
        await done
        near, far = link(Cutter((), lambda *_: None))
        _Connection(self, far)
        near.set_protocol(make())
        return near


class _Connection(asyncio.Protocol):
    def __init__(self, node: ModelNode, transport: Transport) -> None:
        self._node, self.transport, self._scanner = node, transport, RequestScanner()
        node.site.connection_count += 1
        self._token = b"cluster:%b:%d:nonce" % (node.name.encode(), node.site.connection_count)
        self._owed, self.is_session = 0, False
        node.connections[self._token] = self
        transport.set_protocol(self)

    def connection_lost(self, exc: Exception | None) -> None:
        del self._node.connections[self._token]

    def data_received(self, data: bytes) -> None:
        node, requests = self._node, [unpack(each) for _, each in self._scanner.feed(data)]
        if not requests:
            return
        has_write = any(each[0] == b"INCR" or each[1] == b"FENCE" for each in requests)
        node.site.fenced_count += sum(
            len(each) // 2 - 1 for each in requests if each[1] == b"FENCE"
        )
        self.is_session |= requests[0] == [b"ONCE", b"HELLO"] and len(requests) > 1

        def execute() -> float:
            self._owed -= 1
            if self.transport.is_closed:
                return COMMAND_S
            self.transport.write(b"".join(map(self._reply, requests)))
            return node.site.request_s if has_write else COMMAND_S * len(requests)

        self._owed += 1
        node.add(node.requests if has_write else node.commands, execute)

    def _reply(self, request: list[bytes]) -> bytes:
        node = self._node
        match request:
            case [b"INCR", _] | [b"ONCE", b"HELLO"]:
                return b":1\r\n"
            case [b"ONCE", b"PROXY"]:
                head = b"*4\r\n$%d\r\n%b\r\n" % (len(self._token), self._token)
                return head + b":1000000\r\n:1\r\n:%d\r\n" % (node.state == b"SERVING")
            case [b"ONCE", b"ID"]:
                return b"$%d\r\n%b\r\n" % (len(self._token), self._token)
            case [b"ONCE", b"NODES"]:
                return pack(b"cluster")
            case [b"ONCE", b"PROBE", b"STATE", *tokens]:
                items = [*map(self._report, tokens), b"+%b\r\n" % node.state]
                return b"*%d\r\n%b" % (len(items), b"".join(items))
        return b"" if request[1] == b"BATCH" else b"+OK\r\n"

    def _report(self, token: bytes) -> bytes:
        found = self._node.connections.get(token)
        if found is None:
            return b"*0\r\n"
        return b"*4\r\n:%d\r\n:%d\r\n:0\r\n:-1\r\n" % (
            found._owed > 0,
            found.transport.received_bytes,
        )


class Application:
    """A client with one request in flight at most. After a timeout it reconnects and resends."""

    def __init__(self, site: Site, shared: Shared) -> None:
        self._site, self._shared, self.sent_s = site, shared, None
        self.timeout_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._open()

    def _open(self) -> None:
        self.upstream = Upstream(self._shared, self)
        self._writer = OrderedWriter(self._shared, self.upstream)

    def send(self) -> None:
        if self.sent_s is None:
            self.sent_s = now_s()
            self._send()

    def _send(self) -> None:
        if self.timeout_s is not None:
            self._timer = asyncio.get_running_loop().call_later(self.timeout_s, self._time_out)
        self.upstream.send([_INCR])

    def _time_out(self) -> None:
        self._writer.close()
        self.upstream.close()
        self._open()
        self._send()

    def must_wait(self) -> bool:
        return self._writer.must_wait()

    def on_replies(self, data: bytes) -> None:
        if data:
            assert data == b":1\r\n"
            self._site.waits_s.append(now_s() - self.sent_s)
            self.sent_s = None
            if self._timer is not None:
                self._timer.cancel()

    def on_end(self, errors: bytes = b"", refusal: bytes = b"") -> None:
        self._site.errors.append(errors)


class Site:
    """Three model nodes and their proxies. The site is also the proxies' ``Connector``."""

    def __init__(self, processes: int, connections: int) -> None:
        self.nodes = {name: ModelNode(self, name) for name in "abc"}
        self.has_primary, self.request_s = True, REQUEST_S
        self.connection_count = self.fenced_count = 0
        self.waits_s: list[float] = []
        self.errors: list[bytes] = []
        self.proxies = [
            Shared(
                DiscoveringCluster([KnownNode(name, 1) for name in self.nodes]),
                FailoverOptions(SILENCE_TIMEOUT_S),
                self,
            )
            for _ in range(processes)
        ]
        self.applications = [
            Application(self, shared) for shared in self.proxies for _ in range(connections)
        ]
        self._random = random.Random(95)
        self._tasks: list[asyncio.Task[None]] = []

    async def connect(self, node: KnownNode, make: Callable[[], asyncio.Protocol]) -> Transport:
        return await self.nodes[node.host].accept(make)

    def reload_files(self) -> None:
        """Do nothing: the model has no files to reload."""

    async def start(self) -> None:
        """Start the proxies, and connect all applications slowly enough to overload nothing."""
        for shared in self.proxies:
            runs = Monitor(shared).run(), Watchdog(shared).run()
            self._tasks += map(asyncio.create_task, runs)
            await asyncio.sleep(4 * HANDSHAKE_S)
        for application in self.applications:
            application.send()
            await asyncio.sleep(1.5 * HANDSHAKE_S)
        await self.drain()
        assert self.moves == {0}
        self.waits_s.clear()
        for node in self.nodes.values():
            node.handshakes = 0

    def fail(self, name: str, fault: str) -> None:
        """Make a node fail. Any fault but "stop" also causes an election."""
        node = self.nodes[name]
        node.fault, node.fault_s = fault, now_s()
        if fault == "kill":
            for connection in [*node.connections.values()]:
                connection.transport.abort()
        if fault == "stop":
            sessions = [each for each in node.connections.values() if each.is_session]
            for number, connection in enumerate(sessions):
                asyncio.get_running_loop().call_later(number * STEP_S, connection.transport.close)
        if fault in ELECTION_S:
            self.has_primary = False
            asyncio.get_running_loop().call_later(ELECTION_S[fault], self._elect)

    def _elect(self) -> None:
        self.has_primary = True
        for node in self.nodes.values():
            node.wake()

    def send_from_all(self) -> None:
        for application in self.applications:
            application.send()

    async def load(self, rate: float, duration_s: float) -> None:
        """Send ``rate`` requests a second on random connections. Busy connections are skipped."""
        for _ in range(round(duration_s * 100)):
            for application in self._random.choices(self.applications, k=round(rate / 100)):
                application.send()
            await asyncio.sleep(0.01)

    async def drain(self, timeout_s: float = 10) -> None:
        """Wait until every request has been answered."""
        until_s = now_s() + timeout_s
        while waiting := sum(each.sent_s is not None for each in self.applications):
            assert now_s() < until_s, f"{waiting} requests still wait; moves: {self.moves}"
            await asyncio.sleep(0.05)
        assert not self.errors

    @property
    def moves(self) -> set[int]:
        """Return the distinct counts of the proxies' moves to another node."""
        return {shared.counters.moves for shared in self.proxies}

    @property
    def handshakes(self) -> int:
        return sum(node.handshakes for node in self.nodes.values())


def simulate(story: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a coroutine on virtual time. No callback may raise."""
    with closing(VirtualLoop(lambda _: None)) as loop, virtual_system(loop):
        try:
            loop.run_until_complete(story())
        finally:
            while tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks))
        assert not loop.errors, loop.errors
