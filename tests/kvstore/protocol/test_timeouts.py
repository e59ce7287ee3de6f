"""Timeouts in different modules must keep their order. ``timeouts.py`` checks those within it."""

from pkgutil import resolve_name
from types import SimpleNamespace

import pytest

from kvstore.settings.config import Settings
from kvstore.system import keepalive

# Each value is a required order of constants in ``kvstore``. Its key says what would go wrong if
# that order were broken.
ORDERS = {
    "a stopping node would exit before it knows whether a job has arrived": (
        "protocol.timeouts.FINAL_ACK_WAIT_S < node.connections.listener.SHUTDOWN_DRAIN_S"
    ),
    "the manager would kill a node that still returns jobs": (
        "node.connections.client_mover.MOVE_S_MAX + node.connections.listener.SHUTDOWN_DRAIN_S"
        " + node.feeds.blocking.pop_acks.DRAIN_S < manager.manager.STOP_TIMEOUT_S"
    ),
    "a migration would not wait for a job that has arrived": (
        "node.feeds.blocking.pop_acks.POLL_S + node.feeds.blocking.pop_acks.ACK_DELAY_S"
        " < node.server_commands.migration_commands.POP_ACK_WAIT_S"
    ),
    "a subscriber would give up during its move": (
        "node.connections.client_mover.MOVE_S_MAX + node.feeds.subscribers.COMMIT_WAIT_S"
        " < protocol.timeouts.FAILOVER_TIMEOUT_S"
    ),
    "a stopping proxy would notice an undelivered job too late": (
        "proxy.watchdog.TICK_S_MAX + proxy.pops._ARRIVAL_S + proxy.pops._RETRY_S"
        " < proxy.pops.RETURN_S"
    ),
    "the proxy would give up before it leaves a silent node": (
        "failover.delays.SILENCE_S_MIN < proxy.command_line.SILENCE_TIMEOUT_S"
        " < protocol.timeouts.FAILOVER_TIMEOUT_S"
    ),
    "the library would give up before it leaves a silent node": (
        "failover.delays.SILENCE_S_MIN < failover.blocking.SILENCE_TIMEOUT_S"
        " < protocol.timeouts.FAILOVER_TIMEOUT_S"
    ),
    "a client would give up behind a stuck handshake, or before it retries a silent node": (
        "failover.handshakes.TURN_S_MAX + failover.detector.SILENT_S_MAX"
        " < protocol.timeouts.FAILOVER_TIMEOUT_S"
    ),
    "a node that works on an answer would count as silent": (
        "node.peers.cluster_query.KEEPALIVE_INTERVAL_S < node.peers.cluster_query.TIMEOUT_S"
    ),
    "a health report would expire before the next one": (
        "protocol.timeouts.CLIENT_CHECK_INTERVAL_S < node.peers.health_monitor.EXPIRY_S"
    ),
    "each pause between heartbeats would count as a suspension": (
        "node.feeds.tracking.redirects.HEARTBEAT_S + node.connections.cron.INTERVAL_S"
        " < node.feeds.tracking.redirects.HEARTBEAT_GAP_S_MAX"
    ),
    "a forwarded script would time out before it is sent again": (
        "node.scripts.forwarded.RESEND_S_MAX < node.scripts.forward_encoding.WAIT_S_MAX"
    ),
}


@pytest.mark.parametrize("harm", ORDERS)
def test_inner_timeouts_are_shorter_than_the_timeouts_that_depend_on_them(harm: str) -> None:
    times_s = [
        sum(resolve_name(f"kvstore.{name}") for name in term.split(" + "))
        for term in ORDERS[harm].split(" < ")
    ]
    assert times_s == sorted({*times_s})


@pytest.mark.parametrize("keepalive_s", [0, 1, 2, 300, 32_768, 2**31 - 1])
@pytest.mark.parametrize("configure", [keepalive.keep_alive, keepalive.probe_often])
@pytest.mark.parametrize("has_user_timeout", [True, False])
def test_keepalive_probe_settings_stay_within_linux_limits_for_any_tcp_keepalive(
    monkeypatch, keepalive_s, configure, has_user_timeout
) -> None:
    calls = []
    monkeypatch.setattr(keepalive, "_set_probes", lambda _, *args: calls.append(args))
    monkeypatch.setattr(keepalive, "_set_user_timeout", lambda *_: has_user_timeout)
    timeout_s = Settings.dead_peer_timeout_s.fget(SimpleNamespace(keepalive_s=keepalive_s))

    configure(None, timeout_s)

    [(idle_s, interval_s, count)] = calls
    assert 0 < idle_s < timeout_s < 2**31 / 1000
    assert interval_s > 0 and max(idle_s, interval_s) < 2**15
    assert 0 < count < 2**7
