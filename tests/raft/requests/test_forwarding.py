"""Tests of forwarding writes from a follower to its leader: none is appended twice, or lost."""

from collections.abc import Sequence

import pytest

from raft.core.consensus import RaftCore
from raft.core.errors import BusyError, NoLeaderError, NoSpaceError, OutcomeUnknownError, RaftError
from raft.core.messages import Proposal, ProposalReply, RejectReason
from raft.requests.forwarding import (
    INFLIGHT_BATCHES_MAX,
    RESYNC_TICKS,
    Forwarder,
    ProposalReceiver,
    encode_origin_entry,
)
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import PendingWrites
from tests.raft.support.raft_servers import append, lead, server

BOOT = 7


def follow(core: RaftCore, term: int, leader: str = "b") -> None:
    core.step(append(term, sender=leader))


class Follower:
    """Server a as a follower of b in term 2, with its forwarder and its pending writes."""

    def __init__(self) -> None:
        self.core = server()
        follow(self.core, 2)
        self.writes = PendingWrites()
        self.forwarding = Forwarder(self.core, self.writes, BOOT)

    def submit(self, *commands: bytes) -> Sequence[Proposal]:
        """Submit each command as a separate write, and return the proposals that are then sent."""
        for command in commands:
            self.writes.add(
                PendingRequest(0, 100.0, lambda _: None, [command], forward_to_leader=True)
            )
        return self.forwarding.next_messages()

    def ask(self) -> Proposal:
        """Make the follower ask the leader which batches have arrived, and return that query."""
        self.forwarding.resync()
        (question,) = self.forwarding.next_messages()
        return question

    def receive_reply(
        self, to: Proposal, taken: int, refusal: RejectReason = RejectReason.NONE
    ) -> Sequence[PendingRequest]:
        """Deliver the leader's reply to the proposal ``to``: it has accepted ``taken`` batches."""
        reply = ProposalReply("b", "a", to.term, to.boot, to.stream, taken, refusal)
        return self.forwarding.on_reply(reply)


def sent(proposals: Sequence[Proposal]) -> list[tuple[int, bytes]]:
    """Return the number and the joined commands of each proposal."""
    return [(proposal.number, b"+".join(proposal.commands)) for proposal in proposals]


# ---- The follower ----------------------------------------------------------------------------------


def test_follower_numbers_its_forwarded_batches_from_1_in_each_term() -> None:
    follower = Follower()

    assert sent(follower.submit(b"x", b"y")) == [(1, b"x+y")]
    assert sent(follower.submit(b"z")) == [(2, b"z")]
    follow(follower.core, 3, "c")
    (proposal,) = follower.submit(b"w")

    assert proposal == Proposal("a", "c", 3, BOOT, 0, 1, (b"w",))


def test_forwarded_write_is_not_blindly_resent_to_a_new_leader() -> None:
    """The new leader may already have the write in its log."""
    follower = Follower()
    follower.submit(b"x")
    follow(follower.core, 3, "c")

    assert sent(follower.submit(b"y")) == [(1, b"y")]
    assert follower.writes.forwarded_count == 2


def test_follower_queues_writes_while_it_has_no_leader() -> None:
    follower = Follower()
    follower.core.on_leader_died("b")

    assert follower.submit(b"x") == ()
    assert follower.writes.queued


def test_follower_limits_its_batches_in_flight() -> None:
    """At the limit, new writes queue until one of the batches appears in the log."""
    follower = Follower()
    proposals = [
        proposal for _ in range(INFLIGHT_BATCHES_MAX + 2) for proposal in follower.submit(b"x")
    ]

    assert [proposal.number for proposal in proposals] == [*range(1, INFLIGHT_BATCHES_MAX + 1)]


def test_follower_pauses_forwarding_until_the_leader_says_what_it_received() -> None:
    follower = Follower()
    follower.submit(b"x")
    follower.submit(b"y")
    question = follower.ask()

    assert (question.number, question.stream, question.commands) == (0, 1, ())
    assert follower.submit(b"z") == []
    assert follower.receive_reply(question, 1) == ()

    (proposal,) = follower.submit()
    assert proposal == Proposal("a", "b", 2, BOOT, 1, 2, (b"y", b"z"))
    assert follower.writes.forwarded_count == 2


