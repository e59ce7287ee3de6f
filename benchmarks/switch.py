"""How long applications stop when they switch from Redis with ``kv-cluster import --follow``.

    python -m benchmarks.switch
    python -m benchmarks.switch --server valkey-server --keys 100000

Redis has a million keys: 70% strings, 20% strings with an expiry, and 10% hashes. Each second,
``clients/switch.mjs`` changes 750 of them, and adds 50 jobs of BullMQ and 100 entries of a stream.
A worker does the jobs, and a consumer group reads the stream. Finished jobs and entries are kept.

Ten seconds after the import into three nodes has caught up, the applications are killed, and the
import gets SIGTERM. The stop lasts from there until it has said that both sides are equal, and has
exited. Then redis-py compares every key, expiry and pending entry, without any code of the import.
"""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import redis

from benchmarks.applications import CLIENTS, install_bullmq, running
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import (
    HOST,
    ROOT,
    KVCluster,
    require_programs,
    scratch_directory,
    wait_until,
)
from kvstore.manager.ports import find_free_ports

FOLLOWED_S: Final = 10
PAGE_KEYS: Final = 2000
_FILL_SCRIPT: Final = """
for number = tonumber(ARGV[1]), tonumber(ARGV[2]) - 1 do
  local key, value = 'key:' .. number, redis.sha1hex(number) .. redis.sha1hex(-number)
  if number % 10 == 0 then redis.call('HSET', key, 'name', value, 'visits', 1, 'plan', 'free')
  elseif number % 10 <= 2 then redis.call('SET', key, value, 'EX', 7200)
  else redis.call('SET', key, value) end
end
"""
_READS: Final = {
    b"string": ("GET",),
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
}


def measure_stop(source: Any, port: int, cluster: KVCluster, keys: int, directory: Path) -> float:
    """Follow the manual while the applications run, and return for how many seconds they stop."""
    install_bullmq(directory)
    applications = ("node", str(shutil.copy(CLIENTS / "switch.mjs", directory)), str(keys))
    tool = (sys.executable, str(ROOT / "cluster_manager.py"), "import", f"redis://{HOST}:{port}")
    flags = ("--follow", "--endpoints", f"{HOST}:{cluster.port}")
    with ExitStack() as stack:
        with running(applications, port, directory / "log") as load:
            wait_until(lambda: bool(source.exists("orders")), "the applications")
            follower = stack.enter_context(
                subprocess.Popen((*tool, *flags), cwd=directory, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(follower.kill)
            assert follower.stdout is not None
            for line in follower.stdout:
                print_progress(line.rstrip())
                if "To switch" in line:
                    break
            writes = source.info("persistence")["rdb_changes_since_last_save"]
            time.sleep(FOLLOWED_S)
            writes = source.info("persistence")["rdb_changes_since_last_save"] - writes
            if load.poll() is not None:
                sys.exit(f"the applications have failed: {(directory / 'log').read_text()}")
            stopped_s = time.monotonic()
        follower.terminate()
        output = follower.stdout.read()
        status, stop_s = follower.wait(), time.monotonic() - stopped_s
    print_progress(f"{output}Redis counted {writes / FOLLOWED_S:,.0f} changes a second.")
    if status or "Both sides are equal" not in output:
        sys.exit(f"the import has failed, with the exit status {status}")
    return stop_s


def count_equal_keys(source: Any, copy: Any) -> int:
    """Return the number of keys. Exit if the two sides differ."""
    names = sorted({*source.scan_iter(count=PAGE_KEYS), *copy.scan_iter(count=PAGE_KEYS)})
    for start in range(0, len(names), PAGE_KEYS):
        page = names[start : start + PAGE_KEYS]
        kinds = _execute(source, [("TYPE", key) for key in page])
        reads = [("PEXPIRETIME", key) for key in page]
        for key, kind in zip(page, kinds, strict=True):
            command, *args = _READS.get(kind, ("TYPE",))
            reads.append((command, key, *args))
            if kind == b"stream" and _read_stream(source, key) != _read_stream(copy, key):
                sys.exit(f"the stream {key!r} differs")
        for read, theirs, ours in zip(
            reads, _execute(source, reads), _execute(copy, reads), strict=True
        ):
            # A lock of BullMQ may expire between the two reads.
            if theirs != ours and (source.exists(read[1]) or copy.exists(read[1])):
                sys.exit(f"{read} differs: {theirs!r:.200} and {ours!r:.200}")
    return len(names)


def _execute(client: Any, requests: Sequence[Sequence[object]]) -> list[Any]:
    pipeline = client.pipeline(transaction=False)
    for request in requests:
        pipeline.execute_command(*request)
    return list(pipeline.execute())


def _read_stream(client: Any, key: bytes) -> list[object]:
    """Return a stream's entries and groups. Each pending entry has its owner, time and count."""
    info = client.execute_command("XINFO", "STREAM", key, "FULL", "COUNT", 0)
    fields = dict(zip(info[::2], info[1::2], strict=True))
    found = [fields[name] for name in (b"entries", b"last-generated-id", b"entries-added")]
    for row in fields[b"groups"]:
        group = dict(zip(row[::2], row[1::2], strict=True))
        found += [
            group[name] for name in (b"name", b"last-delivered-id", b"entries-read", b"pending")
        ]
    return found


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.switch",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--server", default="redis-server", help="the program of the source")
    parser.add_argument("--keys", type=int, default=1_000_000, help="how many keys it has")
    args = parser.parse_args()
    require_programs(args.server, "npm")
    with scratch_directory() as directory, ExitStack() as stack:
        cluster = KVCluster()
        stack.callback(cluster.stop)
        cluster.start(directory / "nodes")
        (port,) = find_free_ports(1)
        flags = ("--port", str(port), "--bind", HOST, "--save", "", "--loglevel", "warning")
        stack.enter_context(
            running((args.server, *flags, "--dir", str(directory)), port, directory / "log")
        )
        source: Any = redis.Redis(HOST, port, protocol=2, socket_timeout=None)
        wait_until(lambda: _is_listening(port), args.server)
        for start in range(0, args.keys, PAGE_KEYS):
            source.eval(_FILL_SCRIPT, 0, start, min(start + PAGE_KEYS, args.keys))
        stop_s = measure_stop(source, port, cluster, args.keys, directory)
        info = source.info("server")
        print(
            f"{args.server} {info.get('valkey_version', info['redis_version'])}: the applications stopped for "
            f"{stop_s:.1f} s, at a load average of {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.",
            flush=True,
        )
        count = count_equal_keys(
            source, redis.Redis(HOST, cluster.port, protocol=2, socket_timeout=None)
        )
        pending = source.xpending("orders", "billing")["pending"]
        print(
            f"All {count:,} keys are equal, and {pending:,} pending of {source.xlen('orders'):,} entries."
        )


if __name__ == "__main__":
    main()
