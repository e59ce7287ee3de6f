"""LRU and LFU track key accesses alike on each request path, and on every node.

Nodes sample and exchange accesses on timers, so these tests run on the simulator.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import cache, partial
from itertools import product

import pytest

from kvstore.node.execution import routing
from kvstore.settings.address import Address
from tests.cluster.request_paths.nodes import FLAGS, Nodes, fresh, soon
from tests.cluster.request_paths.paths import (
    DIVERTED_PATHS,
    LIBRARY,
    PRIMARY,
    PROXY_PATHS,
    REQUEST_PATHS,
    BasicPath,
    case_id,
)
from tests.simulated.whole_system.cluster import HTTP_PORT, Cluster
from tests.simulated.whole_system.proxy_process import SimulatedProxy
from tests.simulated.whole_system.simulated import Simulator, simulator  # noqa: F401
from tests.support.processes.cluster import RespConnection
from tests.support.processes.route_switching_server import ALL_ROUTES_ON, DECIDERS, ROUTES_OFF
from tests.support.simulated_cells import failure_of, report

pytestmark = pytest.mark.proof

PATHS = {ALL_ROUTES_ON: (*REQUEST_PATHS, *PROXY_PATHS), **DIVERTED_PATHS}
UNUSED_KEY = "own:unused"


class SimulatedNodes(Nodes):
    """``Nodes`` on the simulator. They need no cleanup, because they end with the simulation."""

    proxy_type = SimulatedProxy

    def __init__(self) -> None:
        cluster = Cluster.found(*FLAGS, f"--http-port={HTTP_PORT}")
        self.primary, self.secondary = cluster.primary().name, cluster.secondaries()[0].name
        self._nodes = {node.name: node for node in cluster.nodes}
        self._operators = {node.name: RespConnection(node.address) for node in cluster.nodes}
        self._proxies, self._closing = {}, ExitStack()

    def address(self, node_id: str) -> Address:
        return Address(*self._nodes[node_id].address)

    def http_address(self, node_id: str) -> Address:
        return Address(self._nodes[node_id].host, HTTP_PORT)


def frequency_of(nodes: Nodes, key: str, at: str = "") -> int:
    return nodes.ask("OBJECT", "FREQ", key, at=at)


def idle_time_of_a_key_is_reported_on_this_path(nodes: Nodes, request_path: BasicPath) -> None:
    """Check that OBJECT IDLETIME works on this path, and does not count as an access.

    The primary or the secondary may answer, and their idle times can differ slightly.
    """
    args = "OBJECT", "IDLETIME", UNUSED_KEY

    def idle_s_alone() -> list[int]:
        return [nodes.ask(*args, at=each) for each in {request_path.node_id, nodes.primary}]

    soon(lambda: min(idle_s_alone()) > 0, "time goes by")
    assert 0 < min(idle_s_alone()) <= request_path.execute(*args) <= max(idle_s_alone())


def key_that_is_read_on_this_path_is_in_use_at_each_node(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """Check that a read raises the LFU counter on all nodes. Unlike LRU, this needs no sleep."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key = fresh()

        def frequencies() -> set[int]:
            return {frequency_of(nodes, key, node_id) for node_id in nodes.node_ids}

        request_path.fill(key)
        before = frequency_of(nodes, key)
        request_path.execute(*request_path.reading(key))
        soon(lambda: min(frequencies()) > before, "all nodes know it")
        assert len(frequencies()) == 1


def key_that_is_read_after_no_touch_is_not_in_use(nodes: Nodes, request_path: BasicPath) -> None:
    """Check that after CLIENT NO-TOUCH only TOUCH counts as an access, as in Redis."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key, other = fresh(), fresh()
        request_path.fill(key)
        request_path.fill(other)
        before = frequency_of(nodes, key)

        assert request_path.ask("CLIENT", "NO-TOUCH", "ON") == "OK"
        request_path.execute(*request_path.reading(key))
        request_path.execute("TOUCH", other)

        soon(lambda: nodes.ask("OBJECT", "FREQ", other) > before, "it is touched")
        assert frequency_of(nodes, key) == before


RULES = {
    "idle time": idle_time_of_a_key_is_reported_on_this_path,
    "read": key_that_is_read_on_this_path_is_in_use_at_each_node,
    "no touch": key_that_is_read_after_no_touch_is_not_in_use,
}


def paths_for(rule: str, switch: str) -> dict[str, tuple[type[BasicPath], str]]:
    return {
        case_id(kind, role, switch): (kind, role)
        for kind, role in PATHS[switch]
        if not (rule == "no touch" and "CLIENT NO-TOUCH ON" in kind.lacks)
    }


def play(rule: str, switch: str) -> dict[str, str]:
    """Check one rule on each path in the simulator, and return the failure text by path."""
    for route in ROUTES_OFF[switch]:  # All simulated nodes share the module, and end with it.
        setattr(routing, DECIDERS[route], lambda *_: None)
    nodes = SimulatedNodes()
    nodes.ask("FUNCTION", "LOAD", LIBRARY)
    nodes.ask("SET", UNUSED_KEY, "1")

    def check(kind: type[BasicPath], role: str) -> None:
        with closing(kind(nodes, nodes.primary if role == PRIMARY else nodes.secondary)) as path:
            RULES[rule](nodes, path)

    return {name: failure_of(partial(check, *row)) for name, row in paths_for(rule, switch).items()}


@pytest.fixture(scope="module")
def failures(simulator: Simulator):  # noqa: F811
    return cache(partial(simulator.run, play))


def list_cases() -> Iterator[object]:
    for rule, switch in product(RULES, PATHS):
        # Each switch needs a simulation of its own, which takes seconds.
        marks = () if switch == ALL_ROUTES_ON else pytest.mark.exhaustive
        for path in paths_for(rule, switch):
            yield pytest.param(rule, switch, path, marks=marks, id=f"{rule}-{path}")


@pytest.mark.parametrize(("rule", "switch", "path"), [*list_cases()])
def test_lru_and_lfu_track_key_access_on_every_request_path(
    failures, rule: str, switch: str, path: str
) -> None:
    report(failures(rule, switch)[path])
