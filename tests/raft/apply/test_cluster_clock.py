"""Cluster time advances steadily despite wall clock jumps, and is the same on all members."""

import time
from itertools import count

import pytest

from raft.apply.cluster_clock import STEP_MS, ClusterClock

HOUR_MS = 3_600_000
BOOT_MS = 50_000  # the machine's uptime when a test begins
UNIX_MS = 1_700_000_000_000


class Server:
    """A ``ClusterClock`` whose monotonic clock and wall clock are set by the test."""

    def __init__(
        self, name: str = "a", *, last_stamp_ms: int = 0, offset_ms: int = 0, wall_ms: int = UNIX_MS
    ) -> None:
        self.name = name
        self.passed_ms = 0
        self.wall_ms = wall_ms
        self.clock = ClusterClock(
            name,
            last_stamp_ms,
            offset_ms,
            steady=lambda: BOOT_MS + self.passed_ms,
            wall=lambda: self.wall_ms + self.passed_ms,
        )

    def send_report(self, other: Server) -> None:
        other.clock.on_report(self.clock.report(other.name, 1))


def test_cluster_time_ignores_wall_clock_jumps() -> None:
    server = Server()
    server.clock.become_authoritative(["a"])
    begun_ms = server.clock.now_ms()

    server.wall_ms += HOUR_MS
    server.passed_ms += 1000
    ahead_ms = server.clock.now_ms()
    server.wall_ms -= HOUR_MS
    server.passed_ms += 1000

    assert (ahead_ms - begun_ms, server.clock.now_ms() - begun_ms) == (1000, 2000)


def test_time_does_not_jump_back_when_the_new_leader_has_a_slow_clock() -> None:
    """The new leader's wall clock is a minute behind. Keys must not expire a minute late."""
    old, new = Server("a"), Server("b", wall_ms=UNIX_MS - 60_000)
    old.clock.become_authoritative(["a", "b"])
    old.send_report(new)

    for server in (old, new):
        server.passed_ms += 5000
    new.clock.become_authoritative(["a", "b"])

    assert new.clock.now_ms() == old.clock.now_ms()


def test_restarted_node_trusts_the_clock_of_the_leader_more_than_its_own() -> None:
    """The restarted node's wall clock is an hour ahead, which would expire keys early."""
    sure, new = Server("a"), Server("b", last_stamp_ms=UNIX_MS - 7, wall_ms=UNIX_MS + HOUR_MS)
    sure.clock.become_authoritative(["a", "b"])
    assert new.clock.now_ms() == UNIX_MS + HOUR_MS

    sure.send_report(new)
    new.send_report(sure)

    assert new.clock.now_ms() == sure.clock.now_ms() == UNIX_MS


def test_cluster_time_after_a_full_outage_is_the_median_of_the_wall_clocks() -> None:
    last_ms = UNIX_MS - 10_000
    walls = {"a": UNIX_MS + HOUR_MS, "b": UNIX_MS, "c": UNIX_MS + 5}
    servers = {
        name: Server(name, last_stamp_ms=last_ms, wall_ms=wall_ms)
        for name, wall_ms in walls.items()
    }
    for name in "bc":
        servers[name].send_report(servers["a"])

    servers["a"].clock.become_authoritative("abc")

    assert servers["a"].clock.now_ms() == UNIX_MS + 5


def test_cluster_time_follows_a_wall_clock_correction_before_the_first_election() -> None:
    """A machine that lost power may boot with a wrong time, and have it corrected later."""
    servers = [Server(name, wall_ms=UNIX_MS - HOUR_MS) for name in "ab"]

    for server in servers:
        server.wall_ms = UNIX_MS
    servers[1].send_report(servers[0])
    servers[0].clock.become_authoritative("ab")

    assert servers[0].clock.now_ms() == UNIX_MS


def test_cluster_time_after_a_restart_is_never_before_the_last_applied_timestamp() -> None:
    """A wall clock that was set back must not bring an expired key back."""
    server = Server(last_stamp_ms=UNIX_MS, wall_ms=UNIX_MS - HOUR_MS)

    server.clock.become_authoritative(["a"])
    assert server.clock.now_ms() == UNIX_MS

    server.clock.advance_to(UNIX_MS + 100)
    assert server.clock.now_ms() == UNIX_MS + 100


def test_restarted_node_corrects_its_clock_by_the_last_agreed_offset() -> None:
    server = Server(last_stamp_ms=UNIX_MS - HOUR_MS - 500, offset_ms=HOUR_MS)

    assert server.clock.now_ms() == UNIX_MS - HOUR_MS


