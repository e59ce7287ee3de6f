"""``StatusLine``: keeps the line that ``systemctl status`` shows for a running node up to date.

The line begins with "Ready" only while the node is ready. ``deploy/kv-store.service`` waits for
that word.

Runs on thread ``server-cron``.
"""

from kvstore.node.server_commands.admin_commands import NodeRole
from kvstore.node.service.health_report import HealthReport
from kvstore.system.sd_notify import is_supervised, show_status


class StatusLine:
    """Tells systemd the node's role and the cluster's health, whenever they change."""

    def __init__(self) -> None:
        self._shown = ""

    def update(self, report: HealthReport) -> None:
        if not is_supervised():
            return
        if reason := report.unready_reason:
            line = f"Not ready: {reason}"
        else:
            line = f"Ready, as {NodeRole.of(report.status).lower()}. {report.headline}"
        if line != self._shown:
            self._shown = line
            show_status(line)
