"""``Deadline``: how long a tool waits for nodes, and how much time their work has left.

Rule 1: the time counts from the last progress, so no amount of data makes a wait fail.
Rule 2: only a new high is progress. A node that begins a step again and again is stuck.
Rule 3: a node in a long step (``kvstore/health/long_steps.py``) gets STALLED_S for its next progress,
unless the caller has chosen a timeout.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus, long_step
from kvstore.health.long_steps import STALLED_S, StepProgress, progress_text
from kvstore.text.units import format_duration

TIMEOUT_S_DEFAULT: Final = 60.0
ESTIMATE_AFTER_S: Final = 2.0  # A shorter sample says little about the speed of a step.
_APPLYING: Final = "applying"


class TimeLeft:
    """Estimates the time that one step has left, from its average speed since it was first seen."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._first_s = 0.0
        self._first_share = self._share = math.inf
        self._text = ""

    def text(self, share: float | None) -> str:
        """The end of a sentence, such as ", about 40 s left"; "" if there is no estimate.

        It changes only with the percentage, so that a step prints at most a hundred lines.
        """
        if share is None:
            return ""
        now_s = self._clock()
        # A step may rest at zero for long before it begins.
        if share < self._share or not self._share:
            self._first_s, self._first_share, self._text = now_s, share, ""
        elif f"{share:.0%}" != f"{self._share:.0%}" and now_s - self._first_s >= ESTIMATE_AFTER_S:
            left_s = (now_s - self._first_s) * (1 - share) / (share - self._first_share)
            self._text = f", about {format_duration(left_s)} left" if left_s >= 1 else ""
        self._share = share
        return self._text


class Deadline:
    """The end of a wait for nodes.

    ``timeout_s`` is the time that may pass without progress, and ``limit_s`` that of the whole wait.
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
        self._in_step_s = -math.inf  # This is when a node was last seen in a long step.
        self._highs: dict[Hashable, float] = {}
        self._estimates: dict[tuple[str, str], TimeLeft] = {}  # The key is the node and its step.
        # For each step of the last status, its sentence and the words for the time left.
        self._time_left: dict[str, str] = {}

    @property
    def has_passed(self) -> bool:
        step_end_s = min(self._progress_s + self._step_timeout_s, self._in_step_s + self._timeout_s)
        end_s = max(self._progress_s + self._timeout_s, step_end_s)
        return self._clock() > min(end_s, self._limit_at_s)

    def extend_on_progress(self, status: ClusterStatus) -> None:
        """Restart the timeout if a node has got further in a step, or has less left to apply."""
        self._time_left.clear()
        for node in status.nodes:
            backlog = max(node.lag or 0, (node.commit_index or 0) - (node.applied_index or 0))
            if progress := long_step(status, node):
                # A new primary begins the copy anew, which is no fault of the receiver.
                # A node that restarts may load twice: its own state, and then a snapshot.
                attempt = None if node.loading is not None else status.primary
                self.extend_on_step(node.node_id, progress, attempt)
            elif node.unready_reason and backlog > 0:
                self._extend_on_high((node.node_id, _APPLYING), -backlog)

    def extend_on_step(self, name: str, progress: StepProgress, attempt: str | None = None) -> str:
        """Restart the timeout if this node has got further. Returns a sentence about its step."""
        self._in_step_s = self._clock()
        if self._extend_on_high((name, progress.step, attempt), progress.share or 0.0):
            self._highs.pop((name, _APPLYING), None)  # The backlog grows during a step.
        estimate = self._estimates.setdefault((name, progress.step), TimeLeft(self._clock))
        sentence = f"{name} {progress_text(progress)}"
        self._time_left[sentence] = estimate.text(progress.share)
        return self.with_time_left(sentence)

    def with_time_left(self, waiting: str) -> str:
        """This reason for waiting, with the time left if it is a step that has an estimate."""
        return waiting + self._time_left.get(waiting, "")

    def _extend_on_high(self, key: Hashable, value: float) -> bool:
        if value <= self._highs.get(key, -math.inf):
            return False
        self._highs[key] = value
        self._progress_s = self._clock()
        return True
