"""Bugs that the seeds run in CI must catch."""

from tests.project.mutants.table import Mutant

PLANTED_BUGS = (
    Mutant(
        "proxy-forgets-idle-connections",
        "the proxy's idle connections are not filed under their node, so they miss its verdict",
        "kvstore/proxy/watch_list.py",
        "                self._rest(upstream, connected_node)\n",
        "                pass\n",
    ),
    Mutant(
        "borrower-is-closed-as-idle",
        "a new client is closed because the connection that it has borrowed had been idle",
        "kvstore/proxy/upstream.py",
        "        if answer.is_closed_as_idle and self.session.awaits_reply:\n",
        "        if False:\n",
    ),
    Mutant(
        "busy-client-is-closed-as-idle",
        "a node closes a client that has been idle for only half of the setting timeout",
        "kvstore/node/connections/client_timeouts.py",
        "        if 0 < limit_s < now_s - at_s:\n",
        "        if 0 < limit_s / 2 < now_s - at_s:\n",
    ),
    Mutant(
        "resume-forgets-its-progress",
        "a resumed batch begins at its first command, and so fails",
        "kvstore/node/execution/resume.py",
        "cls(session.done_count, replies,",
        "cls(0, replies,",
    ),
    Mutant(
        "no-early-failover",
        "a silent primary is replaced only after the election timeout",
        "raft/core/failure_detector.py",
        "self._doubt_ticks += ticks\n",
        "self._doubt_ticks = ticks\n",
    ),
    Mutant(
        "cluster-time-follows-the-wall-clock",
        "a node estimates cluster time anew for each report",
        "raft/apply/cluster_clock.py",
        "            self._ahead_ms = self._estimate_cluster_offset_ms()\n        now_ms, wall = ",
        "            pass\n        self._ahead_ms = self._estimate_cluster_offset_ms()\n        now_ms, wall = ",
    ),
    Mutant(
        "log-not-synced",
        "the log is written, but never synced",
        "raft/storage/wal.py",
        "        if not fsync:\n",
        "        if True:\n",
    ),
    Mutant(
        "batch-misses-its-wake-up",
        "writes behind a batch wait for their timer, although that batch is done",
        "kvstore/node/execution/batch.py",
        "                if queue.requests:\n                    self.step.schedule()\n",
        "",
    ),
    Mutant(
        "popped-element-is-not-watched",
        "a node stops visiting a connection although its popped element is not acknowledged",
        "kvstore/node/connections/client_timeouts.py",
        " or pops.needs_check\n",
        "\n",
    ),
)
