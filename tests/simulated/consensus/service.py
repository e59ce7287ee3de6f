"""A simulated server's handling of client requests, in place of ``kvstore/node/connections/``.

A refused request was certainly not executed. A request without an answer may have been.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Reply
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.entry_payload import (
    decode_payload,
    encode_payload,
    pack_into_entries,
    split_envelope,
)
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import Result
from raft.core.entries import Entry
from raft.core.errors import BusyError, NoLeaderError, OutcomeUnknownError, RaftError
from raft.core.membership import MemberId
from raft.core.messages import DiskSpace, ReadIndexReply, ReadIndexRequest
from raft.core.ready import Role
from raft.requests.pending import PendingRequest
from tests.support.states import read_one

if TYPE_CHECKING:
    from tests.simulated.consensus.clients import Client
    from tests.simulated.consensus.cluster import SimCluster, SimServer
    from tests.simulated.consensus.invariants import LogPosition


@dataclass(slots=True, eq=False)
class Request:
    """One attempt of a client's request, as a server sees it."""

    client: Client | None  # None if nobody waits for the answer.
    attempt: int
    argv: Sequence[bytes]
    forward_to_leader: bool = False  # Any server may take the request, not only the leader.
    question: ReadIndexRequest | None = None
    term: int = 0
    read_index: int = 0
    # For a read on a follower: the cluster time that the leader has sent.
    cluster_ms: int | None = None
    has_expired: bool = False


@dataclass(slots=True)
class PendingRequests:
    """The requests that a server has not answered yet."""

    gathered: list[Request] = field(default_factory=list)
    # The proposed writes by log index, in the order of the entry's commands.
    writes: dict[int, list[Request]] = field(default_factory=dict)
    # The reads that wait for a quorum to confirm the leadership, by token.
    reads: dict[int, Request] = field(default_factory=dict)
    # The reads that wait until their read index is applied, each with that index.
    reads_at: list[tuple[int, Request]] = field(default_factory=list)
    # The reads that met a newly expired key and wait for a timestamp entry, by that entry's index.
    stamps: dict[int, Request] = field(default_factory=dict)

    def take_all(self) -> list[Request]:
        """Remove and return all requests, except the writes that are not proposed yet."""
        reads = [*self.reads.values(), *(request for _, request in self.reads_at)]
        requests = [*chain.from_iterable(self.writes.values()), *reads, *self.stamps.values()]
        for waiting in (self.writes, self.reads, self.reads_at, self.stamps):
            waiting.clear()
        return requests


