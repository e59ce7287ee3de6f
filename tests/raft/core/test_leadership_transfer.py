"""Leadership transfer (thesis 3.10): another server takes over without an election timeout."""

from collections.abc import Sequence

import pytest

from raft.core.consensus import RaftCore
from raft.core.errors import BusyError, NoLeaderError
from raft.core.failure_detector import LocalHealth
from raft.core.messages import AppendReply, DiskSpace, Message, TimeoutNow, VoteReply, VoteRequest
from raft.core.ready import Role
from tests.raft.support.raft_servers import (
    CONFIG,
    acknowledge,
    appends,
    elect,
    flush,
    lead,
    member,
    put_member,
    server,
)


def sent(core: RaftCore) -> list[Message]:
    """Take and return the messages that the core is ready to send."""
    ready = core.ready()
    if ready is None:
        return []
    core.advance(ready)
    return list(ready.messages)


def test_leadership_transfer_to_an_up_to_date_follower_starts_at_once() -> None:
    core = lead()

    core.transfer_leadership_to("b")

    assert sent(core) == [TimeoutNow("a", "b", core.term)]
    assert core.role is Role.LEADER, "until the other is elected"


def test_leadership_transfer_skips_a_voter_that_is_unfit_to_lead() -> None:
    """An unfit target would not campaign, so writes would be refused until a timeout."""
    for unfit, fit in ("b", "c"), ("c", "b"):
        core = lead()
        core.detector.local = LocalHealth(unfit_peers={unfit})

        with pytest.raises(BusyError):
            core.transfer_leadership_to(unfit)
        core.transfer_leadership_to()

        assert core.leadership.transferee == fit


def test_leadership_transfer_prefers_a_voter_that_does_not_lag_in_applying() -> None:
    for lagging, other in ("b", "c"), ("c", "b"):
        unnamed, without_choice, named = lead(), lead(), lead()
        without_choice.detector.local = LocalHealth(unfit_peers={other})

        unnamed.transfer_leadership_to(lagging={lagging})
        without_choice.transfer_leadership_to(lagging={lagging})
        named.transfer_leadership_to(lagging, lagging={lagging})

        assert unnamed.leadership.transferee == other
        assert without_choice.leadership.transferee == named.leadership.transferee == lagging


def test_leadership_transfer_waits_until_the_target_has_all_entries() -> None:
    """An earlier transfer would leave the outcome of in-flight writes unknown."""
    core = lead()
    core.propose([b"x"])
    flush(core)
    appends(core, "b")
    appends(core, "c")

    core.transfer_leadership_to("b")
    assert sent(core) == []
    acknowledge(core, "c")
    assert sent(core) == [], "committed, but b does not have it yet"
    acknowledge(core, "b")

    assert sent(core) == [TimeoutNow("a", "b", core.term)]


def test_leadership_transfer_proceeds_once_the_leader_finishes_its_disk_write() -> None:
    """The disk write itself must trigger the transfer, because no further message may arrive."""
    core = lead()
    core.propose([b"x"])
    ready = core.ready()
    assert ready is not None
    core.transfer_leadership_to("b")
    appends(core, "b")
    acknowledge(core, "b")
    assert core.log.commit_index < core.log.last_index, "b alone is no majority"

    core.advance(ready)

    assert sent(core) == [TimeoutNow("a", "b", core.term)]


def test_leader_rejects_writes_and_membership_changes_during_a_leadership_transfer() -> None:
    """If the log kept growing, the target might never catch up."""
    core = lead()
    core.transfer_leadership_to("b")

    with pytest.raises(NoLeaderError, match="handed over"):
        core.propose([b"x"])
    with pytest.raises(BusyError):
        put_member(core, member("d", voter=False))
    with pytest.raises(BusyError):
        core.transfer_leadership_to("c")


