"""No client waits for a timer, and a request takes as many commits at any node as at the primary.

Each scenario of ``rows.py`` runs at each kind of node, in a simulation where only timers take time
(``idle_cluster.py``). ``make proofs`` runs a sample of the combinations. This runs all of them:

    python -m pytest -n 0 -m "" tests/simulated/timer_waits
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import product
from typing import Final, NamedTuple

import pytest

from tests.simulated.timer_waits.idle_cluster import PLACES, Cost, IdleCluster, instantly
from tests.simulated.timer_waits.rows import REQUESTS, TWO_COMMITS, WAKE_UPS, BlockedPop, Row
from tests.simulated.whole_system.simulated import Simulator, simulator  # noqa: F401
from tests.support.sampling import all_pairs, selected_values
from tests.support.simulated_cells import failure_of, report

pytestmark = pytest.mark.proof

# The most test cases in one simulation, which is limited to an hour. Each takes over 30 seconds.
SIMULATION_CELLS_MAX: Final = 90
# When the measured request is made: right after its preparation, or after a long idle time.
MOMENTS: Final = ("at_once", "long_after")
# The node at which a client waits, and the node at which the other client writes.
PAIRS: Final = [
    *((place, place) for place in PLACES),
    *((place, "primary") for place in PLACES[1:]),
    *(("primary", "spare"), ("secondary", "spare"), ("spare", "secondary"), ("learner", "spare")),
]


class Cell(NamedTuple):
    row: type[Row]
    places: tuple[str, ...]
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


def check(cluster: IdleCluster, cell: Cell) -> None:
    with ExitStack() as closing:
        with instantly("the preparation"):
            row = cell.row(cluster, closing, *(cluster.nodes[place] for place in cell.places))
            if cell.moment == "long_after":
                row.begin()
        cluster.idle()
        cluster.begin_delay()
        if cell.moment == "at_once":
            with instantly("the preparation"):
                row.begin()

        cost = cluster.cost_of(row.finish, may_poll=row.may_poll)
        with instantly("the next request"):
            row.end()

    assert cost == cell.wanted_cost, f"{cost} is not {cell.wanted_cost}"


def run_cells(names: Sequence[str]) -> dict[str, str]:
    """Check the named cells on one simulated cluster, and return each one's failure text."""
    cluster, cells = IdleCluster(), {str(cell): cell for cell in CELLS}
    return {name: failure_of(partial(check, cluster, cells[name])) for name in names}


@pytest.fixture(scope="module")
def failures(request: pytest.FixtureRequest, simulator: Simulator) -> Mapping[str, str]:  # noqa: F811
    """Run all selected cells, and return each one's failure text by its name."""
    names, found = [*map(str, selected_values(request, "cell"))], {}
    for first in range(0, len(names), SIMULATION_CELLS_MAX):
        found |= simulator.run(run_cells, names[first : first + SIMULATION_CELLS_MAX])
    return found


@pytest.mark.parametrize("cell", all_pairs(CELLS), ids=str)
def test_no_client_request_has_to_wait_for_a_periodic_tick(
    failures: Mapping[str, str], cell: Cell
) -> None:
    report(failures[str(cell)])
