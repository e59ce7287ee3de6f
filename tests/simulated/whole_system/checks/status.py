"""Checks that STATUS names a problem whenever a node is down, or writes or restores fail."""

import math
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime

from tests.simulated.whole_system.cluster import Node, poll_until
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.faults.identities import RESTORE
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.scheduler import EPOCH_S
from tests.simulated.whole_system.site import Site

PAUSE_S = 3.0
# How long a problem may go unreported. An idle cluster takes an election timeout to miss a node.
UNNOTICED_S_MAX = 20.0
CLOCK_KEY = "clock"
# A node with one of these problems can't tell which other nodes run.
_ISOLATED = {"NO_MAJORITY", "NOT_JOINED", "NODE_EMPTY", "REMOVED"}
_NOT_SERVING = _ISOLATED | {"NOT_SERVING", "STRANDED", "CATCHING_UP", "DISK_STUCK", "LINK_CUT"}
# For each error of a write: the problem codes that explain it.
_EXPLANATIONS = {
    "OOM": {"MEMORY_FULL"},
    "NOSPACE": {"DISK_FULL", "DISK_STUCK"},
    "TimeoutError": _NOT_SERVING | {"PAUSED", "DISK_SLOW", "NODE_SLOW", "SATURATED"},
}
# These faults destroy a node's archived log or misdate backups, so a restore needs a later backup.
_BREAK_THE_ARCHIVE = "lost-files", "removal", "wrong-clock", RESTORE


class StatusMonitor:
    """Polls each node's status, and compares it with which nodes run and whether a write succeeds."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.is_running = True
        # The start and end time of each successful write to ``CLOCK_KEY``.
        self._clock_values: list[tuple[float, float]] = []
        for node in site.cluster.data_nodes:
            threading.Thread(target=self._watch, args=(node,), daemon=True).start()

    def _watch(self, node: Node) -> None:
        wrong_since_s = math.inf
        while time.sleep(PAUSE_S) or self.is_running:
            self._site.active.wait()
            broken = ""
            with suppress(OSError):  # A node that does not answer STATUS is not checked.
                broken = self._find_unnamed_problem(node)
            wrong_since_s = min(wrong_since_s, history.now_s) if broken else math.inf
            if history.now_s - wrong_since_s > UNNOTICED_S_MAX:
                history.fail(
                    "status",
                    f"for {UNNOTICED_S_MAX:g} s {node} has not named this problem: {broken}",
                )
                return

    def _find_unnamed_problem(self, node: Node) -> str:
        problems, refusal = node.status()["problems"], self._write_clock(node)
        codes = {each["code"] for each in problems}
        missed = {name for p in problems if p["code"] == "NODE_DOWN" for name in p["nodes"]}
        for other in self._site.cluster.nodes:
            is_gone = not other.is_running or other.program.is_frozen
            is_named = other.name in missed or codes & _ISOLATED
            if is_gone and not is_named and other is not node and "--learner" not in other.flags:
                return f"{other} is down"
        if refusal and not codes & _EXPLANATIONS.get(refusal.split()[0], _NOT_SERVING):
            return f"a write there gets {refusal}"
        return ""

    def _write_clock(self, node: Node) -> str:
        """Append the current time to the list ``CLOCK_KEY``. Return any error as text."""
        began_s = history.now_s
        try:
            with node.connect(PAUSE_S) as connection:
                reply = connection.call("RPUSH", CLOCK_KEY, began_s)
        except OSError as error:
            return f"{type(error).__name__} {error}"
        if isinstance(reply, Error):
            return "" if reply.code == "MOVED" else reply
        # A restore may undo this write, because the monitor keeps writing after the backup is made.
        if RESTORE not in self._site.trouble.name_faults(began_s):
            self._clock_values.append((began_s, history.now_s))
        return ""

    def check_backups(self) -> None:
        """Check that a recent backup exists, and that a point-in-time restore works."""
        setup, cluster = self._site.setup, self._site.cluster
        if not setup.backup_every_s:
            return
        breaks = [each for each in self._site.trouble.incidents if each.name in _BREAK_THE_ARCHIVE]
        since_s = breaks[-1].ended_s if breaks else 0.0
        age_s_max = 2 * setup.backup_every_s + UNNOTICED_S_MAX

        def list_times_s() -> list[float]:
            times_s = (path.stat().st_mtime - EPOCH_S for path in self._site.list_backups())
            return [each for each in times_s if since_s < each <= history.now_s]

        times_s = poll_until(list_times_s, since_s + age_s_max - history.now_s, 1) or []
        codes = self._list_problem_codes()
        if history.now_s - max(times_s, default=-math.inf) > age_s_max:
            history.fail("backups", f"those of {times_s} s are old; the problems: {sorted(codes)}")
        elif "LOG_ARCHIVE_SHORT" not in codes:
            promised_s = history.now_s - setup.backup_every_s * (setup.backup_keep - 1)
            moment_s = max(min(times_s), promised_s) + 3
            time.sleep(max(0.0, moment_s + 1 - history.now_s))
            self._write_clock(cluster.primary())
            self._check_restore(moment_s)

    def _list_problem_codes(self) -> set[str]:
        nodes = self._site.cluster.data_nodes
        return {each["code"] for node in nodes for each in node.status()["problems"]}

    def _check_restore(self, moment_s: float) -> None:
        """Restore ``CLOCK_KEY`` to ``moment_s``, and check that it has just the earlier writes."""
        cluster = self._site.cluster
        sources = [
            path
            for node in cluster.data_nodes
            for path in (node.data_dir, node.disk.path / "backups")
        ]
        at = datetime.fromtimestamp(EPOCH_S + moment_s, UTC).isoformat(timespec="milliseconds")
        directories = ",".join(str(path) for path in sources if path.exists())
        flags = "--at", at, "--keys", CLOCK_KEY, "--force", "--from", directories
        result = cluster.run_tool("restore", *flags)
        existed = any(ended_s < moment_s - 0.5 for _, ended_s in self._clock_values)
        if not existed and "no key matched" in result.output:
            return
        if result.status:
            # The nodes may have deleted that part of the log only a moment ago.
            if poll_until(
                lambda: "LOG_ARCHIVE_SHORT" in self._list_problem_codes(), UNNOTICED_S_MAX, 0.5
            ):
                return
            text = (
                " ".join(result.output.split())
                + f" (disks of {self._site.setup.disk_bytes >> 20} MiB)"
            )
            history.fail(
                "status", f"no problem is named, but {moment_s:.0f} s can't be restored: {text}"
            )
            return
        restored = {float(each) for each in cluster.primary().call("LRANGE", CLOCK_KEY, 0, -1)}
        lost = [
            began_s
            for began_s, ended_s in self._clock_values
            if ended_s < moment_s - 0.5 and began_s not in restored
        ]
        late = [began_s for began_s in restored if began_s > moment_s + 0.5]
        if lost or late:
            text = f"the restore of {moment_s:.3f} s lacks the writes of {lost[:3]}"
            history.fail("durability", f"{text}, and has those of {late[:3]}")
