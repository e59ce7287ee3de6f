"""Runs an application through the real proxy to a ``DrivenNode``, and cuts a link at some byte.

| cut of a node's link | the proxy sees | the node sees | the node's address then |
|---|---|---|---|
| reset | a reset | a reset | works |
| crash | a reset | nothing | refuses connections |
| silence | nothing | nothing | works |
| hang | nothing | nothing | is silent on all links |
| outage | a reset | nothing | refuses connections, as do all others |

After a crash or a hang, the next node lacks the scripts that came with EVAL. If the node sees
nothing, the bytes that were cut off reach it late: by default, after the last reply.

| cut of the client's link | the proxy sees | later replies |
|---|---|---|
| fin | a FIN | are lost |
| half-close | a FIN | arrive |
| reset | a reset | are lost |
| silence | nothing, until its kernel gives up | are lost |

An impatient application times out, closes, sends its last pipeline again on a new connection, and
then LATER_WRITE.

Every run checks that no callback has raised, and that the proxy has released all its clients.
"""

import asyncio
import errno
import math
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

from kvstore.failover.commands import pack
from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.proxy.client import ProxyClient
from kvstore.proxy.command_line import SILENCE_TIMEOUT_S
from kvstore.proxy.pool_connections import make_pool
from kvstore.proxy.pool_group import IDLE_S
from kvstore.proxy.shared import Shared
from kvstore.proxy.watchdog import Watchdog
from tests.kvstore.proxy.driven_node import DrivenNode, NodeConnection
from tests.kvstore.proxy.virtual_network import (
    LATENCY_S,
    SEND_BUFFER_BYTES,
    Cut,
    Cutter,
    Transport,
    VirtualLoop,
    link,
)

FEED_AFTER_S: Final = 0.1
# A real kernel takes a minute or more to time out. Simulating that long would slow the tests.
KERNEL_TIMEOUT_S: Final = 0.3
_REPLY_TIMEOUT_S: Final = 10.0
_SETTLE_S: Final = 20 * LATENCY_S


def resp(text: str) -> bytes:
    """Encode replies from a text in which each space stands for CR LF."""
    return b"".join(line.encode() + b"\r\n" for line in text.split())


# A subscribed client gets the second form of the reply to PING.
_PONGS: Final = (resp("+PONG"), resp("*2 $4 pong $0") + b"\r\n")


class Call(NamedTuple):
    """A request (or none), its expected reply, and the text that it appends to the key ``log``."""

    line: str
    reply: str
    effect: str = ""

    @property
    def request(self) -> bytes:
        return pack(*self.line.encode().split()) if self.line else b""


LATER_WRITE: Final = Call("APPEND log z", ":1", "z")


class Impatience(NamedTuple):
    """How a client library behaves when a pipeline times out."""

    timeout_s: float
    close: str  # "fin" or "reset"
    resends: bool = True
    half_closes: bool = False  # whether it half-closes after LATER_WRITE, as ``nc`` does


class Scenario(NamedTuple):
    """The pipelines that an application sends, each after the replies to the previous one."""

    name: str
    pipelines: Sequence[Sequence[Call]]
    elements: str = ""  # the initial elements of the list ``q``
    feed: str = ""  # another client sends this command FEED_AFTER_S after the last pipeline
    is_connected: bool = True  # whether the proxy connects to a node before the cuts are armed
    # The size of the proxy's send buffer towards the application.
    send_buffer_bytes: int = SEND_BUFFER_BYTES

    @property
    def calls(self) -> list[Call]:
        return [call for pipeline in self.pipelines for call in pipeline]

    @property
    def replies(self) -> bytes:
        return resp(" ".join(call.reply for call in self.calls))


class State(NamedTuple):
    """The node's data: the string ``log`` and the elements of the list ``q``."""

    log: str
    elements: str


