"""Runs the Raft scenarios in ``scenarios/*.txt``, and compares each with its expected trace.

A scenario consists of comments (``#``) and sentences, whose patterns are listed in ``Stage``. The
expected trace of a sentence is indented below it. Servers and their disks act instantly, unless a
sentence stalls them. Messages stay queued until a sentence delivers or drops them.

After an intended change, ``REGENERATE=1 pytest tests/raft/core/test_scenarios.py`` rewrites the
traces. Read the difference before you commit it.
"""

import os
import random
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raft.core import leadership
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, HardState
from raft.core.errors import NoLeaderError, NotLeaderError
from raft.core.membership import Membership, Snapshot
from raft.core.messages import AppendEntries, Message, SnapshotChunk, SnapshotOutcome, SnapshotReply
from raft.core.ready import RaftConfig, Ready, Role, SnapshotDue
from tests.raft.support.raft_servers import (
    CONFIG,
    Readers,
    SimDisk,
    SimState,
    describe,
    describe_entry,
    log_of,
    member,
    membership,
    put_member,
    remove_member,
)

SCENARIOS = sorted((Path(__file__).parents[1] / "scenarios").glob("*.txt"))
INDENT = "    "


class Server:
    """A Raft core with its disk, and a record of what the trace has reported about it so far."""

    def __init__(self, name: str, disk: SimDisk, config: RaftConfig) -> None:
        self.name = name
        self.disk = disk
        self.config = config
        self.stalled = False
        self.start()

    def start(self) -> None:
        """Start the core from the contents of the disk."""
        rng = random.Random(self.name)
        self.core: RaftCore | None = self.disk.start(self.name, self.config, rng)
        self.writing: Ready | None = None
        self.reported_role = (Role.FOLLOWER, self.core.term)
        self.reported_removed = False
        self.applied = list(self.disk.state.entries)


