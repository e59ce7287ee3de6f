"""Clients that are told for those of another node: they hear of each change, or are cut off."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.feeds.tracking.invalidation_messages import CHANNEL
from kvstore.feeds.tracking.redirects import NOTICE_BYTES_MAX, Redirects
from kvstore.protocol.resp import encode_push
from kvstore.state.entry_payload import decode_words

PATIENCE_S = 10.0  # two election timeouts
TARGET = 7


class Listener:
    """The client that is told, at node2. It writes down what it hears."""

    id, protocol, is_subscribed, takes_pushes = TARGET, 3, False, True

    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.is_cut_off = False
        self.link = self

    def await_pushes(self) -> None: ...

    def push(self, message: bytes) -> None:
        self.heard.append(message)

    def cut_off(self) -> None:
        self.is_cut_off = True


class Wire:
    """Two nodes, and the link between them. The clients that read are at node1."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_up = True
        self.said: list[tuple[str, bytes]] = []  # and not heard yet
        self.lost: list[int] = []  # targets of node1
        self.listener = Listener()
        self.clients = {TARGET: self.listener}  # of node2
        self.one, self.two = self._make("node1", {}), self._make("node2", self.clients)

    def _make(self, name: str, clients: dict[int, Listener]) -> Redirects:
        node: Any = SimpleNamespace(
            identity=SimpleNamespace(member_id=name),
            config=SimpleNamespace(election_timeout_max_s=PATIENCE_S / 2),
            peers=SimpleNamespace(tell=self._tell),
        )
        lock = threading.Lock()
        return Redirects(node, clients.get, self.lost.append, lock=lock, clock=lambda: self.now_s)

    def _tell(self, to: str, notice: bytes, *, level: int) -> bool:
        if self.is_up:
            self.said.append((to, notice))
        return self.is_up

    def hear(self) -> None:
        """Let all arrive that was said."""
        while self.said:
            to, notice = self.said.pop(0)
            _, [(kind, *words)] = decode_words(notice)
            (self.one if to == "node1" else self.two).heard[kind](*words)

    def begin(self) -> bool:
        """A client of node1 names the target."""

        def ask(name: bytes) -> str | None:
            return "node2" if self.two.accept(name, "node1") else None

        return self.one.begin(TARGET, ask)

    def pass_time(self, duration_s: float, *sides: Redirects) -> None:
        """Both nodes, or one, look around meanwhile as often as they do."""
        for _ in range(round(duration_s / 0.5)):
            self.now_s += 0.5
            for side in sides or (self.one, self.two):
                side.look()
            self.hear()


@pytest.fixture
def wire() -> Wire:
    wire = Wire()
    assert wire.begin()
    return wire


def test_change_then_the_target_hears_it_in_its_own_protocol(wire: Wire) -> None:
    wire.one.tell(TARGET, [[b"a"], [b"b", b"c"]])
    wire.one.tell(TARGET, [None])
    wire.hear()

    lists: list[Any] = [[b"a"], [b"b", b"c"], None]
    assert b"".join(wire.listener.heard) == b"".join(
        encode_push([b"invalidate", keys], 3) for keys in lists
    )

    wire.listener.heard.clear()
    wire.listener.protocol = 2
    wire.one.tell(TARGET, [[b"a"]])
    wire.hear()
    assert not wire.listener.heard, "as in Redis, it has to subscribe"
    wire.listener.is_subscribed = True
    wire.one.tell(TARGET, [[b"a"]])
    wire.hear()
    assert wire.listener.heard == [encode_push([b"message", CHANNEL, [b"a"]], 2)]


def test_more_keys_than_a_notice_may_hold_then_everything_is_dropped(wire: Wire) -> None:
    wire.one.tell(TARGET, [[b"x" * NOTICE_BYTES_MAX]])
    wire.hear()

    assert wire.listener.heard == [encode_push([b"invalidate", None], 3)]


def test_target_that_can_hear_nothing_yet_then_it_drops_everything_later(wire: Wire) -> None:
    """It may be in the middle of a request."""
    wire.listener.takes_pushes = False
    wire.one.tell(TARGET, [[b"a"]])
    wire.hear()
    assert not wire.listener.heard

    wire.listener.takes_pushes = True
    for _ in range(2):
        wire.two.tell_what_waits(wire.listener)

    assert wire.listener.heard == [encode_push([b"invalidate", None], 3)]


def test_quiet_time_then_nobody_is_cut_off(wire: Wire) -> None:
    assert wire.begin(), "a second client names the same target"
    wire.pass_time(10 * PATIENCE_S)
    wire.one.tell(TARGET, [[b"a"]])
    wire.pass_time(1)

    assert len(wire.listener.heard) == 1
    assert not (wire.listener.is_cut_off or wire.lost)


@pytest.mark.parametrize("more", [0, 1])
def test_message_that_is_lost_then_the_target_is_cut_off(wire: Wire, more: int) -> None:
    """With the next message, or when the other node says how many there were."""
    wire.one.tell(TARGET, [[b"a"]])
    wire.said.clear()
    for _ in range(more):
        wire.one.tell(TARGET, [[b"b"]])
        wire.hear()
        assert wire.listener.is_cut_off
    wire.pass_time(1)

    assert wire.listener.is_cut_off
    assert not wire.listener.heard
    assert wire.lost == [TARGET]


def test_link_that_breaks_then_both_sides_end_it(wire: Wire) -> None:
    wire.is_up = False
    wire.pass_time(0.5)

    assert wire.listener.is_cut_off
    assert wire.lost == [TARGET]


def test_other_node_that_is_silent_then_it_is_waited_for_no_longer_than_for_a_primary(
    wire: Wire,
) -> None:
    """It may hang, or be cut off by a network that says nothing. The connection still looks well."""
    wire.pass_time(PATIENCE_S - 1, wire.two)
    assert not wire.listener.is_cut_off
    wire.pass_time(2, wire.two)
    assert wire.listener.is_cut_off


def test_node_that_slept_then_it_blames_nobody(wire: Wire) -> None:
    wire.now_s += 100 * PATIENCE_S
    wire.pass_time(1)

    assert not (wire.listener.is_cut_off or wire.lost)


def test_readers_node_that_starts_anew_then_the_target_is_cut_off(wire: Wire) -> None:
    """The clients that it told the changes for are gone, and the new process notes no key for them."""
    wire.one = wire._make("node1", {})
    wire.pass_time(1)

    assert wire.listener.is_cut_off


def test_target_that_leaves_then_the_readers_node_knows_it_soon(wire: Wire) -> None:
    del wire.clients[TARGET]
    wire.two.target_left(TARGET)
    wire.hear()
    assert not wire.one.has_away(TARGET)
    wire.pass_time(0.5)

    assert wire.lost == [TARGET]
    assert not wire.begin()
    assert not wire.two.has_target(TARGET)
