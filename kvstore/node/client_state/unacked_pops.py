"""Tracks each element that a command such as BLPOP has popped, until the client has received it.

An element that never arrives is requeued. This project's failover clients and kv-proxy confirm each
element with the command ONCE ACK. For an ordinary (*plain*) Redis client, the node infers the
arrival from TCP.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.node.client_state.client_socket import ClientSocket
from kvstore.node.feeds.blocking.pop_acks import Delivery, PopAcks, PopTimer
from kvstore.node.feeds.client_sockets import (
    await_arrival,
    bytes_in_transit,
    has_certainly_arrived,
    is_reply_lost,
    reset_on_close,
)
from kvstore.node.feeds.output_buffers import OutputBuffer
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import reply_size_bytes
from kvstore.protocol.timeouts import POP_TIMEOUT_S
from kvstore.store.state.unacked_pops import batch_of_delivery
from kvstore.system.keepalive import HOST_GONE, TransitWatch

# The node keeps an element popped by BLPOP in memory until the client has received it. An element
# below this size is not counted toward --max-memory, because the connection's own overhead is
# larger.
COUNTED_BYTES_MIN: Final = 16 * 1024


class UnackedPops:
    """The elements that one client has popped with blocking commands, but may not have received.

    An element that never reaches the client is put back. ``kvstore/node/feeds/blocking/pop_acks.py`` has
    the rules.
    """

    def __init__(
        self,
        client_socket: ClientSocket,
        sent_bytes: Callable[[], int],
        pop_acks: PopAcks,
        held_bytes: dict[object, int],
    ) -> None:
        """``sent_bytes`` returns the total size of the client's output so far.

        ``held_bytes`` is a dict that all clients share. Each reports in it the size of the popped
        element that it holds, to be counted toward ``--max-memory``.
        """
        self._sent_bytes = sent_bytes
        self._held_bytes = held_bytes
        self._socket = client_socket
        self._pop_acks = pop_acks
        # For a client that does not send ONCE ACK: the popped elements that it may not have
        # received yet. Each is paired with the offset in the client's output at which its reply
        # ends.
        self._unacked: list[tuple[Delivery, int]] = []
        # Some clients confirm each popped element with the command ONCE ACK. This is the pop for
        # which that confirmation is still expected, if any.
        self._awaiting_ack: Delivery | None = None
        # Only for a client that confirms its pops with ONCE ACK: (latest pop, output offset at
        # which the reply ends, timer for the ACK). The thread server-cron reads this field.
        self._latest: tuple[Delivery, int, PopTimer] | None = None
        self._transit_watch = TransitWatch()  # owned by thread server-cron
        # Whether the last periodic check found a popped element still on its way to the client.
        self._was_in_transit = False
        self._is_at_eof = False  # whether a pop was answered after the client's EOF

    def __len__(self) -> int:
        return len(self._unacked)

    def requeue_if_disconnected(self, delivery: Delivery | None) -> bool:
        """Return a popped element to its key if the client has disconnected and can't get it.

        Returns whether the element was put back.
        """
        if delivery is None or not self._socket.is_read_closed():
            return False
        self._pop_acks.requeue(delivery)
        return True

    def check_for_eof(self) -> None:
        """Call this before a pop is answered, if the client may have sent EOF.

        Its remaining requests are then older than the reply, and don't show that it has read that.
        """
        self._is_at_eof = self._socket.is_read_closed()

    def is_in_doubt(self, delivery: Delivery) -> bool:
        """Return whether the primary may have put this popped element back into its key.

        The primary does that with all of a node's undelivered elements if the node stalls for long.
        If the result is True, call ``confirm`` before sending the element.
        """
        return not delivery.is_acked_by_client and self._pop_acks.may_be_requeued(
            delivery.checked_s
        )

    def confirm(self, delivery: Delivery | None) -> None:
        """Check that a popped element may still be sent to the client. This may block.

        If this node stalls for long, the primary takes it for dead and puts the element back.
        Another client could then pop the element too. Raises ConnectionAbortedError if that may
        have happened.
        """
        if delivery and self.is_in_doubt(delivery) and not self._pop_acks.confirm(delivery):
            raise ConnectionAbortedError("its popped element was requeued while this node hung")

    def on_sent(self, delivery: Delivery) -> None:
        """Record that the whole reply with this element was written to the socket."""
        end_bytes = self._sent_bytes()
        if delivery.is_acked_by_client:
            self._latest = delivery, end_bytes, self._pop_acks.start_timer()
            self._stop_awaiting_ack()
            self._awaiting_ack = delivery
            if (size_bytes := reply_size_bytes(delivery.reply)) >= COUNTED_BYTES_MIN:
                self._held_bytes[self] = size_bytes
        else:
            self._unacked.append((delivery, end_bytes))
            self._pop_acks.on_sent(delivery, partial(self._has_arrived, end_bytes))

    @property
    def needs_check(self) -> bool:
        """Whether this client's pops still need periodic checks for a timeout or a dead host.

        Those checks are ``requeue_if_overdue`` and ``disconnect_if_gone``.
        """
        if (latest := self._latest) is not None and self._is_outstanding(latest[0]):
            return True
        # The socket option TCP_USER_TIMEOUT is off while a popped element is on its way to the
        # client. ``disconnect_if_gone`` must run once more after the delivery, to turn the option
        # back on. ``_was_in_transit`` stays true until then.
        return self._was_in_transit or any(not each.is_settled for each, _ in self._unacked[-1:])

    def _is_outstanding(self, delivery: Delivery) -> bool:
        return not delivery.is_settled and self._pop_acks.is_pending(delivery)

    def requeue_if_overdue(self, now_s: float) -> None:
        """Put the popped element back if the client has not confirmed it in time.

        The client confirms with the command ONCE ACK. This is called periodically.
        """
        if (latest := self._latest) is None:
            return
        delivery, end_bytes, timer = latest
        if not self._is_outstanding(delivery):
            return
        left_bytes = bytes_in_transit(self._socket.sock, self._sent_bytes() - end_bytes)
        if timer.is_overdue(left_bytes, now_s):
            # There is no need to disconnect the client. If its confirmation (ONCE ACK) arrives
            # late, the reply is 0, which tells the client not to use the element.
            self._pop_acks.requeue(delivery)

    def disconnect_if_gone(self, unsent: Delivery | None, timeout_s: int) -> None:
        """Disconnect the client if its host has died while a popped element was on its way.

        This applies only to clients that don't send ONCE ACK. It is called periodically. If a reply
        with a popped element is still being written to the socket, ``unsent`` is that element.
        """
        is_in_transit = self._was_in_transit = self._is_plain_pop_in_transit(unsent)
        if self._transit_watch.check(self._socket.sock, timeout_s, is_in_transit=is_in_transit):
            self._socket.disconnect(HOST_GONE, on_purpose=False)

    def stall_limit_s(self, unsent: Delivery | None, usual_s: float) -> float:
        """Return how long a send may block because the client does not read its replies.

        ``unsent`` is the popped element in those replies, if any. Without a popped element on its
        way, the limit is ``usual_s``. With one, the limit is POP_TIMEOUT_S if the client confirms
        pops with ONCE ACK. Other clients then have no limit.
        """
        if self._is_plain_pop_in_transit(unsent):
            # Wait as long as the client's host is alive. ``disconnect_if_gone`` detects a dead
            # host.
            return math.inf
        return usual_s if unsent is None else POP_TIMEOUT_S

    def _is_plain_pop_in_transit(self, unsent: Delivery | None) -> bool:
        if unsent is not None:
            return not unsent.is_acked_by_client
        return bool(self._unacked) and self.has_reply_in_transit

    def _has_arrived(self, end_bytes: int) -> bool:
        return has_certainly_arrived(self._socket.sock, self._sent_bytes() - end_bytes)

    @property
    def has_reply_in_transit(self) -> bool:
        """Whether the last popped element has yet to reach the client's host.

        If so, ``on_disconnect`` may block while it waits for the element to arrive.
        """
        return any(
            not (each.is_settled or self._has_arrived(end)) for each, end in self._unacked[-1:]
        )

    def _stop_awaiting_ack(self) -> None:
        """Stop waiting for the client's ONCE ACK for its last popped element.

        A periodic task will requeue the element if it is still unacknowledged.
        """
        if self._awaiting_ack is not None:
            self._pop_acks.disown(self._awaiting_ack)
            self._awaiting_ack = None
            self._held_bytes.pop(self, None)

    def unack_if_disconnected(self, ack: BatchTag, pop_batch: int) -> bool:
        """Requeue a popped element if the client disconnected before its ONCE ACK was answered.

        A client hands the element to its application only when it gets the reply to ONCE ACK. This
        client never will, so the element would be lost. Returns whether the element is requeued.
        """
        delivery = self._awaiting_ack
        if delivery is None or batch_of_delivery(delivery.name) != (ack.session, pop_batch):
            return False
        if not self._socket.is_read_closed():
            return False
        self._awaiting_ack = self._latest = None
        self._held_bytes.pop(self, None)
        self._pop_acks.unack(delivery, ack, pop_batch)
        return True

    def ack_all(self) -> None:
        """Acknowledge all pops. A new request shows that the client has read the earlier replies."""
        if self._unacked and not self._is_at_eof:
            for delivery, _ in self._unacked:
                self._pop_acks.ack(delivery)
            self._unacked = []

    def on_disconnect(self, *, was_reset: bool, output_buffer: OutputBuffer | None = None) -> None:
        """Decide, for each unconfirmed pop, whether the disconnected client got the element.

        An element that the client has certainly not read is put back. All others count as
        delivered.

        ``was_reset`` says whether the caller got ConnectionResetError. The kernel reports a reset
        to only one thread, so this method also checks whether ``output_buffer`` has seen one.
        """
        self._stop_awaiting_ack()
        sock, sent_bytes = self._socket.sock, self._sent_bytes()
        for delivery, end_bytes in self._unacked:
            if delivery.is_settled:
                continue
            was_reset = was_reset or await_arrival(sock, sent_bytes - end_bytes)
            was_reset = was_reset or (output_buffer is not None and output_buffer.was_reset())
            if is_reply_lost(sock, sent_bytes - end_bytes, was_reset=was_reset):
                break
            self._pop_acks.ack(delivery)
        # Put back the element of the first lost reply, and the elements of all later replies.
        for delivery, _ in self._unacked:
            if not delivery.is_settled:
                reset_on_close(sock)
                self._pop_acks.requeue(delivery)
