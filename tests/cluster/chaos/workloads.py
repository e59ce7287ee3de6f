"""The client workloads of a chaos run. Each workload also checks the replies that it got.

Rule 1: each request is recorded with its reply and its start and end times. Its outcome is unknown
if it got no reply, or the error ``UNKNOWN``.

Rule 2: a refused request is not recorded, because it was never executed. If a client reads its
value anyway, the check fails.

Rule 3: every value is written only once, so that a read shows which write it has seen.
"""

import itertools
import random
import select
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import ClassVar, Final

from kvstore.client import KVStoreClient
from kvstore.errors import (
    KVError,
    MismatchError,
    NoPrimaryError,
    NotPrimaryError,
    OutcomeUnknownError,
)
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from tests.support.linearizability import (
    Kind,
    Operation,
    Outcome,
    Value,
    check_bank,
    check_counter,
    check_registers,
)
from tests.support.processes.cluster import RespConnection

# The request timeout outlasts an election with short timers, so that few outcomes are unknown.
ANSWER_S: Final = 3.0
SHORT_TIMEOUT_S: Final = 0.2
PAUSE_S_MAX: Final = 0.02
REGISTERS: Final = 5  # The number of register keys in use at any time.
# A register key is replaced after this many operations or unknown outcomes, because the cost of the
# linearizability check grows quickly with both.
OPERATIONS_MAX: Final = 200
UNKNOWN_MAX: Final = 6
ACCOUNTS: Final = 4
BALANCE: Final = 100
# A run is invalid if any request kind gets fewer replies per second than this.
ANSWERS_PER_S_MIN: Final = 0.5


class Observations:
    """Thread-safe record of the replies that all clients got."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.operations: list[Operation] = []
        self.answered: list[float] = []  # The end times of successful requests.
        self.counts = {"ok": 0, "definite": 0, "unknown": 0}
        self.done: Counter[str] = Counter()  # Reply counts, by workload and request kind.
        self.refusals: dict[str, str] = {}  # The first refusal with each error code.
        self.problems: list[str] = []

    def add(self, operation: Operation) -> None:
        with self._lock:
            self.operations.append(operation)
            if operation.ended_at is None:
                self.counts["unknown"] += 1
            else:
                self.counts["ok"] += 1
                self.answered.append(operation.ended_at)

    def count_reply(self, what: str) -> None:
        with self._lock:
            self.done[what] += 1

    def refused(self, error: KVError) -> None:
        """Record that a client's request was refused, and so certainly not executed."""
        with self._lock:
            self.counts["definite"] += 1
            self.refusals.setdefault(error.code, str(error))

    def report_problem(self, problem: str) -> None:
        with self._lock:
            self.problems.append(problem)

    @contextmanager
    def recording(
        self, kind: Kind, key: str, argument: Value = None, version: int | None = None
    ) -> Iterator[Call]:
        """Record the ``with`` block as one operation. The block stores its reply in the ``Call``.

        ``version`` is the version that a compare-and-set expects.
        """
        asked, call = (threading.get_ident(), kind, key, time.monotonic()), Call()
        try:
            yield call
        except OutcomeUnknownError:
            self.add(Operation(*asked, None, argument, expected_version=version))
        except KVError as error:
            self.refused(error)
        else:
            answer = (argument, call.result, None, version, call.version)
            self.add(Operation(*asked, time.monotonic(), *answer))

    @contextmanager
    def recording_refusal(self) -> Iterator[None]:
        """Swallow a ``KVError`` from the block, and record it only if it is a refusal."""
        try:
            yield
        except OutcomeUnknownError:
            pass
        except KVError as error:
            self.refused(error)


@dataclass
class Call:
    """Holds a request's reply until ``Observations.recording`` records it."""

    result: Value = None
    version: int | None = None


# ---- Clients -----------------------------------------------------------------------------------


