"""Checks that every mutant is caught, and that a harmless or broken one does not count as caught.

``make mutants`` runs the mutants from the command line, and prints what caught each.
"""

from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.project.mutants.runner import ForkRunner, Verdict, apply, copy_tree, judge
from tests.project.mutants.table import MUTANTS, Mutant
from tests.support.sampling import selected_values

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module")
def programs() -> Iterator[ForkRunner]:
    with ForkRunner() as programs:
        yield programs


@pytest.fixture(scope="module")
def unmutated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_tree(tmp_path_factory.mktemp("mutants") / "unmutated")


@pytest.fixture(scope="module")
def verdicts(
    request: pytest.FixtureRequest, unmutated: Path, programs: ForkRunner
) -> Iterator[Mapping[str, Future[list[Verdict]]]]:
    """Run the mutants that pytest has selected, two at a time. Yield their future verdicts."""
    chosen = [mutant for mutant in selected_values(request, "mutant") if mutant in MUTANTS]
    with ThreadPoolExecutor(2) as pool:
        yield {mutant.name: pool.submit(judge, mutant, unmutated, programs) for mutant in chosen}
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_planted_bug_is_caught_by_the_tests_listed_for_it(
    mutant: Mutant, verdicts: Mapping[str, Future[list[Verdict]]]
) -> None:
    for verdict in verdicts[mutant.name].result():
        assert verdict.caught, verdict.by


LOG = Mutant(
    "quick",
    "",
    "raft/core/log.py",
    "        return (last_term, last_index) >= (self.last_term, self.last_index)\n",
    "",
    "tests/raft/core/test_log.py::test_last_term_matters_more_than_length_when_logs_are_compared",
)
CORE = Mutant(
    "quick",
    "",
    "raft/core/consensus.py",
    "        assert self.role is Role.CANDIDATE\n",
    "",
    seed=0,
)


@pytest.mark.parametrize(
    ("mutant", "new", "caught", "by"),
    [
        (LOG, "return last_index >= self.last_index", True, LOG.test),
        (LOG, "return not (last_term, last_index) < (self.last_term, self.last_index)", False, "passed"),
        (LOG, "return last_of_all_terms >= self.last_term", False, "broken: NameError"),
        (CORE, "assert self.term < 1, 'wrong'", True, "seed=0: AssertionError wrong"),
        (CORE, "assert self.no_such_name", False, "broken: seed=0: AttributeError"),
        (CORE, "import no_such_module", False, "broken: seed=0: ModuleNotFoundError"),
    ],
)  # fmt: skip
def test_harmless_or_broken_mutant_does_not_count_as_caught(
    unmutated: Path, programs: ForkRunner, mutant: Mutant, new: str, caught: bool, by: str
) -> None:
    mutant = mutant._replace(new=f"        {new}\n")

    (verdict,) = judge(mutant, unmutated, programs)

    assert verdict.caught is caught
    assert verdict.by.startswith(by)


def test_mutation_testing_refuses_an_edit_that_does_not_match_exactly_one_place(
    tmp_path: Path,
) -> None:
    (tmp_path / "a.py").write_text("x = 1\nx = 1\n")

    for old in ("x = 1\n", "y = 1\n"):
        with pytest.raises(ValueError, match="its text stands"):
            apply(Mutant("two", "", "a.py", old, "z = 1\n"), tmp_path)
