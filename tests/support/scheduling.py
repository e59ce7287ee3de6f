"""The order of the test modules, and which of them share a worker of pytest-xdist.

Most proofs wait for server processes, and a few only compute. If several of those run at once, they
starve the chaos runs, which then go on for longer; and when they are done, a core is idle. So one
worker runs them in turn, while the other workers wait for nodes.
"""

from __future__ import annotations

import os
from typing import Final

from xdist.scheduler import LoadScopeScheduling

COMPUTING: Final = (
    "tests/test_on_a_mac.py",
    "tests/mutants/test_mutants.py",
    "tests/simulation/test_simulation.py",
    "tests/differential/test_differential.py",
)
# These take minutes, so they begin first: at the end, one would leave a core idle.
LONGEST: Final = (
    *COMPUTING,
    "tests/offered/test_examples.py",
    "tests/chaos/test_chaos.py",
    "tests/kvstore/cluster/test_upgrades.py",
    "tests/request_paths/test_limits.py",
    "tests/offered/test_todays_examples.py",
    "tests/test_readme.py",
    "tests/libraries/queues/test_queues.py",
    "tests/disturbances/test_matrix.py",
    "tests/chaos/test_early_failover.py",
    "tests/test_packaging.py",
)


def _module(test_id: str) -> str:
    return test_id.partition("::")[0]


def rank(test_id: str) -> int:
    """The sort key of a test: lower ranks begin earlier."""
    return LONGEST.index(module) if (module := _module(test_id)) in LONGEST else len(LONGEST)


class Scheduler(LoadScopeScheduling):
    """``--dist loadscope``, with one scope for all of ``COMPUTING``."""

    def _split_scope(self, nodeid: str) -> str:
        return "computing" if _module(nodeid) in COMPUTING else super()._split_scope(nodeid)


def claim_fair_share() -> None:
    """Give this worker a session of its own, if there are more workers than cores.

    Linux divides the processors among sessions (autogroup, see sched(7)), and each node has its own.
    All workers together would get as much as one node, too little for the clients and proxies in them.
    The cost: Ctrl-C reaches a worker only through pytest, some seconds later.
    """
    if int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", 0)) > (os.cpu_count() or 1):
        os.setsid()
