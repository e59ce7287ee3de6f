"""Sends the same requests to this store and to Redis, and prints a minimal case for each difference.

    python -m tests.compatibility.redis_replies --seeds 0-1000
    python -m tests.compatibility.redis_replies --record    # saves Redis' replies for the tests

This uses the ``redis-server`` on the path, which must be 7.4. Record again after changing
``chosen.txt`` or adding commands.
"""

import argparse
import json
import lzma
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvstore.version import REDIS_VERSION
from tests.compatibility.redis_replies.comparison import Difference, first_difference, shrink
from tests.compatibility.redis_replies.histories import History, HistoryGenerator, Request, chosen
from tests.compatibility.redis_replies.servers import (
    Address,
    has_reported_redis,
    our_server,
    play,
    redis_server,
)

RECORDING: Final = Path(__file__).with_name("redis.jsonl.xz")
RECORDED_SEEDS: Final = range(250)


def compare(history: History, ours: Address, theirs: Address) -> Difference | None:
    """Run a history on both servers, and return the first difference, shrunk, or None."""

    def differing(history: History) -> Difference | None:
        return first_difference(history, play(history, ours), play(history, theirs))

    difference = differing(history)
    return difference and shrink(difference, differing)


def random_histories(seeds: Iterable[int]) -> Iterator[History]:
    for seed in seeds:
        yield HistoryGenerator(seed).history()
        yield HistoryGenerator(seed).rounds()


# ---- What Redis has answered -------------------------------------------------------------------


def record(histories: Iterable[History], redis: Address) -> None:
    """Run the histories on Redis, and replace the recording with its replies."""
    with lzma.open(RECORDING, "wt", preset=9) as file:
        for history in histories:
            answers = play(history, redis)
            rows = [
                [
                    request.client,
                    request.name,
                    _text(request.data),
                    request.with_next,
                    _text(answer),
                ]
                for request, answer in zip(history.requests, answers, strict=True)
            ]
            line = [history.title, history.protocols, rows]
            file.write(json.dumps(line, ensure_ascii=False, separators=(",", ":")) + "\n")


def recorded() -> Iterator[tuple[History, Sequence[bytes]]]:
    """Yield each recorded history with the replies that Redis gave."""
    with lzma.open(RECORDING, "rt") as file:
        for line in file:
            title, protocols, rows = json.loads(line)
            requests = [
                Request(client, name, data.encode("latin-1"), with_next)
                for client, name, data, with_next, _ in rows
            ]
            yield History(title, protocols, requests), [row[-1].encode("latin-1") for row in rows]


def _text(data: bytes) -> str:
    return data.decode("latin-1")


# ---- The program -------------------------------------------------------------------------------


def main(argv: Sequence[str]) -> int:
    """Compare with Redis or record its replies. Return 1 if any replies differ, or else 0."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.compatibility.redis_replies", description=__doc__
    )
    parser.add_argument("--record", action="store_true", help="write the recording anew")
    parser.add_argument("--seeds", default="0-100", help="FIRST-LAST of random histories")
    options = parser.parse_args(argv)
    if not has_reported_redis():
        parser.error(f"put the redis-server of Redis {REDIS_VERSION} first on the path")
    first, last = map(int, options.seeds.split("-"))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = stack.enter_context(redis_server(directory))
        if options.record:
            record([*chosen(), *random_histories(RECORDED_SEEDS)], redis)
            print(f"{RECORDING.name}: {RECORDING.stat().st_size} bytes")
            return 0
        ours = stack.enter_context(our_server(directory))
        count = 0
        for history in (*chosen(), *random_histories(range(first, last + 1))):
            if difference := compare(history, ours, redis):
                print(difference)
                count += 1
    print(f"{count} histories with two answers")
    return 1 if count else 0
