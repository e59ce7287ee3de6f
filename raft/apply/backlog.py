"""Decides when a node has caught up with applying, after a start or a snapshot install.

A read on a follower waits until all earlier entries are applied. The number of those entries says
little about that wait, because one entry may hold a thousand commands. So the wait is measured in
rounds, as for a learner (thesis 4.2.1). A round ends when everything that was committed at its
start is applied. The node has caught up when a round is short, or when rounds stop getting shorter.

No I/O. The driver calls it under its lock.
"""

from __future__ import annotations

import math
from typing import Final

PROMPT_ROUND_S: Final = 0.25
# A catch-up round counts as no faster if it takes at least this share of the shortest round so far.
# After GAINLESS_ROUNDS_MAX such rounds in a row, the node counts as caught up: its remaining lag
# comes from the current load, and waiting longer would only hold up a rolling restart.
GAINLESS_SHARE: Final = 0.97
GAINLESS_ROUNDS_MAX: Final = 3


class Backlog:
    """Decides whether a node has applied its backlog after a start or a snapshot install."""

    def __init__(self) -> None:
        self.is_applied = False  # once True, it stays True
        # The commit index when the current round began. The round ends when this index is applied.
        # It is 0 before the first round.
        self._target_index = 0
        self._began_s = 0.0
        self._shortest_round_s = math.inf
        self._gainless_count = 0

    def update(self, commit_index: int, applied_index: int, now_s: float) -> None:
        """Check whether the node has caught up with applying, and set ``is_applied`` if so.

        It is measured in rounds, each of which lasts until all that was committed at its start is
        applied. ``commit_index`` is the cluster's commit index, or 0 while this node does not know
        it.
        """
        if self.is_applied or not commit_index or applied_index < self._target_index:
            return
        if self._target_index:
            round_s = now_s - self._began_s
            has_gained = round_s < GAINLESS_SHARE * self._shortest_round_s
            self._gainless_count = 0 if has_gained else self._gainless_count + 1
            self._shortest_round_s = min(self._shortest_round_s, round_s)
            is_steady = self._gainless_count == GAINLESS_ROUNDS_MAX
            self.is_applied = round_s <= PROMPT_ROUND_S or is_steady
        self.is_applied |= applied_index >= commit_index
        self._target_index, self._began_s = commit_index, now_s
