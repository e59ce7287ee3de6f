"""True status (G15): while a promise does not hold, the node that is asked names a problem."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime

from tests.whole_system.cluster import Node
from tests.whole_system.connections import Error
from tests.whole_system.cures import STANDING_PROBLEMS
from tests.whole_system.faults.identities import RESTORE
from tests.whole_system.history import history
from tests.whole_system.kernel.scheduler import EPOCH_S
from tests.whole_system.site import Site

PAUSE_S = 3.0
UNNOTICED_S_MAX = 20.0  # an idle cluster takes an election timeout to miss a node
CLOCK_KEY = "clock"
# These problems account neither for a dead node nor for a refused write.
_EXPLAIN_NOTHING = (*STANDING_PROBLEMS, "MEMORY_LOW", "CLOCK_SKEW", "BACKUP_FAILS", "BACKUP_OLD")


class StatusMonitor:
    """Asks each node for its status every few seconds, and compares that with what it sees."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.is_running = True
        self._clock_values: list[tuple[float, float]] = []  # each write: its beginning and its end
        for node in site.cluster.data_nodes:
            threading.Thread(target=self._watch, args=(node,), daemon=True).start()

    def _watch(self, node: Node) -> None:
        wrong_since_s = math.inf
        while time.sleep(PAUSE_S) or self.is_running:
            broken = ""
            with suppress(OSError):  # a node that gives no status promises nothing
                broken = self._find_unnamed_problem(node)
            wrong_since_s = min(wrong_since_s, history.now_s) if broken else math.inf
            if history.now_s - wrong_since_s > UNNOTICED_S_MAX:
                history.fail(
                    "status",
                    f"for {UNNOTICED_S_MAX:g} s {node} has not named this problem: {broken}",
                )
                return

    def _find_unnamed_problem(self, node: Node) -> str:
        problems = [
            each for each in node.status()["problems"] if each["code"] not in _EXPLAIN_NOTHING
        ]
        refusal = self._write_clock(node)
        if problems:
            return ""
        for other in self._site.cluster.nodes:
            is_gone = not other.is_running or other.program.is_frozen
            if is_gone and other is not node and "--learner" not in other.flags:
                return f"{other} is down"
        return refusal and f"a write there gets {refusal}"

    def _write_clock(self, node: Node) -> str:
        """Append the time to a list. Returns why that has failed, if it has."""
        began_s = history.now_s
        try:
            with node.connect(PAUSE_S) as connection:
                reply = connection.call("RPUSH", CLOCK_KEY, began_s)
        except OSError as error:
            return repr(error)
        if isinstance(reply, Error):
            return "" if reply.code == "MOVED" else reply
        self._clock_values.append((began_s, history.now_s))
        return ""

    def check_backups(self) -> None:
        """Unless a problem says why not, a backup is recent, and a past moment can be restored."""
        setup, cluster = self._site.setup, self._site.cluster
        problems = [
            each["code"] for node in cluster.data_nodes for each in node.status()["problems"]
        ]
        paths = [path for node in cluster.nodes for path in node.disk.path.glob("backups/*.backup")]
        ages_s = [time.time() - path.stat().st_mtime for path in paths]
        faults = {incident.name for incident in self._site.trouble.incidents}
        if (
            not setup.backup_every_s
            or "wrong-clock" in faults
            or any("BACKUP" in c for c in problems)
        ):
            return
        if min(ages_s, default=math.inf) > 2 * setup.backup_every_s + UNNOTICED_S_MAX:
            history.fail("status", f"no problem is named, but the backups have the ages {ages_s}")
        elif "LOG_ARCHIVE_SHORT" not in problems and not faults & {
            "lost-files",
            "removal",
            RESTORE,
        }:
            promised_s = min(max(ages_s), setup.backup_every_s * (setup.backup_keep - 1))
            self._check_restore(history.now_s - max(promised_s - 3, 1))

    def _check_restore(self, moment_s: float) -> None:
        """Put the key with the times back as it was, and compare it with the writes around that moment."""
        cluster = self._site.cluster
        sources = [
            path
            for node in cluster.data_nodes
            for path in (node.data_dir, node.disk.path / "backups")
        ]
        at = datetime.fromtimestamp(EPOCH_S + moment_s, UTC).isoformat(timespec="milliseconds")
        directories = ",".join(str(path) for path in sources if path.exists())
        result = cluster.run_tool("restore", "--at", at, "--keys", CLOCK_KEY, "--from", directories)
        if result.status:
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
        # A key that did not exist at that moment is left as it is.
        existed = any(ended_s < moment_s - 0.5 for _, ended_s in self._clock_values)
        late = [began_s for began_s in restored if existed and began_s > moment_s + 0.5]
        if lost or late:
            text = f"the restore of {moment_s:.3f} s lacks the writes of {lost[:3]}"
            history.fail("durability", f"{text}, and has those of {late[:3]}")
