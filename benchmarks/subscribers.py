"""Measures what subscribers behind kv-proxy see while their node is killed or hangs.

    python -m benchmarks.subscribers
    python -m benchmarks.subscribers --against 879f700c

Each round starts three nodes and a proxy with default settings. One client publishes a numbered
message every 10 ms, to 100 subscribers. All use the proxy, whose node then fails: once as the
primary, and once as a secondary. A subscriber whose connection closes subscribes again at once.

The counts are sums over all subscribers and rounds. A message is lost if its PUBLISH succeeded and
a subscriber never got it. The wait is the longest time between two messages of any subscriber in a
round; the table has the median of the rounds, and the longest in brackets.
"""

import argparse
import asyncio
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import count, pairwise, product
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import (
    ROOT,
    KVCluster,
    ProxyProcess,
    checkout,
    primary_of,
    processes_of,
    scratch_directory,
)
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.settings.address import Address

SUBSCRIBERS: Final = 100
INTERVAL_S: Final = 0.01
BEFORE_S, AFTER_S, DRAIN_S = 1.5, 3.0, 0.5  # The times before the fault, after it, and at the end.
FAULTS: Final = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}


class Outcome(NamedTuple):
    """What all subscribers of one round saw."""

    lost: int
    doubled: int
    reordered: int
    closed: int
    wait_s: float


@dataclass
class Subscriber:
    """Records each message with its time, and connects again if its connection closes."""

    address: Address
    numbers: list[int] = field(default_factory=list)
    times_s: list[float] = field(default_factory=list)
    closed_count: int = 0
    is_confirmed: asyncio.Event = field(default_factory=asyncio.Event)

    async def listen(self) -> None:
        while True:
            reader, writer = await asyncio.open_connection(*self.address)
            writer.write(encode_request([b"SUBSCRIBE", b"news"]))
            try:
                with suppress(ConnectionError):
                    await self._read(reader)
            finally:
                writer.close()
            self.closed_count += 1

    async def _read(self, reader: asyncio.StreamReader) -> None:
        parser = ReplyParser()
        while data := await reader.read(1 << 16):
            parser.feed(data)
            for frame in parser.take():
                if isinstance(frame, Exception):
                    return
                if frame[0] == b"message":
                    self.numbers.append(int(frame[2]))
                    self.times_s.append(time.monotonic())
                self.is_confirmed.set()


async def publish(address: Address, victim: psutil.Process, fault: int) -> set[int]:
    """Publish through the fault, and return the numbers of the acknowledged messages."""
    reader, writer = await asyncio.open_connection(*address)
    asyncio.get_running_loop().call_later(BEFORE_S, victim.send_signal, fault)
    end_s, acknowledged = time.monotonic() + BEFORE_S + AFTER_S, set()
    for number in count():
        writer.write(encode_request([b"PUBLISH", b"news", b"%d" % number]))
        if (await reader.readline()).startswith(b":"):
            acknowledged.add(number)
        if time.monotonic() > end_s:
            break
        await asyncio.sleep(INTERVAL_S)
    writer.close()
    return acknowledged


async def run_clients(address: Address, victim: psutil.Process, fault: int) -> Outcome:
    subscribers = [Subscriber(address) for _ in range(SUBSCRIBERS)]
    tasks = [asyncio.create_task(each.listen()) for each in subscribers]
    for each in subscribers:
        await each.is_confirmed.wait()
    acknowledged = await publish(address, victim, fault)
    await asyncio.sleep(DRAIN_S)
    for task in tasks:
        task.cancel()
    return Outcome(
        sum(len(acknowledged.difference(each.numbers)) for each in subscribers),
        sum(len(each.numbers) - len({*each.numbers}) for each in subscribers),
        sum(b < a for each in subscribers for a, b in pairwise(each.numbers)),
        sum(each.closed_count for each in subscribers),
        max(b - a for each in subscribers for a, b in pairwise(each.times_s)),
    )


def run_round(tree: Path, fault: str, role: str) -> Outcome:
    with ExitStack() as stack:
        directory, cluster = stack.enter_context(scratch_directory()), KVCluster(tree=tree)
        stack.callback(cluster.stop)
        cluster.start(directory / "data")
        manager = cluster.manager
        primary, processes = primary_of(manager).node_id, processes_of(manager)
        names = sorted(processes, key=lambda name: (name == primary) != (role == "primary"))
        addresses = [manager.node(name).address for name in names]
        proxy = ProxyProcess(addresses, directory / "proxy.log", tree=tree)
        stack.callback(proxy.stop)
        victim = processes[names[0]]
        outcome = asyncio.run(run_clients(proxy.address, victim, FAULTS[fault]))
        with suppress(psutil.NoSuchProcess):
            victim.kill()
        return outcome


def format_row(title: str, outcomes: Sequence[Outcome]) -> str:
    *counts, waits_s = zip(*outcomes, strict=True)
    cells = " | ".join(str(sum(each)) for each in counts)
    return f"| {title} | {cells} | {statistics.median(waits_s):.2f} ({max(waits_s):.2f}) |"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--against", metavar="REVISION", help="also measure this commit or folder")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    with scratch_directory() as directory:
        trees = {"this tree": ROOT}
        if args.against:
            trees[args.against] = checkout(args.against, directory / "other")
        results: dict[str, list[Outcome]] = {}
        for _, fault, role, name in product(
            range(args.rounds), FAULTS, ("primary", "secondary"), trees
        ):
            print_progress(title := f"{fault} of a {role}, {name}")
            results.setdefault(title, []).append(run_round(trees[name], fault, role))
    print("| fault | lost | doubled | out of order | closed | longest wait, s |")
    print("|---|--:|--:|--:|--:|--:|")
    for title, outcomes in results.items():
        print(format_row(title, outcomes))
    return 0


if __name__ == "__main__":
    sys.exit(main())
