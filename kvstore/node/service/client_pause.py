"""Makes this node's clients wait during CLIENT PAUSE, and while a migration pauses writes.

Both pauses are replicated state (``kvstore/store/state/pause.py``, ``kvstore/store/state/migration.py``). A
node that has not heard of a pause yet may still propose a client's write. That write is refused
when its log entry is applied. The client's request then waits for the end of the pause, and is
proposed again.

Only client requests wait. Elections, replication and peer requests continue.
"""

import threading
from collections.abc import Callable

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.migration import MIGRATION_KEY
from kvstore.store.state.pause import PAUSE_KEY, Pause


class ClientPause:
    """Makes this node's clients wait during CLIENT PAUSE, or a migration's write pause."""

    def __init__(self, machine: StoreMachine, now_ms: Callable[[], int]) -> None:
        """``now_ms`` reads the clock that all nodes share, by which a pause's end is measured."""
        self._machine = machine
        self._now_ms = now_ms
        # Whether any pause may be in effect. Requests read it without the lock, so they pay almost
        # nothing when there is no pause.
        self.is_active = False
        self._changed = threading.Condition()  # It is notified when a pause may have ended.
        machine.local.system_key_hooks.add(self.wake, PAUSE_KEY, MIGRATION_KEY)
        self.wake()

    def wake(self) -> None:
        """Make the waiting clients check again whether they must wait."""
        with self._changed:
            self.is_active = self._left_ms(writes=True) > 0
            self._changed.notify_all()

    @property
    def pauses_writes(self) -> bool:
        return self.is_active and self.wait_if_paused(writes=True, wait_s=0.0)

    @property
    def pauses_all(self) -> bool:
        """Whether reads are paused too."""
        return self.is_active and self.wait_if_paused(writes=False, wait_s=0.0)

    def wait_if_paused(
        self, *, writes: bool, wait_s: float, gives_up: Callable[[], bool] = lambda: False
    ) -> bool:
        """Return False if there is no pause. Otherwise wait for up to ``wait_s``, and return True.

        Call this in a loop. ``writes`` selects whether to check for a pause of writes, or of reads.
        The wait is skipped if ``gives_up()`` is True. Code that makes ``gives_up()`` True must then
        call ``wake``, to end a wait that has begun.
        """
        with self._changed:
            self.is_active = self._left_ms(writes=True) > 0
            left_ms = self._left_ms(writes=writes)
            if left_ms > 0 and wait_s and not gives_up():
                self._changed.wait(min(left_ms / 1000, wait_s))
            return left_ms > 0

    @property
    def current(self) -> Pause | None:
        """The strictest pause that is in effect now, or None if there is none."""
        now_ms = self._now_ms()
        active = (each for each in self._pauses() if each.ends_ms > now_ms)
        return max(active, key=lambda each: (not each.only_writes, each.ends_ms), default=None)

    def _pauses(self) -> tuple[Pause, ...]:
        store = self._machine.store
        migration = store.migration
        moving = Pause(migration.ends_ms if migration else 0, origin="a move to another store")
        return store.pause, moving

    def _left_ms(self, *, writes: bool) -> int:
        ends_ms = [each.ends_ms for each in self._pauses() if writes or not each.only_writes]
        return max(ends_ms, default=0) - self._now_ms()
