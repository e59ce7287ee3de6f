"""The clients' work while nodes and links fail, and the checks of the answers that they get.

Five workloads run side by side: registers, counters, a bank, queues, and a hunt for stale reads.
Each knows how to judge the answers that its clients got.

Rule 1: each request is recorded with its reply, and with its start and end times. If there was no
reply, or ``UNKNOWN``, its outcome is unknown.
Rule 2: a refused request is not recorded, because it was never executed. If its value is read all
the same, that is a value which nobody wrote, and the check fails.
Rule 3: every value is written only once, so that a read shows which write it has seen.
"""

from __future__ import annotations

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

# Longer than an election with short timers, so that few outcomes are unknown.
ANSWER_S: Final = 3.0
SHORT_TIMEOUT_S: Final = 0.2
PAUSE_S_MAX: Final = 0.02
REGISTERS: Final = 5  # in use at one time
# Then another key takes its place: the time to check a key grows fast with these.
OPERATIONS_MAX: Final = 200
UNKNOWN_MAX: Final = 6
ACCOUNTS: Final = 4
BALANCE: Final = 100
# How many requests of each kind must be answered on average. Fewer prove nothing about that kind.
ANSWERS_PER_S_MIN: Final = 0.5


class Observations:
    """All answers that the clients got. Any thread may add to it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.operations: list[Operation] = []
        self.answered: list[float] = []  # when a request succeeded
        self.counts = {"ok": 0, "definite": 0, "unknown": 0}
        self.done: Counter[str] = Counter()  # answers, by workload and kind of request
        self.refusals: dict[str, str] = {}  # by code: the first error of that kind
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
        """One more request of this kind was answered."""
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
        """Record what the block does as one operation, with the reply that it fills in.

        ``version`` is the one that a compare-and-set expects.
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
        """Record the refusal of a request that the workload keeps in a list of its own."""
        try:
            yield
        except OutcomeUnknownError:
            pass
        except KVError as error:
            self.refused(error)


@dataclass
class Call:
    """The reply to a request that is in flight."""

    result: Value = None
    version: int | None = None


# ---- Clients -----------------------------------------------------------------------------------


class RawClient:
    """A plain client for Redis' protocol. It only repeats what was certainly not done."""

    def __init__(self, addresses: Sequence[Address], answer_s: float = ANSWER_S) -> None:
        self._answer_s = answer_s
        self._addresses = list(addresses)
        self._turn = itertools.cycle(self._addresses)
        self._at = next(self._turn)
        self._connection: RespConnection | None = None

    def call(self, *argv: str | bytes) -> Reply:
        """Send a request. Raises OutcomeUnknownError, or another KVError if it was not done."""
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
            # A node that stops leading closes its connections. A request sent into one would have
            # an unknown outcome. (select() would not do: it knows no descriptor above 1,023.)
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
        """Ask another node next, which may know of a newer primary."""
        self._leave()

    def close(self) -> None:
        self._leave()


# ---- Workloads ---------------------------------------------------------------------------------


class Workload:
    """Some clients that do one kind of thing, and the check of their answers."""

    name: ClassVar[str]
    kinds: ClassVar[tuple[str, ...]]  # the kinds of its requests

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        self.addresses = addresses
        self.notes = notes
        self.rng = random.Random(seed)
        self.lock = threading.Lock()
        self.stop = threading.Event()
        self._closers: list[Callable[[], None]] = []

    def clients(self) -> list[Callable[[], None]]:
        """A function for each client, which is called over and over."""
        raise NotImplementedError

    def check(self, final: KVStoreClient) -> list[str]:
        """The problems found once all faults are healed. ``undecided: ...`` if a check was given up."""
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
        """One more request of this kind was answered."""
        assert kind in self.kinds
        self.notes.count_reply(f"{self.name}: {kind}")

    def undersampled_kinds(self, seconds: float) -> list[str]:
        """The kinds of requests that got too few answers for a run of this length."""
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


# Loses increments unless nothing comes between what a script reads and what it writes.
COUNT: Final = """
local count = tonumber(redis.call('GET', KEYS[1]) or '0') + 1
redis.call('SET', KEYS[1], string.format('%d', count))
return count
"""


class Counters(Workload):
    """Clients increment a counter: in a session, as the library does, and by a script."""

    name = "counters"
    kinds: ClassVar[tuple[str, ...]] = ("increments", "reads")

    def clients(self) -> list[Callable[[], None]]:
        library = self.library()
        return [
            # Several, so that they share script batches.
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
    """A teller moves money with MSET. A read of all accounts at once always shows the same sum.

    Each transfer also writes a slip, a key of its own, so that the loss of a transfer is noticed.
    """

    name = "bank"
    kinds: ClassVar[tuple[str, ...]] = ("transfers", "audits")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._bank = 0  # 0: none is open
        self._opened = 0
        self._reads: list[list[int]] = []
        self._slips = itertools.count(1)
        self._acknowledged: list[str] = []  # the keys of transfers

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
                self._bank = 0  # the teller does not know its balances any more, and opens another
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
    """Each job is a ticket in a set, and then an element of a list.

    Workers move elements to the list of those that are done, and draw tickets. So no element may be
    lost or come twice, and a ticket only gets lost with the answer of who drew it.
    """

    name = "queues"
    kinds: ClassVar[tuple[str, ...]] = ("pushes", "moves", "draws")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self._pushed: list[int] = []  # acknowledged, in this order
        self._ticketed: set[int] = set()  # the same for tickets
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
    """Every node is asked all the time for a number that only grows.

    A node that was deposed, and does not know it, would answer an old number. So would a secondary
    that did not wait for the latest writes: half of the clients have said READONLY, which it
    answers. The writer changes nodes all the time, so that it soon finds a new primary.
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
            # On a slow machine no write may fit into the short timeout.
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
                if not isinstance(
                    reply, NotPrimaryError
                ):  # most nodes answer that most of the time
                    self.notes.refused(reply)
                self.stop.wait(0.02)
                return
            self.count_reply("reads")
            if is_readonly:
                self.stop.wait(0.05)  # all nodes answer these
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
    """Workloads side by side, with a thread for each client, while the ``with`` block runs."""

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
        """The kinds of requests that got too few answers, of all workloads."""
        return [
            text for workload in self.workloads for text in workload.undersampled_kinds(seconds)
        ]

    def check(self, final: KVStoreClient) -> list[str]:
        """Everything that is wrong, according to all workloads."""
        found = list(self.notes.problems)
        for workload in self.workloads:
            found += [f"{workload.name}: {problem}" for problem in workload.check(final)]
        return found + [p for p in self.notes.problems if p not in found]