def test_follower_ignores_a_stale_acknowledgement_of_its_forwarded_writes() -> None:
    follower = Follower()
    follower.submit(b"x")
    first = follower.ask()
    follower.receive_reply(first, 1)
    follower.submit(b"y")

    follower.receive_reply(first, 1)
    assert follower.submit() == []
    second = follower.ask()
    follower.receive_reply(first, 1)
    follower.receive_reply(second._replace(boot=BOOT + 1), 1)
    follower.receive_reply(second._replace(term=1), 1)

    assert follower.submit() == [], "it still waits for an answer to the second"
    follower.receive_reply(second, 2)
    assert sent(follower.submit(b"z")) == [(3, b"z")]


def test_follower_keeps_asking_whether_its_forwarded_writes_arrived() -> None:
    """A full send queue drops messages while the link stays up, and can drop the query too."""
    follower = Follower()
    follower.forwarding.tick(RESYNC_TICKS)
    assert follower.submit() == [], "it waits for nothing"
    follower.submit(b"x")

    for _ in range(2):
        follower.forwarding.tick(RESYNC_TICKS - 1)
        assert follower.submit() == []
        follower.forwarding.tick(1)
        (question,) = follower.submit()
        assert (question.number, question.stream) == (0, 1)


def test_follower_forwards_a_write_again_after_a_temporary_rejection() -> None:
    follower = Follower()
    (proposal,) = follower.submit(b"x")

    assert follower.receive_reply(proposal, 0, RejectReason.NOT_NOW) == ()
    assert follower.submit() == []
    follower.forwarding.tick(1)
    (question,) = follower.submit()
    assert follower.receive_reply(question, 0) == ()

    assert sent(follower.submit()) == [(1, b"x")]


def test_full_disk_fails_only_the_forwarded_writes_that_were_not_yet_accepted() -> None:
    """A rejected batch may have been delivered twice, and accepted the second time."""
    follower = Follower()
    (taken,) = follower.submit(b"x")
    follower.submit(b"y")
    follower.receive_reply(taken, 0, RejectReason.NO_SPACE)
    follower.forwarding.tick(1)
    (question,) = follower.submit(b"z")

    ended = follower.receive_reply(question, 1)

    assert [pending.commands for pending in ended] == [[b"y"], [b"z"]]
    assert all(isinstance(pending.error, NoSpaceError) for pending in ended)
    assert follower.writes.forwarded_count == 1


def test_node_stops_forwarding_writes_once_it_is_the_leader() -> None:
    follower = Follower()
    follower.core = lead()
    forwarding = Forwarder(follower.core, follower.writes, BOOT)
    follower.writes.add(PendingRequest(0, 100.0, lambda _: None, [b"x"]))

    assert forwarding.next_messages() == ()


# ---- The leader --------------------------------------------------------------------------------------


class Leader:
    """Server a as the leader, with a receiver for forwarded writes."""

    def __init__(self) -> None:
        self.core = lead()
        self.receiver = ProposalReceiver(self.core)
        self.taken: list[tuple[bytes, Sequence[bytes]]] = []
        self.error: RaftError | None = None

    def get(
        self, number: int, *, stream: int = 0, boot: int = BOOT, term: int | None = None
    ) -> tuple[int, RejectReason] | None:
        """Deliver a proposal with this number, and return the reply, if there is one."""
        commands = (b"%d" % number,) if number else ()
        in_term = self.core.term if term is None else term
        proposal = Proposal("b", "a", in_term, boot, stream, number, commands)
        reply = self.receiver.receive(proposal, self._propose)
        assert reply is None or reply[:5] == ("a", "b", in_term, boot, stream)
        return None if reply is None else (reply.last_accepted, reply.reject_reason)

    def _propose(self, mark: bytes, commands: Sequence[bytes]) -> None:
        if self.error is not None:
            raise self.error
        self.taken.append((mark, commands))

    @property
    def numbers(self) -> list[bytes]:
        return [command for _, commands in self.taken for command in commands]