class Stage:
    """The servers of one scenario, the messages between them, and the trace."""

    def __init__(self) -> None:
        self.servers: dict[str, Server] = {}
        self.waiting: list[Message] = []
        self.cuts: set[frozenset[str]] = set()
        self.trace: list[str] = []
        self._reads: dict[RaftCore, Readers] = {}
        self.sent_states: list[SimState] = []
        self.silent = False  # if True, the trace omits messages
        self.sentences: list[tuple[str, Callable[..., None]]] = [
            (r"servers ([\w ]+)(, one entry a message)?(, long timeouts)?", self.bootstrap),
            (r"(\w) in term (\d+) holds entries of terms ([\d ]+)", self.hold_entries),
            (r"(\w) is elected", self.elect),
            (r"(\w) times out", self.time_out),
            (r"(\w) asks all voters", self.time_out),
            (r"(\w) sends heartbeats", self.send_heartbeats),
            (r"(\d+) ticks pass", self.pass_ticks),
            (r"deliver all", self.deliver_all),
            (r"deliver (\w) to (\w)", self.deliver_link),
            (r"lose (\w) to (\w)", self.lose_link),
            (r"repeat (\w) to (\w)", self.repeat_link),
            (r"cut (\w) from ([\w ]+)", self.cut),
            (r"heal", self.heal),
            (r"client writes (\w+) at (\w)", self.write),
            (r"client reads (\w+) at (\w)", self.read),
            (r"(\w) joins at (\w)", self.join),
            (r"(\w) is removed at (\w)", self.remove),
            (r"(\w) crashes", self.crash),
            (r"(\w) restarts", self.restart),
            (r"(\w) saves its state", self.save),
            (r"(\w) drops its log before (\d+)", self.drop),
            (r"(\w)'s disk stalls", self.stall),
            (r"(\w)'s disk works", self.resume),
            (r"(\w) hears that (\w) died", self.notify_of_death),
            (r"show", self.show),
        ]

    def play(self, sentence: str) -> list[str]:
        """Execute one sentence of a scenario, and return the trace lines that it produces."""
        self.trace = []
        for pattern, action in self.sentences:
            if match := re.fullmatch(pattern, sentence):
                action(*match.groups())
                return self.trace
        raise ValueError(f"no sentence of the scenario language: {sentence!r}")

    # ---- What servers do by themselves ----

    def _core(self, name: str) -> RaftCore:
        core = self.servers[name].core
        assert core is not None, f"{name} is down"
        return core

    def _work(self, server: Server) -> None:
        """Let the server do its pending writes and sends, and add its changes to the trace."""
        core = server.core
        assert core is not None
        while not server.stalled and (ready := server.writing or core.ready()) is not None:
            server.disk.write(ready.hard_state, ready.entries, ready.log_base)
            self.waiting += ready.messages
            server.writing = None
            core.advance(ready)
        if server.stalled and server.writing is None:
            server.writing = core.ready()
        for peer in core.leadership.progress:
            while (append := core.leadership.next_append_for_follower(peer)) is not None:
                if isinstance(append, SnapshotDue):
                    self._start_sending(server, core, peer)
                else:
                    assert isinstance(append, AppendEntries), append
                    self.waiting.append(append)
        self._trace_changes(server, core)
        core.check_invariants()

    def _trace_changes(self, server: Server, core: RaftCore) -> None:
        if server.reported_role != (core.role, core.term):
            server.reported_role = (core.role, core.term)
            self.trace.append(f"{server.name} is {core.role} of term {core.term}")
        if core.log.commit_index > len(server.applied):
            entries: list[Entry] = list(
                core.entries_to_apply(len(server.applied) + 1, 1 << 20) or ()
            )
            server.applied += entries
            self.trace.append(f"{server.name} commits {' '.join(map(describe_entry, entries))}")
        if core.is_removed and not server.reported_removed:
            server.reported_removed = True
            self.trace.append(f"{server.name} knows that it was removed")
        self.trace += [f"{server.name} says: {notice}" for notice in core.take_log_events()]
        for index, tokens in self._readers(core).take():
            self.trace += [f"{server.name} may read {token} at {index}" for token in tokens]

    def _readers(self, core: RaftCore) -> Readers:
        return self._reads.setdefault(core, Readers(core))

    def _deliver(self, message: Message) -> None:
        server = self.servers.get(message.to)
        is_down = server is None or server.core is None
        lost = is_down or frozenset((message.sender, message.to)) in self.cuts
        if not self.silent:
            self.trace.append(f"{'lost: ' if lost else ''}{describe(message)}")
        if not lost and server is not None and server.core is not None:
            server.core.step(message)
            if isinstance(message, SnapshotChunk):
                self._install(server, server.core, message)
            elif isinstance(message, SnapshotReply):
                index = self.sent_states[message.snapshot_id - 1].snapshot.index
                server.core.leadership.snapshot_ended(message.sender, index)
            self._work(server)

    def _start_sending(self, server: Server, core: RaftCore, peer: str) -> None:
        """Send the whole snapshot to the peer as one chunk."""
        core.leadership.snapshot_started(peer)
        self.sent_states.append(server.disk.state)
        number = len(self.sent_states)
        self.waiting.append(SnapshotChunk(server.name, peer, core.term, number, 0, b"", True))

    def _install(self, server: Server, core: RaftCore, chunk: SnapshotChunk) -> None:
        state = self.sent_states[chunk.snapshot_id - 1]
        server.disk.save(state)
        core.restore(state.snapshot)
        server.applied = list(state.entries)
        self.trace.append(f"{server.name} restores the state at {state.snapshot.index}")
        core.reply_to_snapshot_chunk(chunk, 0, SnapshotOutcome.INSTALLED)

    def _take(self, sender: str, to: str) -> list[Message]:
        taken = [m for m in self.waiting if (m.sender, m.to) == (sender, to)]
        self.waiting = [m for m in self.waiting if (m.sender, m.to) != (sender, to)]
        return taken

    # ---- Sentences: servers ----

    def bootstrap(self, names: str, small: str | None, slow: str | None) -> None:
        """Create a cluster of these voters, with empty logs."""
        config = replace(CONFIG, append_bytes_max=1) if small else CONFIG
        if slow:  # long timeouts give freshly started servers the time to poll all voters
            config = replace(config, election_ticks_min=100, election_ticks_max=200)
        for name in names.split():
            self.servers[name] = Server(name, SimDisk(membership(names.split())), config)

    def hold_entries(self, name: str, term: str, terms: str) -> None:
        """Restart the server in this term, with a log whose entries have the given terms."""
        server = self.servers[name]
        server.disk.write(HardState(int(term), None), log_of(*map(int, terms.split())))
        server.start()

    def elect(self, name: str) -> None:
        """Let this server time out first, and deliver all messages until the election is over."""
        self.silent = True
        self.time_out(name)
        self.deliver_all()
        self.silent = False
        self.trace = [line for line in self.trace if "LEADER" in line or "commits" in line]

    def time_out(self, name: str) -> None:
        """Tick only this server, until it campaigns."""
        core, server = self._core(name), self.servers[name]
        core.tick()
        while core.role is Role.FOLLOWER or not core.has_ready:
            core.tick()
        self._work(server)

    def send_heartbeats(self, name: str) -> None:
        """Tick only this leader, until it starts a heartbeat round."""
        core = self._core(name)
        begun = core.leadership.round
        while core.leadership.round == begun and core.role is Role.LEADER:
            core.tick()
        self._work(self.servers[name])

    def pass_ticks(self, ticks: str) -> None:
        """Tick all servers. Every message is delivered before the next tick."""
        self.silent = True
        for _ in range(int(ticks)):
            for server in self.servers.values():
                if server.core is not None:
                    server.core.tick()
                    self._work(server)
            self.deliver_all()
        self.silent = False

    def crash(self, name: str) -> None:
        """Crash the server. Its unsynced writes and its undelivered messages are lost."""
        self.servers[name].core = None
        self.waiting = [m for m in self.waiting if m.sender != name]

    def restart(self, name: str) -> None:
        server = self.servers[name]
        server.start()
        for other in self.servers.values():
            if other.core is not None:
                other.core.leadership.on_connected(name)
                self._work(other)

    def stall(self, name: str) -> None:
        """Make the server's disk hang until ``resume`` is called."""
        self.servers[name].stalled = True

    def resume(self, name: str) -> None:
        server = self.servers[name]
        server.stalled = False
        self._work(server)

    def save(self, name: str) -> None:
        """Have the server take a snapshot of everything that it has applied."""
        server, core = self.servers[name], self._core(name)
        index = len(server.applied)
        membership_index, members = core.membership_at(index)
        snapshot = Snapshot(index, core.log.term_at(index), members, membership_index)
        server.disk.save(SimState(snapshot, tuple(server.applied)))

    def drop(self, name: str, first: str) -> None:
        """Compact the server's log, so that it begins at index ``first``."""
        self.servers[name].disk.drop_before(int(first))
        self._core(name).compacted_to(int(first))
        self._work(self.servers[name])

    def notify_of_death(self, name: str, dead: str) -> None:
        """Tell the server that the process of the server ``dead`` has exited."""
        self._core(name).on_leader_died(dead)
        self._work(self.servers[name])

    def join(self, name: str, leader: str) -> None:
        self.servers[name] = Server(name, SimDisk(Membership()), CONFIG)
        put_member(self._core(leader), member(name, voter=False))
        self._work(self.servers[leader])

    def remove(self, name: str, leader: str) -> None:
        remove_member(self._core(leader), name)
        self._work(self.servers[leader])

    # ---- Sentences: messages ----

    def deliver_all(self) -> None:
        """Deliver messages in the order in which they were sent, until none is left."""
        while self.waiting:
            self._deliver(self.waiting.pop(0))

    def deliver_link(self, sender: str, to: str) -> None:
        """Deliver the messages that are queued on this link, but not the replies to them."""
        for message in self._take(sender, to):
            self._deliver(message)

    def lose_link(self, sender: str, to: str) -> None:
        """Drop the messages that are queued on this link."""
        self.trace += [f"lost: {describe(message)}" for message in self._take(sender, to)]

    def repeat_link(self, sender: str, to: str) -> None:
        """Duplicate the messages that are queued on this link, and move them to the queue's end."""
        taken = self._take(sender, to)
        self.waiting += taken + taken

    def cut(self, name: str, others: str) -> None:
        """Cut the links between this server and the ``others``, in both directions."""
        self.cuts |= {frozenset((name, other)) for other in others.split()}

    def heal(self) -> None:
        self.cuts.clear()

    # ---- Sentences: clients ----

    def write(self, command: str, name: str) -> None:
        """A client proposes a command."""
        try:
            self._core(name).propose([command.encode()])
        except NoLeaderError, NotLeaderError:
            self.trace.append(f"{name} does not lead")
        self._work(self.servers[name])

    def read(self, token: str, name: str) -> None:
        """A client asks for a linearizable read."""
        try:
            self._readers(self._core(name)).add(token)
        except NoLeaderError, NotLeaderError:
            self.trace.append(f"{name} does not lead")
        self._work(self.servers[name])

    def show(self) -> None:
        """Add every server to the trace: its role, its log as index.term, its commit index."""
        for name, server in self.servers.items():
            core = server.core
            if core is None:
                self.trace.append(f"{name}: down")
                continue
            first, last = core.log.first_index, core.log.last_index
            log = " ".join(f"{i}.{core.log.term_at(i)}" for i in range(first, last + 1))
            follows = (
                f", follows {core.leader_id or 'no one'}" if core.role is Role.FOLLOWER else ""
            )
            self.trace.append(
                f"{name}: {core.role} of term {core.term}{follows}, "
                f"log {log or 'empty'}, commit {core.log.commit_index}"
            )


def perform(text: str) -> str:
    """Run a scenario, and return its text with the actual trace under each sentence."""
    stage = Stage()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines += [INDENT + happened for happened in stage.play(line)]
    return "\n".join(lines) + "\n"


@pytest.fixture(autouse=True)
def window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow four appends in flight to each follower."""
    monkeypatch.setattr(leadership, "INFLIGHT_MESSAGES_MAX", 4)


@pytest.mark.slow
@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_raft_scenario_produces_its_expected_trace(path: Path) -> None:
    expected = path.read_text()
    happened = perform(expected)
    if os.environ.get("REGENERATE"):
        path.write_text(happened)

    assert happened == expected


def test_scenario_with_a_mistyped_step_is_rejected() -> None:
    with pytest.raises(ValueError, match="no sentence"):
        perform("servers a b c\na tmes out\n")
