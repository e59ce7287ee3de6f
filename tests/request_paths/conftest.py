"""Runs each test that takes ``request_path`` once for each entry of ``REQUEST_PATHS``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.request_paths.nodes import Nodes
from tests.request_paths.paths import (
    LIBRARY,
    NOT_APPLICABLE,
    PRIMARY,
    REQUEST_PATHS,
    BasicPath,
    OpenPath,
)


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes() as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


@pytest.fixture(params=REQUEST_PATHS, ids=lambda row: f"{row[0].__name__}-{row[1]}")
def open_path(request: pytest.FixtureRequest, nodes: Nodes) -> Iterator[OpenPath]:
    """Opens the request path, with a ``user`` or a ``database`` if the test gives one."""
    kind, role = request.param
    for each, why in NOT_APPLICABLE.get(request.function.__name__, {}).items():
        if issubclass(kind, each):
            request.applymarker(pytest.mark.xfail(reason=why, strict=True))
    node_id = nodes.primary if role == PRIMARY else nodes.secondary
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(kind(nodes, node_id, **options)))


@pytest.fixture
def request_path(open_path: OpenPath) -> BasicPath:
    return open_path()
