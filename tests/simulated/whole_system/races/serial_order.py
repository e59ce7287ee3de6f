"""Searches for a serial order of requests in which the model of Redis gives the same replies.

The order must keep that of each connection, and that of real time: a request comes after all that
were answered before it was sent. This is the search of Wing and Gong, with a cache of the states
that it has seen. Expiries are steps of the search too.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import NamedTuple

from tests.simulated.whole_system.races.model import Model
from tests.simulated.whole_system.races.requests import Request

STATES_MAX = 200_000


class Finding(StrEnum):
    SERIAL = "a serial order gives these replies"
    NOT_SERIAL = "no serial order gives these replies"
    UNKNOWN = "the search for a serial order has given up"


class Verdict(NamedTuple):
    finding: Finding
    explanation: str = ""


class _Prefix(NamedTuple):
    """The beginning of a serial order."""

    model: Model
    remaining: frozenset[int]
    steps: tuple[str, ...] = ()


def find_serial_order(
    requests: Sequence[Request], clock_error_s: float = 0.0, states_max: int = STATES_MAX
) -> Verdict:
    """Judge requests that began with empty databases. Each connection's must be listed in order.

    A time to live may be too short or too long by ``clock_error_s``.
    """
    # Each request of unknown outcome doubles the search, so first suppose that none took effect.
    answered = [each for each in requests if each.is_answered]
    verdict = _search(answered, clock_error_s, states_max)
    if verdict.finding is Finding.SERIAL or len(answered) == len(requests):
        return verdict
    return _search(requests, clock_error_s, states_max)


def _search(requests: Sequence[Request], clock_error_s: float, states_max: int) -> Verdict:
    answered = {number for number, each in enumerate(requests) if each.is_answered}
    longest = _Prefix(Model(clock_error_s), frozenset(range(len(requests))))
    stack, seen = [longest], set()
    while stack:
        prefix = stack.pop()
        if not prefix.remaining & answered:
            return Verdict(Finding.SERIAL)
        if (state := (prefix.remaining, prefix.model.freeze())) in seen:
            continue
        seen.add(state)
        if len(seen) > states_max:
            return Verdict(Finding.UNKNOWN, _list_requests(requests))
        if len(prefix.remaining & answered) < len(longest.remaining & answered):
            longest = prefix
        stack += reversed([*_extend(prefix, requests)])
    return Verdict(Finding.NOT_SERIAL, f"{_list_requests(requests)}\n{_explain(longest, requests)}")


def _list_next(prefix: _Prefix, requests: Sequence[Request]) -> list[int]:
    """Return the requests that no remaining one must precede, the first to be answered first."""
    first_end_s = min(requests[number].ended_s for number in prefix.remaining)
    found, waiting_connections = [], set()
    for number in sorted(prefix.remaining):
        request = requests[number]
        if request.began_s <= first_end_s and request.connection not in waiting_connections:
            found.append(number)
        if request.is_answered:
            waiting_connections.add(request.connection)
    return sorted(found, key=lambda number: requests[number].ended_s)


def _extend(prefix: _Prefix, requests: Sequence[Request]) -> Iterator[_Prefix]:
    model, remaining, steps = prefix
    for number in _list_next(prefix, requests):
        after, _ = model.apply(requests[number], number)
        if after and not _is_too_late(prefix, requests, number):
            yield _Prefix(after, remaining - {number}, (*steps, f"#{number}"))
    for text, after in model.list_events(min(requests[number].ended_s for number in remaining)):
        yield _Prefix(after, remaining, (*steps, f"({text})"))


def _is_too_late(prefix: _Prefix, requests: Sequence[Request], number: int) -> bool:
    """Return whether a request was sent so late that an expiry must come first.

    A write is judged by the time at which it was proposed. So an expiry can wait for a write that
    was sent in time, but only while no reply depends on it.
    """
    request, deadline_s = requests[number], prefix.model.next_deadline_s
    if request.began_s <= deadline_s:
        return False
    if all(requests[each].began_s > deadline_s for each in prefix.remaining):
        return True
    return prefix.model.expire_overdue(request.began_s).apply(request, number)[0] is None


def _list_requests(requests: Sequence[Request]) -> str:
    start_s = min(each.began_s for each in requests)
    lines = ["      sent answered (ms)"]
    for number, each in enumerate(requests):
        began_ms, ended_ms = 1000 * (each.began_s - start_s), 1000 * (each.ended_s - start_s)
        lines.append(f"#{number:<2} {began_ms:6.1f} {ended_ms:8.1f} {each}")
    return "\n".join(lines)


def _explain(longest: _Prefix, requests: Sequence[Request]) -> str:
    lines = [f"The longest order that fits: {' '.join(longest.steps)}"]
    for number in _list_next(longest, requests):
        after, reply = longest.model.apply(requests[number], number)
        if requests[number].is_answered:
            text = "come after an expiry" if after else f"get {reply!r}".replace("'", "")
            lines.append(f"Then #{number} would {text}")
    return "\n".join(lines)