class RawClient:
    """A RESP client that retries a request only if it was certainly not executed."""

    def __init__(self, addresses: Sequence[Address], answer_s: float = ANSWER_S) -> None:
        self._answer_s = answer_s
        self._addresses = list(addresses)
        self._turn = itertools.cycle(self._addresses)
        self._at = next(self._turn)
        self._connection: RespConnection | None = None

    def call(self, *argv: str | bytes) -> Reply:
        """Send a request. Raise OutcomeUnknownError, or another KVError if it did not run."""
        deadline = time.monotonic() + self._answer_s
        while True:
            try:
                connection = self._connected()
            except OSError:
                self._leave()
                self._pause(deadline)
                continue
            try:
                connection.sock.settimeout(max(0.001, deadline - time.monotonic()))
                reply = connection.ask(*argv)
            except OSError as error:
                self._leave()
                raise OutcomeUnknownError(str(error)) from error
            if isinstance(reply, NotPrimaryError):
                self._leave(Address(reply.host, reply.port))
            elif isinstance(reply, KVError) and reply.retryable:
                self._leave()
            elif isinstance(reply, KVError):
                raise reply
            else:
                return reply
            self._pause(deadline)

    def _connected(self) -> RespConnection:
        if self._connection is not None:
            # A primary that steps down closes its connections. Detect that before sending, or the
            # outcome would be unknown. select() can't be used for descriptors above 1023.
            poll = select.poll()
            poll.register(self._connection.sock, select.POLLIN)
            if not poll.poll(0):
                return self._connection
            self._leave()
        self._connection = RespConnection(self._at, timeout_s=1.0)
        return self._connection

    def _leave(self, to: Address | None = None) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._at = to or next(self._turn)

    def _pause(self, deadline: float) -> None:
        if time.monotonic() > deadline:
            raise NoPrimaryError("no node answered in time")
        time.sleep(0.01)

    def move_on(self) -> None:
        """Send the next request to another node, which may know of a newer primary."""
        self._leave()

    def close(self) -> None:
        self._leave()


# ---- Workloads ---------------------------------------------------------------------------------


class Workload:
    """A group of clients that run during the faults, and the check of their replies."""

    name: ClassVar[str]
    kinds: ClassVar[tuple[str, ...]]

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        self.addresses = addresses
        self.notes = notes
        self.rng = random.Random(seed)
        self.lock = threading.Lock()
        self.stop = threading.Event()
        self._closers: list[Callable[[], None]] = []

    def clients(self) -> list[Callable[[], None]]:
        """Return one function per client. ``Load`` calls each in a loop on its own thread."""
        raise NotImplementedError

    def check(self, final: KVStoreClient) -> list[str]:
        """Return the problems found after healing. Inconclusive ones begin with "undecided:"."""
        raise NotImplementedError

    def raw(self, answer_s: float = ANSWER_S) -> RawClient:
        client = RawClient(self.rng.sample(self.addresses, len(self.addresses)), answer_s)
        self._closers.append(client.close)
        return client

    def library(self) -> KVStoreClient:
        client = KVStoreClient(map(str, self.addresses), timeout_s=ANSWER_S)
        self._closers.append(client.close)
        return client

    def close(self) -> None:
        for close in self._closers:
            close()

    def count_reply(self, kind: str) -> None:
        assert kind in self.kinds
        self.notes.count_reply(f"{self.name}: {kind}")

    def undersampled_kinds(self, seconds: float) -> list[str]:
        """Describe the request kinds that got too few replies for a run of this length."""
        done = {kind: self.notes.done[f"{self.name}: {kind}"] for kind in self.kinds}
        return [
            f"too little traffic: {count} {kind} of {self.name} were answered in {seconds:.0f} s"
            for kind, count in done.items()
            if count < ANSWERS_PER_S_MIN * seconds
        ]

    def of(self, prefix: str) -> list[Operation]:
        return [o for o in self.notes.operations if o.key.startswith(prefix)]


