"""The switches that the other tests of this folder use really change the route of a request."""

from contextlib import closing

import pytest

from kvstore.errors import KVError
from kvstore.node.execution.routing import Route
from tests.cluster.request_paths.nodes import Nodes, fresh, soon
from tests.cluster.request_paths.paths import DIVERTED_PATHS, PRIMARY, BasicPath, case_id
from tests.support.processes.route_switching_server import ALL_ROUTES_ON, DECIDERS, ROUTES_OFF

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

CASES = [(*row, switch) for switch, paths in DIVERTED_PATHS.items() for row in paths]


def test_each_route_of_the_event_loop_has_a_switch_and_paths_that_take_it() -> None:
    assert {*DECIDERS, "THREAD"} == {route.name for route in Route}
    assert {ALL_ROUTES_ON, *DIVERTED_PATHS} == {*ROUTES_OFF}


@pytest.mark.parametrize(("kind", "role", "switch"), CASES, ids=[case_id(*each) for each in CASES])
def test_path_takes_its_route_unless_that_is_switched_off(
    nodes: Nodes, kind: type[BasicPath], role: str, switch: str
) -> None:
    routes, key = {*ROUTES_OFF[switch]}, fresh()

    def routes_of_a_write(routes_off: set[str]) -> set[str]:
        path.feed(key)
        args = ("SUBSCRIBE", fresh()) if routes == {"SUBSCRIPTION"} else path.writing(key)
        with nodes.routes.off(routes_off):
            assert not isinstance(path.execute(*args), KVError)
            return nodes.routes.taken()

    # A client's thread that is still awake reads the next request itself, without any routing.
    with closing(kind(nodes, nodes.primary if role == PRIMARY else nodes.secondary)) as path:
        soon(lambda: routes_of_a_write(set()) & routes, "the route is taken")
        instead = soon(lambda: routes_of_a_write(routes), "another route is taken")

    assert instead.isdisjoint(routes)
