"""``StatusLine``: keeps the line that ``systemctl status`` shows for a running node up to date.

The line begins with "Ready" only while the node is ready. ``deploy/kv-store.service`` waits for
that word.
"""

from __future__ import annotations

from kvstore.health.node_checks import unready_reason
from kvstore.server_commands.admin_commands import NodeRole
from kvstore.service.health_report import health_report
from kvstore.service.service import Service
from kvstore.system.sd_notify import is_supervised, show_status


class StatusLine:
    """Tells systemd the node's role and the cluster's health, whenever they change."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_started = False
        self._shown = ""

    def start(self) -> None:
        """Take over from the messages of the startup. Runs on thread ``main``."""
        self._is_started = is_supervised()

    def update(self) -> None:
        """Send the line if it has changed. Runs on thread ``watchdog``."""
        if not self._is_started:
            return
        status = self._service.node.status()
        if reason := unready_reason(status):
            line = f"Not ready: {reason}"
        else:
            headline = health_report(self._service, status).headline
            line = f"Ready, as {NodeRole.of(status).lower()}. {headline}"
        if line != self._shown and not self._service.is_stopping:
            self._shown = line
            show_status(line)
