"""The phases of one simulated run. Every wait in them has a limit.

1. Storms: faults are injected at the rates that the seed picks.
2. Lulls, between the storms: faults end for a majority, which must soon elect a leader and answer
   clients. After some lulls all servers are lost, and a new cluster is bootstrapped.
3. The calm, after the last storm: all servers must agree on one log, and all clients must get their
   answers. Then the fixed scenarios at the end of ``History.run`` follow.
"""

import operator
from collections import Counter
from collections.abc import Callable
from typing import cast

from raft.core.entries import EntryKind, HardState
from raft.core.membership import MemberId, Membership
from raft.core.ready import Role
from raft.driver.bootstrap import bootstrap_cluster
from raft.storage.wal import ReplicationLog
from tests.raft.support.raft_servers import SimDisk, member
from tests.simulated.consensus.clocks import HOUR_MS
from tests.simulated.consensus.cluster import SimCluster, SimServer
from tests.simulated.consensus.invariants import Invariants
from tests.simulated.consensus.ledger import Ledger
from tests.simulated.consensus.transfers import size_bytes_of
from tests.simulated.consensus.world import CALM
from tests.support.stored_rows import rows_of

STEPS = 8000
# How long each goal may take without faults, in multiples of the longest election timeout. Answers
# get more time than an election, because a client may first ask servers that are down.
LEADER_TIMEOUTS = 5
ANSWER_TIMEOUTS = 10
REST_TIMEOUTS = 15
LULL_TICKS_MAX = 10_000
LEADERS_LOST = 3
CHANGES = 8
WRITERS = 10
BATCHES_CHANCE = 0.3


