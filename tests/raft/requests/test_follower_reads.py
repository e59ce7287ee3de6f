"""A follower's read index requests to its leader, and which replies it accepts."""

from raft.core.consensus import RaftCore
from raft.core.messages import ReadIndexReply, ReadIndexRequest
from raft.requests.follower_reads import RESEND_TICKS, ReadIndexClient
from tests.raft.support.raft_servers import append, flush, server


def follower(term: int = 1) -> RaftCore:
    """Return server a as a follower of b."""
    core = server()
    core.step(append(term, sender="b"))
    flush(core)
    return core


def asking(core: RaftCore | None = None, last_number: int = 0) -> ReadIndexClient:
    """Return the ``ReadIndexClient`` of a follower, with one read registered."""
    questions = ReadIndexClient(core or follower(), last_number)
    assert questions.register_read() == last_number + 1
    return questions


def reply_to(question: ReadIndexRequest | None, *, term: int | None = None) -> ReadIndexReply:
    assert question is not None
    term = question.term if term is None else term
    return ReadIndexReply("b", "a", term, question.number, read_index=7, cluster_ms=1000)


def test_read_index_request_covers_only_reads_that_arrived_before_it() -> None:
    """A later read must see writes that may have committed after the leader chose the index."""
    reads = asking()
    assert reads.register_read() == 1
    first = reads.next_request()
    assert reads.register_read() == 2
    assert reads.next_request() is None, "one at a time"

    assert reads.accept_reply(reply_to(first))

    second = reads.next_request()
    assert [question and question.number for question in (first, second)] == [1, 2]
    assert not reads.accept_reply(reply_to(first)), "the answer to the first one once more"
    assert reads.accept_reply(reply_to(second))
    assert reads.next_request() is None


def test_unanswered_read_index_request_is_resent() -> None:
    reads = asking()
    question = reads.next_request()
    reads.tick(RESEND_TICKS - 1)
    assert reads.next_request() is None
    reads.register_read()
    reads.tick(1)

    assert reads.next_request() == question

    assert reads.next_request() is None
    assert reads.accept_reply(reply_to(question))


def test_read_index_request_waits_until_the_new_term_is_on_disk() -> None:
    """The request reveals the follower's term to the leader, so the term must survive a crash."""
    core = server()
    core.step(append(3, sender="b"))
    reads = asking(core=core)
    assert reads.next_request() is None

    flush(core)

    assert reads.next_request() == ReadIndexRequest("a", "b", 3, 1, needs_timestamp=False)


def test_read_index_reply_is_ignored_right_after_a_term_change() -> None:
    """The reply can arrive in the same batch as the message that starts the new term."""
    core = follower()
    reads = asking(core=core)
    question = reads.next_request()
    core.step(append(2, sender="c"))

    assert not reads.accept_reply(reply_to(question))


def test_read_index_reply_for_an_earlier_term_or_process_is_ignored() -> None:
    core = follower()
    reads = asking(core=core, last_number=100)
    question = reads.next_request()

    assert not reads.accept_reply(reply_to(question, term=0))
    assert not reads.accept_reply(reply_to(asking(last_number=50).next_request()))
    core.step(append(2, sender="c"))
    flush(core)
    reads.clear()
    reads.register_read()
    to_c = reads.next_request()

    assert not reads.accept_reply(reply_to(question))
    assert to_c is not None
    assert (to_c.to, to_c.term) == ("c", 2)


def test_follower_requests_a_timestamp_from_the_leader_only_for_reads_that_need_it() -> None:
    """Each timestamp costs the leader a log entry."""
    reads = asking()
    first = reads.next_request()
    reads.register_read(needs_timestamp=True)
    reads.register_read()
    reads.accept_reply(reply_to(first))
    second = reads.next_request()
    reads.accept_reply(reply_to(second))
    reads.register_read()
    third = reads.next_request()

    assert [q and q.needs_timestamp for q in (first, second, third)] == [False, True, False]
