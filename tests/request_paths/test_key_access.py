"""Which keys are in use: on each road alike, and known at each node."""

from __future__ import annotations

import pytest

from tests.request_paths.nodes import Nodes, fresh, soon
from tests.request_paths.paths import Alone

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def old(nodes: Nodes) -> str:
    """A key that nobody uses."""
    key = fresh()
    nodes.ask("SET", key, "1")
    return key


def test_time_for_which_a_key_is_idle_is_told_on_this_road(
    nodes: Nodes, road: Alone, old: str
) -> None:
    """To ask for it is no use of the key."""

    def idle_s(*, alone: bool = False) -> int:
        words = "OBJECT", "IDLETIME", old
        found = nodes.ask(*words, at=road.node_id) if alone else road.do(*words)
        assert isinstance(found, int), found
        return found

    soon(lambda: idle_s() > 0, "time goes by")
    assert idle_s(alone=True) <= idle_s() <= idle_s(alone=True)


def test_key_that_is_read_on_this_road_is_in_use_at_each_node(nodes: Nodes, road: Alone) -> None:
    """Where uses are counted, one more shows without a wait."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key = fresh()

        def frequencies() -> set[int]:
            return {nodes.ask("OBJECT", "FREQ", key, at=node_id) for node_id in nodes.node_ids}

        road.fill(key)
        before = nodes.ask("OBJECT", "FREQ", key)
        road.do(*road.reading(key))
        soon(lambda: min(frequencies()) > before, "all nodes know it")
        assert len(frequencies()) == 1


def test_key_that_is_read_after_no_touch_is_not_in_use(nodes: Nodes, road: Alone) -> None:
    """TOUCH alone says that a key is in use, as in Redis."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key, other = fresh(), fresh()
        road.fill(key)
        road.fill(other)
        before = nodes.ask("OBJECT", "FREQ", key)

        assert road.ask("CLIENT", "NO-TOUCH", "ON") == "OK"
        road.do(*road.reading(key))
        road.do("TOUCH", other)

        soon(lambda: nodes.ask("OBJECT", "FREQ", other) > before, "it is touched")
        assert nodes.ask("OBJECT", "FREQ", key) == before
