"""Runs each test that takes ``request_path`` once for each of ``REQUEST_PATHS`` and ``PROXY_PATHS``."""

from __future__ import annotations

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

SAMPLE_EVERY = 5  # CI tries each rule on one path in so many, unless its module has its own number


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "open_path" in metafunc.fixturenames:
        # The name spreads the rules over the paths.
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
    """Opens the request path, with a ``user`` or a ``database`` if the test gives one."""
    kind, role = request.param
    node_id = nodes.primary if role == PRIMARY else nodes.secondary
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(kind(nodes, node_id, **options)))


@pytest.fixture
def request_path(open_path: OpenPath) -> BasicPath:
    return open_path()
