"""Simulated clients, which send requests, time out, try another server, and record what they saw.

A refused request was not executed, so a client may resend it. After a timeout, a client resends
only reads, idempotent writes, and writes with a session's serial number. The checks are:

- An acknowledged write is in the log, at the position that its answer names.
- A refused request is never executed, and any other at most once, unless it is idempotent.
- Each key's history is linearizable, and an expired value never comes back.
- In the end each client has its answers, whichever server it asked first.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from kvstore.errors import (
    AnswerForgottenError,
    BusyError,
    MismatchError,
    NoSessionError,
    SerialReusedError,
)
from kvstore.protocol.replies import NULL_ARRAY, DeduplicatedReply, Reply
from kvstore.store.state.entry_payload import decode_payload
from raft.core.membership import MemberId
from tests.simulated.consensus.clocks import STARTED_MS
from tests.simulated.consensus.invariants import ViolationError
from tests.simulated.consensus.service import Request
from tests.simulated.consensus.versions import NEXT
from tests.simulated.consensus.world import TICK_MS
from tests.support.linearizability import (
    Kind,
    Operation,
    Outcome,
    by_key,
    check_counter,
    check_register,
)
from tests.support.stored_rows import StoredRows

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster
    from tests.simulated.consensus.invariants import LogPosition

# The optional kinds of request. Clients always use registers too.
WORKLOADS = ("collection", "counter", "expiring", "fork", "other", "session")
TIMEOUT_TICKS = 40  # How long a client waits for an answer.
# After this many refusals, a client may give a request up.
REFUSALS_MAX = 12
# After this many operations on a key, clients use a new one: a longer history is slow to check.
KEY_OPERATIONS_MAX = 50
CHECK_STEPS_MAX = 100_000
# Templates for writes to collections. ``#`` becomes a key number, ``?`` one of 30 elements, and
# ``!`` a new element.
COLLECTION_WRITES = (
    *("HSET hash# ? ! ? !", "HSET hash# ! !", "HDEL hash# ? ? ?", "HINCRBY hash# ? 1"),
    *("HPEXPIRE hash# 3000 FIELDS 2 ? ?", "HPERSIST hash# FIELDS 1 ?", "HGETDEL hash# FIELDS 1 ?"),
    *("RPUSH list# ! ?", "LPUSH list# ! ? !", "LPOP list#", "RPOP list# 3", "LREM list# 1 ?"),
    *("LINSERT list# BEFORE ? !", "LMOVE list# list# LEFT RIGHT", "LTRIM list# 1 -2"),
    *("SADD set# ! ? ?", "SADD set# ! !", "SPOP set#", "SPOP set# 3", "SREM set# ? ?"),
    *("SMOVE set# set# ?", "SUNIONSTORE set# set# set#", "SORT set# ALPHA STORE list#"),
    *("ZADD zset# ? ! ? ?", "ZINCRBY zset# ? ?", "ZPOPMIN zset# 2", "ZREMRANGEBYRANK zset# 0 1"),
    *("XADD stream# * ? !", "XADD stream# * ? !", "XADD stream# MAXLEN ~ 9 * ? !"),
    *("XGROUP CREATE stream# group 0 MKSTREAM", "XTRIM stream# MAXLEN 9"),
    "XREADGROUP GROUP group ? COUNT 3 STREAMS stream# >",
    *("COPY set# set# REPLACE", "RENAME list# list#", "EXPIRE zset# 3", "PEXPIREAT hash# 9"),
)
PROBES = 100  # Clients with this number or a higher one are probes: each makes only one request.


@dataclass(slots=True)
class ClientRequest:
    """A client's request, with the state that lasts across its retries."""

    kind: Kind | None  # None keeps the request out of the recorded history.
    key: str
    argv: list[bytes]
    called_at: float
    argument: str | None = None
    expected_version: int | None = None
    seen: str | None = None
    until_answered: bool = False  # Resend until answered, because the request is idempotent.
    forward_to_leader: bool = False  # Any server may take the request, not only the leader.
    may_be_done: bool = False
    serial: int = 0
    refusals: int = 0

    @property
    def is_read(self) -> bool:
        return self.argv[0] == b"GETS"

    @property
    def is_once(self) -> bool:
        return self.argv[:2] == [b"SESSION", b"DO"]

    @property
    def may_be_sent_again(self) -> bool:
        return self.is_once or self.is_read or self.until_answered


