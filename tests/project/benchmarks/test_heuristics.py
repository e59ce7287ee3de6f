"""The patches with which a benchmark disables timing heuristics still apply to the source."""

import ast

import pytest

from benchmarks.harness.workload import LoadError
from benchmarks.heuristics import HEURISTICS, ROOT, source_without


@pytest.mark.slow
@pytest.mark.parametrize("heuristic", HEURISTICS, ids=lambda each: each.name)
def test_source_code_stays_valid_when_the_benchmark_disables_a_heuristic(heuristic):
    original = ast.dump(ast.parse((ROOT / heuristic.path).read_text()))

    edited = ast.dump(ast.parse(source_without(heuristic)))

    assert (edited != original) == bool(heuristic.replacements)


def test_benchmark_fails_if_it_cannot_find_the_code_that_it_should_disable():
    outdated = HEURISTICS[0]._replace(replacements={"no such line": ""})

    with pytest.raises(LoadError, match="update HEURISTICS"):
        source_without(outdated)
