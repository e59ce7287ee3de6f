"""Forwarded scripts execute exactly once in simulated clusters, whatever becomes of their messages."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.forwarded_scripts import run
from tests.support.sampling import sample

pytestmark = pytest.mark.proof

SEEDS = range(100)
# How often each thing has to happen in all histories together: what never happens is not tested.
EXPECTED = {
    "scripts: written": 3000,
    "scripts: read": 1000,
    "scripts: unknown": 100,
    "logged": 1000,
    "sent by message": 4000,
    "asked again": 1000,
    "app messages lost": 500,
    "app messages repeated": 500,
    "batches that outlast their term": 50,
    "conflicts": 50,
    "scripts evicted": 100,
    "snapshots installed": 100,
}


@pytest.mark.parametrize("seed", sample(SEEDS, every=20, offset=11))
def test_scripts_execute_exactly_once(seed):
    happened = run(seed)

    assert happened["scripts: written"]


@pytest.mark.exhaustive
def test_histories_bring_about_whatever_can_happen():
    happened = sum(map(run, SEEDS), Counter())

    assert {
        what: happened[what] for what, least in EXPECTED.items() if happened[what] < least
    } == {}
