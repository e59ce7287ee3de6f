"""Tests of how a leader confirms reads: by heartbeat rounds, or by a lease."""

from raft.core.consensus import RaftCore
from raft.core.messages import AppendReply
from raft.requests.read_index import Lease
from tests.raft.support.raft_servers import Readers, append, lead, server

TIMEOUT_S = 10.0


def leader() -> RaftCore:
    """Return a leader whose followers b and c have acknowledged everything."""
    core = server()
    lead(core)
    for name in ("b", "c"):
        core.leadership.next_append_for_follower(name)
        reply(core, name)
    assert asked(core) == []
    return core


def reply(core: RaftCore, name: str) -> None:
    """Deliver this follower's reply to the current heartbeat round."""
    core.step(AppendReply(name, "a", core.term, True, core.log.last_index, core.leadership.round))


def asked(core: RaftCore) -> list[str]:
    """Return the followers to which the leader has an append to send."""
    return [
        name for name in ("b", "c") if core.leadership.next_append_for_follower(name) is not None
    ]


def test_leader_contacts_only_a_bare_majority_to_confirm_a_read() -> None:
    """There can be thousands of rounds a second, so every message counts."""
    core = leader()

    reads = Readers(core)
    reads.add("r")

    (one,) = asked(core)
    reply(core, one)
    assert reads.take() == [(core.log.commit_index, ["r"])]


def test_leader_confirms_a_read_with_another_follower_if_one_is_silent() -> None:
    core = leader()
    reads = Readers(core)
    reads.add("r")
    (silent,) = asked(core)
    other = "c" if silent == "b" else "b"

    core.tick()
    core.tick()

    assert asked(core) == [other]
    reply(core, other)
    assert reads.take() == [(core.log.commit_index, ["r"])]
    reads.add("next")
    assert asked(core) == [other]


def test_continuous_reads_do_not_starve_any_follower_of_heartbeats() -> None:
    """A follower that is not asked to confirm reads must still hear that its leader is alive."""
    core = leader()
    heard = {"b": 0, "c": 0}

    for _ in range(2 * core.config.heartbeat_ticks + 1):
        core.leadership.round_for_read()
        for name in asked(core):
            heard[name] += 1
            reply(core, name)
        core.tick()

    assert min(heard.values()) == 2


class Leading:
    """The lease of a leader of three. The test drives the time, heartbeat rounds and replies."""

    def __init__(self, *, enabled: bool = True) -> None:
        self.now_s = 100.0
        self.lease = Lease(enabled, TIMEOUT_S, lambda: self.now_s)
        self.core: RaftCore = server()
        lead(self.core)
        self.lease.on_new_leader()
        self.lease.update(self.core.leadership)

    def after(self, seconds: float) -> None:
        self.now_s += seconds
        self.lease.update(self.core.leadership)

    def begin_round(self) -> None:
        self.core.leadership.round_for_read()
        self.lease.update(self.core.leadership)

    def answer(self, round_: int | None = None) -> None:
        core = self.core
        core.step(
            AppendReply(
                "b", "a", core.term, True, core.log.last_index, round_ or core.leadership.round
            )
        )
        self.lease.update(core.leadership)


def test_lease_counts_from_the_start_of_the_confirmed_heartbeat_round() -> None:
    """A follower's promise not to vote starts when the heartbeat arrives (thesis 6.4.1)."""
    leading = Leading()
    leading.begin_round()
    leading.after(3.0)
    assert not leading.lease.is_valid(), "nobody has answered"

    leading.answer()

    leading.after(4.9)
    assert leading.lease.is_valid()
    leading.after(0.2)
    assert not leading.lease.is_valid(), "0.8 of the timeout after the round began"


def test_lease_expires_without_a_new_heartbeat_round() -> None:
    """Checking the lease repeatedly must not renew it."""
    leading = Leading()
    leading.begin_round()
    leading.answer()

    for _ in range(9):
        leading.after(1.0)

    assert not leading.lease.is_valid()


def test_late_reply_to_an_old_heartbeat_does_not_renew_the_lease() -> None:
    leading = Leading()
    leading.begin_round()
    earlier = leading.core.leadership.round
    leading.answer()
    leading.after(7.0)
    leading.begin_round()
    leading.answer(earlier)

    leading.after(1.5)

    assert not leading.lease.is_valid()


def test_read_lease_becomes_invalid_when_the_leader_steps_down() -> None:
    leading = Leading()
    leading.begin_round()
    leading.answer()
    assert leading.lease.is_valid()

    leading.core.step(append(leading.core.term + 1))
    leading.lease.update(leading.core.leadership)
    assert not leading.lease.is_valid()

    lead(leading.core)
    leading.lease.on_new_leader()
    leading.lease.update(leading.core.leadership)
    assert not leading.lease.is_valid()


def test_new_leader_waits_for_the_old_leaders_lease_to_expire() -> None:
    """The old leader may have renewed its lease just before the election."""
    leading = Leading()
    assert leading.lease.must_wait()
    leading.after(TIMEOUT_S - 0.1)
    assert leading.lease.must_wait()
    assert not leading.lease.just_ended()
    leading.after(0.2)

    assert not leading.lease.must_wait()
    assert [leading.lease.just_ended() for _ in range(2)] == [True, False]


def test_disabled_lease_is_never_valid_and_never_waited_for() -> None:
    leading = Leading(enabled=False)
    leading.begin_round()
    leading.answer()

    assert not leading.lease.is_valid()
    assert not leading.lease.must_wait()
