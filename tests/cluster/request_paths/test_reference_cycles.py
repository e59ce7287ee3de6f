"""No reference cycle holds a request once it is answered, on any request path.

The garbage collector runs by the number of objects, not by their size. A cycle would keep large
values in memory for an unknown time, beyond ``--max-memory``.
"""

import json
import select
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import pytest

from kvstore.errors import KVError
from tests.cluster.request_paths.nodes import Nodes, fresh
from tests.cluster.request_paths.paths import LIBRARY, PRIMARY, SECONDARY, Http, OpenPath, PlainText
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, eventually
from tests.support.processes.cycle_reporting_server import PREFIX, SCRIPT, SIGNAL

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

# The event loop reads the smaller value itself. The larger one is split into chunks in the log.
SIZES_BYTES: Final = (100_000, 1_500_000)
REQUEST_BYTES_MAX: Final = 2 << 20


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes(f"--max-request-bytes={REQUEST_BYTES_MAX}", server_script=SCRIPT) as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


def collect_garbage(cluster: Cluster, node_id: str) -> dict[str, Any]:
    """Make a node collect garbage, and return its report on the reference cycles it found."""

    def reports() -> list[str]:
        *lines, _ = cluster.node(node_id).log.read_text().split("\n")
        return [line.removeprefix(PREFIX) for line in lines if line.startswith(PREFIX)]

    count = len(reports())
    cluster.process(node_id).send_signal(SIGNAL)
    return json.loads(eventually(lambda: reports()[count:], "it reports")[0])


def assert_no_cycle_holds(size_bytes: int, cluster: Cluster, *node_ids: str) -> None:
    reports = [collect_garbage(cluster, node_id) for node_id in node_ids]
    assert max(report["held_bytes"] for report in reports) < size_bytes, reports


def test_finished_or_refused_large_request_leaves_no_reference_cycle(
    nodes: Nodes, open_path: OpenPath
) -> None:
    path, key = open_path(user=nodes.new_user()), fresh()

    has_lower_limit = isinstance(path, PlainText | Http)
    for size_bytes in SIZES_BYTES[:1] if has_lower_limit else SIZES_BYTES:
        value = "v" * size_bytes
        assert not isinstance(path.execute("SET", key, value), KVError)
        assert nodes.ask("STRLEN", key) == size_bytes
        path.execute("GET", key)
        assert isinstance(path.execute("RPUSH", key, value), KVError)
        assert isinstance(path.execute("NOSUCH", key, value), KVError)
        assert isinstance(path.execute("SET", "forbidden", value), KVError)
        path.execute("SET", key, value, "EX", "never")  # A syntax error, except in plain text.
        with nodes.setting("maxmemory", "1"):
            assert isinstance(path.execute("SET", key, value), KVError)
    assert isinstance(path.execute("SET", key, "v" * REQUEST_BYTES_MAX), KVError)
    nodes.everywhere("DBSIZE")  # Make each node apply all entries.

    assert_no_cycle_holds(min(SIZES_BYTES), nodes.cluster, *nodes.node_ids)


def test_killed_script_leaves_no_reference_cycle(nodes: Nodes) -> None:
    value = "v" * min(SIZES_BYTES)
    with nodes.cluster.resp(nodes.primary) as client, nodes.cluster.resp(nodes.primary) as operator:
        client.send("EVAL", "while true do end", "0", value)
        while not select.select([client.sock], [], [], 0.05)[0]:
            operator.ask("SCRIPT", "KILL")  # This fails until the script is running.
        assert isinstance(next(client.replies()), KVError)
        assert client.ask("EVAL", "return 1", "0") == 1

    assert_no_cycle_holds(len(value), nodes.cluster, *nodes.node_ids)


@pytest.mark.parametrize("role", [PRIMARY, SECONDARY])
def test_large_write_without_a_majority_leaves_no_reference_cycle(role: str) -> None:
    value = "v" * max(SIZES_BYTES)
    with Cluster(*SHORT_TIMERS, server_script=SCRIPT) as cluster:
        node_id = cluster.primary() if role == PRIMARY else cluster.secondaries()[0]
        cluster.suspend(*cluster.others(node_id))
        # A primary that steps down closes its connections, perhaps in the middle of the request.
        with cluster.resp(node_id) as client, suppress(ConnectionError):
            client.send("SET", "key", value)
            assert next(client.replies(), None) != "OK"
        cluster.eventually(lambda: cluster.status(node_id), "it answers")

        assert_no_cycle_holds(len(value), cluster, node_id)
