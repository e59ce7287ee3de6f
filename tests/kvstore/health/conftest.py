"""The fixture that starts a ``Stage``: a cluster whose nodes check their health often."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.manager import remote_cluster
from kvstore.node.backups import backup_schedule
from kvstore.node.watchdog import watchdog
from tests.kvstore.health.stage import Stage
from tests.support.in_process.local_cluster import local_cluster


@pytest.fixture
def start(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[Callable[..., Stage]]:
    caplog.set_level(logging.INFO, "kvstore.node.peers.health_monitor")
    with ExitStack() as stack:
        stack.enter_context(patch("kvstore.node.connections.cron.CLIENT_CHECK_INTERVAL_S", 0.05))
        stack.enter_context(patch.object(watchdog, "INTERVAL_S", 0.05))
        stack.enter_context(patch.object(watchdog, "OTHER_CLUSTERS_INTERVAL_S", 0.05))
        stack.enter_context(patch.object(watchdog, "FILES_INTERVAL_S", 0.05))
        stack.enter_context(patch.object(backup_schedule, "RETRY_S", 0.05))
        stack.enter_context(patch.object(backup_schedule, "POLL_INTERVAL_S", 0.05))
        stack.enter_context(patch.object(remote_cluster, "LAG_S", 0.2))
        cluster = stack.enter_context(local_cluster(tmp_path, nodes=0))
        yield lambda *flags: Stage(cluster, caplog, *flags)
