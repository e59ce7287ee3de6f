"""Runs each test that takes ``request_path`` once for each way of sending a request."""

import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.cluster.request_paths.nodes import Nodes
from tests.cluster.request_paths.paths import (
    LIBRARY,
    PRIMARY,
    PROXY_PATHS,
    REQUEST_PATHS,
    BasicPath,
    OpenPath,
)
from tests.support.sampling import sample

SAMPLE_EVERY = 5  # CI runs each test on every n-th path. A test module may override this.


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "open_path" in metafunc.fixturenames:
        # Derive the offset from the test's name, so that tests sample different paths.
        offset = zlib.crc32(metafunc.function.__name__.encode())
        about = metafunc.definition.get_closest_marker("about_command")
        paths = [row for row in REQUEST_PATHS if not (about and about.args[0] in row[0].lacks)]
        paths = sample(paths, getattr(metafunc.module, "SAMPLE_EVERY", SAMPLE_EVERY), offset)
        paths += sample(PROXY_PATHS, len(PROXY_PATHS), offset)
        metafunc.parametrize(
            "open_path", paths, indirect=True, ids=lambda row: f"{row[0].__name__}-{row[1]}"
        )


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes() as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


@pytest.fixture
def open_path(request: pytest.FixtureRequest, nodes: Nodes) -> Iterator[OpenPath]:
    """Yield a function that opens the request path, with an optional ``user`` or ``database``."""
    kind, role = request.param
    node_id = nodes.primary if role == PRIMARY else nodes.secondary
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(kind(nodes, node_id, **options)))


@pytest.fixture
def request_path(open_path: OpenPath) -> BasicPath:
    return open_path()
