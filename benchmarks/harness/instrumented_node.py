"""Runs a node on a clock that another process moves, and counts what its log gets.

    python -P instrumented_node.py CLOCK COUNTS PYTHON [OPTION...] kv_store_server.py [FLAG...]

CLOCK and COUNTS are files with two doubles each: see ``stopped_clock.py``. The node has the code of
the checkout with that script, so this uses only interfaces that the last release has too.
"""

import mmap
import runpy
import sys
from collections.abc import Sequence
from pathlib import Path


def map_doubles(path: Path) -> memoryview[float]:
    """The content of a file as doubles, shared with all processes that map it."""
    with path.open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


def _replace_clock(times_s: memoryview[float]) -> None:
    from raft.util.clock import REAL_CLOCK

    REAL_CLOCK.now_s = lambda: times_s[0]
    REAL_CLOCK.steady_ms = lambda: 1000 * times_s[0]
    REAL_CLOCK.wall_ms = lambda: int(1000 * (times_s[0] + times_s[1]))
    REAL_CLOCK.thread_cpu_s = lambda: 0.0


def _count_appends(counts: memoryview[float]) -> None:
    from raft.core.entries import Entry
    from raft.core.log import RaftLog

    append = RaftLog.append
    commits_until: dict[int, int] = {}  # by index

    def counting_append(log: RaftLog, entries: Sequence[Entry]) -> None:
        for entry in entries:
            counts[0] = commits_until[entry.index] = commits_until.get(log.commit_index, 0) + 1
            counts[1] += len(entry.data)
        append(log, entries)

    RaftLog.append = counting_append  # type: ignore[method-assign,assignment]


def main() -> None:
    clock, counts, *command = sys.argv[1:]
    script = next(arg for arg in command if arg.endswith(".py"))
    sys.argv = command[command.index(script) :]
    sys.path.insert(0, str(Path(script).parent))
    _replace_clock(map_doubles(Path(clock)))
    _count_appends(map_doubles(Path(counts)))
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main()
