"""Whether clients get the elements that they have waited for.

Between a pop and its reply lies a commit, and then the way to the client. If the client is gone by then, the
element goes back to where it was.

Rule 1: what a pop has taken stays in the state too, until the client has most likely read the reply
(``DELIVER`` and ``DELIVERED``, see ``kvstore/state/unacked_pops.py``). So whatever happens to this node,
somebody can give it back: the node itself if it knows of no such delivery, else the primary, when the node is
gone. That is sure only if another process has taken its place. Else the primary has patience.
Rule 2: a client has read a reply if it has sent anything since, or has closed its connection in good order:
one that is closed with bytes unread gets reset. If it says nothing, it has read the reply after ``UNREAD_S``,
as it may need an hour for a task. From then on this node alone knows of the element.

So an element may come twice, if a node is killed between the reply and ``DELIVERED``. It is lost if a client had
the reply unread for longer than ``UNREAD_S``, and its node dies with it; or if the client's machine loses
power, which resets nothing.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from kvstore.commands.requeue import opposite
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.entry_payload import IN_DATABASE, PLAIN, Write
from kvstore.state.state_machine import StoreMachine
from kvstore.state.unacked_pops import Courier, courier_of, name_of
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import Pending

log = logging.getLogger(__name__)

T = TypeVar("T")

LOOK_S: Final = 0.05  # after this time it is looked again whether replies have arrived
UNREAD_S: Final = 0.1  # in which a client reads a reply, or dies before that
SETTLE_S: Final = 2.0  # for which a node that stops waits for the log, which may have no majority


class Delivery:
    """An element on its way to a client."""

    def __init__(self, name: bytes, database: int, request: Argv) -> None:
        self.name = name
        self.database = database
        self.request = request  # that takes it
        self.reply: Reply = None
        self.sent_s = 0.0
        self.is_settled = False  # it has arrived, or is lost


class Deliveries:
    """Those to this node's clients; and, on the primary, those of nodes that are gone."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        *,
        propose: Callable[[Sequence[Write], Callable[[Pending], None]], None],
        keep: Callable[[Callable[[], None]], bool],
        patience_s: float,
    ) -> None:
        """``keep`` is that of the ``Gate`` for scripts.

        A node that can't be reached counts as gone after ``patience_s``.
        """
        self._node = node
        self._machine = machine
        self._propose = propose
        self._keep = keep
        self._patience_s = patience_s
        self._courier = Courier(node.identity.member_id, node.boot_id)
        self._numbers = itertools.count()
        self._known: set[bytes] = set()  # names of deliveries that the state may have
        # Left by any thread for ``raft-loop``: replies on their way, and what is known of others.
        self._sent: deque[tuple[Delivery, Callable[[], bool]]] = deque()
        self._arrived: deque[Delivery] = deque()
        self._lost: deque[Delivery] = deque()
        self._look_s = 0.0  # when it is looked again which of those that were sent have arrived
        self._silent_since_s: dict[Courier, float] = {}  # for the thread that calls ``look``

    # ---- Any thread ----

    def begin(self, database: int, request: Argv) -> tuple[Delivery, Argv]:
        """A delivery, and what to propose for it."""
        name = self._new_name()
        return Delivery(name, database, request), [b"DELIVER", name, *request]

    def _new_name(self) -> bytes:
        name = name_of(self._courier, next(self._numbers))
        self._known.add(name)
        return name

    def disown(self, delivery: Delivery) -> None:
        """It has no reply, as far as one knows. If the state has it all the same, it goes back."""
        self._known.discard(delivery.name)

    def is_late(self, asked_s: float) -> bool:
        """Whether what was asked for then may have gone back before it came here.

        This node may have been cut off meanwhile, so that the primary took it for gone.
        """
        return time.monotonic() - asked_s > self._patience_s / 2

    def catch_up(self, on_done: Callable[[], None]) -> None:
        """Make this call when ``has`` knows of all that has gone back by now, or nobody can know that."""
        # There is no such delivery, so this changes nothing. But the primary has heard from this node
        # when it takes it, and what it gave back until then stands before it in the log.
        write = PLAIN, [b"DELIVERED", name_of(self._courier, next(self._numbers))]

        def propose() -> None:
            try:
                self._propose([write], lambda _: on_done())
            except RaftError:
                on_done()

        if not self._keep(propose):
            propose()

    def has(self, delivery: Delivery) -> bool:
        """Whether this is still on its way, as far as this node has applied the log."""
        return delivery.name in self._machine.store.deliveries

    def sent(self, delivery: Delivery, has_arrived: Callable[[], bool]) -> None:
        """The reply is on its way. ``has_arrived`` says whether the client's host has it."""
        delivery.sent_s = time.monotonic()
        self._sent.append((delivery, has_arrived))
        self._node.loop.turn_again()

    def arrived(self, delivery: Delivery) -> None:
        """The client has read the reply, or its host has had it for a while."""
        if not delivery.is_settled:
            delivery.is_settled = True
            self._arrived.append(delivery)
            self._node.loop.turn_again()

    def lost(self, delivery: Delivery) -> None:
        """The client has not read the reply, and never will."""
        if delivery.is_settled:
            # By now the state may have forgotten it. Under a new name it can be told so again and again.
            unread = Delivery(self._new_name(), delivery.database, delivery.request)
            unread.reply = delivery.reply
            self._lost.append(unread)
            self._node.loop.turn_again()
        else:
            delivery.is_settled = True
            self.disown(delivery)

    # ---- Thread raft-loop ----

    def turn(self) -> float | None:
        """Put into the log what is known. Returns after how many seconds there may be more."""
        if not (self._arrived or self._lost or self._sent):
            return None
        now_s = time.monotonic()
        if self._sent and now_s >= self._look_s:
            self._look_s = now_s + LOOK_S
            # While all writes wait for the end of the deliveries, there is no time for this.
            unread_s = UNREAD_S if self._machine.store.handover is None else 0.0
            for delivery, has_arrived in _take_all(self._sent):
                if now_s >= delivery.sent_s + unread_s and has_arrived():
                    self.arrived(delivery)
                elif not delivery.is_settled:
                    self._sent.append((delivery, has_arrived))
        if arrived := _take_all(self._arrived):
            write = PLAIN, [b"DELIVERED", *(delivery.name for delivery in arrived)]
            self._put(write, arrived, self._arrived)
        for delivery in _take_all(self._lost):
            undo = opposite(delivery.request, delivery.reply)
            write = IN_DATABASE[delivery.database], [b"UNREAD", delivery.name, *undo]
            self._put(write, [delivery], self._lost)
        return LOOK_S

    def _put(self, write: Write, about: Sequence[Delivery], again: deque[Delivery]) -> None:
        """Propose this. If that fails, leave what it is about there for another turn."""

        def end(pending: Pending) -> None:
            if pending.error is not None:
                again.extend(about)
            else:
                self._known.difference_update(delivery.name for delivery in about)

        def propose() -> None:
            try:
                self._propose([write], end)
            except RaftError:
                again.extend(about)

        if not self._keep(propose):
            propose()

    # ---- Called again and again, by one thread ----

    def look(self) -> None:
        """Give back what nobody brings any more."""
        # A copy: the thread that applies entries changes it.
        names = self._machine.store.deliveries.copy()
        # Nodes with nothing under way may have been back meanwhile.
        for courier in self._silent_since_s.keys() - set(map(courier_of, names)):
            del self._silent_since_s[courier]
        lost = [name for name in names if self._is_lost(name)]
        if lost:
            log.info("elements go back that clients may not have got: count=%d", len(lost))
            with suppress(RaftError):  # the next look finds them again
                self._propose([(PLAIN, [b"REQUEUE", name]) for name in lost], lambda _: None)

    def _is_lost(self, name: bytes) -> bool:
        courier = courier_of(name)
        if courier == self._courier:
            return name not in self._known
        if not self._node.is_leader:
            self._silent_since_s.pop(courier, None)  # others may hear from it meanwhile
            return False
        runs = self._node.peers.runs(*courier)
        if runs is None:
            since_s = self._silent_since_s.setdefault(courier, time.monotonic())
            return time.monotonic() - since_s > self._patience_s
        self._silent_since_s.pop(courier, None)
        return not runs

    # ---- The thread that stops the node ----

    def settle(self) -> None:
        """All connections have ended: return when the log knows of each element whether it was read."""
        until_s = time.monotonic() + SETTLE_S
        while self._has_any and time.monotonic() < until_s:
            self.look()
            time.sleep(LOOK_S / 5)

    @property
    def _has_any(self) -> bool:
        """Whether anything is on its way from this node, or back."""
        names = self._machine.store.deliveries.copy()
        return bool(self._known) or self._courier in map(courier_of, names)


def _take_all(those: deque[T]) -> list[T]:
    return [those.popleft() for _ in range(len(those))]
