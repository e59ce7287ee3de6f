"""Checks what clients saw: could a correct register, counter or bank have given these answers?

A history is a list of operations, each with the times of its call and its end, and with its answer.
It is linearizable if every operation can have taken effect at one moment between its call and its
end, so that all answers are right in that order.

Rule 1: an operation of unknown outcome may take effect at any time after its call, or never. An
operation that was refused does not belong in a history: it was never done.
Rule 2: only ``LINEARIZABLE`` is a pass. A search that was given up is ``UNDECIDED``.
Rule 3: these are pure functions, without sockets, clocks or threads.

Registers are checked one key at a time, which is enough (Herlihy and Wing, 1990). The search is
that of Wing and Gong, with the memory that Lowe added ("Testing for linearizability", 2017). It is
fast for up to 8 clients and 200 operations a key, so use many keys. It gets shorter if versions are
known, because they tell the order of the writes.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

# The search gives up after this many steps, which take about ten seconds and a few hundred MB.
STEPS_MAX: Final = 1_000_000

Value = str | int | None  # None: there is no such key


class Kind(StrEnum):
    READ = "read"
    WRITE = "write"
    CAS = "cas"
    DELETE = "delete"
    INCREMENT = "increment"  # by 1


@dataclass(frozen=True, slots=True)
class Operation:
    """A client's call and its answer. Times are in seconds, on one clock for all clients."""

    client: int
    kind: Kind
    key: str
    called_at: float
    ended_at: float | None  # None: the outcome is unknown
    argument: Value = None  # the value that a write or compare-and-set stores
    # READ: the value. CAS: was it swapped? DELETE: was there a value? INCREMENT: the new value.
    result: Value = None
    # A compare-and-set compares the value or the version (0: no such key), whichever is given.
    expected: Value = None
    expected_version: int | None = None
    # The version of the value that was written or read, or that a failed compare-and-set found.
    # None if the answer did not report it.
    version: int | None = None

    @property
    def is_known(self) -> bool:
        return self.ended_at is not None

    def __str__(self) -> str:
        times = f"{self.called_at:.6f}..{'?' if self.ended_at is None else f'{self.ended_at:.6f}'}"
        names = ("argument", "expected", "expected_version", "result", "version")
        fields = {name: getattr(self, name) for name in names}
        parts = [f"{name}={value!r}" for name, value in fields.items() if value is not None]
        return " ".join([f"client {self.client}", times, self.kind, self.key, *parts])


class Outcome(StrEnum):
    LINEARIZABLE = "linearizable"
    VIOLATION = "violation"
    UNDECIDED = "undecided"  # the search was given up: neither a pass nor a failure


@dataclass(frozen=True, slots=True)
class Verdict:
    outcome: Outcome
    steps: int
    reason: str = ""


# ---- Registers ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Register:
    """The state of the key after some operations, as far as their answers reveal it."""

    value: Value = None
    version: int | None = 0  # None: not reported yet; 0: there is no such key
    floor: int = 0  # the highest version reported so far
    others: frozenset[int] = frozenset()  # versions ruled out while ``version`` is unknown

    @property
    def exists(self) -> bool:
        return self.version != 0


