"""``ClientReader``: the event loop's side of all client connections.

It reads the socket of each client whose thread is asleep, asks ``choose_route``
(``kvstore/node/execution/routing.py``) how the next request is to run, and sends it that way. AUTH, and
EXEC after WATCH, first wait for this node to catch up with the log
(``kvstore/node/service/barriers.py``). They are then routed again.

``FairQueue`` limits how much a client may execute, but sees a request only after it is parsed. So
parsing needs a separate limit. One iteration of the event loop spends at most a few milliseconds on
parsing long inputs. Further long inputs are postponed in the order of their arrival, and short
inputs go ahead of them.

Everything here runs on the thread ``raft-loop``, and must not block.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvstore.node.connections.connection import RECEIVE_BYTES, ClientConnection
from kvstore.node.connections.tls_handshakes import TlsHandshakes
from kvstore.node.execution.batch import Batch
from kvstore.node.execution.pipeline import list_imminent_commands
from kvstore.node.execution.request_cost import SHORT_S
from kvstore.node.execution.routing import Route, choose_route
from kvstore.node.overload.client_pacers import ClientPacers
from kvstore.node.service.barriers import Barrier, BarrierNeededError
from kvstore.node.service.service import Service
from kvstore.system.listen_queues import ListenQueues
from raft.core.errors import RaftError
from raft.transport.event_loop import Step
from raft.transport.sockets import SocketReader


class _Waiting(NamedTuple):
    """A wait for this node to catch up with the log, and the connections that share it."""

    barrier: Barrier
    # Each connection comes with the bytes that it had received when the wait began.
    connections: list[tuple[ClientConnection, int]]
    deadline_s: float


class ClientReader:
    """Reads client sockets on the event loop, and routes the commands that arrive."""

    def __init__(self, service: Service, listen_queues: ListenQueues) -> None:
        self._service, self.listen_queues = service, listen_queues
        self._loop = service.node.loop
        self.pacers = ClientPacers(self._loop)
        self.handshakes = TlsHandshakes(service, listen_queues)
        self._receiver = SocketReader(RECEIVE_BYTES)
        self._batch = service.batch = Batch(service)
        # Functions to call in the event loop's next iteration, before it submits the clients'
        # requests. Any thread may append.
        self._deferred: deque[Callable[[], None]] = deque()
        # The connections whose next command must wait for this node to catch up with the log,
        # collected during this iteration of the event loop. They are grouped by the kind of wait
        # (``Barrier``), and each group waits together.
        self._new_barriers: dict[Barrier, list[ClientConnection]] = {}
        # Groups of connections that are waiting, with a timeout, for this node to catch up with the
        # log. The oldest group is first.
        self._timed_barriers: deque[_Waiting] = deque()
        # The connections with a long input that the event loop has had no time to parse yet, each
        # with its estimated parsing time in seconds.
        self._postponed: deque[tuple[ClientConnection, float]] = deque()
        # The estimated seconds spent on parsing long inputs in this iteration of the event loop.
        self._parsed_s = 0.0
        self._deferred_step = Step(self._loop, self._run_deferred)
        self._barrier_step = Step(self._loop, self._advance_barriers)
        self._loop.steps = self._order_steps()
        # Another thread may have scheduled one of these tasks before the event loop had the list.
        # Wake the event loop, so that it runs that task.
        self._loop.wake()

    def _order_steps(self) -> list[Step]:
        """Return the tasks that the server runs in each iteration of the event loop, in order.

        ``Driver.run_iteration`` runs them after it has read the sockets.
        """
        return [
            # Serve clients that are blocked in BLPOP and the like before new requests, because the
            # blocked clients have waited longer.
            self._service.blocked_clients.step,
            # Resume the pipelines and logins that had to wait. Their next requests can then join
            # this iteration's batch.
            self._deferred_step,
            self._barrier_step,
            # Propose the clients' writes, and right after them the acknowledgements for the
            # elements that BLPOP and the like have delivered. Both then commit in one Raft round.
            self._batch.step,
            self._service.pop_acks.step,
            # Start the scripts that the batch has just queued. They hold later writes back.
            self._service.scripts.step,
            # Work on TLS handshakes only now, because requests of established connections go first.
            self.handshakes.step,
            self.pacers.closes.step,
            # Wake the clients' threads last, because they compete with the event loop for the GIL.
            self.pacers.requests.step,
            self.pacers.exits.step,
        ]

    # ---- Any thread ----

    def register(self, connection: ClientConnection) -> None:
        """Read from this connection on the event loop until its thread is woken."""
        self._loop.register(connection.fd, partial(self._on_readable, connection))

    def resume(self, connection: ClientConnection) -> None:
        """Go on with the rest of a pipeline, whose first request has been answered."""
        self._defer(self._resume, connection)

    def reserve_ticket(self, connection: ClientConnection, start: int = 0) -> None:
        """Keep later requests from overtaking ``connection.items[start:]``. Only on the loop."""
        if commands := list_imminent_commands(connection.client, connection.items, start):
            self._batch.reserve(connection.client, commands)

    def _defer(self, call: Callable[..., None], *args: object) -> None:
        self._deferred.append(partial(call, *args))
        self._deferred_step.schedule()

    # ---- Thread raft-loop ----

    def try_charge_parsing(self, cost_s: float) -> bool:
        """Whether the event loop may parse an input now, given its estimated time ``cost_s``.

        Each iteration has a time budget for parsing long inputs. If the result is True, a long
        input's cost is deducted from that budget.
        """
        if cost_s <= SHORT_S:
            return True
        if self._postponed or self._parsed_s >= self._service.fair_queue.quantum_s:
            return False
        self._parsed_s += cost_s
        # ``_run_deferred`` resets the parsing budget, so make sure that it runs.
        self._deferred_step.schedule()
        return True

    def postpone(self, connection: ClientConnection, cost_s: float) -> None:
        """Queue the connection's input, to be parsed in a later iteration of the event loop."""
        self._postponed.append((connection, cost_s))

    def _parse_postponed(self) -> None:
        """Parse the long inputs that earlier iterations put off, as far as the time budget allows.

        Afterwards, renew the budget for the next iteration of the event loop.
        """
        while self._postponed and self._parsed_s < self._service.fair_queue.quantum_s:
            connection, cost_s = self._postponed.popleft()
            self._parsed_s += cost_s
            connection.end_postponement()
            self._on_readable(connection)
        self._parsed_s = 0.0
        if self._postponed:
            self._deferred_step.schedule()

    def _run_deferred(self) -> None:
        """Run the deferred calls.

        Calls that are deferred meanwhile wait for the next iteration, so that one pipeline can't
        starve other clients.
        """
        for _ in range(len(self._deferred)):
            self._deferred.popleft()()
        if self._parsed_s or self._postponed:
            self._parse_postponed()

    def _on_readable(self, connection: ClientConnection) -> None:
        try:
            if connection.read(self._receiver, self._dispatch):
                return
        except Exception as error:  # noqa: BLE001  # A bug must end only this connection.
            connection.leave_loop(error)
        else:
            connection.leave_loop()

    def _resume(self, connection: ClientConnection, passed_barrier: Barrier | None = None) -> None:
        if not connection.end_batch():
            return
        client = connection.client
        client.passed_barrier = passed_barrier
        try:
            # If the leader has changed since the pipeline arrived, the client may need a redirect.
            # Leave the rest of the pipeline to the client's thread, which checks that.
            is_same_leader = client.last_request.leader_changes == self._leader_changes
            may_run = is_same_leader and not client.is_closing
            if may_run and self._dispatch(connection, ()):
                return
        except Exception as error:  # noqa: BLE001  # A bug must end only this connection.
            connection.leave_loop(error)
        else:
            connection.leave_loop()
        finally:
            client.passed_barrier = None

    @property
    def _leader_changes(self) -> int:
        return self._service.node.internal.leader_changes

    def _dispatch(self, connection: ClientConnection, received: Sequence[list[bytes]]) -> bool:
        """Start the connection's next request on the event loop, if it can run there.

        Returns False if the client's thread must run the request.
        """
        batch = self._batch
        # Always schedule ``Batch.start``, even if there is nothing to submit. It clears
        # ``batch.shortcut``, a cache that ``choose_route`` fills and that is valid only for this
        # iteration.
        batch.step.schedule()
        route, request = choose_route(connection, received, batch.shortcut)
        if request is None:
            if route is Route.LOCAL and self._try_run_local(connection):
                return True
            self.reserve_ticket(connection)
            return False
        connection.transition("begin_batch")
        request.reply_target = connection
        if route is Route.FAST_PATH and request.size == 1:
            batch.add(request)  # One GET or SET is always short, so its cost needs no estimate.
        elif not connection.items:
            batch.add_in_turn(request)
        else:
            request.has_successor = True
            if batch.add_in_turn(request) and request.kind != "wait":
                self.reserve_ticket(connection)
        return True

    def _try_run_local(self, connection: ClientConnection) -> bool:
        """Answer the connection's next commands on the event loop.

        Returns False if the first of them turns out to need the client's thread.
        """
        try:
            replies = connection.execute_on_loop()
        except BarrierNeededError as needed:
            connection.transition("begin_batch")
            self._new_barriers.setdefault(needed.barrier, []).append(connection)
            self._barrier_step.schedule()
            return True  # The commands run once this node has caught up with the log.
        if not replies:
            return False
        connection.transition("begin_batch")
        if connection.items:
            self.reserve_ticket(connection)
        connection.send_batch_reply(replies)
        return True

    # ---- Barriers before a command ----

    def _advance_barriers(self) -> None:
        """Start the newly requested barriers, and release those that have timed out.

        A *barrier* makes commands wait until this node has caught up with the log. A barrier with a
        timeout is best effort: when it times out, its commands run anyway.
        """
        now_s, timed = self._service.clock.now_s(), self._timed_barriers
        while timed and (not timed[0].connections or timed[0].deadline_s <= now_s):
            self._on_passed(timed.popleft(), None)
        new, self._new_barriers = self._new_barriers, {}
        for barrier, connections in new.items():
            sizes = [(each, each.client.activity.received_bytes) for each in connections]
            waiting = _Waiting(barrier, sizes, now_s + barrier.timeout_s)
            if barrier.timeout_s < math.inf:
                timed.append(waiting)
            barrier.start(partial(self._defer, self._on_passed, waiting))
        self._barrier_step.timer.reschedule(timed[0].deadline_s if timed else math.inf)

    def _on_passed(self, waiting: _Waiting, error: RaftError | None) -> None:
        """Resume the connections that waited for this node to catch up with the log.

        If ``error`` is set, each command goes to its client's thread. This may be called
        twice, at the timeout and again when the node has caught up. The second call does nothing.
        """
        due, waiting.connections[:] = waiting.connections[:], []
        for connection, received_bytes in due:
            # The barrier does not cover commands that have arrived since it began.
            if error is None and connection.client.activity.received_bytes == received_bytes:
                self._resume(connection, waiting.barrier)
            else:
                connection.hand_to_thread()
