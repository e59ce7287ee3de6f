"""In a burst, and with slow commits, each library has the results and errors that it has with Redis.

``scenario.py`` has the burst, and ``libraries.py`` the libraries. Each sync of a node takes 3 ms
longer, as on a network disk. The control is a Redis that keeps nothing on disk.
"""

import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final

import pytest
import redis

from benchmarks.slow_disk import compile_library, require_slow_writes
from kvstore.settings.address import Address
from tests.compatibility.libraries.bursts.libraries import LIBRARIES
from tests.compatibility.libraries.bursts.scenario import Outcome, Route, right_results, run_burst
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster
from tests.support.processes.proxy import ProxyProcess
from tests.support.real_redis import real_redis

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.skipif(
        not (sys.platform == "linux" and shutil.which("cc") and shutil.which("redis-server")),
        reason="bursts need Linux, a C compiler and redis-server",
    ),
]

# With "secondaries", the caller and the workers use different nodes. "pool" is kv-proxy --pool.
ROUTES: Final = ("primary", "secondaries", "proxy", "pool")
CASES: Final = [
    (name, route)
    for name, library in LIBRARIES.items()
    for route in (*ROUTES, *["kvstore.redis"] * library.has_recipe)
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three nodes with slow syncs. Only they get the preloaded library."""
    cluster = Cluster(*STEADY_TIMERS)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(compile_library(tmp_path_factory.mktemp("slow-syncs"))))
            cluster.heal()
        require_slow_writes("the cluster", cluster.address(cluster.primary()).port)
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def run_control(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], tuple[Path, Outcome]]:
    """Return a function that installs a library once, and runs it with Redis.

    The function returns the directory of the programs, and the outcome.
    """

    @cache
    def run(name: str) -> tuple[Path, Outcome]:
        programs, directory = (tmp_path_factory.mktemp(f"{name}-{x}") for x in ("code", "redis"))
        LIBRARIES[name].install(programs)
        with real_redis(directory) as port:
            server = Address("127.0.0.1", port)
            route = Route(f"redis://{server}", f"redis://{server}", [server])
            return programs, run_burst(LIBRARIES[name], programs, route, directory)

    return run


@contextmanager
def open_route(name: str, cluster: Cluster) -> Iterator[Route]:
    """Yield a route to the cluster, which is as empty as a new Redis."""
    primary = cluster.address(cluster.primary())
    secondaries = [*map(cluster.address, cluster.secondaries())]
    nodes = [primary, *secondaries]
    with redis.Redis(*primary, socket_timeout=WAIT_TIMEOUT_S) as client:
        client.flushall()
        client.script_flush()
        client.function_flush()
    match name:
        case "primary":
            yield Route(f"redis://{primary}", f"redis://{primary}", nodes)
        case "secondaries":
            yield Route(*(f"redis://{node}" for node in secondaries), nodes)
        case "proxy" | "pool":
            with ProxyProcess(nodes, *["--pool"] * (name == "pool")) as proxy:
                yield Route(f"redis://{proxy.address}", f"redis://{proxy.address}", nodes)
        case "kvstore.redis":
            url = f"redis://{','.join(map(str, nodes))}/0?discover=true"
            yield Route(url, url, nodes, client=name)


@pytest.mark.parametrize(("name", "route"), CASES)
def test_library_behaves_as_with_redis(
    name: str,
    route: str,
    cluster: Cluster,
    run_control: Callable[[str], tuple[Path, Outcome]],
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    if missing := LIBRARIES[name].missing_programs():
        pytest.skip(f"not installed: {', '.join(sorted(missing))}")
    programs, with_redis = run_control(name)
    assert with_redis.results == right_results(LIBRARIES[name])
    assert not with_redis.miscounts
    assert None not in with_redis.exit_codes

    with open_route(route, cluster) as way:
        outcome = run_burst(LIBRARIES[name], programs, way, tmp_path)

    details = f"\nhere: {outcome}\nwith Redis: {with_redis}\nThe logs are in {tmp_path}"
    assert outcome == with_redis, details
