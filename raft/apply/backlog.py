"""Decides when a node has caught up with applying, after a start or a snapshot install.

A read on a follower waits until all earlier entries are applied. The number of those entries says
little about that wait, because one entry may hold a thousand commands. So the wait is measured in
rounds, as for a learner (thesis 4.2.1). A round ends when everything that was committed at its
start is applied. The node has caught up when a round is short, or when rounds stop getting shorter.

No I/O. The driver calls it under its lock.
"""

import math
from typing import Final

PROMPT_ROUND_S: Final = 0.25
# A node catches up in rounds. Each round applies the entries that were committed when it began, so
# the rounds should get shorter. A round is *gainless* unless it takes less than GAINLESS_SHARE of
# the best time so far.
#
# After GAINLESS_ROUNDS_MAX gainless rounds in a row, the node counts as caught up. It can't get
# closer under the current load, and waiting would only hold up a rolling restart.
GAINLESS_SHARE: Final = 0.97
GAINLESS_ROUNDS_MAX: Final = 3


class Backlog:
    """Decides when a node has caught up with the log after a start or a snapshot install."""

    def __init__(self) -> None:
        self.is_applied = False  # once True, it stays True
        # The node catches up in rounds. The current round ends when this index is applied. The
        # index is the commit index at the start of the round, or 0 before the first round.
        self._target_index = 0
        self._began_s = 0.0
        self._shortest_round_s = math.inf
        self._gainless_count = 0

    def update(self, commit_index: int, applied_index: int, now_s: float) -> None:
        """Check whether the node has caught up with the committed log; if so, set ``is_applied``.

        Under load, the node may never reach the moving commit index. So the node measures *rounds*:
        each round lasts until everything that was committed at its start is applied. The node has
        caught up when a round is short, or when the rounds stop getting shorter.

        ``commit_index`` is the cluster's commit index, or 0 while this node does not know it.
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