@dataclass
class Outcome:
    """The result of one run, as the application and the node see it."""

    received: bytes = b""
    wait_s: float = 0.0  # the time until the last reply or the close, minus FEED_AFTER_S
    held_s: float = 0.0  # how long the proxy kept the client after its link was cut
    is_open: bool = False  # whether the proxy answered a PING after the scenario
    is_closed: bool = False  # whether the proxy closed the connection
    arrived_bytes: int = 0  # how many bytes of the requests reached the proxy
    state: State = field(default_factory=lambda: State("", ""))
    missed_cuts: int = 0
    has_timed_out: bool = False
    abandoning_clients: int = 0
    # ``sends`` has the cut positions of each send since the last cut, on the side that is being
    # cut. ``requests`` has only the sends from the proxy to a node.
    sends: list[range] = field(default_factory=list)
    requests: list[range] = field(default_factory=list)

    @property
    def positions(self) -> range:
        return range(self.sends[-1].stop if self.sends else 0)


class _Application(asyncio.Protocol):
    """The application's end of its connection."""

    def __init__(self, transport: Transport) -> None:
        self.transport, self.received, self.has_ended = transport, b"", False
        self._changed = asyncio.Event()
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        self.received += data
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.end()

    def end(self) -> None:
        self.has_ended = True
        self._changed.set()

    async def exchange(self, calls: Sequence[Call], timeout_s: float = _REPLY_TIMEOUT_S) -> bool:
        """Send a pipeline, and return whether the expected number of reply bytes arrived in time."""
        wanted_bytes = len(self.received) + sum(len(resp(call.reply)) for call in calls)
        if not self.has_ended:
            self.transport.write(b"".join(call.request for call in calls))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while len(self.received) < wanted_bytes and not self.has_ended:
                    self._changed.clear()
                    await self._changed.wait()
        return len(self.received) >= wanted_bytes


class _Network:
    """The links between the proxy and the nodes. It is the proxy's ``Connector``."""

    def __init__(self, node: DrivenNode, cuts: Sequence[Cut], late_after: float) -> None:
        self._node, self._late_after = node, late_after
        self.cutter = Cutter(cuts, self._on_cut)
        self.links: dict[Transport, KnownNode] = {}  # keyed by the proxy's end of the link
        self._failures: dict[KnownNode, str] = {}

    async def connect(self, node: KnownNode, make: Callable[[], asyncio.Protocol]) -> Transport:
        await asyncio.sleep(2 * LATENCY_S)
        if self._failures.get(node) == "hang":
            await asyncio.Event().wait()
        if node in self._failures or "outage" in self._failures.values():
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        near, far = link(self.cutter)
        self.links[near] = node
        NodeConnection(self._node, far)
        near.set_protocol(protocol := make())
        protocol.connection_made(near)
        return near

    def _on_cut(self, sender: Transport, kind: str) -> None:
        self.cutter.before_send = self._before_send
        ends = [sender if sender in self.links else sender.peer]
        if kind in ("crash", "hang", "outage"):
            self._node.service.scripts.cache._clear()
            self._failures[node := self.links[ends[0]]] = kind
            ends = [end for end, each in self.links.items() if each is node]
        for end in ends:
            end.cut()
            if kind in ("reset", "crash", "outage"):
                end.receive_reset()
            if kind == "reset":
                end.peer.receive_reset()

    def _before_send(self) -> None:
        if len(self.cutter.sends) == self._late_after:
            self.deliver_late()

    def deliver_late(self) -> None:
        for end in self.links:
            end.peer.receive_late()


