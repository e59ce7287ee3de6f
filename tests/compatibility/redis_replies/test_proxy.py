"""Replies through kv-proxy match those of Redis, apart from what ``comparison.py`` allows."""

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.compatibility.redis_replies import newer, pipelines
from tests.compatibility.redis_replies.comparison import first_difference
from tests.compatibility.redis_replies.histories import History
from tests.compatibility.redis_replies.runner import recorded
from tests.compatibility.redis_replies.servers import Address, our_server, play, redis_server
from tests.support.processes.proxy import ProxyProcess
from tests.support.sampling import sample

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

PARTS: Final = 8  # Each test's cases are split into this many parts, of which CI runs one.
PIPELINE_SEEDS: Final = range(400, 480)

each_part = pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    with our_server(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest.fixture(scope="module")
def proxy(node: Address, pool_flags: list[str]) -> Iterator[Address]:
    with ProxyProcess(["{}:{}".format(*node)], *pool_flags) as process:
        yield process.address


@pytest.fixture(scope="module")
def recording() -> Sequence[tuple[History, Sequence[bytes]]]:
    return [*recorded()]


@each_part
def test_proxy_replies_match_the_recorded_replies_of_redis(
    proxy: Address, recording: Sequence[tuple[History, Sequence[bytes]]], part: int
) -> None:
    histories = recording[part::PARTS]

    found = [first_difference(each, play(each, proxy), theirs) for each, theirs in histories]

    assert not any(found), "\n\n".join([str(each) for each in found if each][:5])
    assert {protocol for history, _ in histories for protocol in history.protocols} == {2, 3}


@each_part
def test_proxy_replies_to_newer_commands_match_redis_8_8(proxy: Address, part: int) -> None:
    replies = dict(zip(newer.RECORDED_SEEDS, newer.recorded(), strict=True))
    for seed in seeds_of(part, newer.RECORDED_SEEDS):
        assert not (found := newer.difference(seed, newer.replies(seed, proxy), replies[seed])), (
            found
        )


def seeds_of(part: int, seeds: Sequence[int]) -> Sequence[int]:
    """Return consecutive seeds, so that each part covers RESP2 (even) and RESP3 (odd)."""
    return seeds[part * len(seeds) // PARTS : (part + 1) * len(seeds) // PARTS]


@each_part
def test_pipelines_through_the_proxy_get_the_same_replies_as_single_direct_requests(
    node: Address, proxy: Address, part: int
) -> None:
    for seed in seeds_of(part, PIPELINE_SEEDS):
        assert not (found := pipelines.compare(seed, node, proxy)), found


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
@each_part
def test_pipelines_through_the_proxy_get_the_same_replies_as_in_redis(
    proxy: Address, tmp_path: Path, part: int
) -> None:
    with redis_server(tmp_path) as redis:
        for seed in seeds_of(part, range(100, 148)):
            assert not (found := pipelines.compare(seed, redis, proxy)), found
