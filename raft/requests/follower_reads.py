"""Linearizable reads on a follower.

A follower does not know what was answered elsewhere. So it asks the leader for a *read index*
(thesis 6.4, the end), waits until its own state machine has applied that, and reads. The leader only
answers a short question, and one question serves all reads that came before it was sent. So the more
nodes there are, the more can be read.

Rule 1: an answer counts only for reads that came before its question was sent. A read that comes
while a question is under way waits for the next one.
Rule 2: the leader takes its commit index after the question has arrived, and makes sure that no
other leader was elected before the question was sent: by a round, or by its lease, as for its own
reads (``raft/requests/read_index.py``). It needs neither if it and the follower that asks are a majority, as they
are among three voters. The question says that the follower was in the leader's term when it sent it,
and the leader still is. A leader of a later term would have needed the vote of one of them.
Rule 3: the read has to take place in the term of the question. In a later term, the state may hold
writes that the old leader does not know, and with a lease that one may still answer reads.
Rule 4: messages may be lost, so a question without an answer is sent again. Its number is never used
for another one, not even after a restart.

**Time.** The answer also says what time it is for the leader, and that decides what has expired. But
the leader may die, and the next one's clock may be behind. So "it has expired" is only said of what
has expired by a stamp in the log, which holds for every later leader. A reader that finds something
between the two asks once more, with ``needs_stamp``: the leader then puts the time into the log
first.

No I/O: ``raft/driver/driver.py`` sends the questions.
"""

from __future__ import annotations

from typing import Final

from raft.core.consensus import RaftCore
from raft.core.messages import ReadIndexReply, ReadIndexRequest

# After this time without an answer, a question is sent again.
ASK_AGAIN_TICKS: Final = 10


class Questions:
    """What this follower asks its leader for the reads that wait."""

    def __init__(self, core: RaftCore, last_number: int) -> None:
        """``last_number`` is random, so that no answer to an earlier run of this server fits."""
        self._core = core
        self._number = last_number
        self._question: ReadIndexRequest | None = None  # the one that is under way
        self._silent_ticks = 0  # since it was sent
        self._is_wanted = self._needs_stamp = False  # the next question

    def want(self, *, needs_stamp: bool = False) -> int:
        """A read has arrived. Returns the number of the question that it has to wait for: the next."""
        self._is_wanted = True
        self._needs_stamp = self._needs_stamp or needs_stamp
        return self._number + 1

    def tick(self, ticks: int) -> None:
        """Time has passed."""
        self._silent_ticks += ticks

    def next_question(self) -> ReadIndexRequest | None:
        """The message for the leader that is due now, if any. The caller sends it at once."""
        core = self._core
        if self._question is None:
            # The term has to be on disk: the leader counts on it that this server has reached it.
            if not (self._is_wanted and core.may_answer_at_once):
                return None
            leader_id = core.serving_id
            if leader_id is None or leader_id == core.member_id:  # which may not answer yet
                return None
            self._number += 1
            self._question = ReadIndexRequest(
                core.member_id, leader_id, core.term, self._number, self._needs_stamp
            )
            self._is_wanted = self._needs_stamp = False
        elif self._silent_ticks < ASK_AGAIN_TICKS:
            return None
        self._silent_ticks = 0
        return self._question

    def is_answered(self, reply: ReadIndexReply) -> bool:
        """Whether this answers the question that is under way. Then the next one may be asked."""
        question = self._question
        if question is None or (reply.term, reply.number) != (question.term, question.number):
            return False
        if question.term != self._core.term:
            return False  # the term has just changed, and ``clear`` is about to be called
        self._question = None
        return True

    def clear(self) -> None:
        """The term or the leader has changed. The driver begins all reads anew."""
        self._question = None
        self._is_wanted = self._needs_stamp = False
