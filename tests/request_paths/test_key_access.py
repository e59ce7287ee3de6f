"""Key access (LRU/LFU) is tracked alike on each request path, and known at each node."""

from __future__ import annotations

import pytest

from tests.request_paths.nodes import Nodes, fresh, soon
from tests.request_paths.paths import BasicPath

pytestmark = pytest.mark.cluster


def settled_frequency(nodes: Nodes, key: str) -> int:
    """The lowest of a few answers: while the node flushes an access, it counts that one twice."""
    return min(nodes.ask("OBJECT", "FREQ", key) for _ in range(5))


@pytest.fixture(scope="module")
def old(nodes: Nodes) -> str:
    """A key that nobody uses."""
    key = fresh()
    nodes.ask("SET", key, "1")
    return key


def test_idle_time_of_a_key_is_reported_on_this_path(
    nodes: Nodes, request_path: BasicPath, old: str
) -> None:
    """Asking for the idle time is no access to the key.

    A secondary forwards some paths to the primary, and each of the two has sampled the time of the
    write for itself.
    """
    args = "OBJECT", "IDLETIME", old

    def idle_s_alone() -> list[int]:
        return [nodes.ask(*args, at=each) for each in {request_path.node_id, nodes.primary}]

    soon(lambda: min(idle_s_alone()) > 0, "time goes by")
    assert 0 < min(idle_s_alone()) <= request_path.execute(*args) <= max(idle_s_alone())


def test_key_that_is_read_on_this_path_is_in_use_at_each_node(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """Where accesses are counted, one more shows without a wait."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key = fresh()

        def frequencies() -> set[int]:
            return {nodes.ask("OBJECT", "FREQ", key, at=node_id) for node_id in nodes.node_ids}

        request_path.fill(key)
        before = settled_frequency(nodes, key)
        request_path.execute(*request_path.reading(key))
        soon(lambda: min(frequencies()) > before, "all nodes know it")
        assert len(frequencies()) == 1


@pytest.mark.about_command("CLIENT NO-TOUCH ON")
def test_key_that_is_read_after_no_touch_is_not_in_use(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """TOUCH alone says that a key is in use, as in Redis."""
    with nodes.setting("maxmemory-policy", "allkeys-lfu"):
        key, other = fresh(), fresh()
        request_path.fill(key)
        request_path.fill(other)
        before = settled_frequency(nodes, key)

        assert request_path.ask("CLIENT", "NO-TOUCH", "ON") == "OK"
        request_path.execute(*request_path.reading(key))
        request_path.execute("TOUCH", other)

        soon(lambda: nodes.ask("OBJECT", "FREQ", other) > before, "it is touched")
        assert settled_frequency(nodes, key) == before