class Registers(Workload):
    """Eight clients read, write, compare-and-set and delete a few keys at a time."""

    name = "registers"
    kinds: ClassVar[tuple[str, ...]] = ("reads", "writes", "compare-and-sets", "deletions")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._numbers = itertools.count(1)
        self._values = itertools.count(1)
        self._keys = [self._new_key() for _ in range(REGISTERS)]
        self._operations: defaultdict[str, int] = defaultdict(int)
        self._unknown: defaultdict[str, int] = defaultdict(int)

    def _new_key(self) -> str:
        return f"register:{next(self._numbers)}"

    def _pick(self) -> str:
        with self.lock:
            index = self.rng.randrange(REGISTERS)
            key = self._keys[index]
            if self._operations[key] >= OPERATIONS_MAX or self._unknown[key] >= UNKNOWN_MAX:
                key = self._keys[index] = self._new_key()
            self._operations[key] += 1
            return key

    @contextmanager
    def _recording(
        self, kind: Kind, key: str, argument: Value = None, version: int | None = None
    ) -> Iterator[Call]:
        with self.notes.recording(kind, key, argument, version) as call:
            try:
                yield call
            except OutcomeUnknownError:
                with self.lock:
                    self._unknown[key] += kind is not Kind.READ
                raise

    def clients(self) -> list[Callable[[], None]]:
        return [self._library_client() for _ in range(4)] + [self._raw_client() for _ in range(4)]

    def _library_client(self) -> Callable[[], None]:
        client = self.library()
        seen: dict[str, int] = {}

        def read(key: str) -> None:
            with self._recording(Kind.READ, key) as call:
                found = client.gets(key)
                call.result, call.version = _int(found and found.value), found and found.version
                seen[key] = call.version or 0
                self.count_reply("reads")

        def cas(key: str) -> None:
            value, version = next(self._values), seen.get(key, 0)
            with self._recording(Kind.CAS, key, value, version) as call:
                try:
                    call.version = seen[key] = client.cas(key, value, version)
                    call.result = True
                except MismatchError as error:
                    call.result, call.version = False, error.version
                    seen[key] = error.version
                self.count_reply("compare-and-sets")

        return lambda: self.rng.choice((read, cas))(self._pick())

    def _raw_client(self) -> Callable[[], None]:
        client = self.raw()

        def read(key: str) -> None:
            with self._recording(Kind.READ, key) as call:
                call.result = _int(client.call("GET", key))
                self.count_reply("reads")

        def write(key: str) -> None:
            value = next(self._values)
            with self._recording(Kind.WRITE, key, value):
                client.call("SET", key, str(value))
                self.count_reply("writes")

        def delete(key: str) -> None:
            with self._recording(Kind.DELETE, key) as call:
                call.result = client.call("DEL", key) == 1
                self.count_reply("deletions")

        steps = (read, read, read, read, write, write, write, delete)
        return lambda: self.rng.choice(steps)(self._pick())

    def check(self, final: KVStoreClient) -> list[str]:
        keys = sorted(self._operations)
        called_at = time.monotonic()
        values = final.mget(keys)
        ended_at = time.monotonic()
        for key, value in zip(keys, values, strict=True):
            last = Operation(-1, Kind.READ, key, called_at, ended_at, result=_int(value))
            self.notes.add(last)
        problems = []
        for key, verdict in check_registers(self.of("register:")).items():
            if verdict.outcome is Outcome.VIOLATION:
                problems.append(f"{key} is not linearizable: {verdict.reason}")
            elif verdict.outcome is Outcome.UNDECIDED:
                problems.append(f"undecided: {key}: {verdict.reason}")
        return problems


def _int(value: object) -> int | None:
    return None if value is None else int(value)  # type: ignore[call-overload]


def _numbers(reply: Reply) -> list[int]:
    assert isinstance(reply, list)
    return [_int(number) or 0 for number in reply]


# This read-modify-write script loses increments unless scripts are atomic.
COUNT: Final = """
local count = tonumber(redis.call('GET', KEYS[1]) or '0') + 1
redis.call('SET', KEYS[1], string.format('%d', count))
return count
"""


class Counters(Workload):
    """Clients increment one counter, with INCR through ``KVStoreClient`` and with a script."""

    name = "counters"
    kinds: ClassVar[tuple[str, ...]] = ("increments", "reads")

    def clients(self) -> list[Callable[[], None]]:
        library = self.library()
        return [
            # Use many script clients, so that the server batches their scripts.
            *(self._counter(self._script(self.raw())) for _ in range(10)),
            self._counter(lambda: library.incr("counter")),
            self._reader(),
        ]

    @staticmethod
    def _script(raw: RawClient) -> Callable[[], Reply]:
        return lambda: raw.call("EVAL", COUNT, "1", "counter")

    def _counter(self, increment: Callable[[], Reply]) -> Callable[[], None]:
        def step() -> None:
            with self.notes.recording(Kind.INCREMENT, "counter") as call:
                call.result = _int(increment())
                self.count_reply("increments")

        return step

    def _reader(self) -> Callable[[], None]:
        client = self.raw()

        def read() -> None:
            with self.notes.recording(Kind.READ, "counter") as call:
                call.result = _int(client.call("GET", "counter"))
                self.count_reply("reads")

        return read

    def check(self, final: KVStoreClient) -> list[str]:
        with self.notes.recording(Kind.READ, "counter") as call:
            call.result = _int(final.get("counter"))
        return check_counter(self.of("counter"))


