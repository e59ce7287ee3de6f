"""CLIENT TRACKING REDIRECT across nodes: the target gets every invalidation, or is disconnected."""

import threading
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.node.feeds.tracking.invalidation_messages import CHANNEL
from kvstore.node.feeds.tracking.redirects import Redirects
from kvstore.protocol.resp import encode_push
from kvstore.store.state.entry_payload import decode_argvs
from raft.core.limits import APPEND_BYTES_MAX
from raft.util.clock import Clock

TIMEOUT_S = 10.0  # two election timeouts
TARGET = 7


class Listener:
    """The redirect target, at node2. It records what it receives."""

    id, protocol, is_subscribed, receives_pushes = TARGET, 3, False, True

    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.is_cut_off = False
        self.socket = self

    def wake_for_pushes(self) -> None: ...

    def push(self, message: bytes) -> None:
        self.heard.append(message)

    def disconnect(self, reason: str) -> None:
        self.is_cut_off = True


class Wire:
    """Two nodes and the link between them. The tracking clients are at node1."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_up = True
        self.sent: list[tuple[str, bytes]] = []  # sent but not yet delivered
        self.lost: list[int] = []  # the ids of the targets that node1 has reported as lost
        self.listener = Listener()
        self.clients = {TARGET: self.listener}  # the clients of node2
        self.one, self.two = self._make("node1", {}), self._make("node2", self.clients)

    def _make(self, name: str, clients: dict[int, Listener]) -> Redirects:
        node: Any = SimpleNamespace(
            identity=SimpleNamespace(member_id=name),
            config=SimpleNamespace(election_timeout_max_s=TIMEOUT_S / 2),
            peers=SimpleNamespace(send=self._send),
            internal=Mock(),
            clock=Clock(lambda: self.now_s),
        )
        lock = threading.Lock()
        return Redirects(node, clients.get, self.lost.append, lock=lock)

    def _send(self, to: str, notice: bytes) -> bool:
        if self.is_up:
            self.sent.append((to, notice))
        return self.is_up

    def deliver(self) -> None:
        """Deliver all messages that were sent."""
        while self.sent:
            to, notice = self.sent.pop(0)
            _, [(kind, *args)] = decode_argvs(notice)
            (self.one if to == "node1" else self.two).message_handlers[kind](*args)

    def begin(self) -> bool:
        """Redirect a client of node1 to the target, and return whether that succeeded."""

        def ask(name: bytes) -> str | None:
            return "node2" if self.two.accept(name, "node1") else None

        return self.one.connect(TARGET, ask)

    def pass_time(self, duration_s: float, *sides: Redirects) -> None:
        """Advance time, and run the cron of the given nodes, or of both, every half second."""
        for _ in range(round(duration_s / 0.5)):
            self.now_s += 0.5
            for side in sides or (self.one, self.two):
                if side.needs_cron:
                    side.cron()
            self.deliver()


@pytest.fixture
def wire() -> Wire:
    wire = Wire()
    assert wire.begin()
    return wire


def test_client_tracking_can_redirect_to_a_node_that_has_long_been_idle() -> None:
    wire = Wire()
    wire.pass_time(100)

    assert wire.begin()
    wire.pass_time(TIMEOUT_S, wire.one)

    assert not wire.lost
    wire.two._node.internal.note_activity.assert_called()


def test_invalidations_redirected_to_another_node_use_the_resp_version_of_the_receiver(
    wire: Wire,
) -> None:
    wire.one.send_invalidations(TARGET, [[b"a"], [b"b", b"c"]])
    wire.one.send_invalidations(TARGET, [None])
    wire.deliver()

    lists: list[Any] = [[b"a"], [b"b", b"c"], None]
    assert b"".join(wire.listener.heard) == b"".join(
        encode_push([b"invalidate", keys], 3) for keys in lists
    )

    wire.listener.heard.clear()
    wire.listener.protocol = 2
    wire.one.send_invalidations(TARGET, [[b"a"]])
    wire.deliver()
    assert not wire.listener.heard, "as in Redis, it has to subscribe"
    wire.listener.is_subscribed = True
    wire.one.send_invalidations(TARGET, [[b"a"]])
    wire.deliver()
    assert wire.listener.heard == [encode_push([b"message", CHANNEL, [b"a"]], 2)]


def test_invalidation_too_large_to_forward_becomes_a_full_cache_flush(wire: Wire) -> None:
    wire.one.send_invalidations(TARGET, [[b"x" * APPEND_BYTES_MAX]])
    wire.deliver()

    assert wire.listener.heard == [encode_push([b"invalidate", None], 3)]


def test_client_that_missed_invalidations_while_busy_gets_one_full_cache_flush(wire: Wire) -> None:
    wire.listener.receives_pushes = False
    wire.one.send_invalidations(TARGET, [[b"a"]])
    wire.deliver()
    assert not wire.listener.heard

    wire.listener.receives_pushes = True
    for _ in range(2):
        wire.two.send_missed_flush(wire.listener)

    assert wire.listener.heard == [encode_push([b"invalidate", None], 3)]


def test_invalidations_still_reach_another_node_after_a_long_idle_period(wire: Wire) -> None:
    assert wire.begin(), "a second client names the same target"
    wire.pass_time(10 * TIMEOUT_S)
    wire.one.send_invalidations(TARGET, [[b"a"]])
    wire.pass_time(1)

    assert len(wire.listener.heard) == 1
    assert not (wire.listener.is_cut_off or wire.lost)


@pytest.mark.parametrize("more", [0, 1])
def test_caching_client_is_disconnected_if_an_invalidation_is_lost_between_nodes(
    wire: Wire, more: int
) -> None:
    """The gap shows in the next message, or in the sender's periodic count of its messages."""
    wire.one.send_invalidations(TARGET, [[b"a"]])
    wire.sent.clear()
    for _ in range(more):
        wire.one.send_invalidations(TARGET, [[b"b"]])
        wire.deliver()
        assert wire.listener.is_cut_off
    wire.pass_time(1)

    assert wire.listener.is_cut_off
    assert not wire.listener.heard
    assert wire.lost == [TARGET]


