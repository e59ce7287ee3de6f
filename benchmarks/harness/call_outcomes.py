"""Computes the impact of a fault on clients from the times and errors of their calls."""

from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.settings.address import Address

SILENT_S_MAX: Final = 1.0  # for a call that is in flight when nothing fails


class Call(NamedTuple):
    """One increment of a key of its own, or a SET, whose ``key`` is KEY=VALUE."""

    began_s: float
    ended_s: float
    key: str
    error: str  # "" if it was acknowledged

    @classmethod
    def parse(cls, line: str) -> Call:
        """Parse a line of an incrementer's output."""
        began, ended, key, error = line.rstrip("\n").split(" ", 3)
        return cls(float(began), float(ended), key, error)

    @property
    def caller(self) -> str:
        """The client thread that made the call. Its calls are sequential."""
        return self.key.rpartition(":")[0]

    @property
    def stored_key(self) -> str:
        """The key in the store."""
        return self.key.partition("=")[0]


class FaultRound(NamedTuple):
    """The time from shortly before a fault to the next one."""

    fault: str
    began_s: float
    node: Address | None  # the node that failed; None if none did


class Wait(NamedTuple):
    """The time from a caller's first attempt to its next successful reply."""

    began_s: float
    ended_s: float


def caller_waits(calls: Iterable[Call], end_s: float, pause_s: float) -> Iterator[Wait]:
    """The waits of one caller. One that never got an answer counts until ``end_s``."""
    began_s = None
    last_s = end_s
    for call in calls:
        began_s = call.began_s if began_s is None else began_s
        last_s = call.ended_s
        if not call.error:
            yield Wait(began_s, call.ended_s)
            began_s = None
    if began_s is not None:
        yield Wait(began_s, end_s)
    elif end_s - last_s > pause_s + SILENT_S_MAX:  # the last call never ended
        yield Wait(last_s, end_s)


@dataclass
class FaultImpact:
    """The errors, longest wait, and lost or duplicated increments of one client in one round."""

    errors: int = 0
    wait_s: float = 0.0  # the longest
    lost: int = 0  # increments that were acknowledged but are missing
    twice: int = 0  # increments that were applied twice


def impact_per_round(
    calls: Iterable[Call],
    rounds: Sequence[FaultRound],
    values: Mapping[str, int],
    end_s: float,
    pause_s: float = 0.0,
) -> list[FaultImpact]:
    """Compute one client's impact in each round. ``values`` is what its keys hold in the end.

    ``pause_s`` is how long a caller may rest between two calls.
    """
    found = [FaultImpact() for _ in (None, *rounds)]  # the first is for the time before them
    begins_s = [each.began_s for each in rounds]

    def round_of(began_s: float) -> FaultImpact:
        return found[bisect(begins_s, began_s)]

    by_caller: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_caller[call.caller].append(call)
        own, value = round_of(call.began_s), values.get(call.key, 0)
        own.errors += bool(call.error)
        own.lost += not call.error and value == 0
        own.twice += value > 1
    for own_calls in by_caller.values():
        for wait in caller_waits(own_calls, end_s, pause_s):
            own = round_of(wait.began_s)
            own.wait_s = max(own.wait_s, wait.ended_s - wait.began_s)
    return found[1:]


def count_outcomes(
    calls: Iterable[Call], rounds: Sequence[FaultRound], values: Mapping[str, bytes]
) -> list[dict[str, int]]:
    """Count in each round what went wrong for one program of ``clients/shop.py``.

    ``values`` is what its keys hold in the end. A call belongs to the round in which it ended,
    since a subscription begins long before the fault that breaks it.
    """
    names = ("calls", "errors", "lost", "twice", "overwritten")
    found = [dict.fromkeys(names, 0) for _ in (None, *rounds)]
    begins_s = [each.began_s for each in rounds]
    for call in calls:
        own, value = found[bisect(begins_s, call.ended_s)], values.get(call.stored_key)
        written = call.key.partition("=")[2]
        own["calls"] += 1
        own["errors"] += bool(call.error)
        own["lost"] += not call.error and value is None
        own["twice"] += not written and int(value or 0) > 1
        own["overwritten"] += written == "paid" and not call.error and value == b"unpaid"
    return found[1:]


class JobOutcomes(NamedTuple):
    """What became of the jobs of ``clients/job_queue.py``."""

    push_s: float  # the longest wait of a push
    job_s: float  # the longest time from the start of a push to its job's arrival
    errors: int  # pushes and pops that failed
    lost: int  # jobs whose push was acknowledged, but which have not arrived
    twice: int  # jobs that arrived more than once


def job_outcomes(calls: Sequence[Call], since_s: float, until_s: float) -> JobOutcomes:
    """Judge the pushes that began before ``until_s``. Waits count if they ended after ``since_s``."""
    pushes = [call for call in calls if call.caller == "push" and call.began_s < until_s]
    pops = [call for call in calls if call.caller == "pop" and not call.error]
    arrivals_s = {pop.key.replace("pop", "push"): pop.ended_s for pop in reversed(pops)}
    arrived = [push for push in pushes if arrivals_s.get(push.key, since_s) > since_s]
    return JobOutcomes(
        push_s=max((p.ended_s - p.began_s for p in pushes if p.ended_s > since_s), default=0.0),
        job_s=max((arrivals_s[push.key] - push.began_s for push in arrived), default=0.0),
        errors=sum(bool(call.error) for call in calls),
        lost=sum(not push.error and push.key not in arrivals_s for push in pushes),
        twice=sum(count > 1 for count in Counter(pop.key for pop in pops).values()),
    )


@dataclass
class ImpactSummary:
    """The impact of one fault on the clients of one library, over all rounds."""

    errors: int = 0  # the most that one client had in a round
    lost: int = 0
    twice: int = 0
    waits_s: dict[int, float] = field(default_factory=dict)  # the longest, by the round's number

    def add(self, number: int, found: FaultImpact) -> None:
        """Add one client's impact in round ``number``."""
        self.errors = max(self.errors, found.errors)
        self.lost += found.lost
        self.twice += found.twice
        self.waits_s[number] = max(self.waits_s.get(number, 0.0), round(found.wait_s, 3))