class _Model:
    """The effect of each operation on the register."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        # The versions that writes reported. Versions grow, so this is the order of those writes.
        self._reported = sorted(
            o.version for o in operations if o.version is not None and _writes(o) and o.is_known
        )

    def step(self, state: _Register, operation: Operation) -> _Register | None:
        """Return the state after ``operation``, or None if ``state`` rules out its answer."""
        match operation.kind:
            case Kind.READ:
                if operation.result != state.value:
                    return None
                return self._seen(state, operation.version)
            case Kind.WRITE:
                return self._written(state, operation)
            case Kind.CAS:
                return self._compared(state, operation)
            case Kind.DELETE:
                return self._deleted(state, operation)
            case _:
                raise ValueError(f"no operation of a register: {operation}")

    def _seen(self, state: _Register, version: int | None) -> _Register | None:
        """Return ``state`` with the version that an answer reported, or None if they conflict."""
        if version is None or version == state.version:
            return state
        if state.version is not None or version <= state.floor or version in state.others:
            return None
        if self._skips_one(state.floor, version):
            return None
        return _Register(state.value, version, version)

    def _written(self, state: _Register, operation: Operation) -> _Register | None:
        version = operation.version
        if version is None or not operation.is_known:
            return _Register(operation.argument, None, state.floor)
        if version <= state.floor or self._skips_one(state.floor, version - 1):
            return None
        return _Register(operation.argument, version, version)

    def _skips_one(self, floor: int, version: int) -> bool:
        """Return whether some write reported a version above ``floor`` and up to ``version``."""
        return bisect_right(self._reported, version) != bisect_right(self._reported, floor)

    def _compared(self, state: _Register, operation: Operation) -> _Register | None:
        if operation.is_known and not operation.result:
            return self._differed(state, operation)
        if operation.expected_version is not None:
            found = self._seen(state, operation.expected_version)
        else:
            found = state if state.value == operation.expected else None
        # A failed compare-and-set of unknown outcome is equivalent to one that never ran.
        return None if found is None else self._written(found, operation)

    def _differed(self, state: _Register, operation: Operation) -> _Register | None:
        """Return the state after a compare-and-set that found an unexpected value or version."""
        compared = operation.expected_version
        if compared is None:
            differs = state.value != operation.expected
            return self._seen(state, operation.version) if differs else None
        found = self._seen(state, operation.version)
        if found is None or found.version == compared:
            return None
        if found.version is None and self._seen(found, compared) is not None:
            return replace(found, others=found.others | {compared})
        return found

    @staticmethod
    def _deleted(state: _Register, operation: Operation) -> _Register | None:
        if not operation.is_known:
            return _Register(None, 0, state.floor) if state.exists else None
        if bool(operation.result) != state.exists:
            return None
        return _Register(None, 0, state.floor)


def _writes(operation: Operation) -> bool:
    return operation.kind is Kind.WRITE or (operation.kind is Kind.CAS and bool(operation.result))


def _is_read_only(operation: Operation) -> bool:
    if operation.kind is Kind.READ:
        return True
    return operation.is_known and operation.kind is not Kind.WRITE and not operation.result


class _Event:
    """The call or the end of an operation, in a linked list that allows undoing a removal."""

    __slots__ = ("after", "before", "bit", "end", "operation")

    def __init__(self, operation: Operation, bit: int) -> None:
        self.operation = operation
        self.bit = bit
        self.end: _Event | None = None  # for a call of known outcome, the matching end
        self.before: _Event = self
        self.after: _Event = self

    def lift(self) -> None:
        for event in filter(None, (self, self.end)):
            event.before.after, event.after.before = event.after, event.before

    def put_back(self) -> None:
        for event in filter(None, (self.end, self)):
            event.before.after = event.after.before = event


def _linked(operations: Sequence[Operation]) -> _Event:
    """Link the events into a ring in time order, and return the ring's dummy head."""
    timed: list[tuple[float, int, _Event]] = []
    for number, operation in enumerate(operations):
        call = _Event(operation, 1 << number)
        timed.append((operation.called_at, 0, call))
        if operation.ended_at is not None:
            assert operation.called_at <= operation.ended_at, str(operation)
            call.end = _Event(operation, 0)
            timed.append((operation.ended_at, 1, call.end))
    # At the same moment calls come before ends, so operations that touch count as concurrent.
    timed.sort(key=lambda item: item[:2])
    head = last = _Event(Operation(-1, Kind.READ, "", 0, 0), 0)
    for _, _, event in timed:
        last.after, event.before = event, last
        last = event
    last.after, head.before = head, last
    return head


