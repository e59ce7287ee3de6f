"""Tracks a client's blocking pops until it has read them, and requeues those that it never reads."""

from __future__ import annotations

from kvstore.feeds.blocking.pop_acks import Deliveries, Delivery
from kvstore.service.client_socket import Link


class UnreadElements:
    """One client's unacknowledged pops. See ``kvstore/feeds/blocking/pop_acks.py`` for the rules."""

    def __init__(self, link: Link, deliveries: Deliveries) -> None:
        self._link = link
        self._deliveries = deliveries
        self._unread: list[Delivery] = []

    def __len__(self) -> int:
        return len(self._unread)

    def misses(self, delivery: Delivery | None) -> bool:
        """Requeue the element, if there is one and the client has left. Returns whether it did."""
        if delivery is None or not self._link.is_gone():
            return False
        self._deliveries.lost(delivery)
        return True

    def sent(self, delivery: Delivery) -> None:
        """Record that the element's reply was sent."""
        self._unread.append(delivery)
        self._deliveries.sent(delivery, self._link.has_arrived)

    def read(self) -> None:
        """Acknowledge all pops: the client has sent a new request, so it has read the earlier replies."""
        if self._unread:
            for delivery in self._unread:
                self._deliveries.arrived(delivery)
            self._unread = []

    def end(self, *, was_reset: bool) -> None:
        """Acknowledge the pops that reached the client, and requeue the rest."""
        for delivery in self._unread:
            if was_reset or not (delivery.is_settled or self._link.has_arrived()):
                self._deliveries.lost(delivery)
            else:
                self._deliveries.arrived(delivery)
