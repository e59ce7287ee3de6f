"""Runs each test that takes ``request_path`` once for each way of sending a request.

It runs the test again with each route of the event loop switched off, and with all of them off.
"""

import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing

import pytest

from tests.cluster.request_paths.nodes import Nodes
from tests.cluster.request_paths.paths import (
    DIVERTED_PATHS,
    LIBRARY,
    PRIMARY,
    PROXY_PATHS,
    REQUEST_PATHS,
    BasicPath,
    OpenPath,
    case_id,
)
from tests.support.processes.route_switching_server import ALL_ROUTES_ON, ROUTES_OFF
from tests.support.sampling import sample

SAMPLE_EVERY = 5  # CI runs each test on every n-th path. A test module may override this.
THREAD_SAMPLE_EVERY = 20  # The same with all routes off. With one route off, CI runs one path.


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "open_path" not in metafunc.fixturenames:
        return
    # Derive the offset from the test's name, so that tests sample different paths.
    offset = zlib.crc32(metafunc.function.__name__.encode())
    about = metafunc.definition.get_closest_marker("about_command")

    def cases(paths: Sequence[tuple[type[BasicPath], str]], switch: str) -> list[tuple]:
        return [(*row, switch) for row in paths if not (about and about.args[0] in row[0].lacks)]

    every = getattr(metafunc.module, "SAMPLE_EVERY", SAMPLE_EVERY)
    params = sample(cases(REQUEST_PATHS, ALL_ROUTES_ON), every, offset)
    params += sample(cases(PROXY_PATHS, ALL_ROUTES_ON), len(PROXY_PATHS), offset)
    for switch, paths in DIVERTED_PATHS.items():
        diverted = cases(paths, switch)
        params += sample(diverted, min(len(diverted), THREAD_SAMPLE_EVERY), offset)
    metafunc.parametrize("open_path", params, indirect=True, ids=lambda case: case_id(*case))


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes() as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


@pytest.fixture
def open_path(request: pytest.FixtureRequest, nodes: Nodes) -> Iterator[OpenPath]:
    """Yield a function that opens the request path, with an optional ``user`` or ``database``."""
    kind, role, switch = request.param
    node_id = nodes.primary if role == PRIMARY else nodes.secondary
    with nodes.routes.off(ROUTES_OFF[switch]), ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(kind(nodes, node_id, **options)))


@pytest.fixture
def request_path(open_path: OpenPath) -> BasicPath:
    return open_path()