class Bank(Workload):
    """One client moves money between accounts with MSET. Every MGET must show the same total.

    Each transfer also writes a unique key, so that a lost transfer is detected.
    """

    name = "bank"
    kinds: ClassVar[tuple[str, ...]] = ("transfers", "audits")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._bank = 0  # The number of the current set of accounts, or 0 if there is none.
        self._opened = 0
        self._reads: list[list[int]] = []
        self._slips = itertools.count(1)
        self._acknowledged: list[str] = []  # The unique keys of acknowledged transfers.

    def clients(self) -> list[Callable[[], None]]:
        return [self._teller(), self._auditor()]

    def _accounts(self, bank: int) -> list[str]:
        return [f"bank:{bank}:{number}" for number in range(ACCOUNTS)]

    def _teller(self) -> Callable[[], None]:
        client = self.raw()
        balances: list[int] = []

        def write(values: dict[int, int]) -> None:
            accounts = self._accounts(self._opened)
            args = [w for index, money in values.items() for w in (accounts[index], str(money))]
            slip = f"slip:{next(self._slips)}"
            try:
                client.call("MSET", *args, slip, "done")
            except OutcomeUnknownError:
                self._bank = 0  # The balances are now unknown, so start over with new accounts.
                raise
            self.count_reply("transfers")
            self._acknowledged.append(slip)
            for index, money in values.items():
                balances[index] = money

        def step() -> None:
            with self.notes.recording(Kind.WRITE, f"bank:{self._opened}"):
                if not self._bank:
                    self._opened += 1
                    balances[:] = [0] * ACCOUNTS
                    write(dict.fromkeys(range(ACCOUNTS), BALANCE))
                    self._bank = self._opened
                    return
                giver, taker = self.rng.sample(range(ACCOUNTS), 2)
                money = self.rng.randint(0, balances[giver])
                write({giver: balances[giver] - money, taker: balances[taker] + money})

        return step

    def _auditor(self) -> Callable[[], None]:
        client = self.raw()

        def read() -> None:
            if bank := self._bank:
                with self.notes.recording_refusal():
                    found = client.call("MGET", *self._accounts(bank))
                    assert isinstance(found, list)
                    self._reads.append([_int(money) or 0 for money in found])
                    self.count_reply("audits")

        return read

    def check(self, final: KVStoreClient) -> list[str]:
        found = final.mget(self._acknowledged)
        slips = zip(self._acknowledged, found, strict=True)
        lost = [f"{slip} was acknowledged and is lost" for slip, there in slips if there is None]
        return lost + check_bank(self._reads, ACCOUNTS * BALANCE)


class Queues(Workload):
    """A producer adds each job to a set (as a "ticket") and to a list.

    Workers move jobs to a second list with LMOVE, and take tickets with SPOP. Nothing may be
    duplicated or lost, except for one ticket per SPOP that got no reply.
    """

    name = "queues"
    kinds: ClassVar[tuple[str, ...]] = ("pushes", "moves", "draws")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._pushed: list[int] = []  # Jobs whose LPUSH was acknowledged, in order.
        self._ticketed: set[int] = set()  # Jobs whose SADD was acknowledged.
        self._drawn: list[int] = []
        self._unknown_draws = 0

    def clients(self) -> list[Callable[[], None]]:
        return [self._producer(), self._mover(), self._mover(), self._drawer(), self._drawer()]

    def _producer(self) -> Callable[[], None]:
        client, numbers = self.raw(), itertools.count(1)

        def push() -> None:
            number = next(numbers)
            with self.notes.recording(Kind.WRITE, "tickets"):
                client.call("SADD", "tickets", str(number))
                self._ticketed.add(number)
            with self.notes.recording(Kind.WRITE, "queue"):
                client.call("LPUSH", "queue", str(number))
                self._pushed.append(number)
                self.count_reply("pushes")

        return push

    def _mover(self) -> Callable[[], None]:
        client = self.raw()

        def move() -> None:
            with self.notes.recording(Kind.WRITE, "queue"):
                client.call("LMOVE", "queue", "done", "RIGHT", "LEFT")
                self.count_reply("moves")

        return move

    def _drawer(self) -> Callable[[], None]:
        client = self.raw()

        def draw() -> None:
            with self.notes.recording(Kind.WRITE, "tickets"):
                try:
                    ticket = _int(client.call("SPOP", "tickets"))
                except OutcomeUnknownError:
                    with self.lock:
                        self._unknown_draws += 1
                    raise
                self.count_reply("draws")
                if ticket is not None:
                    self._drawn.append(ticket)

        return draw

    def check(self, final: KVStoreClient) -> list[str]:
        queue, done = (_numbers(final.execute("LRANGE", key, 0, -1)) for key in ("queue", "done"))
        tickets = _numbers(final.execute("SMEMBERS", "tickets"))
        problems = [
            f"job {n} is there {c} times" for n, c in Counter(queue + done).items() if c > 1
        ]
        pushed = {*self._pushed}
        in_order = [number for number in reversed(queue + done) if number in pushed]
        if in_order != self._pushed:
            lost = sorted(pushed - {*in_order})
            problems.append(f"jobs {lost} are lost" if lost else "jobs have changed places")
        held = Counter(self._drawn + tickets)
        problems += [f"ticket {n} was there {c} times" for n, c in held.items() if c > 1]
        lost = sorted(self._ticketed - held.keys())
        if len(lost) > self._unknown_draws:
            problems.append(
                f"{self._unknown_draws} draws have no answer; lost are the tickets {lost}"
            )
        return problems