def test_leader_accepts_writes_again_after_a_leadership_transfer_times_out() -> None:
    core = lead()
    core.transfer_leadership_to("b")

    for _ in range(CONFIG.election_ticks_min):
        core.tick()
        flush(core)
        acknowledge(core, "b", "c")

    assert core.leadership.transferee is None
    core.propose([b"x"])


def test_leadership_transfer_picks_the_most_up_to_date_voter_by_default() -> None:
    core = lead()
    core.propose([b"x"])
    flush(core)
    appends(core, "b")
    appends(core, "c")
    acknowledge(core, "c")

    core.transfer_leadership_to()

    assert core.leadership.transferee == "c"


def test_leadership_transfer_to_a_non_member_or_silent_voter_is_refused() -> None:
    core = lead()
    with pytest.raises(BusyError):
        core.transfer_leadership_to("stranger")
    for _ in range(CONFIG.election_ticks_min):
        core.tick()
        flush(core)
        acknowledge(core, "c")
    with pytest.raises(BusyError):
        core.transfer_leadership_to("b")


def test_target_of_a_leadership_transfer_skips_the_pre_vote() -> None:
    core = server("b")
    core.step(TimeoutNow("a", "b", core.term))

    requests = [message for message in sent(core) if isinstance(message, VoteRequest)]

    assert core.role is Role.CANDIDATE
    assert {request.to for request in requests} == {"a", "c"}
    assert all(request.transfer and not request.pre_vote for request in requests)


def test_timeout_now_message_from_an_older_term_is_ignored() -> None:
    core = lead(server("b"))
    core.step(TimeoutNow("a", "b", core.term - 1))

    assert core.role is Role.LEADER
    assert sent(core) == []


def test_vote_request_of_a_leadership_transfer_overrides_leader_stickiness() -> None:
    """Without the ``transfer`` flag, a server with a live leader ignores the request (thesis
    4.2.3).
    """
    core = lead()
    term, last = core.term + 1, core.log.last_index
    core.step(VoteRequest("b", "a", term, last, core.log.last_term, False))
    assert core.leader_id == "a"

    core.step(VoteRequest("b", "a", term, last, core.log.last_term, False, transfer=True))

    assert core.role is Role.FOLLOWER
    assert VoteReply("a", "b", term, True, False) in sent(core)


def test_leader_that_steps_down_temporarily_may_run_for_election_again() -> None:
    core = lead()

    core.step_down_temporarily()

    assert core.role is Role.FOLLOWER
    assert core.may_campaign


# ---- Transfers because of a full disk ------------------------------------------------------------


@pytest.mark.parametrize(
    ("own", "others", "heirs"),
    [
        (DiskSpace.LOW, (DiskSpace.PLENTY, DiskSpace.PLENTY), "c"),  # not b, whose log is behind
        (
            DiskSpace.LOW,
            (DiskSpace.PLENTY, DiskSpace.LOW),
            "",
        ),
        (DiskSpace.NONE, (DiskSpace.NONE, DiskSpace.LOW, DiskSpace.PLENTY, DiskSpace.PLENTY), "de"),
        (DiskSpace.LOW, (None, None), ""),  # a new leader knows nothing about the others' disks
    ],
)
def test_leader_low_on_disk_hands_over_only_if_a_majority_has_free_space(
    own: DiskSpace, others: Sequence[DiskSpace | None], heirs: str
) -> None:
    """``heirs`` names the acceptable successors. It is empty if no transfer should start."""
    core = elect(server(voters="abcde"[: 1 + len(others)]))
    core.propose([b"x"])
    flush(core)
    core.disk_space = own

    for follower, disk_space in zip("bcde", others, strict=False):
        appends(core, follower)
        if disk_space is not None:
            last, round_ = core.log.last_index - (follower == "b"), core.leadership.round
            core.step(
                AppendReply(follower, "a", core.term, True, last, round_, disk_space=disk_space)
            )

    if voters := core.leadership.voters_with_disk_space(core.disk_space):
        core.transfer_leadership_to(*voters)

    transferee = core.leadership.transferee
    assert transferee in tuple(heirs) if heirs else transferee is None
