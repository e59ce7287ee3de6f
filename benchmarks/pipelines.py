"""Measures pipelines of scripts and transactions, alternating between two source trees.

    git worktree add ../before HEAD~3
    python -m benchmarks.pipelines ../before .

For each tree it starts three nodes with default settings. The table shows the milliseconds from the
first byte sent to the last reply, as medians over the rounds, and how many times as fast the new
tree is.
"""

import argparse
import hashlib
import socket
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.harness.report import machine_facts, print_progress, report
from benchmarks.harness.systems import KVCluster, primary_of, scratch_directory
from cluster_manager import ManagerError
from kvstore.errors import KVError
from kvstore.protocol.resp import ReplyParser, encode_request

Args = Sequence[str]

INCREMENT: Final = "return redis.call('INCR', KEYS[1])"
TIMEOUT_S: Final = 60.0  # a slow checkout needs seconds for a pipeline
READ: Final = "return redis.call('GET', KEYS[1])"
_SET: Final = ("SET", "plain", "1")
_TRANSACTION: Final = (("MULTI",), _SET, ("EXEC",))


def build_pipelines(increment: str, read: str) -> Mapping[str, Sequence[Args]]:
    """Return the requests of each pipeline, by title. The scripts are named by their SHA-1."""
    call = "EVALSHA", increment, "1", "counter"
    return {
        "1 EVALSHA that reads": [("EVALSHA", read, "1", "plain")],
        "300 EVALSHA": [call] * 300,
        "500 MULTI, SET, EXEC": _TRANSACTION * 500,
        "500 MULTI, SET, SET, EXEC": (("MULTI",), _SET, _SET, ("EXEC",)) * 500,
        "100 SET, EVALSHA, MULTI, SET, EXEC": (_SET, call, *_TRANSACTION) * 100,
    }


def time_pipeline(client: socket.socket, requests: Sequence[Args]) -> float:
    """Send the requests, and return the seconds until the last reply."""
    data = b"".join(encode_request([arg.encode() for arg in args]) for args in requests)
    parser, count = ReplyParser(), 0
    began_s = time.perf_counter()
    client.sendall(data)
    while count < len(requests):
        parser.feed(client.recv(1 << 16))
        for reply in parser.take():
            if isinstance(reply, Exception):
                raise reply
            count += 1
    return time.perf_counter() - began_s


def measure(clusters: Sequence[KVCluster], rounds: int) -> Mapping[str, Sequence[list[float]]]:
    """The times of the old and of the new tree, by pipeline and node."""
    clients: list[Mapping[str, socket.socket]] = []
    for cluster in clusters:
        first = primary_of(cluster.manager).port
        other = next(port for _, port in cluster.manager.addresses if port != first)
        clients.append(
            {
                node: socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
                for node, port in (("the primary", first), ("a secondary", other))
            }
        )
        for client in clients[-1].values():
            time_pipeline(client, [_SET, *(("SCRIPT", "LOAD", code) for code in (INCREMENT, READ))])
    times: dict[str, list[list[float]]] = {}
    for number in range(rounds):
        for title, requests in build_pipelines(*map(sha_of, (INCREMENT, READ))).items():
            for node in ("the primary", "a secondary"):
                row = times.setdefault(f"{title}, at {node}", [[], []])
                for side in (0, 1) if number % 2 == 0 else (1, 0):
                    repeats = 20 if len(requests) == 1 else 1
                    client = clients[side][node]
                    took = [time_pipeline(client, requests) for _ in range(repeats)]
                    row[side].append(1000 * statistics.median(took))
        print_progress(f"round {number + 1} of {rounds}")
    return times


def sha_of(code: str) -> str:
    return hashlib.sha1(code.encode(), usedforsecurity=False).hexdigest()


def medians(old: Sequence[float], new: Sequence[float]) -> Mapping[str, float]:
    """Return the median times, and the median of the per-round ratios, which ignores a slow minute."""
    ratios = [before / after for before, after in zip(old, new, strict=True)]
    found = {"old_ms": old, "new_ms": new, "ratio": ratios}
    return {name: round(statistics.median(each), 1) for name, each in found.items()}


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Pipelines of scripts and transactions, old and new."
    )
    parser.add_argument("old", type=Path, help="a tree of this project")
    parser.add_argument("new", type=Path, help="another one")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            machine = machine_facts(directory)
            clusters = [KVCluster(tree=tree.resolve()) for tree in (args.old, args.new)]
            for name, cluster in zip(("old", "new"), clusters, strict=True):
                stack.callback(cluster.stop)
                cluster.start(directory / name)
            times = measure(clusters, args.rounds)
            figures = {
                "versions": [cluster.version() for cluster in clusters],
                "pipelines": {title: medians(*both) for title, both in times.items()},
            }
        note = f"Medians of {args.rounds} rounds, interleaved."
        report("pipelines", machine, figures, is_recorded=False, note=note)
    except (ManagerError, OSError, KVError) as error:
        print(f"pipelines: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