def test_caching_client_is_disconnected_if_the_link_between_nodes_breaks(
    wire: Wire,
) -> None:
    wire.is_up = False
    wire.pass_time(0.5)

    assert wire.listener.is_cut_off
    assert wire.lost == [TARGET]


def test_caching_client_is_disconnected_if_the_node_tracking_its_keys_goes_silent(
    wire: Wire,
) -> None:
    """The other node may hang or be partitioned, while the TCP connection still looks healthy."""
    wire.pass_time(TIMEOUT_S - 1, wire.two)
    assert not wire.listener.is_cut_off
    wire.pass_time(2, wire.two)
    assert wire.listener.is_cut_off


def test_redirecting_invalidations_survives_a_pause_of_the_whole_cluster(wire: Wire) -> None:
    wire.now_s += 100 * TIMEOUT_S
    wire.pass_time(1)

    assert not (wire.listener.is_cut_off or wire.lost)


def test_caching_client_is_disconnected_if_the_node_tracking_its_keys_restarts(wire: Wire) -> None:
    """The tracking clients are gone, and the new process tracks no keys for them."""
    wire.one = wire._make("node1", {})
    wire.pass_time(1)

    assert wire.listener.is_cut_off


def test_node_notices_when_a_caching_client_disconnects_from_another_node(
    wire: Wire,
) -> None:
    del wire.clients[TARGET]
    wire.two.on_target_closed(TARGET)
    wire.deliver()
    assert not wire.one.has_remote_target(TARGET)
    wire.pass_time(0.5)

    assert wire.lost == [TARGET]
    assert not wire.begin()
    assert not wire.two.has_target(TARGET)
