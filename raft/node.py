"""One server of a cluster, as its program sees it.

    node = RaftNode(config, identity, disk, machine, listener, ...)
    node.start()
    done = node.propose([b"command"])      # it is applied; done.results has what it came to

These are public: ``peers``, ``loop``, ``disk``, ``cluster_clock``, and in ``driver`` all others. Any
thread may read their fields. To change one, hold ``driver.changing``.

Its threads are ``raft-loop``, which hears everybody and does all that is quick (``raft/transport/event_loop.py``), and
one for each kind of work that may take long. ``raft/driver/driver.py`` explains how they work together.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from raft.apply.applier import APPLY_BYTES_MAX
from raft.core.config import TICK_S, NodeConfig
from raft.core.entries import DATA_BYTES_MAX, Entry
from raft.core.errors import BusyError, NoLeaderError, TooLargeError
from raft.core.membership import Identity, Member, MemberId, Membership
from raft.core.ready import Role
from raft.core.state_machine import StateMachine
from raft.driver.cron import Upkeep
from raft.driver.driver import Driver
from raft.driver.inbox import Inbox
from raft.driver.leader_eligibility import Fitness
from raft.driver.peers import Peers
from raft.driver.timer import Ticker
from raft.requests.pending import Pending, wait_for
from raft.status import NodeStatus, status_of
from raft.storage.wal import ReplicationLog
from raft.transport.links import PeerLink, PeerLinks
from raft.transport.listener import PeerListener
from raft.util.fatal import Guard

STOP_TIMEOUT_S: Final = 30.0  # the state is saved once more, which takes longest

# Members that ``RaftNode`` had up to version 0.5.0, for programs that use them, and where they are now.
_MOVED: Final[Mapping[str, Callable[[RaftNode], object]]] = {
    "taken_bytes": attrgetter("driver.callers.taken_bytes"),
    "is_removed": attrgetter("driver.core.is_removed"),
    "disk_writes": attrgetter("driver.writer.writes"),
    "phases": attrgetter("driver.applier.milestones.phases"),
    "leader_changes": attrgetter("driver.leader_changes"),
    "agreed_level": attrgetter("driver.machine.level"),
    "room_trouble": lambda node: lambda: node.driver.callers.room_trouble,
    "log_bytes": attrgetter("disk.size_bytes"),
    "bytes_free": attrgetter("disk.bytes_free"),
    "unproved_members": attrgetter("peers.unproved"),
    "other_programs": attrgetter("peers.programs"),
    "is_alive": attrgetter("peers.is_alive"),
    "runs": attrgetter("peers.runs"),
    "who_listens": attrgetter("peers.who_listens"),
    "meet": attrgetter("peers.meet"),
    "tell_others": attrgetter("peers.tell_others"),
}


class RaftNode:
    """One server of the cluster. ``start`` it, then call it from any thread."""

    def __init__(
        self,
        config: NodeConfig,
        identity: Identity,
        disk: ReplicationLog,
        machine: StateMachine,
        listener: PeerListener,
        *,
        address: tuple[str, int],
        boot_id: str,
        on_step_down: Callable[[], None],
        on_fatal: Callable[[BaseException], None],
        upkeep: Callable[[], Iterable[Sequence[bytes]]] = tuple,
        on_notice: Callable[[bytes], None] = lambda data: None,
    ) -> None:
        """``disk`` and ``machine`` have what this node knows. Close them after ``stop``.

        If the ``disk`` is a witness's, the ``machine`` has to be a ``WitnessMachine``.

        ``address`` is where peers reach this node's listener. ``boot_id`` is a new random id of
        this process.

        ``on_step_down`` is called when this node has lost the leadership. ``on_fatal`` is called
        with the error that a thread died of. The node can't go on, and its peers count on it: so call
        ``abort`` there, or end the process. ``upkeep`` is called ten times a second while this node
        leads, and returns commands to propose, lot by lot: the next one is taken when the one before
        it has been applied. ``on_notice`` gets what another node has said by its ``peers``.
        """
        self.config = config
        self.identity = identity
        self.disk = disk
        self._address = address
        self.boot_id = boot_id
        self.loop = listener.loop  # the thread that hears the peers; it can hear others too
        # The core may be damaged if an assertion fails. Without this, only the client's thread that
        # met it would end.
        self._own_bugs = Guard(on_fatal, AssertionError)
        self._listener = listener
        self.driver: Driver = Driver(
            *(config, identity, disk, machine, PeerLinks(self._make_link), listener.loop),
            boot_id=boot_id,
            on_step_down=on_step_down,
            on_fatal=on_fatal,
        )
        driver = self.driver
        self._lock = driver.lock  # guards the core
        self._core = driver.core
        self.cluster_clock = driver.cluster_clock
        self.peers = Peers(driver, boot_id, listener.trust)
        self._inbox = Inbox(driver, on_notice)
        self._upkeep = Upkeep(driver, upkeep)
        self._threads = [
            threading.Thread(target=Guard(on_fatal)(run), name=name, daemon=True)
            for name, run in (
                ("raft-timer", Ticker(driver, Fitness(driver)).run),
                ("raft-log-writer", driver.writer.run),
                ("raft-applier", partial(driver.applier.run, self._upkeep)),
                ("state-flusher", driver.keeper.run),
                ("state-mover", driver.keeper.run_moves),
            )
        ]

    def _make_link(self, member: Member) -> PeerLink:
        driver = self.driver
        return PeerLink(
            self.identity,
            member,
            driver.loop,
            address=self._address,
            boot_id=self.boot_id,
            lease_reads=self.config.lease_reads,
            on_up=self._inbox.on_link_up,
            on_peer_dead=self._inbox.on_peer_dead,
            on_fatal=driver.on_fatal,
            program=self.config.program,
            trust=self._listener.trust,
        )

    if not TYPE_CHECKING:  # so that a misspelt name is still found out

        def __getattr__(self, name: str) -> object:
            if name not in _MOVED:
                raise AttributeError(f"'RaftNode' object has no attribute {name!r}")
            return _MOVED[name](self)

    # ---- Start and stop ------------------------------------------------------------------------

    def start(self) -> None:
        """Start the threads, and talk to the peers."""
        driver = self.driver
        with driver.changing:
            driver.applier.restored_locked(driver.applied_index)
        driver.loop.on_turn = driver.turn
        for thread in self._threads:
            thread.start()
        self._listener.start(self._inbox)

    def abort(self) -> None:
        """After a fault: answer nobody from now on, and save nothing. Waits for nothing; ``stop`` follows."""
        with self._lock:
            self.driver.applier.abort_locked()
            self.loop.on_turn = self.driver.last_turn
        for link in self._end_work("the node has failed"):
            link.end()

    def _end_work(self, why: str) -> list[PeerLink]:
        driver = self.driver
        with self._lock:
            driver.stopping = True
            driver.callers.close(why)
            driver.writer.stop_locked()
            driver.applier.stop_locked()
            driver.leader_changed.notify_all()
            return list(driver.links.values())

    def stop(self) -> None:
        """Save the state and end all threads. Writes that still wait end in OutcomeUnknownError."""
        links = self._end_work("the node is stopping")
        self._listener.close()  # and with it the loop, after one more turn
        for link in links:
            link.close()
        self.driver.keeper.stop()
        for thread in self._threads:
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(timeout=STOP_TIMEOUT_S)

    # ---- Hooks for a program that serves many clients ------------------------------------------

    def call_each_turn(self, call: Callable[[], float | None]) -> None:
        """From now on the loop calls this in each turn: the moment to propose what has gathered.

        It returns after how many seconds it has to be called again at the latest, or None.
        """
        self.driver.on_propose = call

    def call_soon(self, call: Callable[[], object]) -> None:
        """Let the loop make this call: before it answers the writes that are being applied, if any are."""
        self.driver.calls.append(call)
        self.driver.loop.wake()

    def hold_back_when(self, is_so: Callable[[], bool]) -> None:
        """While this is true, no writes of other nodes are taken. Wake the loop when it ends."""
        self.driver.callers.holds_back = is_so

    # ---- Writes --------------------------------------------------------------------------------

    def propose(
        self,
        commands: Sequence[bytes],
        *,
        blind: bool = False,
        may_follow: bool = False,
        needs_stamp: bool = False,
        basis: int | None = None,
    ) -> Pending:
        """``propose_later``, and wait until the commands are applied. Raises its errors."""
        propose = partial(
            self.propose_later,
            commands,
            blind=blind,
            may_follow=may_follow,
            needs_stamp=needs_stamp,
            basis=basis,
        )
        return wait_for(propose)

    def propose_later(
        self,
        commands: Sequence[bytes],
        on_done: Callable[[Pending], None],
        *,
        blind: bool = False,
        may_follow: bool = False,
        needs_stamp: bool = False,
        basis: int | None = None,
        keeps_place: bool = False,
    ) -> None:
        """Replicate commands without waiting; ``on_done`` is called when that has ended.

        It is called once, on any thread, perhaps before this method returns. It must be quick,
        because that thread may have peers to listen to. ``Pending`` explains what it gets.

        Long commands travel in parts, and later writes pass them meanwhile (``raft/requests/chunked_writes.py``).
        With ``keeps_place`` those wait instead.

        ``blind`` says that the results are known beforehand. With ``NodeConfig.async_replication``
        such commands are done as soon as this node's own disk has them, unless an earlier one may refuse
        them (``StateMachine.may_refuse_others``).

        With ``may_follow`` it does not matter who leads: this node hands the commands to the leader. If
        there is none, or it loses the leadership, ``on_done`` gets AskAgainError as soon as another one
        takes writes, and if the commands are certainly not done.

        ``needs_stamp`` says that the commands lack the time: whoever appends them has the state machine
        add it (``StateMachine.stamped``).

        ``basis`` is the index up to which the caller knew the state: see ``outdate``. None: it does not
        matter.

        Raises NotLeaderError, NoLeaderError, BusyError, NoSpaceError, OutdatedError or TooLargeError.
        Then nothing was proposed. ``on_done`` may get the same, or OutcomeUnknownError.
        """
        _check_sizes(commands)
        size_bytes = sum(map(len, commands))
        if may_follow and size_bytes > DATA_BYTES_MAX:
            raise TooLargeError("no message could hold all of these: propose them one by one")
        driver = self.driver
        deadline_s = driver.callers.deadline_s(size_bytes)
        pending = Pending(
            *(self._core.term, deadline_s, on_done, commands),
            may_follow=may_follow,
            needs_stamp=needs_stamp,
            basis=sys.maxsize if basis is None else basis,
        )
        pending.keeps_place = keeps_place
        pending.blind = blind and self.config.async_replication
        with self._own_bugs, driver.changing:
            driver.callers.write(pending)

    def outdate(self, index: int) -> None:
        """From now on, no commands are proposed whose callers knew less of the state than this index.

        They end with OutdatedError, and their callers look at the state again. This is for what
        callers check beforehand, such as who may write.
        """
        with self.driver.changing:
            callers = self.driver.callers
            callers.least_basis = max(callers.least_basis, index)

    def wait_until_applied(self) -> int:
        """Return when the state machine has all that was proposed before this call; the term.

        Unlike ``read_barrier`` this asks nobody, so another node may lead by now. Raises
        NotLeaderError or NoLeaderError.
        """
        driver, core = self.driver, self._core

        def begin(on_done: Callable[[Pending], None]) -> None:
            with self._lock:
                driver.callers.check_leading()
                reader = Pending(core.term, driver.callers.deadline_s(), on_done)
                reader.last = core.log.last_index
                driver.callers.reads.add(reader)
                driver.callers.answer_reads()

        return wait_for(begin).term

    # ---- Reads ---------------------------------------------------------------------------------

    def read_barrier(self, *, may_follow: bool = False, needs_stamp: bool = False) -> Pending:
        """Return when the state machine has every write that was done before this call.

        Then a read of it is linearizable. Raises what ``read_later`` raises.
        """
        return wait_for(partial(self.read_later, may_follow=may_follow, needs_stamp=needs_stamp))

    def read_later(
        self,
        on_done: Callable[[Pending], None],
        *,
        may_follow: bool = False,
        needs_stamp: bool = False,
    ) -> None:
        """``read_barrier`` without waiting: ``on_done`` is called as by ``propose_later``.

        With ``may_follow`` a follower reads too, after it has asked the leader. Then
        ``Pending.cluster_ms`` decides what has expired, and the caller looks at ``is_outdated``
        when it has the state machine to itself. ``needs_stamp`` is for a read that has found
        something expired: see ``raft/requests/follower_reads.py``.

        Raises NotLeaderError or NoLeaderError. These are also the only errors that ``on_done`` can
        get. With ``needs_stamp`` the first can be BusyError or NoSpaceError too.
        """
        driver = self.driver
        deadline_s = driver.callers.deadline_s()
        reader = Pending(
            *(self._core.term, deadline_s, on_done), may_follow=may_follow, needs_stamp=needs_stamp
        )
        with self._own_bugs, driver.changing:
            if may_follow:
                driver.callers.read_anywhere(reader)
            else:
                driver.callers.read(reader)

    def is_outdated(self, reader: Pending) -> bool:
        """Whether the term has changed since this read began: then it has to begin anew."""
        return reader.term != self._core.term

    def check_leading(self) -> None:
        """Raise NotLeaderError or NoLeaderError unless this node leads, as far as it knows."""
        with self._lock:
            self.driver.callers.check_leading()

    # ---- Who leads -----------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows: only ``read_barrier`` is sure."""
        return self._core.leads

    @property
    def term(self) -> int:
        """The present term, as far as this node knows."""
        return self._core.term

    @property
    def has_caught_up(self) -> bool:
        """Whether it has heard of a leader, and applied what that one had committed by then."""
        core = self._core
        committed = core.leaders_commit_index
        if core.role is Role.LEADER:
            committed = core.log.commit_index if core.committed_in_own_term else 0
        return 0 < committed <= self.driver.applied_index

    @property
    def has_leader(self) -> bool:
        """Whether this node knows who leads."""
        return self._core.serving_id is not None

    def wait_for_leader(self, timeout_s: float) -> Member | None:
        """The leader, as soon as one serves. None if there is none within ``timeout_s``."""
        driver = self.driver
        deadline_s = time.monotonic() + timeout_s
        with self._lock:
            while not driver.stopping:
                leader = self._core.leader
                if leader is not None and not (self.is_leader and driver.lease.must_wait()):
                    return leader
                left_s = deadline_s - time.monotonic()
                if left_s <= 0:
                    break
                driver.leader_changed.wait(left_s)
        return None

    def transfer_leadership(self, target: MemberId | None = None) -> Member:
        """Let another voter lead, or (None) the one whose log is furthest; returns who leads then.

        Raises NotLeaderError or NoLeaderError, or BusyError if nobody has taken over in time.
        """
        driver = self.driver
        with self._own_bugs, driver.changing:
            if not self._core.leads:
                raise self._core.not_leader()
            others = set(self._core.membership.full.voters) - {self.identity.member_id}
            if others <= driver.links.dead:
                raise BusyError("no other voter lives")
            self._core.transfer_to(target, unfit=driver.outdated_locked())
        deadline_s = time.monotonic() + self.config.election_timeout_max_s
        with self._lock:
            while time.monotonic() < deadline_s:
                leader = self._core.leader
                if leader is not None and leader.member_id != self.identity.member_id:
                    return leader
                heir = self._core.leadership.heir
                if self._core.role is Role.LEADER and (heir is None or heir in driver.links.dead):
                    break
                driver.leader_changed.wait(TICK_S)
        raise BusyError("the leadership was not taken over in time: this node goes on")

    # ---- Members -------------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        """Who belongs to the cluster, as far as this node knows."""
        return self._core.membership

    def settled_membership(self) -> Membership:
        """Who belongs to the cluster, by a change that can't be taken back any more.

        Raises NotLeaderError, NoLeaderError, or BusyError while a change is under way.
        """
        with self._lock:
            self.driver.callers.check_leading()
            if not self._core.membership_is_settled:
                raise BusyError("a change of members is under way; try again")
            return self._core.membership

    def change_members(self, present: Membership, changed: Membership) -> None:
        """Replace the ``present`` membership, and wait until that is applied.

        See ``RaftCore.change_membership`` for what may change. Raises what ``propose`` raises;
        BusyError also if ``present`` no longer is.
        """

        def begin(on_done: Callable[[Pending], None]) -> None:
            driver = self.driver
            with self._own_bugs, driver.changing:
                driver.callers.check_leading()
                if self._core.membership is not present:
                    raise BusyError("the members have changed meanwhile; try again")
                index = self._core.change_membership(changed)
                deadline_s = driver.callers.deadline_s()
                pending = Pending(self._core.term, deadline_s, on_done, [changed.encode()])
                driver.callers.writes.place(pending, index, self._core.term)

        wait_for(begin)

    # ---- What time it is -----------------------------------------------------------------------

    def stamp_ms(self) -> int:
        """Cluster time, for a command. Raises NotLeaderError or NoLeaderError.

        A node that has just started only guesses the time. In the log, its guess would be the time
        for all.
        """
        if not self.cluster_clock.is_sure:
            with self._lock:
                self.driver.callers.check_leading()
            raise NoLeaderError("the leader has yet to apply its log; try again")
        return self.cluster_clock.now_ms()

    def due_clock_offset_ms(self, agreed_ms: int) -> int | None:
        """See ``ClusterClock.due_offset_ms``."""
        with self._lock:
            return self.cluster_clock.due_offset_ms(self._core.membership.voters, agreed_ms)

    # ---- How the node is -----------------------------------------------------------------------

    def status(self) -> NodeStatus:
        """How this node and its cluster are."""
        return status_of(self.driver)

    @property
    def stands_still(self) -> str:
        """Why this node's state no longer follows the log; "" if it does."""
        return self.driver.audit.trouble or self.driver.applier.halt

    # ---- The state and the log, for copies of them ---------------------------------------------

    def save_state(self) -> None:
        """Have the state machine save its state now. Raises OSError if that can't be done.

        Also if this node's state differs from the others': nobody is to get a copy of that.
        """
        driver = self.driver
        if self._core.is_witness:
            raise OSError("a witness has no state")
        if driver.audit.trouble:
            raise OSError(driver.audit.trouble)
        driver.keeper.save()
        if driver.keeper.trouble:
            raise OSError(driver.keeper.trouble)

    def log_after(self, index: int) -> Iterator[Sequence[Entry]]:
        """The entries of this node's log after ``index``, committed or not, a part at a time.

        Raises IndexError if the log lets go of some of it meanwhile.
        """
        last_index = self.disk.last_index
        while index < last_index:
            entries = self.disk.read(index + 1, last_index, APPLY_BYTES_MAX)
            yield entries
            index = entries[-1].index


def _check_sizes(commands: Sequence[bytes]) -> None:
    size_bytes = max(map(len, commands))
    if size_bytes > DATA_BYTES_MAX:
        raise TooLargeError(f"an entry has {size_bytes} bytes, and may have {DATA_BYTES_MAX}")
