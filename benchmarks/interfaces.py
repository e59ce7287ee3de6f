"""Times every interface and tool on small and large JSON documents, also beside another checkout.

    python -m benchmarks.interfaces --quick
    python -m benchmarks.interfaces --against ../before --only http,import

Each checkout runs three nodes with default settings, and its own clients, proxy and tools. The
checkouts take turns in each round. A cell is the median of the rounds, and a ratio the median of
the rounds' ratios, so that a slow minute does not count.

An interface sends one request at a time to the primary, on a connection that stays open if the
node allows it. A tool's time includes its start. "A start" lasts until all three nodes serve. It
gets ten times as many keys as the other tools, or else the election would hide the loading.
"""

import argparse
import json
import os
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import redis

from benchmarks.harness.doc_tables import markdown_table
from benchmarks.harness.report import add_only_option, print_progress
from benchmarks.harness.systems import (
    HOST,
    NODES,
    ROOT,
    KVCluster,
    Processes,
    ProxyProcess,
    discard_report,
    fill_by_resp,
    primary_of,
    require_programs,
    run_tool,
    scratch_directory,
    source_tree,
    wait_until,
)
from benchmarks.harness.workload import LoadError, make_key
from cluster_manager import ManagerError
from kvstore.manager.ports import find_free_ports

TIMER: Final = ROOT / "benchmarks" / "clients" / "interface_timer.py"
INTERFACES: Final = {
    "text": "plain text",
    "http": "HTTP",
    "client": "KVStoreClient",
    "redis": "kvstore.redis",
    "proxy": "redis-py through kv-proxy",
}
TOOLS: Final = {
    "import-file": "import from a file",
    "import-redis": "import from Redis",
    "export": "export",
    "backup": "backup",
    "start": "a start",
}


def _user(number: int) -> dict[str, object]:
    name = f"user{number:05}"
    return {"id": number, "name": name, "mail": f"{name}@example.com", "tags": ["new", "paying"]}


DOCUMENTS: Final = {"small": _user(0), "large": [_user(number) for number in range(5300)]}
SIZES: Final = {"small": "90 bytes", "large": "500 kB"}
LARGE_KEY_WEIGHT: Final = 2500  # a tool gets one large key in place of this many small ones
START_FACTOR: Final = 10
CALLS_S: Final = 0.2  # of each interface in a round


