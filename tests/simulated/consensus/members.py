"""Servers that join a simulated cluster, leave it, change their address, and lose their disks.

A disk is lost only if the other servers can go on without it. The other changes may be requested at
any time, and the cluster must refuse the unsafe ones.
"""

import operator
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raft.core.entries import EntryKind
from raft.core.errors import RaftError
from raft.core.membership import VOTERS_MAX, Member, MemberId, Membership
from tests.raft.support.raft_servers import SimDisk, member, put_member, remove_member
from tests.simulated.consensus.world import CALM

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

ASK_AGAIN_TICKS = 7


class Members:
    """The simulated operator, who adds and removes servers."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._admitted: set[MemberId] = set()  # The new servers that know that they were added.
        self.count = 0
        # The members that have lost their disks, and are not removed yet.
        self.lost: set[MemberId] = set()

    # ---- Joining ----

    def start(self) -> None:
        for _ in range(self._cluster.rng.choice((0, 0, 2))):
            self._cluster.at(self._cluster.rng.uniform(0, 250), self.join_next)

    def join_next(self) -> None:
        """Start a new server with an empty disk and a new id, and let it ask to join."""
        cluster = self._cluster
        there = cluster.disks.keys() - cluster.retired - self.lost
        if cluster.fault_rates is CALM or len(there) >= VOTERS_MAX:
            return
        name = self.next_name()
        stays_learner = cluster.chance(cluster.habits.stays_learner)
        newcomer = member(name, voter=False, stays_learner=stays_learner)
        if cluster.has_witness and not any(cluster.disks[each].is_witness for each in there):
            newcomer = member(name, voter=False, witness=True)
            cluster.counts["witnesses that come later"] += 1
        cluster.disks[name] = SimDisk(Membership(), is_witness=newcomer.witness)
        cluster.add_machine(name)
        cluster.start_server(name)
        self._join(newcomer)

    def next_name(self) -> MemberId:
        self.count += 1
        letter = chr(ord("f") + (self.count - 1) % 20)
        return letter if self.count <= 20 else f"{letter}{(self.count - 1) // 20}"

    def _join(self, newcomer: Member) -> None:
        """Let a new server ask the leader to add it, until the addition is committed."""
        cluster, name = self._cluster, newcomer.member_id
        server = cluster.servers.get(name)
        if server is not None and name in cluster.invariants.removed:
            # The server was removed before it learned of its addition. Its id can't be added again.
            cluster.retire(server)
            return
        if server is not None and cluster.now >= server.asleep_until:
            for leader in cluster.leaders():
                self._ask_to_join(leader, newcomer)
        if name not in self._admitted and name not in cluster.retired:
            cluster.at(ASK_AGAIN_TICKS, self._join, newcomer)

    def retire_if_removed(self, server: SimServer) -> bool:
        """Let a server without a leader ask whether it was removed. If it was, stop it and return
        True.

        Most removed servers must learn of their removal from the log. Only two kinds may ask: a
        server that never got the entry that added it, and one whose membership does not list the
        current leader as a voter.
        """
        cluster, name = self._cluster, server.name
        for leader in cluster.leaders():
            is_member = server.core._memberships.admitted_index is not None
            if is_member and server.core.membership.is_voter(leader.name):
                continue
            is_cut = cluster.network.is_cut(name, leader.name)
            _, members = leader.core.membership_at(leader.core.log.commit_index)
            if name in cluster.invariants.removed and not is_cut and members.get(name) is None:
                cluster.retire(server)
                return True
        return False

    def _ask_to_join(self, leader: SimServer, newcomer: Member) -> None:
        core, name = leader.core, newcomer.member_id
        _, members = core.membership_at(core.log.commit_index)
        is_new = core.membership.get(name) is None and self._can_add_member(leader)
        is_new &= not (newcomer.witness and core.membership.witness_id)
        if members.get(name) is not None:
            self._admitted.add(name)
        elif is_new and self._change(leader, partial(put_member, core, newcomer)):
            self._cluster.counts["joins"] += 1
            self._cluster.add_trace(f"{leader.name} adds {name} as a learner")
            self._cluster.faults.learner_added()

    @staticmethod
    def _can_add_member(leader: SimServer) -> bool:
        return len(leader.core.membership.members) < VOTERS_MAX

    def mistype_address(self) -> None:
        """Add a learner that does not exist. The leader must eventually drop it."""
        self.count += 1
        for leader in self._cluster.leaders()[:1]:
            nobody = member(f"nobody{self.count}", voter=False)
            if self._can_add_member(leader) and self._change(
                leader, partial(put_member, leader.core, nobody)
            ):
                self._cluster.counts["addresses mistyped"] += 1

    # ---- Leaving ----

    def remove_one(self) -> None:
        """Remove a random member, possibly the leader. Often a new server replaces it."""
        cluster = self._cluster
        anyone = [s for s in cluster.servers.values() if s.core.membership.members]
        asks_anyone = cluster.chance(cluster.habits.picks_anyone)
        for leader in anyone if asks_anyone else cluster.leaders():
            core = leader.core
            name = cluster.rng.choice(core.membership.members).member_id
            if self.lost or core.membership.reason_not_to_remove(name):
                continue
            if self._change(leader, partial(remove_member, core, name)):
                cluster.counts["leader removes itself"] += name == leader.name
                cluster.counts["removals"] += 1
                cluster.add_trace(f"{leader.name} removes {name}")
                if cluster.chance(cluster.habits.is_replaced):
                    cluster.at(cluster.rng.uniform(0, 60), self.join_next)

    def move_one(self) -> None:
        for leader in self._cluster.leaders():
            core = leader.core
            moved = self._cluster.rng.choice(core.membership.members)
            moved = moved._replace(port=moved.port + 1)
            if self._change(leader, partial(put_member, core, moved)):
                self._cluster.counts["moves"] += 1

    def wipe_one(self) -> None:
        """Destroy a random server's disk, remove that member, and add a new server in its place."""
        cluster = self._cluster
        name = cluster.rng.choice(sorted(cluster.disks))
        if self.lost or name in cluster.retired or not self.can_do_without({name}):
            return
        server = cluster.servers.get(name)
        if server is not None:
            cluster.crash(server)
        cluster.add_trace(f"{name} has lost its disk")
        cluster.counts["disks lost"] += 1
        self.lost.add(name)
        self._remove_lost(name)
        self.join_next()

    def can_do_without(self, names: set[MemberId]) -> bool:
        """Return whether a majority is left without ``names``, in every membership that may be in
        effect.

        That must still hold if any of the current learners is promoted.
        """
        cluster = self._cluster
        gone = names | cluster.retired | self.lost
        committed = cluster.invariants.committed
        settled_index = max(
            (e.index for e in committed if e.kind is EntryKind.MEMBERSHIP), default=0
        )
        memberships = [s.core.membership for s in cluster.servers.values()]
        for disk in cluster.disks.values():
            memberships += [
                Membership.decode(e.data)
                for e in disk.found()
                if e.kind is EntryKind.MEMBERSHIP and e.index >= settled_index
            ]
        for members in memberships:
            voters = set(members.voters)
            learners = {m.member_id for m in members.members} - voters
            if members.members and 2 * len(voters - gone) <= len(voters | (learners & gone)):
                return False
        return not cluster.has_witness or self._have_all(gone, settled_index)

    def _have_all(self, gone: set[MemberId], settled_index: int) -> bool:
        """Return whether one remaining voter, with the witness, has all committed entries."""
        cluster, committed = self._cluster, self._cluster.invariants.committed
        if not settled_index:
            return True
        voters = Membership.decode(committed[settled_index - 1].data).voters
        held, needed = 0, len(committed)
        for disk in (cluster.disks[name] for name in voters if name not in gone):
            if disk.is_witness:
                needed = max(disk.base[0], needed - cluster.witness_entries)
            else:
                held = max(held, sum(map(operator.eq, disk.found(), committed)))
        cluster.counts["two of three would not be enough"] += held < needed
        return held >= needed

    def _remove_lost(self, name: MemberId) -> None:
        cluster = self._cluster
        for leader in cluster.leaders():
            core = leader.core
            if core.membership.get(name) is not None:
                self._change(leader, partial(remove_member, core, name))
        if name in cluster.invariants.removed:
            self.lost.discard(name)
            cluster.retired.add(name)
        else:
            cluster.at(ASK_AGAIN_TICKS, self._remove_lost, name)

    def _change(self, leader: SimServer, change: Callable[[], int]) -> bool:
        try:
            change()
        except RaftError:
            self._cluster.counts["change refused"] += 1
            return False
        self._cluster.after_step(leader)
        return True
