"""The servers of a simulated cluster: real Raft cores, stores and clocks under a simulated driver.

``raft/node.py`` drives a core with threads, sockets and a disk. This module does the same in one
thread, with a queued event for everything that takes time. The invariants are checked after every
step of a server. A crash keeps a random part of the unsynced data. Every fourth seed has a witness.

``history.py`` runs the phases of a simulation. The other modules are:

    world.py            time and randomness
    network.py          partitions
    clocks.py           clocks and their faults
    faults.py           which faults are injected, and when
    replication.py      the sending of AppendEntries
    health.py           pings and the failure detector
    members.py          servers that join, leave, and lose their disks
    clients.py          clients with one request at a time
    pipelines.py        clients that send several writes at once
    batch_clients.py    clients with batch sessions
    service.py          a server's handling of client requests
    request_tracker.py  the forwarding of requests to the leader
    hash_check.py       the comparison of state hashes
    versions.py         older and newer versions of the server
    torn_writes.py      what a power cut leaves of a write
"""

import logging
import math
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain, islice

from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.state.entry_payload import decode_payload, with_timestamp
from kvstore.store.state.store import Flush, Result
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.apply.cluster_clock import ClusterClock
from raft.apply.hash_check import HashCheck
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.errors import NewerProgramNeededError
from raft.core.membership import MemberId, Membership, Snapshot
from raft.core.messages import (
    FIRST_VERSION,
    ClockReport,
    CommitSubscription,
    HashReport,
    Message,
    PeerVersion,
    Proposal,
    ProposalReply,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotChunk,
    SnapshotOutcome,
    SnapshotReply,
)
from raft.core.ready import RaftConfig, Ready, Role
from raft.requests.read_index import Lease
from tests.raft.support.raft_servers import Readers, SimDisk, SimState, membership
from tests.simulated.consensus.batch_clients import BatchClients
from tests.simulated.consensus.clients import Clients
from tests.simulated.consensus.clocks import Clocks, SimClock
from tests.simulated.consensus.faults import Faults
from tests.simulated.consensus.hash_check import HashChecks
from tests.simulated.consensus.health import DETECTOR_TICK_MS, Health
from tests.simulated.consensus.invariants import Invariants, ObservedServer
from tests.simulated.consensus.ledger import Ledger
from tests.simulated.consensus.members import Members
from tests.simulated.consensus.network import Network
from tests.simulated.consensus.pipelines import Pipelines
from tests.simulated.consensus.replication import Replication
from tests.simulated.consensus.request_tracker import NODE_TICKS, SimRequestTracker
from tests.simulated.consensus.service import PendingRequests, Service
from tests.simulated.consensus.torn_writes import is_torn
from tests.simulated.consensus.traces import describe
from tests.simulated.consensus.transfers import Receiving, Sending
from tests.simulated.consensus.versions import NEXT, program_of
from tests.simulated.consensus.world import CALM, World
from tests.support.stored_rows import StoredRows, rows_of

logging.getLogger("raft").addHandler(logging.NullHandler())

# The feature levels of the first and the last version that a run installs. A cluster keeps one
# version, is upgraded to the next version, or is upgraded from the level before.
LEVELS = (
    (PROGRAM.level, PROGRAM.level),
    (PROGRAM.level, NEXT.level),
    *[(OLDEST_PEER.level, PROGRAM.level)] * 2,
)
APPLY_TICKS = 0.05  # The pause between two batches of applied entries.
LONG_ENTRY_TICKS = 6
CHUNK_RETRY_TICKS = 8
CHUNK_RETRIES_MAX = 5
LEAVING_TICKS = 30  # The longest time that a server runs on after it learns of its removal.


def _config(rng: random.Random, *, reads_by_lease: bool) -> RaftConfig:
    # A long lease leaves time to elect a new leader while the old leader's lease is still valid.
    timeout_ticks = rng.choice(((10, 20), (30, 40))) if reads_by_lease else (10, 20)
    # With 1, each entry is sent alone.
    append_bytes_max = rng.choice((1, 150, 1000))
    # With one entry per round trip, a short stall limit would be hit by every long queue of chunks.
    stalled_ticks = rng.choice((5, 60)) if append_bytes_max > 1 else 60
    return RaftConfig(
        heartbeat_ticks=3,
        election_ticks_min=timeout_ticks[0],
        election_ticks_max=timeout_ticks[1],
        dead_leader_ticks=5,
        startup_prevote_ticks=2,
        vote_ticks=6,
        early_failover=rng.random() < 0.8,
        suspicion_ticks=5,
        suspicion_ticks_min=3,
        preferred_leader=rng.choice(("", "", "", "a", "c")),
        tick_ms=DETECTOR_TICK_MS,
        own_transfer_ticks=5,
        stalled_log_ticks=rng.choice((6, 40)),
        append_bytes_max=append_bytes_max,
        uncommitted_bytes_max=rng.choice((400, 100_000)),
        chunk_threshold_bytes=rng.choice((45, 80, 80)),
        chunk_bytes=rng.choice((25, 60)),
        stalled_ticks_max=NODE_TICKS * stalled_ticks,
        learner_ticks_max=rng.choice((40, 6000)),
        catch_up_ticks_max=rng.choice((100, 60_000)),
    )


