"""``Handshakes``: lets a bounded number of a process' connections connect at a time, in order.

After a failure all of them need the next node. If they dialled together, each handshake would last as
long as all of them, and time out. Each change is a single operation on a list, so there is no lock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from kvstore.failover.clock import now_s

HANDSHAKES_MAX: Final = 32
TURN_S_MAX: Final = 5.0  # a fork or an exception may have kept a turn from ending


class Waiter(Protocol):
    """Lets a thread or a task sleep until any thread wakes it."""

    def wake(self) -> None: ...
    async def wait(self, timeout_s: float) -> None: ...


class Turn:
    """One connection's place in the queue."""

    def __init__(self) -> None:
        self.began_s: float | None = None  # None while it waits
        self.wake: Callable[[], None] = lambda: None


class Handshakes:
    """The queue of one cluster. The first HANDSHAKES_MAX turns have begun."""

    def __init__(self) -> None:
        self._turns: list[Turn] = []

    def join(self, turn: Turn) -> None:
        self._turns.append(turn)
        self._admit()

    def leave(self, turn: Turn) -> None:
        with suppress(ValueError):
            self._turns.remove(turn)
        self._admit()

    def end_overdue(self) -> None:
        """End the turns that have lasted too long. Their handshakes may go on."""
        overdue_s = now_s() - TURN_S_MAX
        for turn in self._turns[:HANDSHAKES_MAX]:
            if turn.began_s is not None and turn.began_s < overdue_s:
                self.leave(turn)
        self._admit()

    def _admit(self) -> None:
        for turn in self._turns[:HANDSHAKES_MAX]:
            if turn.began_s is None:
                turn.began_s = now_s()
                turn.wake()
