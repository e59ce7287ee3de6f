"""The checkers accept correct histories, and reject wrong ones."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.linearizability import (
    Kind,
    Operation,
    Outcome,
    Value,
    check_bank,
    check_counter,
    check_register,
)


def op(kind: Kind, start: float, end: float | None, argument: Value = None, **more) -> Operation:
    return Operation(0, kind, "k", start, end, argument, **more)


def read(start: float, end: float, result: Value, **more) -> Operation:
    return op(Kind.READ, start, end, result=result, **more)


def write(start: float, end: float | None, value: Value, **more) -> Operation:
    return op(Kind.WRITE, start, end, value, **more)


def cas(start: float, end: float | None, old: Value, new: Value, done: bool = True) -> Operation:
    return op(Kind.CAS, start, end, new, expected=old, result=done)


def failed_cas(start: float, end: float, compared: int, reported: int | None = None) -> Operation:
    """Return a compare-and-set that fails because the version is not ``compared``."""
    return op(Kind.CAS, start, end, 9, expected_version=compared, result=False, version=reported)


def delete(start: float, end: float | None, existed: bool = True) -> Operation:
    return op(Kind.DELETE, start, end, result=existed)


def increment(start: float, end: float | None, result: int | None = None) -> Operation:
    return op(Kind.INCREMENT, start, end, result=result)


# ---- Registers ---------------------------------------------------------------------------------

GOOD = {
    "nothing happened": [],
    "absent at first": [read(0, 1, None)],
    "what was written": [write(0, 1, 1), read(2, 3, 1)],
    "old or new while it is written": [
        write(0, 1, 1),
        write(2, 6, 2),
        read(3, 4, 1),
        read(4.5, 5, 2),
    ],
    "a value written again": [
        *(write(0, 1, 1), write(2, 9, 1), write(2, 9, 2)),
        *(read(3, 4, 2), read(5, 6, 1)),
    ],
    "unknown, and seen at once": [write(0, None, 1), read(1, 2, 1)],
    "unknown, and seen late": [write(0, None, 1), read(1, 2, None), read(3, 4, 1)],
    "compared and set": [write(0, 1, 1), cas(2, 3, 1, 2), read(4, 5, 2)],
    "unknown swap that was done": [write(0, 1, 1), cas(2, None, 1, 2), read(3, 4, 2)],
    "unknown swap that was not": [write(0, 1, 1), cas(2, None, 1, 2), read(3, 4, 1)],
    "set where there was nothing": [cas(0, 1, None, 1), cas(2, 3, None, 2, done=False)],
    "deleted": [write(0, 1, 1), delete(2, 3), read(4, 5, None), delete(6, 7, existed=False)],
    "versions": [write(0, 3, 1, version=7), write(1, 2, 2, version=9), read(4, 5, 2, version=9)],
    "swap of a version": [
        write(0, 1, 1, version=4),
        op(Kind.CAS, 2, 3, 2, expected_version=4, result=True, version=5),
        op(Kind.CAS, 4, 5, 3, expected_version=4, result=False, version=5),
        read(6, 7, 2, version=5),
    ],
    "no swap, and the version is told": [write(0, 1, 1), failed_cas(2, 3, 4, reported=5)],
}

BAD = {
    "stale read": [write(0, 1, 1), write(2, 3, 2), read(4, 5, 1)],
    "lost write": [write(0, 1, 1), read(2, 3, None)],
    "a value never written": [write(0, 1, 1), read(2, 3, 9)],
    "two winners of one swap": [write(0, 1, 1), cas(2, 5, 1, 2), cas(3, 4, 1, 3)],
    "a swap that should not have been": [write(0, 1, 1), cas(2, 3, 5, 2)],
    "unknown, done twice": [write(0, None, 1), read(1, 2, 1), write(3, 4, 2), read(5, 6, 1)],
    "deleted twice": [write(0, 1, 1), delete(2, 3), delete(4, 5)],
    "two read different orders": [
        write(0, 9, 1),
        write(0, 9, 2),
        read(1, 2, 1),
        read(3, 4, 2),
        read(5, 6, 1),
    ],
    "a version twice": [write(0, 3, 1, version=7), write(1, 2, 2, version=7)],
    "a version twice, as a read tells it": [
        *(write(0, 1, 1, version=4), write(2, 3, 2), read(4, 5, 2, version=4)),
    ],
    "another's version": [write(0, 1, 1, version=9), read(2, 3, 1, version=8)],
    "swap of an old version": [
        write(0, 1, 1, version=4),
        write(2, 3, 2, version=5),
        op(Kind.CAS, 4, 5, 3, expected_version=4, result=True, version=6),
    ],
    "no swap of the very version that it finds": [write(0, 1, 1), failed_cas(2, 3, 4, reported=4)],
    "no swap, and then a swap of the same": [
        write(0, 1, 1),
        failed_cas(2, 3, 4),
        op(Kind.CAS, 4, 5, 2, expected_version=4, result=True, version=5),
    ],
}


@pytest.mark.parametrize("name", GOOD)
def test_linearizability_checker_accepts_a_valid_history(name: str) -> None:
    assert check_register(GOOD[name]).outcome is Outcome.LINEARIZABLE


@pytest.mark.parametrize("name", BAD)
def test_linearizability_checker_rejects_an_invalid_history(name: str) -> None:
    verdict = check_register(BAD[name])

    assert verdict.outcome is Outcome.VIOLATION
    assert "impossible next" in verdict.reason


def test_linearizability_checker_gives_no_verdict_when_it_runs_out_of_steps() -> None:
    verdict = check_register(GOOD["old or new while it is written"], steps_max=3)

    assert verdict.outcome is Outcome.UNDECIDED


# ---- Registers: against every order there is ---------------------------------------------------


def explained_by_some_order(history: Sequence[Operation]) -> bool:
    """Check linearizability by brute force: try every order and subset of unknown operations."""
    known = [o for o in history if o.is_known]
    unknown = [o for o in history if not o.is_known and o.kind is not Kind.READ]
    for count in range(len(unknown) + 1):
        for chosen in itertools.combinations(unknown, count):
            if any(map(_explains, itertools.permutations([*known, *chosen]))):
                return True
    return False


@dataclass
class Written:
    """A value that was written, and what is known of its version; 0: there was no value."""

    value: Value
    version: int | None = None  # None: not known
    others: set[int] = field(default_factory=set)  # versions that are ruled out

    def tells(self, version: int | None) -> bool:
        """Return whether the value can have ``version``, and record it if none was known."""
        if version is not None and self.version is None:
            self.version = version
        return version in (None, self.version)


def _explains(order: Sequence[Operation]) -> bool:
    for earlier, later in itertools.combinations(order, 2):
        if later.ended_at is not None and later.ended_at < earlier.called_at:
            return False
    states = [Written(None, 0)]
    if not all(_explained(one, states) for one in order):
        return False
    reported = [s.version for s in states if s.value is not None and s.version is not None]
    return (
        all(0 < earlier < later for earlier, later in itertools.pairwise(reported))
        and all(version > 0 for version in reported)
        and not any(state.version in state.others for state in states)
    )


def _explained(one: Operation, states: list[Written]) -> bool:
    """Return whether the last state can explain the answer to ``one``. A write appends a state."""
    state, reported = states[-1], one.version if one.is_known else None
    if one.kind is Kind.READ:
        return one.result == state.value and state.tells(reported)
    if one.kind is Kind.DELETE:
        states.append(Written(None, 0))
        return not one.is_known or one.result == (state.value is not None)
    if one.kind is Kind.CAS:
        compared = one.expected_version
        if one.is_known and not one.result:
            if compared is not None:
                state.others.add(compared)
            return (compared is not None or one.expected != state.value) and state.tells(reported)
        if not (state.tells(compared) if compared is not None else one.expected == state.value):
            return not one.is_known
    states.append(Written(one.argument, reported))
    return True


@st.composite
def small_histories(draw: st.DrawFn) -> list[Operation]:
    """Draw up to five operations with random answers. About a quarter of the draws are
    linearizable.

    In half of the histories, half of the operations report versions.
    """
    history = []
    versions = draw(st.booleans())
    for number in range(draw(st.integers(1, 5))):
        kind = draw(st.sampled_from([Kind.READ, Kind.WRITE, Kind.CAS, Kind.DELETE]))
        start = draw(st.integers(0, 6))
        lost = draw(st.integers(0, 4)) == 0
        value = st.sampled_from([None, 1, 2])
        version = st.sampled_from([None, None, None, 0, 1, 2] if versions else [None])
        written = draw(st.sampled_from([1, 2])) if kind in (Kind.WRITE, Kind.CAS) else None
        result: Value = draw(value) if kind is Kind.READ else draw(st.booleans())
        compared = draw(version) if kind is Kind.CAS else None
        history.append(
            Operation(
                number,
                kind,
                "k",
                start,
                None if lost else start + draw(st.integers(0, 4)),
                written,
                None if lost or kind is Kind.WRITE else result,
                draw(value) if kind is Kind.CAS and compared is None else None,
                compared,
                None if lost or kind is Kind.DELETE else draw(version),
            )
        )
    return history


@pytest.mark.proof
@settings(max_examples=600, deadline=None)
@given(history=small_histories())
def test_linearizability_checker_agrees_with_brute_force(history: list[Operation]) -> None:
    expected = Outcome.LINEARIZABLE if explained_by_some_order(history) else Outcome.VIOLATION

    assert check_register(history).outcome is expected


# ---- Counters, banks ---------------------------------------------------------------------------


def test_counter_checker_accepts_a_correct_history() -> None:
    history = [
        read(0, 1, None),
        increment(1, 3, 2),
        increment(1, 4, 1),
        increment(5, None),
        read(6, 7, 2),
        read(8, 9, 3),
    ]

    assert check_counter(history) == []


@pytest.mark.parametrize(
    ("history", "text"),
    [
        ([increment(0, 1, 1), increment(2, 3, 1)], "answered 1"),
        ([increment(0, 1, 1), increment(2, 3, 2), read(4, 5, 1)], "not within"),
        ([increment(0, 1, 1), read(2, 3, 2)], "not within"),
        ([increment(0, 1, 2)], "not within"),
        ([increment(0, None), read(1, 2, 1), read(3, 4, 0)], "goes back"),
        ([increment(0, None), increment(0, None), read(1, 2, 2), read(3, 4, 1)], "goes back"),
        ([increment(0, None), read(1, 2, 2)], "not within"),
    ],
    ids=("one lost", "read too low", "twice", "too high", "back to 0", "back", "unknown twice"),
)
def test_counter_checker_rejects_lost_or_duplicated_increments(
    history: list[Operation], text: str
) -> None:
    assert any(text in problem for problem in check_counter(history))


def test_bank_checker_rejects_a_wrong_total_or_a_negative_balance() -> None:
    assert check_bank([(5, 5), (0, 10)], total=10) == []
    assert len(check_bank([(5, 6)], total=10)) == 1
    assert len(check_bank([(4, 5)], total=10)) == 1
    assert len(check_bank([(-1, 11)], total=10)) == 1
