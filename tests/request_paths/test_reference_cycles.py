"""No reference cycle holds a request once it is answered, on any request path.

The garbage collector runs by the number of objects, not by their size. A cycle would keep large
values in memory for an unknown time, beyond ``--max-memory``.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

import pytest

from kvstore.errors import KVError
from tests.request_paths.nodes import Nodes, fresh
from tests.request_paths.paths import LIBRARY, Http, OpenPath, PlainText
from tests.support.cluster import eventually
from tests.support.cycle_reporting_server import PREFIX, SCRIPT, SIGNAL

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

# The event loop reads the first; the second is logged in chunks.
SIZES_BYTES: Final = (100_000, 1_500_000)
REQUEST_BYTES_MAX: Final = 2 << 20


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes(f"--max-request-bytes={REQUEST_BYTES_MAX}", server_script=SCRIPT) as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


def collect_garbage(nodes: Nodes) -> list[dict[str, Any]]:
    """Each node's report on the reference cycles that it has left since the last call."""

    def reports(node_id: str) -> list[str]:
        *lines, _ = nodes.cluster.node(node_id).log.read_text().split("\n")
        return [line.removeprefix(PREFIX) for line in lines if line.startswith(PREFIX)]

    def collect_at(node_id: str) -> dict[str, Any]:
        count = len(reports(node_id))
        nodes.cluster.process(node_id).send_signal(SIGNAL)
        return json.loads(eventually(lambda: reports(node_id)[count:], "it reports")[0])

    nodes.everywhere("DBSIZE")  # each node has applied all entries
    return [*map(collect_at, nodes.node_ids)]


def test_large_request_when_it_is_done_or_refused_then_no_cycle_holds_it(
    nodes: Nodes, open_path: OpenPath
) -> None:
    path, key = open_path(user=nodes.new_user()), fresh()
    collect_garbage(nodes)

    has_lower_limit = isinstance(path, PlainText | Http)
    for size_bytes in SIZES_BYTES[:1] if has_lower_limit else SIZES_BYTES:
        value = "v" * size_bytes
        assert not isinstance(path.execute("SET", key, value), KVError)
        assert nodes.ask("STRLEN", key) == size_bytes
        path.execute("GET", key)
        assert isinstance(path.execute("RPUSH", key, value), KVError)
        assert isinstance(path.execute("NOSUCH", key, value), KVError)
        assert isinstance(path.execute("SET", "forbidden", value), KVError)
        path.execute("SET", key, value, "EX", "never")  # in plain text, this is part of the value
        with nodes.setting("maxmemory", "1"):
            assert isinstance(path.execute("SET", key, value), KVError)
    assert isinstance(path.execute("SET", key, "v" * REQUEST_BYTES_MAX), KVError)

    reports = collect_garbage(nodes)
    assert max(report["held_bytes"] for report in reports) < min(SIZES_BYTES), reports
