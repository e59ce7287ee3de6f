"""``Backlog``: whether a node has applied what was committed while it started, or loaded a snapshot.

A read on a follower waits until all earlier entries are applied. Their number says little about that
wait, because one entry may hold a thousand commands. So the wait is measured, in rounds, as for a
learner's log (thesis 4.2.1): a round ends when all that was committed at its start is applied.

No I/O. The driver calls it under its lock.
"""

from __future__ import annotations

import math
from typing import Final

PROMPT_ROUND_S: Final = 0.25
# A round that takes this share of the one before gains nothing: the node is as late as its load makes it.
STEADY_SHARE: Final = 0.9


class Backlog:
    """The rounds since a start or a snapshot install."""

    def __init__(self) -> None:
        self.is_applied = False  # it stays true
        self._target_index = 0  # of the current round; 0: none has begun
        self._began_s = 0.0
        self._last_round_s = math.inf

    def update(self, commit_index: int, applied_index: int, now_s: float) -> None:
        """``commit_index`` is the cluster's, or 0 while this node does not know it."""
        if self.is_applied or not commit_index or applied_index < self._target_index:
            return
        if self._target_index:
            round_s = now_s - self._began_s
            self.is_applied = not PROMPT_ROUND_S < round_s < STEADY_SHARE * self._last_round_s
            self._last_round_s = round_s
        self.is_applied |= applied_index >= commit_index
        self._target_index, self._began_s = commit_index, now_s
