"""What a follower asks its leader before it answers reads, and which answers it believes."""

from __future__ import annotations

from raft.core.consensus import RaftCore
from raft.core.messages import ReadIndexReply, ReadIndexRequest
from raft.requests.follower_reads import ASK_AGAIN_TICKS, Questions
from tests.raft.support.raft_servers import append, flush, server


def follower(term: int = 1) -> RaftCore:
    """Server a, which follows b."""
    core = server()
    core.step(append(term, sender="b"))
    flush(core)
    return core


def asking(core: RaftCore | None = None, last_number: int = 0) -> Questions:
    """The questions of a follower at which a read has arrived."""
    questions = Questions(core or follower(), last_number)
    assert questions.want() == last_number + 1
    return questions


def reply_to(question: ReadIndexRequest | None, *, term: int | None = None) -> ReadIndexReply:
    """The leader's answer."""
    assert question is not None
    term = question.term if term is None else term
    return ReadIndexReply("b", "a", term, question.number, read_index=7, cluster_ms=1000)


def test_question_is_for_all_reads_that_came_before_it_and_no_later_one() -> None:
    """A later read must see writes that the leader may not have known when it took the index."""
    reads = asking()
    assert reads.want() == 1
    first = reads.next_question()
    assert reads.want() == 2
    assert reads.next_question() is None, "one at a time"

    assert reads.is_answered(reply_to(first))

    second = reads.next_question()
    assert [question and question.number for question in (first, second)] == [1, 2]
    assert not reads.is_answered(reply_to(first)), "the answer to the first one once more"
    assert reads.is_answered(reply_to(second))
    assert reads.next_question() is None


def test_question_when_there_is_no_answer_then_the_same_one_is_sent_again() -> None:
    """It or its answer was lost, or only takes long: then the answer to the first copy will do."""
    reads = asking()
    question = reads.next_question()
    reads.tick(ASK_AGAIN_TICKS - 1)
    assert reads.next_question() is None
    reads.want()
    reads.tick(1)

    assert reads.next_question() == question

    assert reads.next_question() is None
    assert reads.is_answered(reply_to(question))


def test_question_of_a_new_term_waits_until_the_term_is_on_disk() -> None:
    """It may prove to the leader that this server has reached the term, also after a crash."""
    core = server()
    core.step(append(3, sender="b"))
    reads = asking(core=core)
    assert reads.next_question() is None

    flush(core)

    assert reads.next_question() == ReadIndexRequest("a", "b", 3, 1, needs_stamp=False)


def test_answer_when_the_term_has_just_changed_is_not_believed() -> None:
    """It came in one piece with the message that began the new term, such as a TimeoutNow."""
    core = follower()
    reads = asking(core=core)
    question = reads.next_question()
    core.step(append(2, sender="c"))

    assert not reads.is_answered(reply_to(question))


def test_answer_to_an_earlier_leadership_or_an_earlier_run_is_not_believed() -> None:
    """Much may have been written since."""
    core = follower()
    reads = asking(core=core, last_number=100)
    question = reads.next_question()

    assert not reads.is_answered(reply_to(question, term=0))
    assert not reads.is_answered(reply_to(asking(last_number=50).next_question()))
    core.step(append(2, sender="c"))
    flush(core)
    reads.clear()
    reads.want()
    to_c = reads.next_question()

    assert not reads.is_answered(reply_to(question))
    assert to_c is not None
    assert (to_c.to, to_c.term) == ("c", 2)


def test_stamp_is_asked_for_only_when_a_read_needs_it() -> None:
    """It costs an entry of the log."""
    reads = asking()
    first = reads.next_question()
    reads.want(needs_stamp=True)
    reads.want()
    reads.is_answered(reply_to(first))
    second = reads.next_question()
    reads.is_answered(reply_to(second))
    reads.want()
    third = reads.next_question()

    assert [q and q.needs_stamp for q in (first, second, third)] == [False, True, False]
