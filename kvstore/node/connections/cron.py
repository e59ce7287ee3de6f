"""The server's periodic tasks, like Redis' ``serverCron``. They run on the thread ``server-cron``.

They run ten times a second. While the node is idle (``raft/driver/idleness.py``) and no task has
work pending, they run only once a second. Work that only waits for a deadline uses a timer of the
event loop instead.

A task must not block, and must not visit every client (``kvstore/node/service/active_clients.py``).
Tasks that use the disk are in ``kvstore/node/watchdog/watchdog.py``, and Raft's own are in
``raft/driver/cron.py``. ``kvstore/node/service/cleanup_pace.py`` paces expiry and eviction.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from kvstore.health.codes import Code
from kvstore.node.client_state.client import local_clients
from kvstore.node.connections.client_timeouts import ClientTimeouts
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.tls_handshakes import TlsHandshakes
from kvstore.node.daemon.status_line import StatusLine
from kvstore.node.execution.request_cost import COMMAND_S
from kvstore.node.overload.saturation import SaturationMonitor, Work
from kvstore.node.server_commands.discovery_commands import SwitchMasterNotifier
from kvstore.node.service.health_report import check_health
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import printable
from kvstore.protocol.timeouts import CLIENT_CHECK_INTERVAL_S
from kvstore.system.listen_queues import ListenQueues
from raft.util.fatal import FatalErrorGuard

INTERVAL_S: Final = 0.1


class ServerCron:
    """Runs the periodic tasks."""

    def __init__(
        self,
        service: Service,
        connections: Mapping[int, ClientConnection],
        close_clients: Callable[[], None],
        listen_queues: ListenQueues,
        handshakes: TlsHandshakes,
    ) -> None:
        self._service = service
        self._timeouts = ClientTimeouts(service, connections)
        self._close_clients = close_clients
        self._listen_queues = listen_queues
        self._handshakes = handshakes
        self._switch_notifier = SwitchMasterNotifier(service)
        self._saturation = SaturationMonitor(
            service.node.loop, service.fair_queue, self._current_work
        )
        self._status_line = StatusLine()
        self._was_halted = False  # Whether the node had a ``halt_reason`` at the last tick.
        # The last time at which this node knew a primary and was able to apply its entries.
        self._had_primary_s = service.clock.now_s()
        # When the next check of the clients and of the node's health is due.
        self._checks_due_s = service.clock.now_s() + CLIENT_CHECK_INTERVAL_S
        # The counters of received traffic when this thread last went to sleep. If they have changed
        # since, clients are active.
        self._received = service.statistics.traffic.received.totals()
        self._resumed = threading.Event()  # Setting it ends the long sleep of an idle node.
        service.node.internal.call_when_idleness_ends(self._resumed.set)
        service.client_memory.wake_cron = self._resumed.set
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, on_fatal: Callable[[BaseException], None]) -> None:
        """Start the thread. ``on_fatal`` is called if a task raises."""
        run = FatalErrorGuard(on_fatal)(self._run)
        self._thread = threading.Thread(target=run, name="server-cron", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and wait for the tick in progress."""
        self._stopped.set()
        self._resumed.set()
        if self._thread is not None:
            self._thread.join()
        # Background work is normally throttled in favor of clients. The node is stopping, so let
        # its final save run at full speed.
        self._service.machine.background.share = 1.0

    def _run(self) -> None:
        while True:
            self._sleep()
            if self._stopped.is_set():
                return
            self.tick()

    def _sleep(self) -> None:
        service = self._service
        # Clear the event before the checks below, so that a wake-up during them is not lost.
        self._resumed.clear()
        # Sleep for long only if both Raft and the clients are idle. Raft does not see all client
        # activity, such as PING, so also compare the traffic counters.
        before, self._received = self._received, service.statistics.traffic.received.totals()
        is_idle = service.node.internal.is_idle and before == self._received
        if not is_idle or service.needs_cron or self._listen_queues.needs_cron:
            self._stopped.wait(INTERVAL_S)
        elif not self._stopped.is_set():
            self._resumed.wait(max(INTERVAL_S, self._checks_due_s - service.clock.now_s()))
            # Count the sleep as time with a primary. Losing the primary would have woken this
            # thread.
            self._had_primary_s = service.clock.now_s()

    def tick(self) -> None:
        """Run every task once."""
        service = self._service
        service.replies.enforce_limit()
        is_halted = bool(service.node.halt_reason)
        if is_halted and not self._was_halted:
            self._close_clients()  # The clients should move to a node that can answer them.
        self._was_halted = is_halted
        self._disconnect_clients_if_cut_off()
        self._listen_queues.cron(service.clock.now_s())
        service.cron()
        self._switch_notifier.cron()
        service.health.set_alarm(Code.SATURATED, self._saturation.cron())
        if (now_s := service.clock.now_s()) >= self._checks_due_s:
            self._checks_due_s = now_s + CLIENT_CHECK_INTERVAL_S
            self._handshakes.disconnect_overdue(now_s)
            self._timeouts.check()
            status = service.node.status()
            service.statistics.recent.probes.read_links_and_cpu(status)
            report = check_health(service, status)
            if not service.is_stopping:
                self._status_line.update(report)

    def _current_work(self) -> Iterator[Work]:
        """Describe each executing request. Blocked clients, as in BLPOP, are skipped."""
        clients = local_clients(self._service)
        for client in map(clients.get, self._service.active_clients.ids()):
            if client is not None and client.activity.is_executing() and not client.is_blocked:
                who, turn = client.socket.address.rpartition(":")[0], client.flow.turn
                if client.name:
                    who += f" named {printable(client.name)}"
                yield Work(who, client.last_request.command, turn.cost_s if turn else COMMAND_S)

    def _disconnect_clients_if_cut_off(self) -> None:
        service = self._service
        now_s, timeout_s = service.clock.now_s(), service.settings.election_timeout_max_s
        has_leader, silent_s = service.node.has_leader, now_s - self._had_primary_s
        if has_leader and not service.node.stall_reason:
            self._had_primary_s = now_s
        elif silent_s > timeout_s and has_leader:
            # This node is connected to the primary, but has stopped applying the log. It therefore
            # sends no invalidations, and client-side caches may be stale.
            service.feeds.tracking.invalidate_all()
        elif silent_s > timeout_s:
            # Clients in commands such as BLPOP are disconnected only after two election timeouts,
            # because an election may have to be repeated.
            service.disconnect_waiting_clients(is_sure=silent_s > 2 * timeout_s)
