"""Pipelines of random mixes get the replies of Redis, and leave the same data.

``KV_TEST_SEED`` selects other pipelines.
"""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

import pytest

from tests.compatibility.redis_replies.mix_comparison import compare
from tests.compatibility.redis_replies.servers import Address
from tests.support.processes.cluster import NO_ELECTIONS, Cluster
from tests.support.processes.proxy import ProxyProcess
from tests.support.processes.route_switching_server import ROUTES_OFF, SCRIPT, RouteSwitches
from tests.support.real_redis import real_redis
from tests.support.sampling import run_seed, sample

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed"),
]

PARTS: Final = 8  # Each part has other seeds. CI runs the first.
PLACES: Final = "primary", "secondary", "proxy", "pooled-proxy"

each_part = pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    # By default, Redis notices a timeout of BLPOP only ten times a second.
    with real_redis(tmp_path_factory.mktemp("redis"), "--hz", "200") as port:
        yield "127.0.0.1", port


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(*NO_ELECTIONS, "--fsync=no", server_script=SCRIPT) as cluster:
        yield cluster


@pytest.fixture(params=PLACES)
def ours(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Address]:
    node_id = cluster.secondaries()[0] if request.param == "secondary" else cluster.primary()
    address = cluster.address(node_id)
    with ExitStack() as stack:
        if request.param.endswith("proxy"):
            flags = ["--pool"] if request.param == "pooled-proxy" else []
            address = stack.enter_context(ProxyProcess([address], *flags)).address
        yield address


def seeds(part: int, count: int) -> range:
    """Return consecutive seeds. Any four cover RESP2 and RESP3, each sent whole and in pieces."""
    first = (run_seed() * PARTS + part) * 1000
    return range(first, first + count)


@each_part
def test_pipeline_of_any_mix_gets_the_replies_of_redis(
    redis: Address, ours: Address, part: int
) -> None:
    for seed in seeds(part, 24):
        if difference := compare(seed, redis, ours):
            pytest.fail(difference, pytrace=False)


@each_part
def test_concurrent_pipelines_of_any_mix_get_the_replies_of_redis(
    redis: Address, ours: Address, part: int
) -> None:
    for seed in seeds(part, 4):
        if difference := compare(seed + 500, redis, ours, clients_count=5):
            pytest.fail(difference, pytrace=False)


@each_part
@pytest.mark.parametrize("switch", [*filter(None, ROUTES_OFF)])
def test_pipeline_of_any_mix_gets_the_replies_of_redis_with_routes_switched_off(
    redis: Address, cluster: Cluster, switch: str, part: int
) -> None:
    addresses = [cluster.address(node_id) for node_id in cluster.node_ids]
    with RouteSwitches(cluster.directory).off(ROUTES_OFF[switch]):
        for seed in seeds(part, 8):
            if difference := compare(seed + 600, redis, addresses[seed % 3]):
                pytest.fail(difference, pytrace=False)
