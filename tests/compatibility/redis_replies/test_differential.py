"""This store and Redis 7.4.7 give the same replies, byte for byte."""

import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from redis import Redis

from tests.compatibility.redis_replies import newer
from tests.compatibility.redis_replies.comparison import (
    INTENDED_DIFFERENCES,
    first_difference,
    shrink,
)
from tests.compatibility.redis_replies.histories import History, Request, chosen
from tests.compatibility.redis_replies.runner import compare, random_histories, recorded
from tests.compatibility.redis_replies.servers import (
    Address,
    needs_reported_redis,
    our_server,
    play,
    redis_server,
)
from tests.support.program import ROOT
from tests.support.sampling import sample

PARTS = 5  # Each recording is split into this many parts, of which CI runs one.
in_parts = pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))
needs_redis = pytest.mark.skipif(
    not shutil.which("redis-server"), reason="redis-server is not installed: see the recording"
)


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[Address]:
    with our_server(tmp_path) as address:
        yield address


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[Address]:
    with redis_server(tmp_path) as address:
        yield address


def show(differences: Iterable[object]) -> str:
    return "\n\n".join(map(str, differences))


@pytest.mark.proof
@in_parts
def test_replies_match_the_recorded_replies_of_redis(ours: Address, part: int) -> None:
    count = 0
    differences = []
    for history, theirs in [*recorded()][part::PARTS]:
        count += len(theirs)
        if difference := first_difference(history, play(history, ours), theirs):
            differences.append(difference)

    assert not differences, show(differences[:5])
    assert count > 20_000 / PARTS


@pytest.mark.slow
@in_parts
def test_replies_to_newer_commands_are_those_of_redis_8_8(ours: Address, part: int) -> None:
    recording = [*zip(newer.RECORDED_SEEDS, newer.recorded(), strict=True)]
    differences = [
        newer.difference(seed, newer.replies(seed, ours), theirs)
        for seed, theirs in recording[part::PARTS]
    ]

    assert not any(differences), show(filter(None, differences))


@pytest.mark.slow
def test_every_comparison_scenario_has_recorded_replies_from_redis() -> None:
    """If this fails, run ``python -m tests.compatibility.redis_replies --record``."""
    titles = {history.title: history for history, _ in recorded()}

    assert [history.title for history in chosen() if titles.get(history.title) != history] == []


@pytest.mark.proof
def test_replies_to_all_handwritten_requests_match_the_recording(ours: Address) -> None:
    replies = {history.title: theirs for history, theirs in recorded()}

    found = [first_difference(each, play(each, ours), replies[each.title]) for each in chosen()]

    assert not any(found), show([*filter(None, found)][:5])


@needs_reported_redis
@pytest.mark.proof
@pytest.mark.parametrize("first", sample(range(10_000, 10_510, 30), every=17, offset=6))
def test_replies_to_random_requests_match_a_live_redis(
    ours: Address, redis: Address, first: int
) -> None:
    """Unlike the recording, these requests are generated from the current command table."""
    found = [compare(each, ours, redis) for each in random_histories(range(first, first + 30))]

    assert not any(found), show([*filter(None, found)][:5])


@needs_redis
@pytest.mark.slow
def test_config_get_returns_every_setting_that_redis_has(ours: Address, redis: Address) -> None:
    """Some tools fail if CONFIG GET omits a setting that they ask for."""
    here, there = ({*Redis(*address).config_get("*")} for address in (ours, redis))

    assert there - here == set()


def test_intended_differences_from_redis_match_the_documentation() -> None:
    page = (ROOT / "docs/FROM_REDIS.md").read_text()
    section = page.partition("\n## Differences from Redis\n")[2].partition("\n## ")[0]

    assert re.findall(r"^- \*\*(.+?)\.\*\*", section, re.MULTILINE) == list(INTENDED_DIFFERENCES)


# ---- The test itself -----------------------------------------------------------------------------


def test_shrinker_keeps_only_the_requests_needed_to_reproduce_a_difference() -> None:
    """The fake server replies wrongly to request 70, but only if request 3 came before it."""
    requests = [Request(0, "SET", b"%d" % number) for number in range(100)]

    def differing(history: History) -> object:
        sent = [request.data for request in history.requests]
        theirs = [b"ok"] * len(sent)
        ours = [b"ok"] * len(sent)
        if b"3" in sent and b"70" in sent[sent.index(b"3") :]:
            ours[sent.index(b"70")] = b"gone"
        return first_difference(history, ours, theirs)

    history = History("", (2, 2), requests)
    found = shrink(differing(history), differing)  # type: ignore[arg-type]

    assert [request.data for request in found.history.requests] == [b"3", b"70"]
