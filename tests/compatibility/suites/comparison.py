"""Compares the runs of one part at one of our targets with those at Redis, and with the list.

Rule 1: a test counts only if Redis has passed it in every run.
Rule 2: a surprise is a test that counts, and whose result is not what the list says. It is an
error only if it occurs in all ``ATTEMPTS`` runs. Otherwise it is reported as intermittent.
Rule 3: trouble outside the tests, such as a node that logs an error, is an error at once.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from tests.compatibility.suites.differences import Difference
from tests.compatibility.suites.sandbox import Run

ATTEMPTS: Final = 3


@dataclass
class Comparison:
    """The caller appends to the lists of runs for as long as the comparison needs a rerun."""

    control: list[Run]
    ours: list[Run]
    listed: Mapping[str, Difference]

    def counted(self) -> list[str]:
        first = self.control[0].results
        return [test for test in first if all(run.results.get(test) for run in self.control)]

    def passed(self) -> list[str]:
        """Return the tests that count, are not listed, and have passed here in some run."""
        return [
            test
            for test in self.counted()
            if test not in self.listed and any(run.results.get(test) for run in self.ours)
        ]

    def needs_rerun(self) -> bool:
        return len(self.ours) < ATTEMPTS and self._is_unexpected()

    def needs_control_rerun(self) -> bool:
        return len(self.control) < len(self.ours) and self._is_unexpected()

    def errors(self) -> Iterator[str]:
        for run in (*self.control, *self.ours):
            if run.trouble:
                yield f"{run.trouble} (see {run.logs})"
        if not self.counted():
            yield f"Redis has passed no test (see {self.control[-1].logs})"
            return
        results = self.ours[-1].results
        surprises = self._steady_surprises()
        for test in surprises:
            if test in self.listed:
                yield f"passes, so remove it from the list: {test}"
            elif test in results:
                yield f"fails, and is not listed: {test}"
        if missing := [test for test in surprises if test not in results]:
            yield f"{len(missing)} tests were skipped or never ended, first: {missing[0]}"
        for test in self._stale_entries():
            yield f"is listed, but Redis does not pass it: {test}"

    def warnings(self) -> Iterator[str]:
        for run in self.control:
            if lost := [test for test in self.ours[0].results if test not in run.results]:
                yield f"{len(lost)} tests don't count, as they never ended at Redis (see {run.logs})"
        steady = self._steady_surprises()
        for test in self.counted():
            surprised = [run for run in self.ours if self._is_surprise(test, run)]
            if surprised and test not in steady:
                what = "is listed, but passed" if test in self.listed else "failed"
                times = f"{len(surprised)} of {len(self.ours)} runs"
                yield f"{what} in {times}: {test} (see {surprised[0].logs})"

    def _is_unexpected(self) -> bool:
        return bool(self._steady_surprises() or self._stale_entries())

    def _is_surprise(self, test: str, run: Run) -> bool:
        has_passed = run.results.get(test, False)
        if test not in self.listed:
            return not has_passed
        return has_passed and self.listed[test].outcome == "fails"

    def _steady_surprises(self) -> list[str]:
        return [
            test
            for test in self.counted()
            if all(self._is_surprise(test, run) for run in self.ours)
        ]

    def _stale_entries(self) -> list[str]:
        """Return the listed tests that Redis has passed in no run.

        If timing decides a test, a busy machine may fail it at Redis too, so it only has to exist.
        """
        return [
            test
            for test, difference in self.listed.items()
            if not any(
                test in run.results if difference.outcome == "varies" else run.results.get(test)
                for run in self.control
            )
        ]