class Row(NamedTuple):
    """A command of an interface, or a tool, with one size of documents."""

    way: str
    command: str  # empty for a tool
    size: str

    @property
    def name(self) -> str:
        return "-".join(filter(None, self)).lower()

    def count_keys(self, small_keys: int) -> int:
        keys = small_keys if self.size == "small" else max(1, small_keys // LARGE_KEY_WEIGHT)
        return keys * START_FACTOR if self.way == "start" else keys

    def describe(self, small_keys: int) -> str:
        if self.command:
            return f"{INTERFACES[self.way]}: {self.command} of {SIZES[self.size]}"
        return f"{TOOLS[self.way]}: {self.count_keys(small_keys):,} keys of {SIZES[self.size]}"


ROWS: Final = (
    *(Row(way, op, size) for way in INTERFACES for size in SIZES for op in ("SET", "GET")),
    *(Row(tool, "", size) for tool in TOOLS for size in SIZES),
)


class Checkout:
    """The running nodes of one checkout, which ``stack`` stops."""

    def __init__(self, tree: Path, directory: Path, stack: ExitStack) -> None:
        self._tree, self._directory = tree, directory
        self._environment = {**os.environ, "PYTHONPATH": str(tree)}
        self.cluster = KVCluster(tree=tree)
        self.cluster.flags = (f"--http-port={find_free_ports(NODES)[0]}",)
        stack.callback(self.cluster.stop)
        self.cluster.start(directory)

    def time_calls(self, rows: Sequence[Row], proxy: ProxyProcess) -> list[float]:
        primary = primary_of(self.cluster.manager)
        ports = {"node": primary.port, "http": primary.http_port, "proxy": proxy.address.port}
        job = {"ports": ports, "documents": DOCUMENTS, "rows": rows, "seconds": CALLS_S}
        output = run_tool((sys.executable, str(TIMER)), json.dumps(job), self._environment)
        return list(json.loads(output))

    def start_proxy(self) -> ProxyProcess:
        primary = primary_of(self.cluster.manager).address
        return ProxyProcess([primary], self._directory / "proxy.log", tree=self._tree)

    def time_tool(self, tool: str, keys: int, source: str) -> list[float]:
        """Run a tool once. The nodes must have ``keys`` keys afterwards."""
        if tool == "start":
            self.cluster.stop()
            took_s = _time(partial(self.cluster.manager.start, discard_report))
        elif source:
            _replace_keys(self.cluster.port, 0, b".")
            took_s = self._time_action("import", source)
        else:
            took_s = self._time_action(tool, "output")
        with redis.Redis(HOST, self.cluster.port) as client:
            if (found := client.dbsize()) != keys:
                raise LoadError(f"{found} keys instead of {keys} after {TOOLS[tool]}")
        return [took_s]

    def _time_action(self, *action: str) -> float:
        program = sys.executable, str(self._tree / "cluster_manager.py")
        endpoints = ",".join(map(str, self.cluster.manager.addresses))
        argv = (*program, *action, "--endpoints", endpoints)
        # An import from Redis would go on from what an earlier one left in its directory.
        with tempfile.TemporaryDirectory(dir=self._directory.parent) as folder:
            return _time(partial(run_tool, argv, environment=self._environment, cwd=Path(folder)))


def _time(call: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    call()
    return time.perf_counter() - began_s


def _is_listening(port: int) -> bool:
    with socket.create_connection((HOST, port)):
        return True


def _replace_keys(port: int, keys: int, value: bytes) -> None:
    with redis.Redis(HOST, port) as client:
        client.flushall()
    fill_by_resp(port, keys, value)


def prepare_tool(
    row: Row, keys: int, checkouts: Sequence[Checkout], directory: Path, stack: ExitStack
) -> str:
    """Put the keys where the tool reads them. Returns the source of an import, or else ""."""
    value = json.dumps(DOCUMENTS[row.size])
    if row.way == "import-file":
        lines = (f'{{"key": "{make_key(n).decode()}", "value": {value}}}\n' for n in range(keys))
        (directory / "keys.jsonl").write_text("".join(lines), encoding="utf-8")
        return str(directory / "keys.jsonl")
    if row.way == "import-redis":
        (port,), server = find_free_ports(1), Processes()
        stack.callback(server.stop)
        server.spawn_redis(directory / "redis", port)
        wait_until(partial(_is_listening, port), "Redis")
        _replace_keys(port, keys, value.encode())
        return f"redis://{HOST}:{port}"
    for checkout in checkouts:
        _replace_keys(checkout.cluster.port, keys, value.encode())
    return ""


def take_turns(
    checkouts: Sequence[Checkout], rounds: int, run: Callable[[Checkout], list[float]]
) -> list[list[str]]:
    """Return the cells for each of the times that ``run`` returns."""
    times_s: dict[Checkout, list[list[float]]] = {checkout: [] for checkout in checkouts}
    for number in range(rounds):
        for checkout in reversed(checkouts) if number % 2 else checkouts:
            times_s[checkout].append(run(checkout))
    by_row = zip(*(zip(*each, strict=True) for each in times_s.values()), strict=True)
    return [format_cells(*row) for row in by_row]


def format_cells(own_s: Sequence[float], other_s: Sequence[float] = ()) -> list[str]:
    cells = [f"{statistics.median(each) * 1000:,.2f}" for each in (own_s, other_s) if each]
    ratios = [own / other for own, other in zip(own_s, other_s, strict=False)]
    return [*cells, f"{statistics.median(ratios):.2f}"] if ratios else cells


def measure(
    checkouts: Sequence[Checkout], rows: Sequence[Row], rounds: int, keys: int, directory: Path
) -> list[list[str]]:
    """Return the cells of each row. The interfaces come first, as in ROWS."""
    cells = []
    if calls := [row for row in rows if row.command]:
        print_progress("the interfaces")
        with ExitStack() as stack:
            proxies = {}
            for checkout in checkouts:
                proxies[checkout] = checkout.start_proxy()
                stack.callback(proxies[checkout].stop)
            cells += take_turns(checkouts, rounds, lambda one: one.time_calls(calls, proxies[one]))
    for row in rows[len(calls) :]:
        print_progress(row.describe(keys))
        with ExitStack() as stack:
            count = row.count_keys(keys)
            source = prepare_tool(row, count, checkouts, directory, stack)
            run = partial(Checkout.time_tool, tool=row.way, keys=count, source=source)
            cells += take_turns(checkouts, rounds, run)
    return cells


def main() -> int:
    args = _parse_args()
    rounds, keys = (1, 5000) if args.quick else (5, args.keys)
    if any(row.way == "import-redis" for row in args.only):
        require_programs("redis-server")
    trees = [ROOT, args.against] if args.against else [ROOT]
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            checkouts = [Checkout(tree, directory / str(n), stack) for n, tree in enumerate(trees)]
            cells = measure(checkouts, args.only, rounds, keys, directory)
    except (LoadError, ManagerError, OSError, redis.RedisError) as error:
        print(f"interfaces: {error}", file=sys.stderr)
        return 1
    heads = ["ms", "KV Store", *(["the other tree", "ratio of times"] if args.against else [])]
    rows = [[row.describe(keys), *its] for row, its in zip(args.only, cells, strict=True)]
    print(markdown_table(heads, rows))
    return 0


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.interfaces",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="one round with few keys, not five")
    parser.add_argument(
        "--keys", type=int, default=50_000, help="small keys for a tool (default: %(default)s)"
    )
    parser.add_argument(
        "--against", type=source_tree, metavar="TREE", help="another checkout of this project"
    )
    add_only_option(parser, {row.name: row for row in ROWS})
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
