"""Tracks a client's blocking pops until it has read them, and requeues those that it never reads."""

from __future__ import annotations

from typing import Final

from kvstore.feeds.blocking.pop_acks import Delivery, PopAcks
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import reply_size_bytes
from kvstore.service.client_socket import ClientSocket
from kvstore.state.unacked_pops import batch_of_delivery

COUNTED_BYTES_MIN: Final = 16 * 1024  # a shorter element takes less than its connection


class UnackedPops:
    """One client's unacknowledged pops. See ``kvstore/feeds/blocking/pop_acks.py`` for the rules."""

    def __init__(
        self, client_socket: ClientSocket, pop_acks: PopAcks, held_bytes: dict[object, int]
    ) -> None:
        """``held_bytes`` gets the size of the elements that this keeps, for ``--max-memory``."""
        self._held_bytes = held_bytes
        self._socket = client_socket
        self._pop_acks = pop_acks
        self._unacked: list[Delivery] = []
        # In a batch session: the latest pop, which the client may still acknowledge with ONCE ACK.
        self._awaiting_ack: Delivery | None = None

    def __len__(self) -> int:
        return len(self._unacked)

    def requeue_if_disconnected(self, delivery: Delivery | None) -> bool:
        """Requeue the element, if there is one and the client has left. Returns whether it did."""
        if delivery is None or not self._socket.is_read_closed():
            return False
        self._pop_acks.requeue(delivery)
        return True

    def on_sent(self, delivery: Delivery) -> None:
        """Record that the element's reply was sent."""
        if delivery.is_acked_by_client:
            self._stop_awaiting_ack()
            self._awaiting_ack = delivery
        else:
            self._unacked.append(delivery)
            self._pop_acks.on_sent(delivery, self._socket.is_output_tcp_acked)
        if (size_bytes := reply_size_bytes(delivery.reply)) >= COUNTED_BYTES_MIN:
            self._held_bytes[self] = self._held_bytes.get(self, 0) + size_bytes

    def _stop_awaiting_ack(self) -> None:
        """Let the element of the latest pop be requeued, unless the client has acknowledged it."""
        if self._awaiting_ack is not None:
            self._pop_acks.disown(self._awaiting_ack)
            self._awaiting_ack = None
            self._held_bytes.pop(self, None)

    def unack_if_disconnected(self, ack: BatchTag, pop_batch: int) -> bool:
        """Requeue the element of this ONCE ACK if the client has left. Returns whether it did."""
        delivery = self._awaiting_ack
        if delivery is None or batch_of_delivery(delivery.name) != (ack.session, pop_batch):
            return False
        if not self._socket.is_read_closed():
            return False
        self._awaiting_ack = None
        self._held_bytes.pop(self, None)
        self._pop_acks.unack(delivery, ack, pop_batch)
        return True

    def ack_all(self) -> None:
        """Acknowledge all pops: the client has sent a new request, so it has read the earlier replies."""
        if self._unacked:
            for delivery in self._unacked:
                self._pop_acks.ack(delivery)
            self._unacked = []
            self._held_bytes.pop(self, None)

    def on_disconnect(self, *, was_reset: bool) -> None:
        """Acknowledge the pops that reached the client, and requeue the rest."""
        self._held_bytes.pop(self, None)
        self._stop_awaiting_ack()
        for delivery in self._unacked:
            if was_reset or not (delivery.is_settled or self._socket.is_output_tcp_acked()):
                self._pop_acks.requeue(delivery)
            else:
                self._pop_acks.ack(delivery)