def _bootstrapped_disk(name: MemberId, members: Membership, commands: Sequence[bytes]) -> SimDisk:
    """Return the disk of a founding server. Its log begins with the initial membership."""
    disk = SimDisk(Membership(), is_witness=name == members.witness_id)
    entries = [Entry(1, 1, EntryKind.MEMBERSHIP, members.encode())]
    entries += [Entry(i, 1, EntryKind.COMMAND, data) for i, data in enumerate(commands, 2)]
    disk.write(HardState(1, None), entries)
    return disk


class Machine:
    def __init__(self, world: World, level: int, level_max: int) -> None:
        self.clock = SimClock(world)
        self.level = level
        self.level_max = level_max  # The highest feature level ever installed here.


class SimServer(ObservedServer):
    """One process of a server, from its start until it crashes or exits."""

    callers: SimRequestTracker

    def __init__(
        self,
        name: MemberId,
        core: RaftCore,
        disk: SimDisk,
        machine: Machine,
        tick_length: float,
        lease: Lease,
    ) -> None:
        self.program = program_of(machine.level)
        super().__init__(name, core, disk, self.program.store)
        clock = machine.clock
        self.cluster_clock = ClusterClock(
            name,
            self.store.last_stamp_ms,
            self.store.cluster_level.clock_offset_ms,
            steady=clock.steady_ms,
            wall=clock.wall_ms,
        )
        self.clock_ticks = 0
        self.met: dict[MemberId, SimServer] = {}  # The peers that have a connection to this server.
        self.halt_reason = ""
        self.tick_length = tick_length  # Differs from 1 if the clock runs fast or slow.
        self.lease = lease
        self.follows = (core.role, core.term, core.leader_id)
        self.led_term = 0
        self.desk = PendingRequests()
        self.readers = Readers(core)
        self.peers = self
        self.up = True
        self.asleep_until = 0.0  # The process is suspended until then, as by SIGSTOP.
        self.is_busy = False
        # ``writing`` is true from the core's ``ready`` until its ``advance``.
        self.writing = False
        self.writing_ticks = 0
        self.unsynced: Ready | None = None  # The write that a crash may lose.
        self.disk_hangs_until = 0.0
        # Entries are applied in steps. While an entry is half applied, ``begun`` is the iterator
        # that executes its remaining commands.
        self.applying = False
        self.begun: Iterator[Result] | None = None
        self.reading: set[MemberId] = set()
        self.replicates_at = math.inf  # When the replication policy must be called again.
        self.waits_until = 0.0
        # The snapshots that are being saved, sent and received.
        self.saving: Flush | None = None
        self.sending: dict[MemberId, Sending] = {}
        self.receiving = Receiving()
        # The stage that the installation of a received snapshot has reached, or "" if there is
        # none. Meanwhile, this server must not save a snapshot of its own.
        self.installing = ""
        self.last_chunk: SnapshotChunk | None = None
        self.hash_check = HashCheck(name)
        self.next_hash_check = 0.0
        # To simulate a diverged state, the server reports its state hash XOR ``lie``.
        self.lie = 0
        self.cron_ticks = 0
        self.is_leaving = False
        self.lonely_ticks = 0

    # ---- The interface that kvstore/store/state/internal_entries.py needs ----

    def versions(self) -> Sequence[PeerVersion]:
        others = (m.member_id for m in self.core.membership.members if m.member_id != self.name)
        return [
            self.met[name].program.program if name in self.met else FIRST_VERSION for name in others
        ]

    @property
    def membership(self) -> Membership:
        """An empty membership, which is enough because simulated clients need no client ids."""
        return Membership(())

    def unauthenticated_members(self) -> Sequence[str]:
        return ()

    def due_clock_offset_ms(self, agreed_ms: int) -> int | None:
        return self.cluster_clock.due_offset_ms(self.core.membership.voters, agreed_ms)


