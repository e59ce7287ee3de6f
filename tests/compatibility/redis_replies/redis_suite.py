"""Runs Redis' own test suite against this store, and prints the tests that fail.

    apt-get source redis                                                 # 7.0; also install tclsh
    python -m tests.compatibility.redis_replies.redis_suite redis-7.4.7 [type/hash ...]

The suite skips the tests that can't run against an external server. ``_LEFT_OUT`` skips some more.
"""

import argparse
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.testing import Cluster

_UNITS: Final = [
    "acl",
    "acl-v2",
    "auth",
    "bitfield",
    "bitops",
    "dump",
    "expire",
    "functions",
    "geo",
    "hyperloglog",
    "info-command",
    "introspection",
    "introspection-2",
    "keyspace",
    "limits",
    "multi",
    "other",
    "pause",
    "protocol",
    "pubsub",
    "pubsubshard",
    "quit",
    "scan",
    "scripting",
    "slowlog",
    "sort",
    "tracking",
    "violations",
    "wait",
    "type/hash",
    "type/incr",
    "type/list",
    "type/list-2",
    "type/list-3",
    "type/set",
    "type/stream",
    "type/stream-cgroups",
    "type/string",
    "type/zset",
]
# Skip the tests that need DEBUG, Redis' own files, or replication between Redis servers.
_TAGS: Final = "-needs:debug -needs:save -needs:repl"
# Patterns for the tests that are skipped, grouped by the reason.
_LEFT_OUT: Final[dict[str, tuple[str, ...]]] = {
    "Others are served while a script runs, so nobody gets BUSY.": (
        *("script timeout", "Timedout (read-only|script does)"),
        *("test function kill$", "kill not working on"),
    ),
    "Redis' memory: how it encodes a value, how many entries of a stream it keeps together, how it frees them.": (
        *(
            "Hash ziplist of various encodings",
            "XADD with LIMIT consecutive",
            "XTRIM with LIMIT delete",
        ),
        *("Test ASYNC flushall", "eviction keys should be before response"),
    ),
    "Commands and settings that this store does not have.": (
        *("MULTI with SHUTDOWN", "MIGRATE", "not enough good replicas"),
        *("CONFIG SET rollback on apply error", "CONFIG GET hidden configs"),
    ),
    "A read writes nothing here: neither a cached count nor when the key was used last.": (
        *("PFADD / PFCOUNT cache invalidation", "special commands are paused by RO"),
        "Test both active and passive expires are skipped during client pause",
        *("do not alter the last access time", "RESTORE can set L[RF]U"),
    ),
    "What a script calls is in no statistics, nor in MONITOR, and its reads are tracked.": (
        *("Consistent eval error reporting", "command stats for scripts"),
        *(
            "MONITOR can log commands issued",
            "not be tracked for scripts",
            "only occurs for scripts",
        ),
    ),
    "Requests that do not begin with * are in the language of lines.": (
        *("Protocol desync regression test #[13]", "PIPELINING stresser"),
    ),
    "A client that has waited hears of its own change before the reply.": (
        "Unblocked BLMOVE gets notification after response",
    ),
    "RESTORE looks at the dump before the key.": ("RESTORE returns an error of the key already",),
    "They take many minutes, as they send a hundred thousand requests one after the other.": (
        *(
            "EVAL does not leak in the Lua stack",
            "promote from sparse to dense",
            "sparse encoding stress",
        ),
        *("Fuzzing dense/sparse encoding", "merge returns cardinality", "APPEND fuzzing"),
    ),
}
_PASSED: Final = re.compile(r"^\[ok\]: ", re.MULTILINE)
# Matches a failure in the summary at the end of the output.
_FAILED: Final = re.compile(r"^\*\*\* (\[.+\]: .+\n.*)", re.MULTILINE)
_COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")


def main(argv: Sequence[str]) -> int:
    """Run the tests, and return 1 if any failed, or else 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="the directory with Redis' source")
    parser.add_argument("units", nargs="*", default=_UNITS, help="such as type/hash")
    options = parser.parse_args(argv)
    if not (options.source / "runtest").exists():
        parser.error(f"{options.source} is not Redis' source: it has no file runtest")
    passed = failed = 0
    for unit in options.units:
        output, has_ended = _run(options.source, unit)
        failures = _FAILED.findall(output)
        if not has_ended and not failures:
            failures = [output[-2000:]]  # The test runner itself has failed.
        print(unit, *failures, sep="\n", flush=True)
        passed += len(_PASSED.findall(output))
        failed += len(failures)
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


def _run(source: Path, unit: str) -> tuple[str, bool]:
    """Run one unit of Redis' tests on a new node. Return the output, and whether it passed."""
    with Cluster(nodes=1) as cluster:
        host, port = cluster.nodes[0].host, cluster.nodes[0].port
        args = [
            "./runtest",
            "--host",
            host,
            "--port",
            str(port),
            "--durable",
            "--single",
            f"unit/{unit}",
        ]
        args += ["--tags", _TAGS, "--ignore-encoding", "--ignore-digest"]
        for pattern in (each for patterns in _LEFT_OUT.values() for each in patterns):
            args += ["--skiptest", f"/{pattern}"]
        done = subprocess.run(args, cwd=source, stdout=subprocess.PIPE, text=True)
    return _COLOUR.sub("", done.stdout), done.returncode == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