class StaleReads(Workload):
    """Reads an increasing counter from every node, and fails if a value is stale.

    This catches a deposed primary that still serves reads, and a lagging secondary (half of the
    readers send READONLY). The writer keeps changing nodes, to find a new primary quickly.
    """

    name = "stale reads"
    kinds: ClassVar[tuple[str, ...]] = ("writes", "reads")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._acknowledged = 0

    def clients(self) -> list[Callable[[], None]]:
        hunters = itertools.starmap(self._hunter, itertools.product(self.addresses, (False, True)))
        return [self._writer(), *hunters]

    def _writer(self) -> Callable[[], None]:
        hasty, patient = self.raw(SHORT_TIMEOUT_S), self.raw()
        unanswered_count = 0

        def write() -> None:
            nonlocal unanswered_count
            unanswered_count += 1
            # Sometimes use the long timeout: on a slow machine the short one may always expire.
            client = hasty if unanswered_count % (2 * len(self.addresses)) else patient
            client.move_on()
            with self.notes.recording(Kind.INCREMENT, "hunted"):
                self._acknowledged = _int(client.call("INCR", "hunted")) or 0
                self.count_reply("writes")
                unanswered_count = 0

        return write

    def _hunter(self, address: Address, is_readonly: bool) -> Callable[[], None]:
        connection: RespConnection | None = None

        def read() -> None:
            nonlocal connection
            at_least, called_at = self._acknowledged, time.monotonic()
            try:
                if connection is None:
                    connection = RespConnection(address, timeout_s=1.0)
                    if is_readonly:
                        connection.ask("READONLY")
                reply = connection.ask("GET", "hunted")
            except OSError:
                if connection is not None:
                    connection.close()
                connection = None
                self.stop.wait(0.05)
                return
            if isinstance(reply, KVError):
                if not isinstance(reply, NotPrimaryError):
                    self.notes.refused(reply)
                self.stop.wait(0.02)
                return
            self.count_reply("reads")
            if is_readonly:
                self.stop.wait(0.05)  # Every node serves READONLY reads, so limit their rate.
            if (_int(reply) or 0) < at_least:
                self.notes.report_problem(
                    f"{address} answered {reply!r} at {called_at:.6f}..{time.monotonic():.6f}; "
                    f"{at_least} was acknowledged before"
                )

        def close() -> None:
            if connection is not None:
                connection.close()

        self._closers.append(close)
        return read

    def check(self, final: KVStoreClient) -> list[str]:
        value = _int(final.get("hunted")) or 0
        return [] if value >= self._acknowledged else [f"{self._acknowledged} lost: {value}"]


WORKLOADS: Final = (Registers, Counters, Bank, Queues, StaleReads)


class Load:
    """Runs workloads concurrently during a ``with`` block, with one thread per client."""

    def __init__(self, notes: Observations, workloads: Sequence[Workload]) -> None:
        self.workloads = workloads
        self.notes = notes
        self._threads = [
            threading.Thread(target=self._loop, args=(workload, step), name=f"load-{workload.name}")
            for workload in self.workloads
            for step in workload.clients()
        ]

    def _loop(self, workload: Workload, step: Callable[[], None]) -> None:
        while not workload.stop.wait(workload.rng.uniform(0, PAUSE_S_MAX)):
            try:
                step()
            except Exception as error:  # noqa: BLE001  # the workload has a bug, and proves nothing
                self.notes.report_problem(f"a client of {workload.name} died: {error!r}")
                return

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        for workload in self.workloads:
            workload.stop.set()
        for thread in self._threads:
            thread.join()
        for workload in self.workloads:
            workload.close()

    def undersampled_kinds(self, seconds: float) -> list[str]:
        return [
            text for workload in self.workloads for text in workload.undersampled_kinds(seconds)
        ]

    def check(self, final: KVStoreClient) -> list[str]:
        """Return the problems that any workload has found."""
        found = list(self.notes.problems)
        for workload in self.workloads:
            found += [f"{workload.name}: {problem}" for problem in workload.check(final)]
        return found + [p for p in self.notes.problems if p not in found]