class SimCluster(World):
    def __init__(self, seed: int, trace: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, trace)
        self.reads_by_lease = self.chance(0.3)
        self.config = _config(self.rng, reads_by_lease=self.reads_by_lease)
        self.window_bytes_max = self.rng.choice((0, 600, 100_000))
        self.save_ticks = self.rng.choice((4, 15, 60, 1e9))
        # The chance that a newly started server is sent a snapshot even if it needs none.
        self.needless = self.rng.choice((0, 0.7, 1))
        self.tail_entries = self.rng.choice((0, 3, 20))
        self.apply_bytes = self.rng.choice((200, 2000))
        self.gather_ticks = self.rng.choice((0, 1, 4))
        self.cron_ticks = self.rng.choice((10, 10, 1000))
        self.chunk_bytes = self.rng.choice((200, 1000, 10_000))
        self.names = "abcde"[: self.rng.choice((1, 2, 3, 3, 3, 3, 5, 5, 5))]

        self.levels = self.rng.choice(LEVELS)
        self.has_witness = seed % 4 == 3
        self.witness_entries = 0
        if self.has_witness:
            self.names = "abc" if self.chance(0.8) else "abcde"
            self.levels = self.rng.choice(LEVELS[:2])
            self.witness_entries = self.rng.choice((5, 30, 1000))
        self.machines = {name: Machine(self, self.levels[0], self.levels[0]) for name in self.names}
        first = self.first_payloads(self.machines["a"], is_restored=False)
        founders = membership(self.names, witness=self.names[-1] * self.has_witness)
        self.disks = {name: _bootstrapped_disk(name, founders, first) for name in self.names}
        self.servers: dict[MemberId, SimServer] = {}
        self.retired: set[MemberId] = set()  # The servers that were removed and have exited.
        self.invariants = Invariants(self, self.names)
        self.storm_steps = self.rng.choice((500, 1000, 2000))
        # The tick lengths of clocks with little drift. Lease reads are only safe with such clocks.
        self.good_lengths = self.rng.choice(((1.0,), (0.8, 1.0, 1.25)))
        if self.reads_by_lease:
            self.good_lengths = (0.9, 1.0, 1.1)
        # How long a pause between fault phases lasts after the clients have their answers.
        self.lull_ticks = self.rng.choice((10, 40, 80))
        # The servers that stay down or cut off during a pause between fault phases.
        self.away: set[MemberId] = set()
        # The chance that all servers are lost after a pause between fault phases.
        self.disasters = self.rng.choice((0, 0, 0.2, 0.5))
        self.backups: list[SimState] = []
        self.last_arrival = 0.0  # When the last message in flight will arrive.
        self.network = Network(self, self._on_link_restored)
        self.members: Members = Members(self)
        self.clients = Clients(self)
        self.service = Service(self)
        self.pipelines = Pipelines(self)
        self.batch_clients = BatchClients(self)
        self.ledger = Ledger(self, StoredRows(), 0)
        self.faults = Faults(self)
        self.audits = HashChecks(self)
        self.clocks = Clocks(self)
        self.health = Health(self)
        self.replication = Replication(self)

    def add_machine(self, name: MemberId) -> None:
        self.machines[name] = Machine(self, self.levels[1], self.levels[1])

    def first_payloads(self, founder: Machine, *, is_restored: bool) -> list[bytes]:
        """Return the commands with which a founding server begins the log."""
        now_ns = founder.clock.wall_ms() * 1_000_000
        payloads: list[bytes] = program_of(founder.level).cron.bootstrap_payloads(
            now_ns, is_restored=is_restored
        )
        return payloads

    def leaders(self) -> list[SimServer]:
        """Return the servers that believe they are the leader. Several may, in different terms."""
        return [s for s in self.servers.values() if s.core.role is Role.LEADER]

    # ---- A server's threads ----

    def start_server(self, name: MemberId) -> None:
        disk = self.disks[name]
        core = disk.start(
            name,
            self.config,
            random.Random(self.rng.random()),
            tail_count=self.rng.choice((0, 3, 1000)),
            window_bytes_max=self.window_bytes_max,
        )
        are_good = self.reads_by_lease or self.fault_rates is CALM
        lengths = self.good_lengths if are_good else (1, 1, 1, 0.8, 1.25, 0.5, 2)
        tick_length = self.rng.choice(lengths)
        lease = Lease(
            self.reads_by_lease, self.config.election_ticks_min, lambda: self.now / tick_length
        )
        self.clocks.fix_if_single_voter(core)
        server = self.servers[name] = SimServer(
            name,
            core,
            disk,
            self.machines[name],
            tick_length,
            lease,
        )
        server.callers = SimRequestTracker(self, server)
        server.is_busy = self.chance(0.1)
        self.invariants.on_start(server)
        held = f"{core.log.first_index}..{core.log.last_index}"
        self.add_trace(
            f"{name} starts in term {core.term}, state at {core.log.commit_index}, log {held}"
        )
        self._check_level(server)
        self.clocks.on_start(server)
        self.later(self.rng.uniform(0, 1), server, self._tick)
        self.later(self.pause(self.save_ticks), server, self._save)
        for peer in list(self.servers.values()):
            if self.chance(self.habits.links_up):
                self._link_up(peer, name)
                self.after_step(peer)
            if self.chance(self.needless) and self.fault_rates is not CALM:
                self.send_needless_state(peer, name)

    def connect(self, server: SimServer, rng: float) -> None:
        """Let a server reconnect to each of the others with the probability ``rng``."""
        for other in self.servers:
            if other != server.name and self.chance(rng):
                self._link_up(server, other)
        self.after_step(server)

    @staticmethod
    def _link_up(server: SimServer, other: MemberId) -> None:
        server.core.leadership.on_connected(other)
        if other == server.core.leader_id:
            server.callers.node.on_new_leader_link()

    def sleeps(self, server: SimServer, action: Callable[..., None], *args: object) -> bool:
        """Return whether the server is suspended. If so, schedule ``action`` for when it resumes."""
        if self.now >= server.asleep_until:
            return False
        self.at_time(server.asleep_until, action, *args)
        return True

    def later(
        self, ticks: float, server: SimServer, action: Callable[..., None], *args: object
    ) -> None:
        """Schedule ``action`` on a server. It is dropped if the server has stopped by then."""
        self.at(ticks, self._act, server, action, *args)

    def _act(self, server: SimServer, action: Callable[..., None], *args: object) -> None:
        if server.up and not self.sleeps(server, self._act, server, action, *args):
            action(server, *args)

    def _tick(self, server: SimServer) -> None:
        # A follower's core does not tick during a write, so a slow disk causes no election.
        if server.core.role is Role.LEADER or not server.core.is_writing:
            server.ticks += 1
            server.core.tick()
        self._watch_disk(server)
        self.clocks.send_clock_report(server)
        # A removed server may restart from a snapshot that no longer lists it. It then learns of
        # its removal only by asking.
        is_led = server.core.leader_id and server.core.membership.get(server.name)
        server.lonely_ticks = 0 if is_led else server.lonely_ticks + 1
        is_lonely = server.lonely_ticks > 2 * self.config.election_ticks_max
        if is_lonely and self.members.retire_if_removed(server):
            return
        server.cron_ticks += 1
        if server.cron_ticks % self.cron_ticks == 0:
            self.service.cron(server)
        self.audits.compare(server)
        server.callers.tick()
        self.replication.tick(server)
        self.after_step(server)
        self.later(server.tick_length, server, self._tick)

    def _watch_disk(self, server: SimServer) -> None:
        """Run the failure detector, and make a leader resign if its disk hangs."""
        core = server.core
        server.writing_ticks = server.writing_ticks + 1 if core.is_writing else 0
        hangs = server.writing_ticks > self.config.election_ticks_min
        core.may_campaign = not (hangs or server.halt_reason or server.hash_check.halt_reason)
        self.health.monitor(server, disk_hangs=hangs)
        if hangs and core.role is Role.LEADER:
            self.counts["way given for a disk"] += not core.leadership.steps_down_after_transfer
            core.resign()

    def after_step(self, server: SimServer) -> None:
        """Act on the changes in a server's Raft core after a call, as the real driver does."""
        core = server.core
        if (server.role, server.term) != (core.role, core.term):
            self._follow_role(server)
        if core.leader_id is not None and core.term != server.led_term:
            server.led_term = core.term
            server.lease.on_new_leader()
        server.lease.update(core.leadership)
        follows = core.role, core.term, core.leader_id
        if follows != server.follows:
            led = server.follows[0] is Role.LEADER
            stays = core.role is Role.LEADER and core.term == server.follows[1]
            server.follows = follows
            server.callers.node.on_leader_change(has_stepped_down=led and not stays)
        server.callers.move()
        self.invariants.observe(server)
        if core.is_removed and not server.is_leaving:
            server.is_leaving = True
            self.at(self.rng.uniform(0, LEAVING_TICKS), self.retire, server)
        for notice in core.take_log_events():
            assert "has lost" not in notice, notice  # No simulated disk loses synced data.
            self.add_trace(f"{server.name} says: {notice}")
            self.counts["learners dropped"] += "dropped" in notice
            self.health.count(notice)
        self.health.send_immediate(server)
        if not self.chance(self.fault_rates.late):
            self._write(server)
        self.replication.send_due(server)
        if not self.chance(self.fault_rates.late):
            self._apply(server)
        for index, tokens in server.readers.take():
            for token in tokens:
                assert isinstance(token, int)
                self.add_trace(f"{server.name} allows read {token} at {index}")
                self.service.on_read_given(server, token, index)
        server.callers.answer()

    def _follow_role(self, server: SimServer) -> None:
        core = server.core
        self.add_trace(f"{server.name} is {core.role.value} of term {core.term}")
        if server.role is Role.LEADER:
            self.counts["steps down"] += server.term == core.term
            self.service.leadership_lost(server)
        elif core.role is Role.LEADER and core.is_witness:
            committed, others = self.invariants.committed, self.servers.keys() - {server.name}
            is_needed = all(self.servers[o].log[: len(committed)] != committed for o in others)
            self.counts["a witness leads"] += 1
            self.counts["a witness leads, and alone has all that is committed"] += is_needed
        elif core.role is Role.LEADER:
            self.invariants.require(
                server.store.cluster_level.level <= server.program.level,
                f"{server.name} leads members that have agreed on more than it knows",
            )

    def retire(self, server: SimServer) -> None:
        """Stop a server that has learned of its removal."""
        if not server.up:
            return
        self.add_trace(f"{server.name} has heard that it was removed, and ends")
        self.counts["removals heard"] += 1
        self.retired.add(server.name)
        server.up = False
        del self.servers[server.name]
        self.pipelines.on_end(server)

    def sync_ticks(self) -> float:
        ticks = self.rng.uniform(0.01, self.fault_rates.sync_ticks)
        return ticks * 10 if self.chance(self.fault_rates.stall) else ticks

    def _fails_to_sync(self, server: SimServer) -> bool:
        """Decide at random whether this sync fails. If so, crash the server and return True."""
        if not self.chance(self.fault_rates.sync_error):
            return False
        self.add_trace(f"the disk of {server.name} fails")
        self.counts["disk errors"] += 1
        self.crash_for_a_while(server)
        return True

    def _write(self, server: SimServer) -> None:
        ready = None if server.writing else server.core.ready()
        if ready is not None:
            server.writing, server.unsynced = True, ready
            if ready.log_base is None:
                hangs = max(0, server.disk_hangs_until - self.now)
                self.later(hangs + self.sync_ticks(), server, self._synced, ready)
            else:
                self._next_step(server, self._synced, ready)

    def _synced(self, server: SimServer, ready: Ready) -> None:
        if self._fails_to_sync(server):
            return
        server.disk.write(ready.hard_state, ready.entries, ready.log_base)
        server.unsynced = None
        for message in ready.messages:
            self.send(server, message)
        if self.chance(self.fault_rates.late):
            self.later(1, server, self._advance, ready)
        else:
            self._advance(server, ready)

    def _advance(self, server: SimServer, ready: Ready) -> None:
        server.writing, server.writing_ticks = False, 0
        server.core.advance(ready)
        self.after_step(server)

    def _apply(self, server: SimServer) -> None:
        if server.core.is_witness:
            self._skip(server)
            return
        if server.halt_reason or (server.begun and server.applying):
            return
        first = server.applied_index + 1
        entries = server.core.entries_to_apply(first, self.apply_bytes)
        if entries is None:
            last = min(server.core.log.commit_index, server.core.log.stable_index)
            entries = tuple(server.disk.read(first, last, self.apply_bytes))
            self.counts["applied from disk"] += 1
        for entry in entries:
            if not server.begun:
                self.invariants.before_apply(server, entry)
            try:
                apply = partial(self._apply_entry, server, entry)
                if not (applied := server.store.parts.apply([entry], apply, with_timestamp)):
                    break
            except NewerProgramNeededError as error:
                self.invariants.require(not server.results, f"half of {entry.index} was applied")
                server.begun = None
                self._halt(server, str(error))
                break
            results = server.results
            self.invariants.after_apply(server, entry)
            # Update the clock before any client is answered, as ``raft/apply/applier.py`` does.
            self._follow_time(server)
            self.service.on_applied(server, entry, results)
            server.callers.on_applied(entry, *applied)
        server.core.applied_to(server.applied_index)
        self._follow_time(server)
        if entries and not server.applying and server.applied_index < server.core.log.commit_index:
            server.applying = True
            ticks = self.rng.uniform(0, LONG_ENTRY_TICKS) if server.begun else APPLY_TICKS
            self.later(ticks, server, self._apply_on)

    def _skip(self, server: SimServer) -> None:
        for entry in server.log[server.applied_index : server.core.log.commit_index]:
            self.invariants.before_apply(server, entry)
            server.applied.append(entry)
        server.core.applied_to(server.applied_index)

    def _apply_entry(self, server: SimServer, logged: Entry, seen: Sequence[Entry]) -> list[object]:
        """Apply one entry, like ``StateMachine.apply``.

        If ``logged`` ends a chunked write, ``seen`` holds the reassembled command instead.
        """
        (entry,) = seen
        if entry is not logged:
            self.ledger.on_joined(logged, entry)
        if entry.kind is not EntryKind.COMMAND:
            server.store.skip(entry.index)
        elif not self._do_commands(server, entry):
            return []
        return [(entry.index, server.results)]

    def _do_commands(self, server: SimServer, entry: Entry) -> bool:
        """Execute an entry's remaining commands. Return False if interrupted before its end."""
        if server.begun is None:
            server.begun = server.store.apply_steps(entry.index, entry.data)
        writes = decode_payload(entry.data)[1]
        for envelope, argv in writes[len(server.results) :]:
            if server.results and self.chance(self.fault_rates.long_entry):
                self.counts["entries left half applied"] += 1
                return False
            self.invariants.before_command(server, argv)
            self.batch_clients.before_command(server)
            result = next(server.begun)
            self.invariants.after_command(server, argv, result)
            self.ledger.on_command(server, entry, argv, result[0])
            self.batch_clients.on_command(server, (envelope, argv), result[0])
            server.results.append(result)
        assert next(server.begun, None) is None, "an entry has more results than commands"
        server.begun = None
        return True

    def _follow_time(self, server: SimServer) -> None:
        """Update the cluster clock from the applied entries.

        A leader's clock becomes authoritative once it has applied an entry of its own term.
        """
        core, clock = server.core, server.cluster_clock
        clock.advance_to(server.store.last_stamp_ms)
        clock.agreed_offset_ms = server.store.cluster_level.clock_offset_ms
        if core.role is Role.LEADER and core.log.term_at(server.applied_index) == core.term:
            clock.become_authoritative(core.membership.voters)
            self.clocks.check_leader_time(server)

    def _check_level(self, server: SimServer) -> None:
        """Halt the server if the snapshot that it has just loaded needs a newer version."""
        try:
            server.store.check_version_supported()
        except NewerProgramNeededError as error:
            self._halt(server, str(error))

    def _halt(self, server: SimServer, why: str) -> None:
        """Stop applying entries, because an entry or the snapshot needs a newer version.

        The server still stores and acknowledges entries, but never leads again.
        """
        self.add_trace(f"{server.name} halts: {why}")
        self.counts["halts"] += 1
        machine = self.machines[server.name]
        # The cluster does not wait for a removed server before it raises its feature level.
        self.invariants.require(
            machine.level < machine.level_max or server.name in self.invariants.removed,
            f"{server.name} was never downgraded, but does not understand this: {why}",
        )
        server.halt_reason = why
        server.core.step_down_permanently()
        server.callers.node.fail_all(why)

    def _apply_on(self, server: SimServer) -> None:
        server.applying = False
        self._apply(server)

    # ---- Snapshots ----

    def _next_step(self, server: SimServer, step: Callable[..., None], *args: object) -> None:
        """Schedule the next step of saving or installing a snapshot, and perhaps a crash."""
        ticks = self.sync_ticks()
        if self.chance(self.fault_rates.slow_step):
            ticks += self.rng.uniform(1, self.fault_rates.slow_ticks)
        self.later(ticks, server, step, *args)
        if self.chance(self.fault_rates.step_crash):
            self.at(self.rng.uniform(0, ticks), self.crash_for_a_while, server)

    def _save(self, server: SimServer) -> None:
        """Begin to save a snapshot, as the thread ``state-flusher`` does. Log compaction follows."""
        if server.begun:  # no state is saved halfway through an entry
            self.counts["saves that wait for an entry"] += 1
            self.later(APPLY_TICKS, server, self._save)
            return
        self.later(self.pause(self.save_ticks), server, self._save)
        index = server.applied_index
        is_due = index > server.disk.state.snapshot.index and not server.hash_check.halt_reason
        if is_due and not (server.saving or server.installing):
            membership_index, members = server.core.membership_at(index)
            snapshot = Snapshot(index, server.core.log.term_at(index), members, membership_index)
            state = SimState(snapshot, tuple(server.applied))
            if server.core.is_witness:
                self._next_step(server, self._saved_position, state)
                return
            # Read some rows now and the rest later, so that entries are applied during the save.
            flush = server.store.begin_flush()
            slices = flush.slices(nullcontext(), rows_max=2)
            taken = list(islice(slices, self.rng.randint(0, 3)))
            server.saving = flush
            self._next_step(server, self._saved, state, flush, chain(taken, slices))

    def _saved(
        self, server: SimServer, state: SimState, flush: Flush, slices: Iterable[RowSlice]
    ) -> None:
        if server.saving is not flush or self._fails_to_sync(server):
            return
        if self.chance(self.fault_rates.sync_error * 10):
            self._end_saving(server, saved=False)
            return
        rows = rows_of(server.disk.state).with_slices(flush, slices)
        self._end_saving(server, saved=True)
        state = state._replace(content=rows)
        self.invariants.on_save(server, state)
        server.disk.save(state)
        self.counts["states saved"] += 1
        self._drop_log(server, self.tail_entries)

    def _saved_position(self, server: SimServer, state: SimState) -> None:
        if state.snapshot.index > server.disk.state.snapshot.index:
            self.invariants.on_save(server, state)
            server.disk.save(state)
            self._drop_log(server, self.witness_entries)

    def _drop_log(self, server: SimServer, tail_entries: int) -> None:
        # Keep the entries that follow any snapshot being sent. The stable log may end before the
        # saved snapshot, if the other servers committed faster than this disk wrote. A log segment
        # has 3 entries.
        needed = [sending.index for sending in server.sending.values()]
        saved_index = server.disk.state.snapshot.index
        covered = min(saved_index, server.core.log.stable_index)
        first = min([covered - tail_entries, *needed]) // 3 * 3 + 1
        if first > server.disk.base[0] + 1 and server.core.may_compact_log:
            self.add_trace(f"{server.name} drops its log before {first}, state at {saved_index}")
            server.disk.drop_before(first)
            self._next_step(server, self._compacted, first)

    def _end_saving(self, server: SimServer, *, saved: bool) -> None:
        if server.saving is not None:
            server.saving = None
            server.store.end_flush(saved=saved)
            self.counts["flushes given up"] += not saved

    def _compacted(self, server: SimServer, first: int) -> None:
        self.counts["logs compacted"] += 1
        server.core.compacted_to(first)
        self.after_step(server)

    def send_needless_state(self, server: SimServer, peer: MemberId) -> None:
        """Send a snapshot to a follower that needs none, which it must tolerate at any time."""
        idle = peer in server.core.leadership.progress and peer not in server.sending
        if idle and not server.core.is_witness and server.disk.state.snapshot.index > 0:
            self._act(server, self.open_state, peer, server.core.term)

    def open_state(self, server: SimServer, peer: MemberId, term: int) -> None:
        """Begin to send the saved snapshot, if the server is still the leader of ``term``."""
        if not self._still_leads(server, term):
            return
        snapshot_id = self.rng.randrange(1, 1 << 64)
        state = server.disk.state
        if peer == server.core.membership.witness_id:
            state = state._replace(content=None)
            self.counts["positions sent to a witness"] += 1
        server.sending[peer] = Sending(snapshot_id, term, state, self.chunk_bytes)
        self.counts["snapshots sent"] += 1
        self.invariants.on_open(snapshot_id, server.disk.state)
        self._send_chunk(server, peer, server.sending[peer], CHUNK_RETRIES_MAX)

    def _send_chunk(
        self, server: SimServer, peer: MemberId, sending: Sending, retries: int
    ) -> None:
        if not self._still_leads(server, sending.term):
            server.sending.pop(peer, None)
            return
        self.counts["chunks"] += 1
        self.send(server, sending.chunk(server.name, peer))
        args = (peer, sending, sending.offset, retries)
        self.later(CHUNK_RETRY_TICKS, server, self._repeat_chunk, *args)

    def _repeat_chunk(
        self, server: SimServer, peer: MemberId, sending: Sending, seen: int, retries: int
    ) -> None:
        """Resend the chunk at the offset ``seen``, unless the transfer has advanced since."""
        if server.sending.get(peer) is sending and sending.offset == seen:
            if retries > 0:
                self._send_chunk(server, peer, sending, retries - 1)
            else:
                self._end_sending(server, peer, None)

    def _still_leads(self, server: SimServer, term: int) -> bool:
        return server.core.role is Role.LEADER and server.core.term == term

    def _end_sending(self, server: SimServer, peer: MemberId, index: int | None) -> None:
        del server.sending[peer]
        self.counts["snapshots given up"] += index is None
        server.core.leadership.snapshot_ended(peer, index)
        self.after_step(server)

    def _on_snapshot_reply(self, server: SimServer, reply: SnapshotReply) -> None:
        peer, sending = reply.sender, server.sending.get(reply.sender)
        if sending is None or sending.snapshot_id != reply.snapshot_id:
            return
        if not self._still_leads(server, reply.term):
            return
        if reply.outcome is SnapshotOutcome.INSTALLED:
            self._end_sending(server, peer, sending.index)
        elif reply.outcome is SnapshotOutcome.REFUSED:
            self._end_sending(server, peer, None)
        elif reply.received_bytes > sending.offset:
            sending.offset = reply.received_bytes
            self._send_chunk(server, peer, sending, CHUNK_RETRIES_MAX)

    def _on_chunk(self, server: SimServer, chunk: SnapshotChunk) -> None:
        if chunk.term != server.core.term:
            server.core.reply_to_snapshot_chunk(chunk, 0, SnapshotOutcome.REFUSED)
            return
        if server.installing:
            # During an installation, chunks of any other transfer get no reply.
            assert server.last_chunk is not None
            if server.last_chunk.snapshot_id == chunk.snapshot_id:
                received_bytes = server.last_chunk.offset + len(server.last_chunk.data)
                server.core.reply_to_snapshot_chunk(chunk, received_bytes, SnapshotOutcome.MORE)
            return
        result = server.receiving.take(chunk, self.invariants.entries_of(chunk.snapshot_id))
        if not isinstance(result, SimState):
            server.core.reply_to_snapshot_chunk(chunk, *result)
        elif result.snapshot.index <= server.core.log.commit_index:
            server.core.reply_to_snapshot_chunk(chunk, 0, SnapshotOutcome.INSTALLED)
        else:
            self._end_saving(server, saved=False)
            if server.core.is_witness:
                result = result._replace(content=None)
            server.installing = "a state received"
            server.last_chunk = chunk
            self._next_step(server, self._install, result)

    def _install(self, server: SimServer, state: SimState) -> None:
        """Replace the snapshot on disk with the completely received one."""
        self.invariants.on_save(server, state)
        server.disk.save(state)
        server.installing = "a state in place"
        self._next_step(server, self._restore, state)

    def _restore(self, server: SimServer, state: SimState) -> None:
        """Load a received snapshot that is already on disk."""
        if server.begun:
            self.later(APPLY_TICKS, server, self._restore, state)
            return
        self.add_trace(f"{server.name} restores the state at {state.snapshot.index}")
        assert server.last_chunk is not None
        server.installing = ""
        server.core.restore(state.snapshot)
        self.invariants.on_restore(server, state)
        self._check_level(server)
        server.callers.node.on_snapshot_restored(server.applied_index)
        self.service.on_restored(server)
        server.core.reply_to_snapshot_chunk(server.last_chunk, 0, SnapshotOutcome.INSTALLED)
        self.after_step(server)

    # ---- The network ----

    def send(self, server: SimServer, message: Message) -> None:
        """Send a message, which may be lost, delayed or duplicated."""
        self.invariants.on_send(server, message)
        if self.is_lost(message.sender, message.to):
            return
        peer, greeting = self.servers.get(message.to), None
        if peer is not None and peer.met.get(server.name) is not server:
            # The first message on a new connection carries a clock report.
            greeting = server.cluster_clock.report(peer.name, server.core.term)
        copies = 1
        if self.chance(self.fault_rates.duplicate):
            copies = 2
            self.counts["duplicated"] += 1
        for _ in range(copies):
            self.at(self.flight_ticks(message), self._deliver, message, server, greeting, self.now)

    def flight_ticks(self, message: Message) -> float:
        ticks = self.delay() + self.network.added_ticks(message.sender, message.to)
        self.last_arrival = max(self.last_arrival, self.now + ticks)
        return ticks

    def is_lost(self, sender: MemberId, to: MemberId) -> bool:
        if self.network.is_cut(sender, to) or self.chance(self.fault_rates.drop):
            self.counts["lost"] += 1
            return True
        return False

    def send_reports(self, server: SimServer, reports: Iterable[HashReport]) -> None:
        for report in reports:
            self.send(server, report)

    def _deliver(
        self, message: Message, sender: SimServer, greeting: ClockReport | None, sent_at: float
    ) -> None:
        server = self.servers.get(message.to)
        if server is None or self.sleeps(server, self._deliver, message, sender, greeting, sent_at):
            return
        if greeting is not None and sender.up:
            server.met[sender.name] = sender
            self.clocks.on_report(server, greeting, sent_at)
        if self.tracing:
            self.add_trace(describe(message))
        if isinstance(message, HashReport):
            self.audits.on_report(server, message)
            self.after_step(server)
            return
        if isinstance(message, ReadIndexRequest):
            self.service.on_read_index_request(server, message)
            self.after_step(server)
            return
        if isinstance(message, ReadIndexReply | Proposal | ProposalReply | CommitSubscription):
            server.callers.on_message(message)
            self.after_step(server)
            return
        self.invariants.before_step(server, message)
        rank = server.core._timer._rank
        server.core.step(message)
        self.counts["early campaigns"] += server.core._timer._rank < rank
        if isinstance(message, SnapshotChunk):
            self._on_chunk(server, message)
        elif isinstance(message, SnapshotReply):
            self._on_snapshot_reply(server, message)
        self.after_step(server)

    def _on_link_restored(self, name: MemberId) -> None:
        if name in self.servers:
            self.connect(self.servers[name], self.habits.links_up)

    def heal(self) -> None:
        """Restore all links, and let servers reconnect to some of their peers."""
        self.network.heal()
        for server in list(self.servers.values()):
            self.connect(server, self.habits.links_up)

    # ---- Crashes ----

    def crash_for_a_while(self, server: SimServer) -> None:
        if server.up and self.fault_rates is not CALM:
            self.crash(server)
            self.at(self.rng.uniform(0.1, 40), self.restart, server.name)

    def restart(self, name: MemberId) -> None:
        """Start a server that is down, unless it is gone for good or must stay down for now."""
        gone = self.retired | self.members.lost | self.away
        if name not in self.servers and name not in gone:
            self.start_server(name)

    def crash(self, server: SimServer) -> None:
        """Kill a server. It loses its memory, and perhaps the data that its disk has not synced."""
        self.counts["crashes"] += 1
        server.up = False
        del self.servers[server.name]
        self.service.leadership_lost(server)
        self.pipelines.on_end(server)
        if server.installing:
            self.counts[f"crash with {server.installing}"] += 1
        self.counts["crash halfway through an entry"] += bool(server.results)
        fate = "nothing" if server.unsynced is None else self._lose_power(server, server.unsynced)
        self.add_trace(f"{server.name} crashes; of what was not synced: {fate}")
        for other in self.servers.values():
            if not self.network.is_cut(server.name, other.name):
                other.met.pop(server.name, None)
            if self.chance(self.fault_rates.evidence):
                self.at(self.rng.uniform(0.1, 5), self.notify_of_death, other, server.name)

    def _lose_power(self, server: SimServer, ready: Ready) -> str:
        """Decide at random what the disk keeps of an unsynced write, and return a description."""
        disk = server.disk
        hard_state, entries = ready.hard_state, ready.entries
        if ready.log_base is not None:
            self.counts["crash with a log to empty"] += 1
            # The write has three steps: save the hard state, reset the log, append the entries.
            done = self.rng.randrange(3)
            if done > 0:
                disk.append(hard_state, ())
            if done > 1:
                disk.reset(*ready.log_base)
            hard_state = hard_state if done == 0 else None
            entries = entries if done > 1 else ()
        if hard_state is None and not entries:
            return "nothing"
        fate = self.rng.choice(("lost", "kept in part", "kept", "torn"))
        if fate == "torn":
            # The log's real reader must never mistake a torn record for corruption.
            if not is_torn((hard_state, entries), self.rng):
                fate = "torn, but whole"
                disk.append(hard_state, entries)
        elif fate != "lost":
            kept = len(entries) if fate == "kept" else self.rng.randint(0, len(entries))
            disk.append(hard_state, entries[:kept])
        self.counts[f"write {fate}"] += 1
        return fate

    def notify_of_death(self, server: SimServer, dead: MemberId) -> None:
        """Tell a server, rightly or wrongly, that the process of ``dead`` has exited."""
        if server.up and not self.sleeps(server, self.notify_of_death, server, dead):
            self.counts["evidence"] += server.core.leader_id == dead
            server.has_evidence = True
            server.core.on_leader_died(dead)
            self.after_step(server)
