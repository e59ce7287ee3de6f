"""No client waits for a timer, and a request takes as many commits at any node as at the primary.

Each row of ``rows.py`` runs at each kind of node, while the clock stands still. A client that waits
for a timer fails with a timeout. A new row is a class there. ``make proofs`` runs each row in a fifth
of its cells, and this runs all:

    python -m pytest -n 0 -m "" tests/waits
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from typing import Final, NamedTuple

import pytest

from tests.support.sampling import seeded_sample
from tests.waits.rows import REQUESTS, TWO_COMMITS, WAKE_UPS, BlockedPop, Row
from tests.waits.stepped_cluster import PLACES, Cost, SteppedCluster, stepped_cluster

pytestmark = pytest.mark.proof

SAMPLE_EVERY: Final = 5
# When a row finishes: right after it has begun at an idle node, or a long time after.
MOMENTS: Final = ("at_once", "long_after")
# Where the client waits, and where the other one writes.
PAIRS: Final = [
    *((place, place) for place in PLACES),
    *((place, "primary") for place in PLACES[1:]),
    *(("primary", "spare"), ("secondary", "spare"), ("spare", "secondary"), ("learner", "spare")),
]


class Cell(NamedTuple):
    """One case of the matrix."""

    row: type[Row]
    places: tuple[str, ...]  # of the row's clients
    moment: str

    def __str__(self) -> str:
        return "-".join((self.row.__name__, *self.places, self.moment))

    @property
    def wanted_cost(self) -> Cost:
        is_pushed_elsewhere = issubclass(self.row, BlockedPop) and len({*self.places}) > 1
        return TWO_COMMITS if is_pushed_elsewhere else self.row.cost


CELLS: Final = [
    *map(Cell._make, product(REQUESTS, zip(PLACES, strict=True), MOMENTS)),
    *map(Cell._make, product(WAKE_UPS, PAIRS, MOMENTS)),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SteppedCluster]:
    with stepped_cluster(tmp_path_factory.mktemp("cluster")) as started:
        yield started


@pytest.mark.parametrize("cell", seeded_sample(CELLS, SAMPLE_EVERY), ids=str)
def test_client_is_served_while_the_clock_stands_still(cluster: SteppedCluster, cell: Cell) -> None:
    with ExitStack() as closing:
        row = cell.row(cluster, closing, *(cluster.nodes[place] for place in cell.places))
        if cell.moment == "long_after":
            row.begin()
        cluster.idle()
        cluster.begin_delay()
        if cell.moment == "at_once":
            row.begin()

        cost = cluster.cost_of(row.finish, may_poll=row.may_poll)
        row.end()

    assert cost == cell.wanted_cost