class _Run:
    """The proxy and the application of one run. It needs a running ``VirtualLoop``."""

    def __init__(
        self,
        node: DrivenNode,
        scenario: Scenario,
        network: _Network,
        client_cuts: Sequence[Cut],
        kernel_timeout_s: float,
    ) -> None:
        self._node, self._scenario, self._network = node, scenario, network
        self._loop, self._kernel_timeout_s = asyncio.get_running_loop(), kernel_timeout_s
        cluster = DiscoveringCluster([KnownNode(name, 1) for name in ("node1", "node2", "node3")])
        options = FailoverOptions(SILENCE_TIMEOUT_S, failover_s=_REPLY_TIMEOUT_S / 2)
        self._shared = Shared(cluster, options, cast("Any", network))
        self._shared.pool = make_pool(self._shared) if node.has_pooled_proxy else None
        self.cutter = Cutter(client_cuts, self._on_client_cut)
        self._end, far = link(self.cutter, scenario.send_buffer_bytes)
        self._application = _Application(far)
        self._clients: set[ProxyClient] = set()
        self._has_left = asyncio.Event()
        self._is_cut = False
        self._clients.add(self._make_client(self._end))
        self._watchdog = self._loop.create_task(Watchdog(self._shared).run())

    def _on_closed(self, client: ProxyClient) -> None:
        self._clients.remove(client)
        self._has_left.set()

    def _on_client_cut(self, sender: Transport, kind: str) -> None:
        end, self._is_cut = self._end, True
        self._application.end()
        if kind == "half-close":
            end.peer.is_cut = True
            end.receive(b"")
            if sender is end:
                end.peer.receive_late()
            return
        end.cut()
        if kind == "fin":
            end.receive(b"")
        if kind == "reset":
            end.receive_reset()
        else:
            error = TimeoutError(errno.ETIMEDOUT, "Connection timed out")
            self._loop.call_later(self._kernel_timeout_s, end.receive, error)

    async def converse(self, cutter: Cutter) -> Outcome:
        """Play the scenario with ``cutter`` armed, and then disconnect the application."""
        scenario, application, outcome = self._scenario, self._application, Outcome()
        if scenario.is_connected:
            assert await application.exchange([Call("PING", "+PONG")])
        application.received, self._end.received_bytes, cutter.is_armed = b"", 0, True
        began_s = fed_s = self._loop.time()
        for pipeline in scenario.pipelines:
            if scenario.feed and pipeline is scenario.pipelines[-1]:
                began_s, fed_s = began_s + FEED_AFTER_S, self._loop.time() + FEED_AFTER_S
                self._loop.call_at(fed_s, self._node.feed, scenario.feed)
            if not await application.exchange(pipeline):
                break
        outcome.wait_s = self._loop.time() - began_s
        if self._is_cut:
            await asyncio.wait_for(self._has_left.wait(), self._kernel_timeout_s + _REPLY_TIMEOUT_S)
            outcome.held_s = self._loop.time() - began_s - outcome.wait_s
            await asyncio.sleep(_SETTLE_S)
        cutter.is_armed = False
        outcome.received, outcome.arrived_bytes = application.received, self._end.received_bytes
        outcome.missed_cuts, outcome.sends = len(cutter.cuts), [send for _, send in cutter.sends]
        outcome.requests = [send for end, send in cutter.sends if end in self._network.links]
        await application.exchange([Call("PING", "+PONG")])
        outcome.is_open = application.received.removeprefix(outcome.received) in _PONGS
        outcome.is_closed = application.has_ended
        outcome.received = outcome.received if outcome.is_open else application.received
        application.transport.close()
        await asyncio.sleep(max(_SETTLE_S, fed_s - self._loop.time() + _SETTLE_S))
        return outcome

    async def converse_impatiently(self, impatience: Impatience) -> Outcome:
        """Play the scenario with the node links' cuts armed, as a client that times out."""
        scenario, application, outcome = self._scenario, self._application, Outcome()
        if scenario.is_connected:
            assert await application.exchange([Call("PING", "+PONG")])
        self._network.cutter.is_armed, began_s = True, self._loop.time()
        resent: Sequence[Call] = ()
        for pipeline in scenario.pipelines:
            if not await application.exchange(pipeline, impatience.timeout_s):
                outcome.has_timed_out, resent = True, pipeline * impatience.resends
                break
        if impatience.close == "reset":
            self._end.cut()
            self._end.receive_reset()
        application.transport.close()
        end, far = link(self.cutter)
        application = _Application(far)
        self._clients.add(self._make_client(end))
        login = [call for call in scenario.calls if call.line.startswith("AUTH")]
        for pipeline in (login, resent):
            assert await application.exchange(pipeline), application.received
        if impatience.half_closes:
            self._loop.call_soon(far.write_eof)
        assert await application.exchange([LATER_WRITE]), application.received
        outcome.wait_s = self._loop.time() - began_s
        outcome.abandoning_clients = self._shared.counters.abandoning_clients
        outcome.sends = [send for _, send in self._network.cutter.sends]
        self._network.cutter.is_armed = False
        self._network.deliver_late()
        application.transport.close()
        while self._clients:
            self._has_left.clear()
            await asyncio.wait_for(self._has_left.wait(), _REPLY_TIMEOUT_S)
        return outcome

    def _make_client(self, end: Any) -> ProxyClient:
        is_pooled = self._shared.pool is not None
        return ProxyClient(self._shared, end, self._on_closed, is_pooled=is_pooled)

    async def _await_idle(self) -> None:
        """Close the idle connections of the pool and the failure detectors, and await their tasks."""
        shared = self._shared
        if shared.pool is not None:
            await asyncio.sleep(_SETTLE_S)
            shared.pool.cron(self._loop.time() + IDLE_S)
            assert not shared.pool.active, shared.pool.active
        for node in shared.cluster.nodes:
            node.detector.release(shared.prober)
        if shared.tasks:  # a probe runs to its end even if its client has left
            await asyncio.wait(shared.tasks, timeout=_REPLY_TIMEOUT_S)

    async def finish(self) -> None:
        """Check that the proxy has released everything, and then deliver held bytes to the node."""
        shared, links = self._shared, self._network.links
        assert not self._watchdog.done(), self._watchdog.exception()
        await self._await_idle()
        # A slow connection attempt may have added an idle connection to the pool meanwhile.
        if shared.pool is not None:
            await self._await_idle()
        await asyncio.sleep(_SETTLE_S)
        kept = [*self._clients, *shared.ready_sessions, *shared.tasks, *shared.cleanups]
        kept += *shared.watched.clients, *shared.watched.upstreams, *shared.watched.to_move
        assert not kept, kept
        assert shared.input_bytes == 0, shared.input_bytes
        assert all(end.is_closed for end in (self._end, *links)), "a socket is still open"
        self._network.deliver_late()
        for end in links:
            if not end.peer.is_closed:
                end.peer.receive(b"")
        await asyncio.sleep(_SETTLE_S)


