"""Tries each rule on each road: a test that takes ``road`` is run once for each row of ``ROADS``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.request_paths.nodes import Nodes
from tests.request_paths.paths import LIBRARY, MEANINGLESS, PRIMARY, ROADS, Alone, Open


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes() as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


@pytest.fixture(params=ROADS, ids=lambda row: f"{row[0].__name__}-{row[1]}")
def open_road(request: pytest.FixtureRequest, nodes: Nodes) -> Iterator[Open]:
    """Opens the road, with a ``user`` or a ``database`` if the test gives one."""
    kind, place = request.param
    for each, why in MEANINGLESS.get(request.function.__name__, {}).items():
        if issubclass(kind, each):
            request.applymarker(pytest.mark.xfail(reason=why, strict=True))
    node_id = nodes.primary if place == PRIMARY else nodes.secondary
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(kind(nodes, node_id, **options)))


@pytest.fixture
def road(open_road: Open) -> Alone:
    return open_road()
