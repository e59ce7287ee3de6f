"""Power failures of machines without a clock battery, with the real clock code on simulated time.

Such a machine restarts with the time at which it stopped, until its clock is corrected.
"""

import random
from collections.abc import Sequence

import pytest

from kvstore.store.state.internal_entries import due_payloads
from kvstore.store.state.store import KeyValueStore
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.apply.cluster_clock import STEP_MS, ClusterClock
from raft.core.membership import Membership
from raft.core.messages import FIRST_VERSION, PeerVersion
from tests.support.states import NOW, read_one, write

NAMES = "abc"


class Member:
    """A member that may lead."""

    membership = Membership()

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.behind_ms = 0  # how far the member's wall clock is behind the true time
        self.name = name
        self.peers = self
        self.start()

    def start(self) -> None:
        store = self.world.store
        self.cluster_clock = ClusterClock(
            self.name,
            store.last_stamp_ms,
            store.cluster_level.clock_offset_ms,
            steady=lambda: self.world.true_ms,
            wall=lambda: self.world.true_ms - self.behind_ms,
        )

    def versions(self) -> Sequence[PeerVersion]:
        return [PROGRAM]

    def due_clock_offset_ms(self, agreed_ms: int) -> int | None:
        return self.cluster_clock.due_offset_ms(NAMES, agreed_ms)

    def unauthenticated_members(self) -> Sequence[str]:
        return [*NAMES]


class World:
    """Three members that share one store, as if all had applied the same entries."""

    def __init__(self) -> None:
        self.true_ms = NOW
        self.store = KeyValueStore()
        self.members = [Member(self, name) for name in NAMES]
        self.lead(self.members[0])
        self.run(0)  # The level rises in two steps.

    def lead(self, leader: Member) -> None:
        self.leader = leader
        self.run(0)
        leader.cluster_clock.become_authoritative(NAMES)
        self.run(0)

    def run(self, ms: int) -> None:
        """Advance the time, exchange clock reports, and run the leader's periodic work."""
        self.true_ms += ms
        for member in self.members:
            for other in self.members:
                if other is not member:
                    other.cluster_clock.on_report(member.cluster_clock.report(other.name, 1))
        for payload in due_payloads(self.leader, self.store):
            self.store.apply(self.store.applied_index + 1, payload)
        for member in self.members:
            member.cluster_clock.advance_to(self.store.last_stamp_ms)
            member.cluster_clock.agreed_offset_ms = self.store.cluster_level.clock_offset_ms

    def lose_power(self, ms: int) -> None:
        """Advance the true time while all members and their clocks are stopped, then restart them."""
        self.true_ms += ms
        for member in self.members:
            member.behind_ms += ms
            member.start()

    def write(self, line: str) -> None:
        write(self.store, *line.encode().split(), stamp_ms=self.leader.cluster_clock.now_ms())

    def read(self, line: str) -> object:
        return read_one(self.store, line.encode().split(), self.store.last_stamp_ms)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_absolute_expiries_and_lock_ttls_stay_correct_across_power_failures(
    seed: int,
) -> None:
    """An absolute expiry follows the true time once the clocks are right. No lock ends early."""
    rng = random.Random(seed)
    world = World()
    moments: dict[str, int] = {}
    locks: dict[str, int] = {}  # each lock's remaining TTL, in ms
    gone: set[str] = set()
    for number in range(60):
        match rng.choice(("moment", "lock", "run", "power", "set right", "set right")):
            case "moment":
                moments[f"m{number}"] = unix_ms = world.true_ms + rng.randrange(1000, 100_000)
                world.write(f"SET m{number} v PXAT {unix_ms}")
            case "lock":
                locks[f"l{number}"] = ttl_ms = rng.randrange(1000, 50_000)
                world.write(f"SET l{number} me NX PX {ttl_ms}")
            case "power":
                world.lose_power(rng.randrange(1000, 50_000))
                world.lead(rng.choice(world.members))
                locks.clear()  # an outage may or may not count towards a TTL
            case "set right":
                rng.choice(world.members).behind_ms = 0
        passed_ms = rng.randrange(2000)
        world.run(passed_ms)
        world.run(0)

        locks = {key: ttl_ms - passed_ms for key, ttl_ms in locks.items() if ttl_ms > passed_ms}
        assert all(world.read(f"EXISTS {key}") for key in locks)
        are_right = not any(member.behind_ms for member in world.members)
        for key, unix_ms in moments.items():
            found = world.read(f"PEXPIRETIME {key}")
            assert found in ((-2,) if key in gone else (-2, unix_ms))
            if found == -2:
                gone.add(key)
                assert world.true_ms >= unix_ms - STEP_MS
            elif are_right:
                assert world.true_ms <= unix_ms + STEP_MS


def test_primary_of_an_old_level_raises_it_without_dead_members_and_proposes_nothing_else(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, old = World(), KeyValueStore()
    write(old, b"SET", b"expired", b"v", b"PX", b"1", stamp_ms=NOW - 1000)
    monkeypatch.setattr(Member, "versions", lambda member: [FIRST_VERSION])

    (payload,) = due_payloads(world.leader, old)
    old.apply(old.applied_index + 1, payload)

    assert old.cluster_level.level == OLDEST_PEER.level


def test_idle_cluster_expires_sessions_whose_replies_may_hold_deleted_values():
    world = World()
    world.write("SESSION OPEN 7")
    world.run(3_600_000)
    assert world.store.sessions.rows_bytes

    world.run(3_600_000)

    assert not world.store.sessions.rows_bytes
    assert not due_payloads(world.leader, world.store)