def check_register(operations: Sequence[Operation], steps_max: int = STEPS_MAX) -> Verdict:
    """Look for an order of these operations on one key that explains every answer.

    If one operation ended before another one was called, it comes first in that order. At the
    beginning there is no such key. Reads of unknown outcome are left out, as they say nothing.
    """
    asked = [o for o in operations if o.is_known or o.kind is not Kind.READ]
    assert len({o.key for o in asked}) <= 1, "one key at a time: see check_registers()"
    model, head = _Model(asked), _linked(asked)
    todo = sum(o.is_known for o in asked)
    state, done, steps = _Register(), 0, 0
    taken: list[tuple[_Event, _Register]] = []  # each with the state before it
    seen: set[tuple[int, _Register]] = set()
    longest: tuple[int, str] = (-1, "")
    event = head.after
    while todo:
        steps += 1
        if steps > steps_max:
            return Verdict(Outcome.UNDECIDED, steps, f"given up after {steps_max:,} steps")
        if event.bit:  # the event is a call
            after = model.step(state, event.operation)
            if after is not None and (done | event.bit, after) not in seen:
                done |= event.bit
                seen.add((done, after))
                taken.append((event, state))
                todo -= event.operation.is_known
                state = after
                event.lift()
                event = head.after
            else:
                event = event.after
            continue
        # Dead end: no pending call can be linearized next. Record how far we got, and backtrack.
        if len(taken) > longest[0]:
            longest = len(taken), _stuck(taken, state, head)
        while taken:
            event, before = taken.pop()
            event.put_back()
            done ^= event.bit
            todo += event.operation.is_known
            is_unchanged, state = before == state, before
            # A read-only operation that left the state unchanged does not limit what can follow it.
            # Trying another operation in its place can't help, so backtrack further.
            if not (is_unchanged and _is_read_only(event.operation)):
                break
        else:
            return Verdict(Outcome.VIOLATION, steps, longest[1])
        event = event.after
    return Verdict(Outcome.LINEARIZABLE, steps)


def _stuck(taken: Sequence[tuple[_Event, _Register]], state: _Register, head: _Event) -> str:
    """Describe a dead end: the last operations that were explained, and those that can't follow."""
    lines = [f"{len(taken)} operations explained; then the register is {state}"]
    lines += [f"  explained: {event.operation}" for event, _ in taken[-3:]]
    event = head.after
    while event.bit:
        lines.append(f"  impossible next: {event.operation}")
        event = event.after
    return "\n".join(lines)


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    keys: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        keys[operation.key].append(operation)
    return dict(keys)


def check_registers(
    operations: Iterable[Operation], steps_max: int = STEPS_MAX
) -> dict[str, Verdict]:
    return {key: check_register(ops, steps_max) for key, ops in by_key(operations).items()}


# ---- Counters, banks: each check returns a list of what is wrong -------------------------------


def check_counter(operations: Sequence[Operation]) -> list[str]:
    """Check a counter that begins at 0, and is only read and incremented by 1.

    A known increment counts once, and one of unknown outcome once or not at all. An operation that
    starts after another one has ended never sees a lower value.
    """
    problems = []
    adds = [o for o in operations if o.kind is Kind.INCREMENT]
    calls = sorted(o.called_at for o in adds)
    ends = sorted(o.ended_at for o in adds if o.ended_at is not None)
    twice = Counter(o.result for o in adds if o.is_known)
    problems += [f"{n} increments were answered {value}" for value, n in twice.items() if n > 1]
    known = [(o.called_at, o.ended_at, _number(o), o) for o in operations if o.ended_at is not None]
    for called_at, ended_at, value, one in known:
        least = bisect_left(ends, called_at) + (one.kind is Kind.INCREMENT)
        most = bisect_right(calls, ended_at)
        if not least <= value <= most:
            problems.append(f"not within {least} and {most}: {one}")
    ended = deque(sorted(known, key=lambda item: item[1]))
    highest, seen_by = 0, ""
    for called_at, _, value, one in sorted(known, key=lambda item: item[0]):
        while ended and ended[0][1] < called_at:
            _, _, earlier, by = ended.popleft()
            if earlier > highest:
                highest, seen_by = earlier, str(by)
        if value < highest + (one.kind is Kind.INCREMENT):
            problems.append(f"goes back: {seen_by}\n  then {one}")
    return problems


def _number(operation: Operation) -> int:
    """Return the operation's result, or 0 if the counter did not exist yet."""
    return operation.result if isinstance(operation.result, int) else 0


def check_bank(reads: Iterable[Sequence[int]], total: int) -> list[str]:
    """Check atomic reads of all accounts of a bank in which money only moves between accounts."""
    problems = []
    for balances in reads:
        if sum(balances) != total:
            problems.append(f"the sum is {sum(balances)}, not {total}: {list(balances)}")
        if any(balance < 0 for balance in balances):
            problems.append(f"overdrawn: {list(balances)}")
    return problems