class Service:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._counts = cluster.counts

    def ask_at_once(self, name: MemberId, delay: float) -> None:
        """Send a server a write and a read after ``delay`` ticks, and ignore the answers."""
        number = next(self._cluster.numbers)
        for line in (b"SET awake %d" % number, b"GETS awake"):
            self._cluster.at(delay, self.serve, name, Request(None, 0, line.split()))

    # ---- A request arrives ----

    def serve(self, name: MemberId, request: Request) -> None:
        cluster, server = self._cluster, self._cluster.servers.get(name)
        if server is None:
            self._refuse(request, None)
        elif not cluster.sleeps(server, self.serve, name, request):
            if server.hash_check.halt_reason or server.core.is_witness:
                self._counts["a witness was asked"] += server.core.is_witness
                self._refuse(request, server.core.serving_id if server.core.is_witness else None)
                return
            try:
                self._accept(server, request)
            except RaftError as error:
                self._refuse_all(server, [request], error)
            cluster.after_step(server)

    def _refuse_all(self, server: SimServer, requests: Sequence[Request], error: RaftError) -> None:
        leads = server.core.role is Role.LEADER
        for request in requests:
            self._counts[str(error) if leads else "another than the leader was asked"] += 1
            self._refuse(request, server.name if leads else server.core.serving_id)

    def _accept(self, server: SimServer, request: Request) -> None:
        request.term = server.core.term
        if request.argv[0] == b"GETS" and request.forward_to_leader:
            self._read_anywhere(server, request)
        elif request.argv[0] == b"GETS":
            self._wait_for_old_lease(server)
            self._begin_read(server, request)
        elif not self._is_understood_by_all(server, request.argv):
            if request.client is not None:
                self._notify(request.client.on_mistake, request.attempt)
        elif request.forward_to_leader and server.callers.may_write:
            server.callers.write([request.argv], partial(self._end_plain, server, request))
        else:
            server.desk.gathered.append(request)
            if len(server.desk.gathered) == 1:
                self._cluster.at(self._cluster.gather_ticks, self._propose_gathered, server)

    def _end_plain(self, server: SimServer, request: Request, pending: PendingRequest) -> None:
        """Tell a client without a session the outcome of its write."""
        if pending.error is None:
            ((index, ((reply, revision),)),) = pending.results
            self._cluster.invariants.on_served(index)
            self._counts["plain writes answered"] += 1
            self._counts["plain writes on followers"] += server.core.role is not Role.LEADER
            self._answer(request, reply, revision, (index, 0))
        elif not isinstance(pending.error, OutcomeUnknownError):
            self._refuse(request, server.core.serving_id)
        elif request.client is not None:
            self._notify(request.client.on_silence, request.attempt)

    @staticmethod
    def _wait_for_old_lease(server: SimServer) -> None:
        """Raise NoLeaderError on a new leader while the previous leader's lease may still be valid."""
        if server.core.role is Role.LEADER and server.lease.must_wait():
            raise NoLeaderError("old leases waited for")

    def _begin_read(self, server: SimServer, request: Request) -> None:
        if server.lease.is_valid() and server.core.committed_in_own_term:
            self._cluster.invariants.on_lease_read(server)
            self._read_at(server, request, server.core.log.commit_index)
            return
        token = next(self._cluster.numbers)
        server.readers.add(token)
        self._cluster.invariants.on_read_asked(token)
        server.desk.reads[token] = request

    @staticmethod
    def _is_understood_by_all(server: SimServer, argv: Sequence[bytes]) -> bool:
        commands, check = server.program.commands, server.program.functions.validate
        try:
            check(argv)
            return bool(commands.required_cluster_level(argv) <= server.store.cluster_level.level)
        except BadRequestError:
            return False

    def _propose_gathered(self, server: SimServer) -> None:
        if server.up and self._cluster.sleeps(server, self._propose_gathered, server):
            return
        requests, server.desk.gathered = server.desk.gathered, []
        if not server.up:
            for request in requests:
                if request.client is not None:
                    self._notify(request.client.on_silence, request.attempt)
            return
        try:
            self._wait_for_old_lease(server)
            is_sure = server.cluster_clock.is_synchronized and not server.callers.node.awaits_level
            if server.core.role is Role.LEADER and not is_sure:
                raise NoLeaderError("writes before the time is known")
            self._propose(server, requests)
        except RaftError as error:
            self._refuse_all(server, requests, error)
        self._cluster.after_step(server)

    def _propose(self, server: SimServer, requests: Sequence[Request]) -> None:
        writes = [split_envelope(self._with_id(request.argv)) for request in requests]
        batches = pack_into_entries(server.cluster_clock.now_ms(), writes)
        payloads = [payload for payload, _ in batches]
        index, rest = server.core.propose(payloads), [*requests]
        for payload in payloads:
            count = len(decode_payload(payload)[1])
            server.desk.writes[index], rest = rest[:count], rest[count:]
            index += 1
            self._counts["writes proposed together"] += count > 1
        assert not rest, "an entry lacks a command"
        for request in requests:
            request.term = server.core.term
        self._counts["writes"] += len(requests)

    def _with_id(self, argv: Sequence[bytes]) -> Sequence[bytes]:
        if argv == (b"SESSION", b"OPEN"):
            return (*argv, b"%d" % self._cluster.rng.randrange(1, 1 << 62))
        return argv

    # ---- Answering requests ----

    def on_applied(self, server: SimServer, entry: Entry, results: Sequence[Result]) -> None:
        desk = server.desk
        if requests := desk.writes.pop(entry.index, ()):
            self._cluster.invariants.on_served(entry.index)
            for number, (request, result) in enumerate(zip(requests, results, strict=True)):
                assert request.term == entry.term, "a client is answered for another's entry"
                self._answer(request, *result, (entry.index, number))
        stamped = desk.stamps.pop(entry.index, None)
        if stamped is not None:
            stamped.read_index = entry.index
            self._read(server, stamped)
        self.on_restored(server)

    def on_restored(self, server: SimServer) -> None:
        desk = server.desk
        while desk.reads_at and desk.reads_at[0][0] <= server.applied_index:
            self._read(server, desk.reads_at.pop(0)[1])

    def on_read_given(self, server: SimServer, token: int, index: int) -> None:
        """Continue a read for which the core has confirmed the read index ``index``."""
        self._cluster.invariants.on_read_given(token, index)
        request = server.desk.reads.pop(token, None)
        assert request is not None, "a read is allowed of which its client heard it was not done"
        leads = request.term == server.core.term and server.core.role is Role.LEADER
        assert leads, "a read is allowed after the leadership has ended"
        self._read_at(server, request, index)

    def _read_at(self, server: SimServer, request: Request, index: int) -> None:
        request.read_index = index
        if index > server.applied_index:
            server.desk.reads_at.append((index, request))
        else:
            self._read(server, request)

    def _read(self, server: SimServer, request: Request) -> None:
        if request.question is not None:
            self._send_read_index(server, request, request.question)
            return
        now_ms = server.cluster_clock.now_ms() if request.cluster_ms is None else request.cluster_ms
        if request.has_expired:
            now_ms = server.store.last_stamp_ms
        try:
            reply = read_one(server.store, request.argv, now_ms)
        except ExpiredKeysError:
            request.has_expired = True
            try:
                if request.forward_to_leader:
                    self._read_anywhere(server, request)
                else:
                    self._propose_timestamp(server, request)
            except RaftError:
                self._refuse(request, server.name)
            return
        # A read must not hide a key before the log's time has passed its deadline. Otherwise a new
        # leader with a slower clock could show the key again.
        row = server.store.keys.row(request.argv[1])
        is_there = row is not None and not 0 < row[2] <= server.store.last_stamp_ms
        self._cluster.invariants.require(
            is_there == (reply is not None),
            f"{server.name} tells another story of {request.argv[1]!r} than the log",
        )
        # In a partly applied entry, a client sees the effects of the commands executed so far.
        self._cluster.invariants.on_served(server.applied_index + bool(server.results))
        self._counts["reads halfway through an entry"] += bool(server.results)
        if request.argv[1].startswith(b"t"):
            self._cluster.ledger.check_read(server, request.argv[1], reply, now_ms)
        self._answer(request, reply, 0)

    def _propose_timestamp(self, server: SimServer, request: Request) -> None:
        """Propose an entry with only a timestamp. The read continues when that entry is applied."""
        payload = encode_payload(server.cluster_clock.now_ms(), purge_request(()))
        server.desk.stamps[server.core.propose([payload])] = request
        self._counts["reads that need a stamp"] += 1

    # ---- Reads on any server ----

    def _read_anywhere(self, server: SimServer, request: Request) -> None:
        token = next(self._cluster.numbers)
        self._cluster.invariants.on_read_asked(token, by_lease=self._cluster.reads_by_lease)
        end = partial(self._end_asking, server, request, token)
        server.callers.read(end, needs_timestamp=request.has_expired)

    def _end_asking(
        self, server: SimServer, request: Request, token: int, reader: PendingRequest
    ) -> None:
        """Execute a read that has got its read index, or restart it if the term has changed."""
        if reader.error is None and reader.term == server.core.term:
            self._cluster.invariants.on_read_given(token, reader.last_index)
            self._counts["reads on followers"] += reader.cluster_ms is not None
            request.cluster_ms = reader.cluster_ms
            self._read(server, request)
            return
        try:
            if reader.error is not None:
                raise reader.error
            self._read_anywhere(server, request)
        except RaftError:
            self._refuse(request, server.core.serving_id)

    def on_read_index_request(self, server: SimServer, question: ReadIndexRequest) -> None:
        """Handle a follower's ReadIndex request on the leader."""
        core = server.core
        if (
            question.term != core.term
            or not core.is_serving_leader
            or server.hash_check.halt_reason
        ):
            return
        request = Request(None, 0, (b"GETS", b""), question=question, term=core.term)
        try:
            self._wait_for_old_lease(server)
            if question.needs_timestamp:
                if server.cluster_clock.is_synchronized:
                    self._propose_timestamp(server, request)
            elif core.committed_in_own_term and core.membership.has_quorum(
                (server.name, question.sender)
            ):
                self._counts["questions as good as a round"] += 1
                self._read_at(server, request, core.log.commit_index)
            else:
                self._begin_read(server, request)
        except RaftError:
            self._counts["questions not answered"] += 1

    def _send_read_index(
        self, server: SimServer, request: Request, question: ReadIndexRequest
    ) -> None:
        ids = question.to, question.sender, question.term, question.number
        now_ms = server.cluster_clock.now_ms()
        server.core.leadership.await_commit(question.sender, request.read_index)
        self._cluster.send(server, ReadIndexReply(*ids, request.read_index, now_ms))

    def leadership_lost(self, server: SimServer) -> None:
        for request in server.desk.take_all():
            if request.client is None:
                continue
            if request.argv[0] == b"GETS":
                self._refuse(request, None)
            else:
                self._notify(request.client.on_silence, request.attempt)

    def _answer(
        self, request: Request, reply: Reply, revision: int, position: LogPosition | None = None
    ) -> None:
        if request.client is not None:
            self._notify(request.client.on_answer, request.attempt, reply, revision, position)

    def _refuse(self, request: Request, leader: MemberId | None) -> None:
        if request.client is not None:
            self._notify(request.client.on_refusal, request.attempt, leader)

    def _notify(self, callback: object, *args: object) -> None:
        cluster = self._cluster
        if not cluster.chance(cluster.fault_rates.drop):
            cluster.at(cluster.delay(), callback, *args)  # type: ignore[arg-type]

    # ---- Periodic work ----

    def cron(self, server: SimServer) -> None:
        """Run a server's periodic work. For example, a leader deletes expired keys."""
        core = server.core
        most = (len(core.membership.voters) - 1) // 2
        self._cluster.invariants.require(
            0 <= core.failures_tolerated <= max(0, most)
            and (
                core.role is not Role.LEADER
                or core.leadership.effective_disk_space(core.disk_space) is DiskSpace.PLENTY
            ),
            f"{server.name} tolerates {core.failures_tolerated} of {most}, or says a disk is full",
        )
        if not core.is_serving_leader:
            return
        if payloads := server.program.cron.due_payloads(server, server.store):
            try:
                core.propose(payloads)
                for payload in payloads:
                    self._counts[f"proposed: {decode_payload(payload)[1][0][1][0].decode()}"] += 1
            except NoLeaderError, BusyError:
                self._counts["cron put off"] += 1
