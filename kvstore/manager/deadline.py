"""``Deadline``: decides how long a tool waits for nodes, and estimates the time they still need.

Rule 1: the timeout counts from the last progress, so a large data set does not make a wait fail.

Rule 2: only getting further than ever before counts as progress. So a node that keeps starting the
same work over, such as loading its data, times out.

Rule 3: by default, the timeout is longer (STALLED_S) while a node does slow work such as loading or
copying data. The code calls such work a *step* (``kvstore/health/long_steps.py``). If the caller
gives a timeout, it replaces both defaults.
"""

import math
from collections.abc import Callable, Hashable
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus, long_step
from kvstore.health.long_steps import STALLED_S, StepProgress, progress_text
from kvstore.manager.defaults import TIMEOUT_S_DEFAULT
from kvstore.text.units import format_duration

# Watch a task for this long before estimating its remaining time. An earlier estimate is
# unreliable.
ESTIMATE_AFTER_S: Final = 2.0
_APPLYING: Final = "applying"


class TimeLeft:
    """Estimates the remaining time of a long task from its average speed so far."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._first_s = 0.0
        self._first_share = self._share = math.inf
        self._text = ""

    def text(self, share: float | None) -> str:
        """Return a suffix such as ", about 40 s left", or "" if there is no estimate yet.

        ``share`` is the fraction of the task that is done. The estimate is updated only once per
        percent, so a task prints about a hundred progress lines at most.
        """
        if share is None:
            return ""
        now_s = self._clock()
        # Restart the speed measurement if the task has started over, or was still at 0 %. A long
        # wait at 0 % would make the task seem slower than it is.
        if share < self._share or not self._share:
            self._first_s, self._first_share, self._text = now_s, share, ""
        elif f"{share:.0%}" != f"{self._share:.0%}" and now_s - self._first_s >= ESTIMATE_AFTER_S:
            left_s = (now_s - self._first_s) * (1 - share) / (share - self._first_share)
            self._text = f", about {format_duration(left_s)} left" if left_s >= 1 else ""
        self._share = share
        return self._text


class Deadline:
    """A deadline for waiting on nodes, which is extended whenever they make progress.

    ``timeout_s`` is how long the wait may go without progress. ``limit_s`` limits the total wait.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        timeout_s: float | None = None,
        limit_s: float = math.inf,
    ) -> None:
        self._clock = clock
        self._timeout_s = TIMEOUT_S_DEFAULT if timeout_s is None else timeout_s
        self._step_timeout_s = STALLED_S if timeout_s is None else timeout_s
        self._progress_s = clock()
        self._limit_at_s = self._progress_s + limit_s
        # When a node was last seen busy with a slow task, such as loading its data.
        self._in_step_s = -math.inf
        self._highs: dict[Hashable, float] = {}
        # The estimates of the remaining time, by node name and task, such as ("node2", "loading").
        self._estimates: dict[tuple[str, str], TimeLeft] = {}
        # Maps a progress sentence ("node2 is loading its data: 40%") to its suffix (", about 9 s
        # left"), for the nodes in the latest status.
        self._time_left: dict[str, str] = {}

    @property
    def has_passed(self) -> bool:
        step_end_s = min(self._progress_s + self._step_timeout_s, self._in_step_s + self._timeout_s)
        end_s = max(self._progress_s + self._timeout_s, step_end_s)
        return self._clock() > min(end_s, self._limit_at_s)

    def extend_on_progress(self, status: ClusterStatus) -> None:
        """Restart the timeout if a node has made progress.

        Progress is getting further in slow work such as loading data, or having fewer log entries
        left to apply than ever before.
        """
        self._time_left.clear()
        for node in status.nodes:
            backlog = max(node.lag or 0, (node.commit_index or 0) - (node.applied_index or 0))
            if progress := long_step(status, node):
                # Progress may fall back to 0 % without the node being stuck. A new primary restarts
                # a snapshot transfer, and a node may load a snapshot after loading its own data. So
                # progress is tracked separately for each primary, whose name goes into ``attempt``.
                # While the node loads its own data, ``attempt`` is None.
                attempt = None if node.loading is not None else status.primary
                self.extend_on_step(node.node_id, progress, attempt)
            elif node.unready_reason and backlog > 0:
                self._extend_on_high((node.node_id, _APPLYING), -backlog)

    def extend_on_step(self, name: str, progress: StepProgress, attempt: str | None = None) -> str:
        """Restart the timeout if ``progress`` is the highest yet for this node and task.

        Returns a sentence such as "node2 is loading its data: 40%, about 9 s left".
        """
        self._in_step_s = self._clock()
        if self._extend_on_high((name, progress.step, attempt), progress.share or 0.0):
            # Applying the log counts as progress only when the node has fewer unapplied entries
            # than ever before. But entries pile up while the node loads or copies data. So forget
            # the previous best, which ``_highs`` holds as a negative count.
            self._highs.pop((name, _APPLYING), None)
        estimate = self._estimates.setdefault((name, progress.step), TimeLeft(self._clock))
        sentence = f"{name} {progress_text(progress)}"
        self._time_left[sentence] = estimate.text(progress.share)
        return self.with_time_left(sentence)

    def with_time_left(self, waiting: str) -> str:
        """Return the progress message ``waiting``, plus its estimated time left if there is one."""
        return waiting + self._time_left.get(waiting, "")

    def _extend_on_high(self, key: Hashable, value: float) -> bool:
        if value <= self._highs.get(key, -math.inf):
            return False
        self._highs[key] = value
        self._progress_s = self._clock()
        return True
