"""Elements for which a client has waited, until it has read them. What it has not read goes back."""

from __future__ import annotations

from kvstore.feeds.blocking.pop_acks import Deliveries, Delivery
from kvstore.service.client_socket import Link


class UnreadElements:
    """Those of one client. See ``kvstore/feeds/blocking/pop_acks.py`` for the rules."""

    def __init__(self, link: Link, deliveries: Deliveries) -> None:
        self._link = link
        self._deliveries = deliveries
        self._unread: list[Delivery] = []

    def __len__(self) -> int:
        return len(self._unread)

    def misses(self, delivery: Delivery | None) -> bool:
        """Whether the client has left before it could get this element, if it is one."""
        if delivery is None or not self._link.is_gone():
            return False
        self._deliveries.lost(delivery)
        return True

    def sent(self, delivery: Delivery) -> None:
        """This one is on its way."""
        self._unread.append(delivery)
        self._deliveries.sent(delivery, self._link.has_arrived)

    def read(self) -> None:
        """The client has said something since, so it has read all that came before."""
        if self._unread:
            for delivery in self._unread:
                self._deliveries.arrived(delivery)
            self._unread = []

    def end(self, *, was_reset: bool) -> None:
        """The connection has ended."""
        for delivery in self._unread:
            if was_reset or not (delivery.is_settled or self._link.has_arrived()):
                self._deliveries.lost(delivery)
            else:
                self._deliveries.arrived(delivery)
