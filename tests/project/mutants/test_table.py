"""Checks that the table of mutants matches the current source and tests."""

import ast
import re

import pytest

from tests.project.mutants.runner import CI_SEEDS
from tests.project.mutants.table import MUTANTS
from tests.simulated.consensus.simulator import run
from tests.support.program import ROOT


def test_patch_of_every_planted_bug_still_matches_the_source() -> None:
    """If this fails after you edited the source, update the mutant in ``table.py``."""
    misfits = []
    for mutant in MUTANTS:
        try:
            mutant.mutate_source(ROOT)
        except (OSError, ValueError) as error:
            misfits.append(f"{mutant.name}: {error}")

    assert not misfits


@pytest.mark.slow
def test_every_mutant_is_valid_python() -> None:
    for mutant in MUTANTS:
        ast.parse(mutant.mutate_source(ROOT), filename=mutant.name)


def test_every_test_listed_for_a_planted_bug_exists() -> None:
    names = [mutant.name for mutant in MUTANTS]
    assert len(set(names)) == len(names)
    assert all(mutant.test or mutant.seed is not None for mutant in MUTANTS)
    for test in {mutant.test for mutant in MUTANTS} - {""}:
        file, _, name = test.partition("::")
        assert re.search(rf"^def {name}\(", (ROOT / file).read_text(), re.MULTILINE), test


@pytest.mark.proof
@pytest.mark.parametrize("seed", CI_SEEDS)
def test_unmutated_simulation_passes_on_the_seeds_that_catch_mutants(seed: int) -> None:
    run(seed)
