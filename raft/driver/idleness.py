"""Detects that a node is idle, so that its periodic work may pause.

The thread ``raft-timer`` never pauses. At each tick it checks for new activity, and wakes the
paused work if there is any. So the thread that handles a request only has to set a flag. A node
that has any problem is never idle.
"""

from collections.abc import Callable
from typing import Final

from raft.core.consensus import RaftCore
from raft.core.ready import Role

# A node is idle this long after its last activity. Until then periodic work continues, to finish
# whatever that activity has started.
IDLE_AFTER_S: Final = 1.0


class Idleness:
    """Follows a node's activity. Any thread may read ``is_idle``."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self.is_idle = False
        # Functions to call when the node stops being idle. They run with the node's lock held.
        self.on_end: list[Callable[[], None]] = []
        # Set by the application. ``may_pause_cron(seconds)`` returns True if the application has
        # nothing to propose for that long, for example because no key will expire. An idle leader
        # then skips its periodic task.
        self.may_pause_cron: Callable[[float], bool] = lambda _: False
        self._has_activity = False  # whether ``note_activity`` was called since the last tick
        # The core's term, leader and last index at the last tick. A change counts as activity.
        self._position: tuple[object, ...] = ()
        self._active_s = 0.0  # when the node was last seen to be active

    def note_activity(self) -> None:
        """Record activity that the Raft core can't see, so that the node does not go idle.

        Any thread may call this, with any lock held.
        """
        self._has_activity = True

    def update(self, now_s: float, *, has_work: bool) -> None:
        """Recompute ``is_idle``. The caller holds the node's lock.

        ``has_work`` is True if the node has pending requests, unapplied entries or any problem. It
        is then not idle.
        """
        core = self._core
        position = core.term, core.leader_id, core.log.last_index
        if has_work or self._has_activity or position != self._position or self._is_core_active():
            self._has_activity, self._position, self._active_s = False, position, now_s
        was_idle, self.is_idle = self.is_idle, now_s >= self._active_s + IDLE_AFTER_S
        if was_idle and not self.is_idle:
            for resume in self.on_end:
                resume()

    def _is_core_active(self) -> bool:
        core = self._core
        if core.detector.is_active or core.detector.local.has_bad_disk or core.is_writing:
            return True
        if core.role is not Role.LEADER:
            return core.leader_id is None
        return core.leadership.transferee is not None or any(
            each.match_index < core.log.last_index for each in core.leadership.progress.values()
        )