def test_restarted_node_prefers_the_newer_timestamp_in_the_log_to_the_snapshot() -> None:
    founded_ms = 1000
    leader = Server(last_stamp_ms=founded_ms)

    leader.clock.advance_to(founded_ms + 500)
    leader.clock.agreed_offset_ms = UNIX_MS - founded_ms - 500
    leader.passed_ms += 20
    leader.clock.become_authoritative("abc")

    assert leader.clock.now_ms() == founded_ms + 520


def test_majority_of_clocks_overrules_a_wrong_leader_clock_after_a_full_outage() -> None:
    leader = Server("a", wall_ms=UNIX_MS + HOUR_MS)
    for name in "bc":
        Server(name).send_report(leader)

    leader.clock.become_authoritative("abc")

    assert dict(leader.clock.offsets_ms("abc")) == {"a": HOUR_MS, "b": 0, "c": 0}
    assert leader.clock.due_offset_ms("abc", 0) is None


@pytest.mark.parametrize(
    ("ahead_ms", "due_ms"),
    [
        ({"a": 0, "b": -HOUR_MS, "c": -HOUR_MS}, -HOUR_MS),  # the majority of the clocks has moved
        ({"a": HOUR_MS, "b": 0, "c": 0}, None),
        ({"a": 0, "b": HOUR_MS}, None),  # a tie keeps the current offset
        ({"a": HOUR_MS, "b": None, "c": None}, None),  # one clock of three is no majority
        ({"a": HOUR_MS}, HOUR_MS),
    ],
)
def test_cluster_uses_the_median_wall_clock_of_its_nodes(
    ahead_ms: dict[str, int | None], due_ms: int | None
) -> None:
    """``due_ms`` is the new offset between cluster time and Unix time. None means no change."""
    leader = Server("a")
    leader.clock.become_authoritative(ahead_ms)
    for name, ms in ahead_ms.items():
        if name == "a":
            leader.wall_ms += ms or 0
        elif ms is not None:
            Server(name, wall_ms=UNIX_MS + ms).send_report(leader)

    assert leader.clock.due_offset_ms(ahead_ms, 0) == due_ms


def test_wall_clock_jump_is_reported_once() -> None:
    server = Server()
    assert server.clock.poll_wall_clock_jump()  # the first poll always reports a jump
    assert not server.clock.poll_wall_clock_jump()

    server.passed_ms += HOUR_MS
    assert not server.clock.poll_wall_clock_jump()
    server.wall_ms += STEP_MS
    assert server.clock.poll_wall_clock_jump()
    assert not server.clock.poll_wall_clock_jump()


def test_delayed_message_is_not_mistaken_for_clock_drift() -> None:
    leader, other = Server("a"), Server("b")
    leader.clock.become_authoritative("ab")
    leader.send_report(other)
    late = other.clock.report("a", 1)

    leader.passed_ms += 5000
    leader.clock.on_report(late)

    assert leader.clock.offsets_ms("b")["b"] == 0


def test_rounding_errors_do_not_make_cluster_time_run_fast(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Members exchange times in whole milliseconds, and the rounding errors must not add up."""
    passed_ns = ahead_ns = 0
    monkeypatch.setattr(time, "clock_gettime_ns", lambda _: passed_ns + ahead_ns)
    one, other = (ClusterClock(name, 0, 0, wall=lambda: UNIX_MS) for name in "ab")
    one.become_authoritative(["a", "b"])
    begun_ms = one.now_ms()

    for second in range(1000):
        passed_ns = second * 1_000_100_000  # varies the fraction of a millisecond
        for sender, to, to_ahead_ns in ((one, other, 500_000), (other, one, 0)):
            report = sender.report("", 1)
            ahead_ns = to_ahead_ns
            to.on_report(report)
            to.advance_to(report.cluster_ms)

    assert one.now_ms() - begun_ms == passed_ns // 1_000_000


def test_clock_does_not_run_ahead_if_the_process_stalls_while_reading_it() -> None:
    """If cluster time ran ahead, a point-in-time restore to "now" would miss the last writes."""
    readings_ms = count(step=10)  # each reading of a clock takes 10 ms
    clock = ClusterClock(
        "a", 0, 0, steady=lambda: next(readings_ms), wall=lambda: UNIX_MS + next(readings_ms)
    )

    clock.become_authoritative(["a"])

    assert clock.now_ms() <= UNIX_MS + next(readings_ms) - 10
