"""Runs Python modules, each in a fork of this process. ``ForkRunner`` in ``runner.py`` starts it.

Forking saves the time to import pytest and its plugins, which is longer than most tests take. This
process imports nothing of the store, so each run imports the store from its own source tree.

Each line on stdin requests one run, as JSON: the source tree, a file for the output, and the
arguments that would follow ``python -m``. The reply is the run's exit status.
"""

import json
import os
import runpy
import sys
from collections.abc import Sequence
from importlib.metadata import entry_points

# Preload the third-party packages that tests use, so that forks need not import them.
import hypothesis.strategies  # noqa: F401
import psutil  # noqa: F401
import rich.progress  # noqa: F401


def main() -> None:
    """Run one module after the other, until the input ends."""
    os.nice(5)  # leave the CPU to the timing-sensitive clusters of other tests
    for plugin in entry_points(group="pytest11"):
        plugin.load()
    for line in sys.stdin:
        tree, output, *args = json.loads(line)
        pid = os.fork()
        if pid == 0:
            run(tree, output, args)
            return
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        sys.stdout.write(f"{status}\n")
        sys.stdout.flush()


def run(tree: str, output: str, args: Sequence[str]) -> None:
    """Act like ``python -m ARGS`` in the directory ``tree``, and write to the file ``output``."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(os.open(output, os.O_WRONLY), 1)
    os.dup2(1, 2)
    os.chdir(tree)
    sys.path[0] = tree
    sys.argv = [*args]
    runpy.run_module(args[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
