"""The simulator's general checks catch mutants that concern order or failure, without their own tests."""

from __future__ import annotations

import re

import pytest

from tests.support.sampling import seeded_sample
from tests.whole_system.command import run_simulator

pytestmark = pytest.mark.proof

# For each mutant of tests/mutants/table.py: where the search begins, and the check that must fail.
SEARCHES = {
    "resent-without-resume": ("--seed 1 --only orders,kill", "at most once"),
    "session-serial-ignored": ("--seed 2 --only counters,kill", "at most once"),
    "sessions-not-saved": ("--seed 17 --only counters,planned-stop", "exit"),
    "session-answers-not-saved": ("--seed 18 --only counters,planned-stop", "exit"),
    "fence-ends-nothing": ("--seed 35 --only orders,hang", "order"),
    "reads-without-a-lease": ("--seed 18 --only registers,partition", "linearizability"),
    "watch-forgotten": ("--seed 5 --only transfers,kill", "atomicity"),
    "unread-element-lost": ("--seed 17 --only jobs,kill", "durability"),
    "change-told-before-the-reply": ("--seed 17 --only caches,kill", "silence"),
}


@pytest.mark.parametrize("name", seeded_sample(SEARCHES, every=len(SEARCHES)))
def test_mutant_is_caught(name: str) -> None:
    """Any change of the product gives a seed other interleavings, so further seeds follow the first."""
    search, check = SEARCHES[name]

    done = run_simulator(f"{search} --mutant {name} --count 30 --jobs 1 --exit-first --no-shrink")

    assert done.returncode == 1, done.stdout
    assert re.search(rf'^FAILED check "{check}", at ', done.stdout, re.MULTILINE), done.stdout
    assert f"--mutant {name} --log" in done.stdout


@pytest.mark.exhaustive
@pytest.mark.parametrize("search", sorted({search for search, _ in SEARCHES.values()}))
def test_first_seed_of_a_search_passes_without_a_mutant(search: str) -> None:
    """A false alarm would catch any mutant."""
    done = run_simulator(f"{search} --no-shrink")

    assert done.returncode == 0, done.stdout