class History(SimCluster):
    def run(self, steps: int = STEPS) -> Counter[str]:
        """Run the whole simulation, with ``steps`` steps under faults. Return the counts of events."""
        for name in self.names:
            self.start_server(name)
        self.faults.start()
        self.members.start()
        self.clients.start()
        self.pipelines.start(self.rng.choice((0, 1, 3)), self.fault_rates.client_ticks)
        self.run_steps(min(steps, self.storm_steps))
        while self.steps < steps:
            self._lull()
            if self.chance(self.disasters):
                self._lose_cluster()
            self.run_steps(min(steps - self.steps, self.storm_steps))
        self.is_over = True
        self.pipelines.stop()
        self._calm_down()
        self._settle()
        self.clients.ask_for_all()
        self._settle()
        self.clients.check()
        self._cut_off_and_return()
        self._find_who_differs()
        self._mistake_for_dead()
        self._lose_leaders()
        self._write_through_changes()
        self._restart_all()
        self.invariants.check_timeouts()
        self._step_all_clocks()
        self._resume_batches()
        self.counts["steps"] = self.steps
        return self.counts

    # ---- Lulls ----

    def _lull(self) -> None:
        """Pause the faults for a majority of the servers, and check that it serves clients."""
        self.away = self._minority()
        self._calm_down()
        self.faults.hand_over_to_one_of(self.away)
        self._send_away()
        # Delayed messages from a departed leader may still arrive, and postpone the election.
        under_way_ticks = max(0, self.last_arrival - self.now)
        self._await_leader(under_way_ticks)
        self.clients.ask_each([server.name for server in self._present()])
        # The majority may depend on a follower that must catch up first.
        more_ticks = 2 * (self._entries_behind() + self._chunks_to_come())
        self._wait(ANSWER_TIMEOUTS, lambda: self.clients.have_answers, "no answers", more_ticks)
        self.counts["lulls"] += 1
        self.counts["lulls of a mere majority"] += bool(self.away)
        self.run_until(self.now + self.lull_ticks)
        self.add_trace("a storm begins")
        self.fault_rates = self.storm
        self.heal()
        away, self.away = self.away, set()
        for name in sorted(away):
            self.restart(name)

    def _minority(self) -> set[MemberId]:
        """Pick servers that the cluster can do without, leaders first. Often pick none."""
        away: set[MemberId] = set()
        if self.chance(0.5):
            leaders = [server.name for server in self.leaders()]
            for name in [*leaders, *self.rng.sample(sorted(self.disks), len(self.disks))]:
                if self.members.can_do_without(away | {name}):
                    away.add(name)
        return away

    def _send_away(self) -> None:
        for name in sorted(self.away):
            server, others = self.servers.get(name), sorted(self.disks.keys() - {name})
            if server is None:
                continue
            way = self.rng.choice(("down", "alone", "deaf", "mute"))
            self.counts[f"away: {way}"] += 1
            if way == "down":
                self.crash(server)
            elif way == "alone":
                self.network.isolate(name, others, LULL_TICKS_MAX)
            else:
                self.network.silence(name, others, LULL_TICKS_MAX, is_deaf=way == "deaf")

    def _calm_down(self) -> None:
        """End all faults, except for the servers in ``self.away``."""
        self.add_trace("the storm ends")
        self.fault_rates = CALM
        self.network.heal()
        for name in sorted(self.disks.keys() - self.away):
            server, machine = self.servers.get(name), self.machines[name]
            is_downgraded = machine.level < machine.level_max
            if server is not None and (
                server.lie or server.hash_check.halt_reason or is_downgraded
            ):
                self.crash(server)
            machine.level = machine.level_max
            self.restart(name)
        for server in self._present():
            server.disk_hangs_until = 0
            if not self.reads_by_lease:
                server.tick_length = self.rng.choice(self.good_lengths)
        for server in self._present():
            self.connect(server, 1)

    def _lose_cluster(self) -> None:
        """Destroy all servers, and bootstrap a new cluster on one machine, from a backup or empty.

        The clients are not told, and keep their sessions and key versions.
        """
        states = (disk.state for disk in self.disks.values() if not disk.is_witness)
        backups = [None, *self.backups, *states]
        backup = self.rng.choice([b for b in backups if b is None or b.snapshot.index > 0])
        for server in [*self.servers.values()]:
            self.crash(server)
        self.retired |= self.disks.keys()
        self.members.lost.clear()
        self.network.heal()
        name = self.members.next_name()
        self.add_machine(name)
        disk = SimDisk(Membership())
        if backup is not None:
            self.backups.append(backup)
            disk.save(backup)
            disk.append(HardState(backup.snapshot.term, None), ())
            disk.reset(backup.snapshot.index, backup.snapshot.term)
        self.counts["clusters founded anew" if backup is None else "clusters restored"] += 1
        self.clocks.start_new_cluster()
        first = self.first_payloads(self.machines[name], is_restored=backup is not None)
        bootstrap_cluster(cast(ReplicationLog, disk), member(name), first)
        entries = disk.state.entries
        self.add_trace(f"all is lost; {name} founds a cluster with a state at {len(entries)}")
        self.clients.start_new_cluster(rows_of(disk.state))
        self.ledger = Ledger(self, rows_of(disk.state), len(entries))
        self.invariants = Invariants(self, [name], self.invariants, entries)
        self.disks = {name: disk}
        self.start_server(name)
        for _ in self.names[1:]:
            self.members.join_next()

    # ---- Waiting ----

    def _wait(
        self, timeouts: int, reached: Callable[[], bool], otherwise: str, more_ticks: float = 0
    ) -> None:
        """Run until ``reached()`` is true. Fail after ``timeouts`` election timeouts."""
        limit = self.now + timeouts * self.config.election_ticks_max + more_ticks
        while not reached():
            roles = {name: server.core.role.value for name, server in self.servers.items()}
            self.invariants.require(self.now < limit, f"{otherwise} by {limit:.1f}: {roles}")
            self.run_until(self.now + 1)

    def _await_leader(self, more_ticks: float = 0) -> None:
        if self.has_witness:
            more_ticks += 2 * self._entries_behind()
        self._wait(LEADER_TIMEOUTS, self._is_led, "no leader", more_ticks)

    def _settle(self) -> None:
        """Wait for a leader, and then until all logs are applied and all clients are answered."""
        self._await_leader()
        self._wait(REST_TIMEOUTS, self._is_at_rest, "not at rest", 2 * self._entries_behind())

    def _present(self) -> list[SimServer]:
        return [server for name, server in self.servers.items() if name not in self.away]

    def _is_led(self) -> bool:
        return any(server.core.is_serving_leader for server in self._present())

    def _is_at_rest(self) -> bool:
        """Return whether all logs are equal and applied, and no client waits.

        Also, every learner that is due for promotion must be a voter, and every removed server must
        have exited.
        """
        if len(self.leaders()) != 1:
            return False
        (leader,) = self.leaders()
        if not leader.core.is_serving_leader:
            return False
        last_index = leader.core.log.last_index
        members = leader.core.membership.members
        if {member.member_id for member in members} != self.servers.keys():
            return False
        return (
            all(member.voter or member.stays_learner for member in members)
            and all(
                server.asleep_until <= self.now
                and server.core.leader_id == leader.name
                and server.log == leader.log
                and server.disk.found() == leader.log
                and server.core.log.commit_index == server.applied_index == last_index
                for server in self.servers.values()
            )
            and self.clients.are_idle
            and self.pipelines.are_idle
        )

    def _entries_behind(self) -> int:
        """Return how many entries the server that is furthest behind still lacks."""
        logs = [server.log for server in self.servers.values()]
        longest = max(logs, key=len, default=[])
        # By the Log Matching property, the equal entries of two logs form a common prefix.
        shared = [list(map(operator.eq, log, longest)).count(True) for log in logs]
        return len(longest) - min(shared, default=0)

    def _chunks_to_come(self) -> int:
        """Return how many snapshot chunks the server that is furthest behind needs, if any."""
        behind = min(server.core.log.commit_index for server in self.servers.values())
        senders = [each for each in self.leaders() if behind + 1 < each.core.log.first_index]
        return sum(size_bytes_of(each.disk.state) // self.chunk_bytes for each in senders)

    # ---- The final scenarios ----

    def _cut_off_and_return(self) -> None:
        """Check that a follower's return from a partition causes no election (thesis 9.6)."""
        (leader,) = self.leaders()
        term = leader.core.term
        followers = [
            name
            for name in self.servers
            if name != leader.name
            and leader.core.membership.has_quorum(self.servers.keys() - {name})
        ]
        if not followers:
            return
        ticks, transfers = 3 * self.config.election_ticks_max, self._transfers_for_other_reasons()
        # A leadership transfer that began before the partition may still succeed.
        was_transferring = leader.core.leadership.transferee is not None
        self.network.isolate(self.rng.choice(followers), self.disks, ticks)
        self.run_until(self.now + ticks)
        self.heal()
        self.run_until(self.now + self.config.election_ticks_max)
        self._settle()
        held = leader.core.role is Role.LEADER and leader.core.term == term
        held |= was_transferring or self._transfers_for_other_reasons() > transfers
        self.invariants.require(held, "a returning follower cost the leader its leadership")

    def _transfers_for_other_reasons(self) -> int:
        """Count the automatic leadership transfers to a preferred leader or away from a slow one."""
        return sum(self.counts[f"automatic transfers: {why}"] for why in ("preferred", "slow"))

    def _find_who_differs(self) -> None:
        """Check that a server whose state differs from the majority's stops serving."""
        (leader,) = self.leaders()
        server = self.rng.choice([*self.servers.values()])
        is_outvoted = leader.core.membership.full.has_quorum(self.servers.keys() - {server.name})
        if server.core.is_witness or not is_outvoted:
            return
        self.audits.lie(server)
        self._wait(REST_TIMEOUTS, lambda: bool(server.hash_check.halt_reason), "a difference stays")
        stopped = [other.name for other in self.servers.values() if other.hash_check.halt_reason]
        differs = f"the state of {server.name} differs"
        self.invariants.require(stopped == [server.name], f"{differs}, but {stopped} stopped")
        is_named = leader.hash_check.mismatch.startswith(differs) or leader not in self.leaders()
        self.invariants.require(is_named, f"{differs}, but it says {leader.hash_check.mismatch!r}")
        self._wait(REST_TIMEOUTS, lambda: not server.up, "it was not restarted")
        self._settle()
        self.counts["differing states found in the calm"] += 1

    def _mistake_for_dead(self) -> None:
        """Check that a new leader waits until the old leader's lease has expired (thesis 6.4.1).

        The followers are told that the leader is dead, and elect another at once. The old leader is
        cut off from them, but still gets client requests.
        """
        (leader,) = self.leaders()
        others = sorted(self.servers.keys() - {leader.name})
        if not (self.reads_by_lease and leader.core.membership.has_quorum(others)):
            return
        timeout_ticks = self.config.election_ticks_max
        self.fault_rates = CALM._replace(slow=0.2, slow_ticks=self.config.election_ticks_min)
        # Run with delays for a while, so that replies to the leader are in flight at the partition.
        self.run_until(self.now + timeout_ticks)
        self.network.isolate(leader.name, others, 2 * timeout_ticks)
        for name in others:
            self.notify_of_death(self.servers[name], leader.name)
        for name in sorted(self.servers):
            for ticks in range(2 * timeout_ticks):
                self.service.ask_at_once(name, ticks)
        self.run_until(self.now + 2 * timeout_ticks)
        self.fault_rates = CALM
        self.heal()
        self._settle()
        self.counts["leaders mistaken for dead"] += 1

    def _lose_leaders(self) -> None:
        """Check that a crashed leader is soon replaced, though equal logs favor split votes."""
        for _ in range(LEADERS_LOST):
            (leader,) = self.leaders()
            if not leader.core.membership.has_quorum(self.servers.keys() - {leader.name}):
                return
            # Let all followers get a heartbeat first, so that they could time out together.
            self.run_until(self.now + self.config.heartbeat_ticks * 3)
            self.away = {leader.name}
            self.crash(leader)
            self._await_leader()
            self.away = set()
            self.restart(leader.name)
            self._settle()
            self.counts["leaders lost in the calm"] += 1

    def _write_through_changes(self) -> None:
        """Change the leader repeatedly while clients without sessions write almost continuously.

        So each change meets writes that the old leader has accepted, and that the new one may or
        may not have.
        """
        self.fault_rates = CALM._replace(duplicate=0.2, slow=0.1, slow_ticks=4, late=0.2)
        self.pipelines.start(WRITERS, pause_ticks=4)
        for _ in range(CHANGES):
            at = self.now + self.rng.uniform(1, 12)
            while self.now < at and not any(map(self._is_in_doubt, self.servers.values())):
                self.run_until(self.now + 0.2)
            term = max((leader.core.term for leader in self.leaders()), default=0)
            self.faults.change_leader()
            until = self.now + self.config.election_ticks_max
            while self.now < until and all(s.core.term <= term for s in self.leaders()):
                self.run_until(self.now + 1)
        self.fault_rates = CALM
        self.heal()
        self.pipelines.stop()
        self._settle()

    @staticmethod
    def _is_in_doubt(server: SimServer) -> bool:
        """Return whether a follower's log has uncommitted writes that it has forwarded."""
        mark = server.callers.boot.to_bytes(8, "big")
        uncommitted = server.log[server.commit_index :]
        return server.core.role is not Role.LEADER and any(
            entry.kind is EntryKind.MARK and entry.data.startswith(mark) for entry in uncommitted
        )

    def _restart_all(self) -> None:
        """Restart all servers at once, and count the elections that need no timeout."""
        names = sorted(self.servers)
        for name in names:
            self.crash(self.servers[name])
        for name in names:
            self.restart(name)
        began = self.now
        self._await_leader()
        is_early = self.now - began < self.config.election_ticks_min * min(self.good_lengths)
        self.counts["leaders at once after a start of all"] += is_early
        self.counts["starts of all in the calm"] += 1
        self._settle()

    def _step_all_clocks(self) -> None:
        """Check that the cluster adjusts its offset to Unix time after all wall clocks jump."""
        if self.cron_ticks > self.config.election_ticks_max:
            return
        (leader,) = self.leaders()
        offset_ms = leader.store.cluster_level.clock_offset_ms
        self.clocks.step_all(HOUR_MS)
        self._wait(
            ANSWER_TIMEOUTS,
            lambda: leader.store.cluster_level.clock_offset_ms > offset_ms + HOUR_MS / 2,
            "no new offset after all clocks were stepped",
        )

    def _resume_batches(self) -> None:
        """Check that clients finish their batches through leader changes and crashes."""
        if not self.leaders() or not self.chance(BATCHES_CHANCE):
            return
        self.fault_rates = CALM._replace(
            drop=0.02, duplicate=0.1, slow=0.05, slow_ticks=4, late=0.2, long_entry=0.1
        )
        with self.batch_clients.running():
            for _ in range(CHANGES):
                self.run_until(self.now + self.rng.uniform(10, 50))
                if self.servers and self.chance(0.3):
                    self.crash_for_a_while(self.servers[self.rng.choice(sorted(self.servers))])
                else:
                    self.faults.change_leader()
            self.batch_clients.are_stopped = True
            self._calm_down()
            self._await_leader(max(0, self.last_arrival - self.now))
            self._wait(4 * REST_TIMEOUTS, lambda: self.batch_clients.are_idle, "a batch never ends")
            self._settle()