class Session:
    """A client session. Several clients may share it, as the threads of a real client do."""

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self.is_forked = False
        self._last_serial = 0
        self._unanswered: set[int] = set()

    def fork(self) -> Session:
        """Return the copy that a forked process inherits, which reuses serial numbers."""
        child = Session(self.id)
        child._last_serial, child._unanswered = self._last_serial, set(self._unanswered)
        self.is_forked = child.is_forked = True
        return child

    def begin(self, wanted: ClientRequest) -> None:
        """Give the request the next serial number, and wrap it in ``SESSION DO``."""
        self._last_serial = wanted.serial = self._last_serial + 1
        self._unanswered.add(wanted.serial)
        once = b"SESSION DO %d %d %d" % (self.id, wanted.serial, min(self._unanswered))
        wanted.argv[:0] = once.split()

    def end(self, wanted: ClientRequest) -> None:
        self._unanswered.discard(wanted.serial)


class Client:
    def __init__(self, clients: Clients, number: int, *, in_session: bool = False) -> None:
        self._clients = clients
        self._cluster = clients.cluster
        self.number = number
        self.in_session = in_session
        self.session: Session | None = None
        self.home: MemberId | None = None  # The server that this client believes to be the leader.
        self.wanted: ClientRequest | None = None
        self._attempt = 0
        self._asleep_until = 0.0
        # The version and the value of each key, as this client last saw them.
        self.versions: dict[str, int] = {}
        self.values: dict[str, str | None] = {}

    def think(self) -> None:
        cluster = self._cluster
        if self.session is not None and self.wanted is not None:
            self.session.end(self.wanted)
        self.wanted = None
        if not self._is_done:
            cluster.at(cluster.pause(cluster.fault_rates.client_ticks), self._begin)

    def _begin(self) -> None:
        if self._cluster.now < self._asleep_until:
            self._cluster.at_time(self._asleep_until, self._begin)
        elif self.wanted is None and not self._is_done:
            self.submit(self._clients.choose(self))

    @property
    def _is_done(self) -> bool:
        return self._cluster.is_over or self.number >= PROBES

    def submit(self, wanted: ClientRequest) -> None:
        if self.session and wanted.argv[0] != b"SESSION" and not wanted.is_read:
            self.session.begin(wanted)
        wanted.forward_to_leader |= self._clients.is_for_any_server(self, wanted)
        self.wanted = wanted
        self._send()

    def _send(self) -> None:
        cluster, wanted = self._cluster, self.wanted
        if wanted is None:
            return
        self._attempt += 1
        is_probe = self.number >= PROBES
        if self.home is None or (wanted.forward_to_leader and not is_probe):
            names = cluster.servers.keys() - (cluster.away if is_probe else set())
            self.home = cluster.rng.choice(sorted(names or cluster.disks.keys()))
        request = Request(
            self, self._attempt, tuple(wanted.argv), forward_to_leader=wanted.forward_to_leader
        )
        if cluster.tracing:
            text = "_".join(arg.decode() for arg in wanted.argv)
            cluster.add_trace(f"client {self.number} asks {self.home} for {text}")
        if not cluster.chance(cluster.fault_rates.drop):
            cluster.at(cluster.delay(), cluster.service.serve, self.home, request)
        cluster.at(TIMEOUT_TICKS, self.on_silence, self._attempt)

    def _send_again(self, attempt: int) -> None:
        if attempt == self._attempt:
            self._send()

    # ---- Replies and timeouts ----

    def on_refusal(self, attempt: int, leader: MemberId | None) -> None:
        """Retry or give up a request that was not executed. ``leader`` is a redirect hint."""
        wanted, cluster = self.wanted, self._cluster
        if attempt != self._attempt or wanted is None:
            return
        self._attempt += 1
        self.home = leader
        wanted.refusals += 1
        is_patient = cluster.is_over or wanted.may_be_sent_again
        if wanted.refusals < REFUSALS_MAX or is_patient:
            cluster.at(cluster.rng.uniform(0.1, 3), self._send_again, self._attempt)
        else:
            self._clients.refused(wanted)
            self.think()

    def on_silence(self, attempt: int) -> None:
        """Handle a timeout, after which the request may or may not have been executed."""
        wanted = self.wanted
        if attempt != self._attempt or wanted is None:
            return
        self._clients.counts["outcomes unknown"] += 1
        self.home = None
        if wanted.may_be_sent_again:
            wanted.may_be_done = True
            self._clients.counts["asked again"] += 1
            self._send()
        else:
            self._attempt += 1
            self._clients.unknown(self, wanted)
            self.think()

    def on_answer(
        self, attempt: int, reply: Reply, revision: int, position: LogPosition | None
    ) -> None:
        """Handle a reply. For a write, ``position`` is its place in the log."""
        wanted = self.wanted
        if attempt != self._attempt or wanted is None:
            return
        # The cluster was upgraded meanwhile, and now requires an id to open a session.
        if isinstance(reply, BusyError):
            self.on_refusal(attempt, self.home)
            return
        self._attempt += 1
        if isinstance(reply, DeduplicatedReply):
            self._clients.counts["answered as the first time"] += 1
            position, revision = None, reply.revision
            reply = reply.reply
        session = self.session
        if isinstance(reply, NoSessionError | SerialReusedError | AnswerForgottenError):
            self._cluster.invariants.require(
                isinstance(reply, NoSessionError) or (session is not None and session.is_forked),
                f"client {self.number} did not fork, and is told {reply!r}",
            )
            self._clients.counts[type(reply).__name__] += 1
            # If another client has used the same serial number, this request was never executed.
            is_refused = isinstance(reply, SerialReusedError) or not wanted.may_be_done
            if is_refused and not isinstance(reply, AnswerForgottenError):
                self._clients.refused(wanted)
            else:
                self._clients.unknown(self, wanted)
            self._clients.session_ended(self)
        else:
            self._clients.answered(self, wanted, reply, revision, position)
        self.think()

    def lose_cluster(self) -> None:
        """Handle the loss of all servers, which a new cluster replaces.

        The client is not told. It keeps its session and the key versions that it has seen.
        """
        wanted = self.wanted
        if wanted is None:
            # Some clients come back only after others have used the new cluster for a long time.
            self._asleep_until = self._cluster.now + self._cluster.rng.choice((0, 30, 300))
            return
        if not wanted.is_read:
            self._clients.unknown(self, wanted)
        self._attempt += 1
        self.home = None
        if wanted.is_once:
            wanted.may_be_done, wanted.called_at = True, self._cluster.now
            if not wanted.key.startswith("r"):
                # Only the histories of registers continue in the new cluster.
                wanted.kind = None
            self._cluster.at(0, self._send)
        else:
            self.think()

    def on_mistake(self, attempt: int) -> None:
        """Handle the rejection of a command that some member's version does not support."""
        if attempt == self._attempt and self.wanted is not None:
            self._attempt += 1
            self._clients.counts["commands that not all know"] += 1
            self._clients.refused(self.wanted)
            self.think()