def test_leader_accepts_each_forwarded_batch_once_and_in_order() -> None:
    """Messages can be delayed or duplicated."""
    leader = Leader()

    assert [leader.get(number) for number in (2, 1, 1, 3, 2, 1, 3)] == [None] * 7

    assert leader.taken == [(encode_origin_entry(BOOT, n), (b"%d" % n,)) for n in (1, 2, 3)]


def test_leader_ignores_a_late_forwarded_write_that_it_has_reported_as_missing() -> None:
    """The follower may already have reused that batch number for other writes."""
    leader = Leader()
    leader.get(1)

    assert leader.get(0, stream=1) == (1, RejectReason.NONE)
    assert leader.get(2) is None
    assert leader.get(0) is None, "a question that comes late"
    assert leader.get(2, stream=1) is None
    assert leader.get(0, stream=1) == (2, RejectReason.NONE)

    assert leader.numbers == [b"1", b"2"]


def test_leader_tells_a_follower_when_none_of_its_writes_arrived() -> None:
    leader = Leader()

    assert leader.get(0, stream=3) == (0, RejectReason.NONE)
    assert leader.get(1, stream=2) is None
    assert leader.numbers == []


@pytest.mark.parametrize(
    ("error", "refusal"),
    [
        (NoSpaceError("full"), RejectReason.NO_SPACE),
        (BusyError("busy"), RejectReason.NOT_NOW),
        (NoLeaderError("a hand-over"), RejectReason.NOT_NOW),
    ],
)
def test_leader_does_not_let_later_forwarded_writes_overtake_a_rejected_write(
    error: RaftError, refusal: RejectReason
) -> None:
    leader = Leader()
    leader.get(1)
    leader.error = error
    assert leader.get(2) == (1, refusal)
    leader.error = None

    assert leader.get(3) is None
    assert leader.get(0, stream=1) == (1, RejectReason.NONE)
    assert leader.numbers == [b"1"]


def test_leader_ignores_writes_that_were_forwarded_in_another_term() -> None:
    """The follower may since have resent the same writes to another leader."""
    leader = Leader()

    assert leader.get(1, term=leader.core.term - 1) is None
    assert leader.get(0, term=leader.core.term + 1) is None
    leader.core.step_down_temporarily()
    assert leader.get(1) is None
    assert leader.numbers == []


def test_writes_from_a_restarted_follower_are_not_mistaken_for_duplicates() -> None:
    """A restarted follower numbers its batches from 1 again."""
    leader = Leader()
    leader.get(1)
    leader.get(2)

    leader.get(1, boot=BOOT + 1)

    assert [mark for mark, _ in leader.taken] == [
        *(encode_origin_entry(BOOT, 1), encode_origin_entry(BOOT, 2)),
        encode_origin_entry(BOOT + 1, 1),
    ]


# ---- Follower and leader together ----------------------------------------------------------------


@pytest.mark.parametrize("arrives", [False, True])
def test_forwarded_batch_is_appended_exactly_once_across_a_broken_link(arrives: bool) -> None:
    """When the link breaks, the follower can't know whether the batch has arrived or still will."""
    follower, taken = Follower(), list[bytes]()
    leader = lead(server("b", term=2))
    follow(follower.core, leader.term)
    receiver = ProposalReceiver(leader)

    def deliver(proposal: Proposal) -> None:
        reply = receiver.receive(proposal, lambda _, commands: taken.extend(commands))
        if reply is not None:
            follower.forwarding.on_reply(reply)

    (first,) = follower.submit(b"x")
    if arrives:
        deliver(first)
    deliver(follower.ask())
    for proposal in follower.submit(b"y"):
        deliver(first)
        deliver(proposal)
        deliver(first)

    assert taken == [b"x", b"y"]


def test_follower_does_not_resend_a_write_that_has_timed_out() -> None:
    """The caller was told that the outcome is unknown, and may have retried the write itself."""
    follower = Follower()
    follower.submit(b"x")
    (late,) = follower.writes.fail_timed_out(200.0, OutcomeUnknownError(), NoLeaderError())
    question = follower.ask()
    follower.receive_reply(question, 0)

    assert isinstance(late.error, OutcomeUnknownError)
    assert sent(follower.submit(b"y")) == [(1, b"y")]
