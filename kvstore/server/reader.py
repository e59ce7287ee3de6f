"""Reads for all clients whose own threads sleep, on the thread ``raft-loop``."""

from __future__ import annotations

from functools import partial

from kvstore.server.batch import Batch
from kvstore.server.connection import RECEIVE_BYTES, Connection
from kvstore.service.service import Service
from raft.transport.event_loop import soonest
from raft.transport.sockets import Receiver


class ClientReader:
    """Reads for connections, and leaves what they bring to a batch or to their own threads."""

    def __init__(self, service: Service) -> None:
        self._loop = service.node.loop
        self._receiver = Receiver(RECEIVE_BYTES)
        self._batch = Batch(service)
        self._blocked_clients, self._deliveries = service.blocked_clients, service.deliveries
        service.node.call_each_turn(self._turn)

    def register(self, connection: Connection) -> None:
        """Read for this connection until it is woken."""
        self._loop.register(connection.fd, partial(self._read, connection))

    # ---- Thread raft-loop ----

    def _turn(self) -> float | None:
        next_s = self._blocked_clients.turn()  # first: who has waited comes before who asks now
        self._batch.start()
        return soonest(next_s, self._deliveries.turn())

    def _read(self, connection: Connection) -> None:
        failure = None
        try:
            if connection.read(self._receiver, self._batch.join):
                return
        except Exception as error:  # noqa: BLE001  # a bug, which ends this connection only
            failure = error
        self._loop.unregister(connection.fd)
        connection.wake(failure)
