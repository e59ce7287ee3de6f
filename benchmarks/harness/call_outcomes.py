"""What programs noticed of a fault, from the times and errors of their calls."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.settings.address import Address

SILENT_S_MAX: Final = 1.0  # for a call that is under way when nothing fails


class Call(NamedTuple):
    """One increment of a key of its own."""

    began_s: float
    ended_s: float
    key: str
    error: str  # "" if it was acknowledged

    @classmethod
    def parse(cls, line: str) -> Call:
        """From a line of an incrementer."""
        began, ended, key, error = line.rstrip("\n").split(" ", 3)
        return cls(float(began), float(ended), key, error)

    @property
    def caller(self) -> str:
        """The thread of a program that made the call: it makes one after the other."""
        return self.key.rpartition(":")[0]


class Round(NamedTuple):
    """The time from shortly before a fault to the next one."""

    fault: str
    began_s: float
    node: Address | None  # that failed; None if all went on


class Wait(NamedTuple):
    """The time in which a caller wanted an answer, until it got one that was no error."""

    began_s: float
    ended_s: float


def waits(calls: Iterable[Call], end_s: float) -> Iterator[Wait]:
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
    elif end_s - last_s > SILENT_S_MAX:  # the last call never ended
        yield Wait(last_s, end_s)


@dataclass
class Noticed:
    """What a program noticed in one round."""

    errors: int = 0
    wait_s: float = 0.0  # the longest
    lost: int = 0  # increments that were acknowledged, and are not there
    twice: int = 0  # increments that were done twice


def noticed(
    calls: Iterable[Call], rounds: Sequence[Round], values: Mapping[str, int], end_s: float
) -> list[Noticed]:
    """What one program noticed in each round. ``values`` is what its keys hold in the end."""
    found = [Noticed() for _ in (None, *rounds)]  # the first is for the time before them
    begins_s = [each.began_s for each in rounds]

    def round_of(began_s: float) -> Noticed:
        return found[bisect(begins_s, began_s)]

    by_caller: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_caller[call.caller].append(call)
        own, value = round_of(call.began_s), values.get(call.key, 0)
        own.errors += bool(call.error)
        own.lost += not call.error and value == 0
        own.twice += value > 1
    for own_calls in by_caller.values():
        for wait in waits(own_calls, end_s):
            own = round_of(wait.began_s)
            own.wait_s = max(own.wait_s, wait.ended_s - wait.began_s)
    return found[1:]


@dataclass
class Summary:
    """What the programs of one library noticed of one fault, in all rounds."""

    errors: int = 0  # the most that one program had in a round
    lost: int = 0
    twice: int = 0
    waits_s: dict[int, float] = field(default_factory=dict)  # the longest, by the round's number

    def add(self, number: int, found: Noticed) -> None:
        """A program noticed this in the round of that number."""
        self.errors = max(self.errors, found.errors)
        self.lost += found.lost
        self.twice += found.twice
        self.waits_s[number] = max(self.waits_s.get(number, 0.0), round(found.wait_s, 3))