def run(
    node: DrivenNode,
    scenario: Scenario,
    *,
    node_cuts: Sequence[Cut] = (),
    client_cuts: Sequence[Cut] | None = None,
    late_after: float = math.inf,
    kernel_timeout_s: float = KERNEL_TIMEOUT_S,
    impatience: Impatience | None = None,
) -> Outcome:
    """Play a scenario with cuts on the node's side or the client's. It needs ``virtual_system``.

    Bytes that a cut has kept from the node reach it after ``late_after`` further sends.
    """

    async def play() -> Outcome:
        network = _Network(node, node_cuts, late_after)
        parts = _Run(node, scenario, network, client_cuts or (), kernel_timeout_s)
        if impatience is not None:
            outcome = await parts.converse_impatiently(impatience)
        else:
            outcome = await parts.converse(network.cutter if client_cuts is None else parts.cutter)
        await parts.finish()
        return outcome

    node.ask("DEL log q", *[f"RPUSH q {scenario.elements}"] * bool(scenario.elements))
    with closing(VirtualLoop(node.clock.skip)) as loop:
        try:
            outcome = loop.run_until_complete(play())
        finally:
            while tasks := asyncio.all_tasks(loop):  # such as the proxy's watchdog
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks))
            for connection in [*node.connections]:  # only a failed run leaves any
                connection.connection_lost(None)
        assert not loop.errors, loop.errors
    log, _, elements = node.ask("GET log", "LRANGE q 0 -1").decode().partition("*")
    outcome.state = State("".join(log.split()[1:]), " ".join(elements.split()[2::2]))
    return outcome
