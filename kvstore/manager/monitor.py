"""Restarts a node whose process has died, after a backoff. The caller holds ``cluster.lock``."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from kvstore.manager.lifecycle import NodeLifecycle
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.processes import describe_exit
from kvstore.settings.config import EXIT_CONFIG, EXIT_REMOVED
from kvstore.text.progress_reports import ManagerError

BACKOFF_S_MAX: Final = 30.0
STABLE_S: Final = 60.0


@dataclass(slots=True)
class RestartBackoff:
    """The backoff for restarting a node that died: at once, then after 1, 2, 4 ... 30 s.

    The delay grows while the node keeps dying soon after its start, so that a node that cannot run
    does not fill the disk with its log. It is reset after the node has run for ``STABLE_S``.
    """

    pause_s: float = 0.0  # how long to wait before a restart, the next time that the node exits
    due: float | None = None  # when to restart the node; None if no restart is pending
    started: float = 0.0
    given_up: bool = False

    def record_exit(self, now: float) -> float:
        """Record that the node died; returns the delay before its restart."""
        if now - self.started >= STABLE_S:
            self.pause_s = 0.0
        pause_s, self.pause_s = self.pause_s, min(BACKOFF_S_MAX, max(1.0, 2 * self.pause_s))
        self.due = now + pause_s
        return pause_s


def restart_if_dead(
    lifecycle: NodeLifecycle, node: LocalNode, restarts: RestartBackoff
) -> Iterator[str]:
    local, processes, now = lifecycle.local, lifecycle.processes, lifecycle.clock()
    runs = processes.find(node)
    if not runs and processes.forget_started_by_hand(node):
        # This node was started by hand, and must not be restarted. Delete any stale pid file,
        # because the code below restarts every node that has a pid file.
        node.pid_file.unlink(missing_ok=True)
        yield (
            f"{node.node_id} has ended. It was started by hand, and may have been stopped on "
            f"purpose. To start it again: {local.command('start', node.node_id)}"
        )
    if runs or not node.pid_file.exists():
        # Nothing to restart: the node runs, or was stopped on purpose, which removes its pid file.
        restarts.due, restarts.given_up = None, False
    elif restarts.due is None and not restarts.given_up:
        status = processes.exit_status(node)
        if status in (EXIT_CONFIG, EXIT_REMOVED):
            restarts.given_up = True
            why = "its data or its cluster is wrong"
            if status == EXIT_REMOVED:
                why = "it was removed from the cluster"
            yield (
                f"{node.node_id} exited with status {status}: {why}, so it is not restarted. "
                f"{processes.log_tail(node)}"
            )
            return
        pause_s = restarts.record_exit(now)
        when = f"in {pause_s:g} s" if pause_s else "now"
        yield f"{node.node_id} {describe_exit(status)}; it is restarted {when}."
    if restarts.due is not None and restarts.due <= now:
        try:
            pid = lifecycle.spawn(node)
        except ManagerError as error:
            restarts.due, restarts.given_up = None, True
            yield f"{node.node_id} stays down, because {error}."
            return
        restarts.due, restarts.started = None, now
        yield f"{node.node_id} was restarted with pid {pid}."
        yield from lifecycle.describe_settings(node)