class Clients:
    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.counts = cluster.counts
        self._habits = cluster.habits
        rng = cluster.rng
        sessions = rng.choice((0, 0.5, 1))
        self._clients = [
            Client(self, number, in_session=cluster.chance(sessions))
            for number in range(rng.choice((3, 6, 12)))
        ]
        self._probes: list[Client] = []
        self._shares_session = cluster.chance(0.5)
        self._shared: Session | None = None
        drawn = [kind for kind in WORKLOADS for _ in range(rng.choice((0, 1, 10)))]
        self._kinds = ["register", *drawn]
        self._key_count = rng.choice((1, 3, 6))
        self._reads = rng.choice((0.3, 0.6, 0.95))
        self._operations_of: Counter[str] = Counter()
        self.history: list[Operation] = []
        self._expiring: dict[str, list[Operation]] = {}
        self._refused: set[str] = set()  # The values of refused writes. None may appear in the log.

    def start(self) -> None:
        for client in self._clients:
            client.think()

    @property
    def are_idle(self) -> bool:
        return all(client.wanted is None for client in self._clients) and self.have_answers

    # ---- Choosing requests ----

    def choose(self, client: Client) -> ClientRequest:
        kind = self.cluster.rng.choice(self._kinds)
        if client.in_session and client.session is None:
            client.session = self._shared
            self.counts["sessions shared"] += client.session is not None
        if client.in_session and client.session is None:
            return self._wanted(None, "", b"SESSION OPEN")
        match kind:
            case "fork" if client.session:
                self._fork(client.session)
                return self._use_register(client, self._key("r"))
            # A forked session uses no counters: its two clients could send identical INCRs with one
            # serial number, and both get the same reply.
            case "counter" if client.session and not client.session.is_forked:
                return self._count(self._key("n"))
            case "expiring":
                return self._expire(self._key("t"))
            case "other":
                return self._do_other()
            case "collection":
                return self._change_collection()
            case "session" if client.session and self.cluster.chance(self._habits.closes):
                return self._wanted(None, "", b"SESSION CLOSE %d" % client.session.id)
            case _:
                return self._use_register(client, self._key("r"))

    def _fork(self, session: Session) -> None:
        """Give an idle client a forked copy of the session."""
        idle = [client for client in self._clients if client.in_session and client.wanted is None]
        if idle:
            child = self.cluster.rng.choice(idle)
            if child.session is not session:
                child.session = session.fork()
                self.counts["sessions forked"] += 1

    def _key(self, letter: str) -> str:
        """Pick a random key. A key is replaced before its history gets too long to check."""
        name = f"{letter}{self.cluster.rng.randrange(self._key_count)}"
        self._operations_of[name] += 1
        return f"{name}.{self._operations_of[name] // KEY_OPERATIONS_MAX}"

    def _wanted(
        self,
        kind: Kind | None,
        key: str,
        args: bytes,
        argument: str | None = None,
        expected_version: int | None = None,
    ) -> ClientRequest:
        cluster = self.cluster
        wanted = ClientRequest(kind, key, args.split(), cluster.now, argument, expected_version)
        wanted.forward_to_leader = wanted.is_read and cluster.chance(cluster.habits.reads_anywhere)
        return wanted

    def is_for_any_server(self, client: Client, wanted: ClientRequest) -> bool:
        is_plain = not (wanted.is_read or client.in_session)
        return is_plain and self.cluster.chance(self._habits.writes_anywhere)

    def _use_register(self, client: Client, key: str) -> ClientRequest:
        name, value, rng = key.encode(), f"v{next(self.cluster.numbers)}", self.cluster.rng
        what = rng.choice(("read", "read", "set", "cas", "cas", "delete"))
        if what == "delete" and client.session is not None and client.session.is_forked:
            what = "set"
        match what:
            case "read":
                return self._wanted(Kind.READ, key, b"GETS %b" % name)
            case "set":
                return self._wanted(Kind.WRITE, key, b"SET %b %b" % (name, value.encode()), value)
            case "cas":
                version = client.versions.get(key, 0)
                args = b"CAS %b %d %b" % (name, version, value.encode())
                wanted = self._wanted(Kind.CAS, key, args, value, version)
                wanted.seen = client.values.get(key)
                return wanted
            case _:
                return self._wanted(Kind.DELETE, key, b"DEL %b" % name)

    def _count(self, key: str) -> ClientRequest:
        if self.cluster.chance(self._habits.counts_by_reading):
            return self._wanted(Kind.READ, key, b"GETS " + key.encode())
        return self._wanted(Kind.INCREMENT, key, b"INCR " + key.encode())

    def _expire(self, key: str) -> ClientRequest:
        if self.cluster.chance(self._reads):
            return self._wanted(Kind.READ, key, b"GETS " + key.encode())
        value, ttl_ms = (
            f"v{next(self.cluster.numbers)}",
            self.cluster.rng.choice((300, 3000, 20_000)),
        )
        args = b"SET %b %b PX %d" % (key.encode(), value.encode(), ttl_ms)
        return self._wanted(Kind.WRITE, key, args, value)

    def _do_other(self) -> ClientRequest:
        """Return a random write to string keys. It is not recorded for the linearizability check."""
        rng = self.cluster.rng
        one, other = rng.choices((b"x0", b"x1", b"x2", b"x3", b"x4", b"x5"), k=2)
        number = next(self.cluster.numbers)
        soon_ms = STARTED_MS + int(self.cluster.now * TICK_MS) + 3000
        expire = b"PEXPIREAT %b %d" % (one, soon_ms) if number % 2 else b"EXPIRE %b 3" % one
        commands: tuple[bytes, ...] = (
            *(b"MSET %b %d %b %d" % (one, number, other, number), b"APPEND %b %d" % (one, number)),
            *(expire, b"PERSIST %b" % one, b"GETDEL %b" % one),
            *(b"SET %b %b" % (one, b"%d" % number * 20), b"SETNX %b %d" % (one, number)),
            *(b"PEXPIRE %b 0" % one, b"GETSET %b %d" % (one, number), b"INCR %b" % one),
            # Only the next version has PREPEND. A client may send it before the upgrade is done.
            *((b"PREPEND %b %d" % (one, number),) * 3),
        )
        if self.cluster.levels[1] != NEXT.level:
            commands = commands[:-3]
        return self._wanted(None, "", rng.choice(commands))

    def _change_collection(self) -> ClientRequest:
        """Return a random write to a collection. Only the invariants check its effect."""
        rng, numbers = self.cluster.rng, self.cluster.numbers
        some = {
            "#": lambda: rng.randrange(2),
            "?": lambda: rng.randrange(30),
            "!": numbers.__next__,
        }
        template = rng.choice(COLLECTION_WRITES)
        self.counts["writes to collections"] += 1
        args = "".join(str(some[char]()) if char in some else char for char in template)
        return self._wanted(None, "", args.encode())

    # ---- Recording outcomes ----

    def _record(
        self,
        client: Client,
        wanted: ClientRequest,
        ended_at: float | None,
        reply: Reply,
        revision: int,
    ) -> None:
        if wanted.kind is None:
            return
        result: str | int | None = None
        version: int | None = None
        value: str | None = None
        if wanted.kind is Kind.READ and isinstance(reply, list):
            data, version = reply
            value = data.decode()
            result = int(value) if wanted.key.startswith("n") else value
        elif isinstance(reply, MismatchError):
            result, version = 0, reply.version
        elif isinstance(reply, int):
            result = 1 if wanted.kind is Kind.CAS else reply
        if (wanted.kind is Kind.CAS and result) or (
            wanted.kind is Kind.WRITE and ended_at is not None
        ):
            version, value = revision, wanted.argument
        client.versions[wanted.key] = version or 0
        client.values[wanted.key] = value
        asked = (client.number, wanted.kind, wanted.key, wanted.called_at, ended_at)
        answer = (wanted.argument, result, None, wanted.expected_version, version)
        operation = Operation(*asked, *answer)
        if wanted.key.startswith("t"):
            self._expiring.setdefault(wanted.key, []).append(operation)
        else:
            self.history.append(operation)

    def answered(
        self,
        client: Client,
        wanted: ClientRequest,
        reply: Reply,
        revision: int,
        position: LogPosition | None,
    ) -> None:
        """Check and record a reply. ``position`` is None for a read or a deduplicated write."""
        cluster = self.cluster
        self.counts["answers"] += 1
        if cluster.tracing:
            where = "" if wanted.is_read else f" at {position}, revision {revision}"
            heard = None if reply is NULL_ARRAY else reply
            cluster.add_trace(f"client {client.number} hears {heard!r}{where}")
        if not wanted.is_read:
            done = cluster.ledger.commands.get(revision, [])
            if position is not None:
                entry = cluster.invariants.committed[position[0] - 1]
                entry = cluster.ledger.joined.get(entry.index, entry)
                done = [decode_payload(entry.data)[1][position[1]][1]]
            argv = wanted.argv[5:] if wanted.is_once else wanted.argv
            if argv not in [command[: len(argv)] for command in done]:
                text = f"client {client.number} was answered for {position}, revision {revision}"
                raise ViolationError(f"{text}, which is {done} and not {argv}")
        if wanted.kind is Kind.CAS and wanted.seen is not None and isinstance(reply, int):
            replaced = cluster.ledger.replaced[str(wanted.argument)]
            text = f"client {client.number} saw {wanted.seen!r}, and its CAS replaced {replaced!r}"
            cluster.invariants.require(replaced == wanted.seen, text)
        if wanted.argv[:2] == [b"SESSION", b"OPEN"]:
            assert isinstance(reply, int)
            client.session = Session(reply)
            if self._shares_session:
                self._shared = client.session
            self.counts["sessions opened"] += 1
        elif wanted.argv[:2] == [b"SESSION", b"CLOSE"]:
            self.session_ended(client)
            self.counts["sessions closed"] += 1
        self._record(client, wanted, cluster.now, reply, revision)

    def session_ended(self, client: Client) -> None:
        if self._shared is client.session:
            self._shared = None
        client.session = None

    def unknown(self, client: Client, wanted: ClientRequest) -> None:
        if not wanted.is_read:
            self._record(client, wanted, None, None, 0)

    def refused(self, wanted: ClientRequest) -> None:
        self.counts["refused for good"] += 1
        if wanted.argument is not None:
            self._refused.add(wanted.argument)

    def start_new_cluster(self, rows: StoredRows) -> None:
        """Check the history so far, and begin a new one for a cluster that has ``rows``."""
        for client in [*self._clients, *self._probes]:
            client.lose_cluster()
        self.check()
        self.history, self._refused, self._expiring = [], set(), {}
        now = self.cluster.now
        for (database, key), (_, version, _, value) in rows.keys.items():
            if database == 0 and key.startswith(b"r"):
                assert isinstance(value, bytes)
                name, times = key.decode(), (now - 2, now - 1)
                begin = Operation(-1, Kind.WRITE, name, *times, value.decode(), version=version)
                self.history.append(begin)
        for name in self._operations_of:
            if not name.startswith("r"):
                self._operations_of[name] += KEY_OPERATIONS_MAX

    # ---- Probes and final checks ----

    def ask_each(self, names: Sequence[MemberId]) -> None:
        """Start one client for each named server, which sends a write to that server first."""
        self._probes = [Client(self, PROBES + i) for i in range(len(names))]
        for client, name in zip(self._probes, names, strict=True):
            client.home = name
            wanted = self._wanted(None, "", b"SET last at-%b" % name.encode())
            wanted.until_answered = True
            client.submit(wanted)

    @property
    def have_answers(self) -> bool:
        return all(client.wanted is None for client in self._probes)

    def ask_for_all(self) -> None:
        """Send a write to each server and read each key once more, after the faults have ended."""
        self.ask_each(sorted(self.cluster.servers))
        for key in sorted({operation.key for operation in self.history}):
            reader = Client(self, PROBES + len(self._probes))
            self._probes.append(reader)
            reader.submit(self._wanted(Kind.READ, key, b"GETS " + key.encode()))

    def check(self) -> None:
        require = self.cluster.invariants.require
        for key, operations in by_key(self.history).items():
            if key.startswith("n"):
                problems = check_counter(operations)
                require(not problems, f"counter {key}: {problems}")
                self.counts["counters checked"] += 1
                continue
            known = [o for operation in operations for o in self._as_known(operation)]
            verdict = check_register(known, CHECK_STEPS_MAX)
            # An inconclusive search proves nothing, so it counts as a failure too.
            is_fine = verdict.outcome is Outcome.LINEARIZABLE
            require(is_fine, f"{key} is {verdict.outcome}: {verdict.reason}")
            self.counts["registers linearizable"] += 1
        done = self._refused & self.cluster.ledger.done.keys()
        require(not done, f"{sorted(done)} were refused, but are written")
        for operations in self._expiring.values():
            self._check_expiring(operations)

    def _as_known(self, operation: Operation) -> list[Operation]:
        """Fill in an unknown outcome from the log, which shortens the linearizability search."""
        if operation.is_known or operation.argument is None:
            return [operation]
        revision = self.cluster.ledger.done.get(str(operation.argument))
        if revision is None:
            return []
        end = self.cluster.now
        return [replace(operation, ended_at=end, result=1, version=revision)]

    def _check_expiring(self, operations: list[Operation]) -> None:
        written = {o.argument: o.ended_at for o in operations if o.kind is Kind.WRITE}
        reads = [o for o in operations if o.kind is Kind.READ and o.ended_at is not None]
        for gone in reads:
            for back in reads:
                if gone.result is None and back.result is not None:
                    assert gone.ended_at is not None
                    ended_at = written.get(back.result)
                    came_back = (
                        ended_at is not None
                        and ended_at < gone.called_at
                        and gone.ended_at < back.called_at
                    )
                    self.cluster.invariants.require(
                        not came_back, f"{back.key} was gone, and came back: {gone}; {back}"
                    )
        self.counts["expiring keys checked"] += 1
