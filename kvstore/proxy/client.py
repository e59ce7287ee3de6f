"""``ProxyClient``: an application's connection to the proxy.

The application's bytes wait in ``_input``, then as parsed requests in ``_backlog``, and then in the
``Upstream``, which is this client's connection to a node. ``_advance`` moves them along after each
event. ``client_states.py`` has the states of a client.

Rule 1: while the application does not read its replies, the proxy does not read from the node.

Rule 2: normally the proxy reads requests only as fast as the node answers. In two cases it reads
further, up to a limit that all clients share. First, most libraries send a whole pipeline before
they read a reply, and would deadlock. Second, a client may disconnect while its node is silent, and
the proxy notices that only if it reads on to the EOF.

Rule 3: a request is buffered only up to the size that the node would accept from this client.

Rule 4: a client that has sent EOF is served like any other. But it may be a library that has timed
out, and goes on with a new connection. So other clients wait for its writes (``write_barrier.py``)
until a reply has reached it, which shows that it has only half-closed. The proxy drops its requests
only where it would have to wait with them. That is so if the node has blocked a request, or if the
client had already waited before its EOF, and needs a failover or its turn at the barrier. The time
that a busy proxy takes to read the EOF is no such wait. Each dropped request gets an error, unless
the client is blocked and loses no write.

Rule 5: when the proxy gives up or stops, it answers the whole pipeline. If it closed in the middle,
a library would send the whole pipeline again.

Rule 6: a client is closed after STALL_S if it stops in the middle of sending a request or reading a
reply. This timeout does not apply to a subscriber with unread messages, or while the reply to a
blocking pop is on its way. ``kvstore/system/keepalive.py`` decides when a client's host is gone.
"""

import asyncio
import ipaddress
import math
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from operator import itemgetter
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import Request, may_block
from kvstore.failover.errors import AbandonedError
from kvstore.failover.session import Pop, is_lasting_write
from kvstore.protocol.limits import SESSION_BATCH_FULL_BYTES, UNAUTHENTICATED_BYTES_MAX
from kvstore.protocol.timeouts import STALL_S
from kvstore.proxy.client_states import DRAINING, ENDING, FINISHED, OPEN, TRANSITIONS
from kvstore.proxy.long_output import LONG_OUTPUT_BYTES_MIN, LongOutput
from kvstore.proxy.node_socket import limit_reads
from kvstore.proxy.ordered_writer import OrderedWriter
from kvstore.proxy.pooled_upstream import PooledUpstream
from kvstore.proxy.pops import Deliveries, requeue, unacknowledged_bytes
from kvstore.proxy.reply_scanner import encode_error
from kvstore.proxy.request_scanner import RequestScanner, short_requests
from kvstore.proxy.sent_writes import SentWrites
from kvstore.proxy.shared import Shared
from kvstore.proxy.special_requests import MAY_BE_SPECIAL, SpecialRequests, is_special
from kvstore.proxy.upstream import Upstream
from kvstore.system.keepalive import (
    HOST_GONE,
    PROBE_INTERVAL_S,
    PROMPT_S,
    TransitWatch,
    has_timed_out,
    is_connected,
    is_silent,
    keep_alive,
    probe_often,
    probe_seldom,
)

# The proxy normally stops reading from a client that has this much unparsed input.
INPUT_BYTES_MAX: Final = 128 * 1024
# The most input that the proxy buffers for all clients together, while their requests cannot be
# passed on. A client's buffer may not be larger than the unused part of this budget, so one client
# can take at most half.
READ_AHEAD_BYTES_MAX: Final = 128 * 1024 * 1024
# When the proxy closes a client, it waits this long for the client to read its last replies.
LINGER_S: Final = 2.0
# Before the proxy closes a connection in the middle of a pipeline that writes, it waits this long
# for the rest of the pipeline.
PIPELINE_END_S: Final = 5.0
# A client that sends writes and closes at once is served until this many bytes of replies have been
# discarded. All other clients wait meanwhile. Redis stops at the first reply that it can't send.
DISCARDED_BYTES_MAX: Final = 16 * 1024
_CHUNK_BYTES: Final = 64  # the estimated memory overhead of each buffered request or piece of input
_POP_AT_EXIT: Final = "kv-proxy stops, and a popped element has not reached its host"
_NAME: Final = itemgetter(0)  # gets the command name of a request


class ProxyClient(asyncio.Protocol):
    """One application's connection."""

    def __init__(
        self,
        shared: Shared,
        transport: asyncio.Transport,
        on_closed: Callable[[ProxyClient], None],
        *,
        is_pooled: bool = False,
    ) -> None:
        self._shared, self._transport, self._on_closed = shared, transport, on_closed
        self._scanner = RequestScanner()
        self._input: deque[bytes] = deque()
        self._input_bytes = 0
        self._backlog: deque[Request] = deque()
        # The size of the requests that are parsed but not yet sent. It limits further parsing.
        self._queued_bytes = 0
        self._deliveries = Deliveries()
        self._transit_watch = TransitWatch()
        # True while nothing is queued or held back in the proxy. Requests can then go straight to
        # the node, and replies straight to the application.
        self._is_ordinary = False
        self._is_output_full = False  # the socket has not accepted all that was written
        self._long_output: LongOutput | None = None  # While it exists, the output is full.
        self._state, self._opened_s = OPEN, now_s()
        self._ending_s = 0.0  # when the state changed from OPEN to ENDING
        self._is_at_eof = self._is_lost = False
        # The value of ``_received_bytes`` when the client was last seen to wait PROMPT_S for a reply.
        self._waiting_at_bytes = -1
        # The size of the output before the client's EOF. None before the EOF, and again once later
        # output has reached the client.
        self._written_at_eof: int | None = None
        self._discarded_bytes = 0  # the replies that came after the socket was closed
        # When the proxy last checked that the client's host answers TCP keepalive probes. None
        # until the client sends a blocking command.
        self._host_checked_s: float | None = None
        # None unless the proxy has given up on reaching a node. Then it is (error reply, deadline).
        # Each further request gets that error reply, and at the deadline the connection is closed.
        self._refusal: tuple[bytes, float] | None = None
        # The number of bytes transferred so far, and when that number last changed.
        self._progress: tuple[int, float] | None = None
        self._received_bytes = 0
        transport.set_protocol(self)
        transport.set_write_buffer_limits(0)
        limit_reads(transport)
        self._socket = transport.get_extra_info("socket")
        remote_address = _remote_address(transport)
        if remote_address:
            keep_alive(self._socket, shared.dead_host_s)
        make_upstream = PooledUpstream if is_pooled else Upstream
        self.upstream = make_upstream(shared, self, remote_address)
        self._sender = self.upstream.sender
        self._sender.open(self._backlog, self.upstream.send)
        self._special = SpecialRequests(self._shared, self.upstream)
        self._writer = OrderedWriter(self._shared, self.upstream)
        self._sent_writes = SentWrites(
            shared, self.upstream.session, self.upstream.relay, self._backlog
        )

    def _transition(self, event: str) -> None:
        """Change the state as TRANSITIONS says."""
        following = TRANSITIONS[event].get(self._state)
        assert following is not None, f"{event} in state {self._state.name}"
        self._state, self._is_ordinary = following, False
        self._watch()

    # ---- Requests ----

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        self._watch()
        upstream = self.upstream
        session = upstream.session
        is_idle = not (session.in_flight or session.queued)
        is_answered = is_idle and (self._is_ordinary or not self._has_unsent_input())
        self._sent_writes.on_input(len(data), is_answered=is_answered)
        if is_answered:
            upstream.relay.pipeline_start = session.batch_count
            requests = short_requests(data) if self._is_ordinary else None
            if requests and MAY_BE_SPECIAL.isdisjoint(map(_NAME, requests)):
                self._shared.counters.requests += len(requests)
                if self._shared.arrival_order.leading:
                    self._sender.add(requests)
                    upstream.send(requests)
                else:
                    upstream.send(requests)
                    if session.queued:
                        self._sender.add(requests)
                return
        if self._state < DRAINING:
            self._settle_pops()
            self._input.append(data)
            self._count_input(len(data) + _CHUNK_BYTES)
            self._advance()

    def _has_unsent_input(self) -> bool:
        return bool(self._input or self._backlog or self._scanner.has_rest)

    def must_wait(self) -> bool:
        if self._writer.must_wait():
            # The barrier may let a later client go first, and then wait for that client.
            self._sender.step_aside()
            return True
        return self._sender.is_held

    def _advance(self) -> None:
        """Send as many requests as possible. Finish a close if nothing is left to answer."""
        self._watch()
        while not (self._state is FINISHED or self._is_output_full) and self._step():
            if self._discarded_bytes > DISCARDED_BYTES_MAX:
                self._finish()
        is_held = self._must_send_alone() or self._refusal or self._is_output_full
        has_rest = self._has_unsent_input() or self._deliveries
        self._is_ordinary = self._state is OPEN and not (is_held or has_rest)
        if self._state is FINISHED:
            return
        is_done = self._is_between_replies() and not (self._backlog or self._is_output_full)
        if is_done and self._state is ENDING and not self._has_unsent_input():
            self._transition("last_request")
        if is_done and (error := self._protocol_error()) is not None:
            self._log_close("it has violated the protocol")
            self._finish(encode_error(f"ERR {error}") if error else b"")
        elif self._state is DRAINING and ((is_done and not self._input) or self._is_dispensable()):
            self._finish()
        else:
            self._regulate_reading()

    def _step(self) -> bool:
        """Pass on the next parsed requests, or parse more input if there are none.

        Returns False if no progress is possible now.
        """
        backlog = self._backlog
        if not backlog:
            return self._parse()
        if self._refusal is not None:
            self._write(self._refusal[0] * len(backlog))
            backlog.clear()
        elif self._writer.is_at_barrier:
            return False
        elif not is_special(backlog[0]) and not self._must_send_alone():
            requests = []
            while backlog and not is_special(backlog[0]):
                requests.append(backlog.popleft())
            self._shared.counters.requests += len(requests)
            self.upstream.send(requests)
        elif count := self._special.send_subscriptions(backlog):
            self._shared.counters.requests += count
        elif self._is_between_replies():
            request = backlog.popleft()
            self._shared.counters.requests += 1
            reply = self._special.execute(request)
            (self._finish if request[0] == b"QUIT" else self._write)(reply)
            self._sender.on_sent()
        else:
            # Parse ahead, so that other clients' requests do not overtake those in the input.
            return bool(self._input) and self._queued_bytes < INPUT_BYTES_MAX and self._parse()
        return True

    def _is_between_replies(self) -> bool:
        """Whether the proxy may write its own reply now, without overtaking one from the node."""
        return not (self.upstream.session.awaits_reply or self.upstream.relay.long_frame_head)

    def _must_send_alone(self) -> bool:
        """Whether the next request must be sent by itself, and not in a pipeline.

        For example, requests are sent one by one until the client has logged in.
        """
        upstream = self.upstream
        return not upstream.session.is_logged_in or self._special.is_exclusive

    def _parse(self) -> bool:
        if not (self.upstream.session.queued or self._backlog):
            self._queued_bytes = 0
        if self._scanner.error is not None:
            return False
        if self._scanner.announced_bytes > self._request_limit_bytes():
            # The request exceeds the size limit that we know. Connect, because the node reports its
            # actual limit in the handshake, and that may be higher.
            self.upstream.connect()
            return False
        if not self._input or (
            self._queued_bytes >= SESSION_BATCH_FULL_BYTES and self.upstream.session.queued
        ):
            return False
        data = self._input.popleft()
        self._count_input(-len(data) - _CHUNK_BYTES)
        requests = self._scanner.feed(data)
        self._queued_bytes += len(data) + _CHUNK_BYTES * len(requests)
        self._sender.add(requests)
        self._backlog += requests
        if self._writer.held_s is not None:
            self._sender.step_aside()
        return True

    def _request_limit_bytes(self) -> int:
        limit_bytes = self._shared.request_bytes_max
        is_logged_in = self.upstream.session.is_logged_in
        return limit_bytes if is_logged_in else min(limit_bytes, UNAUTHENTICATED_BYTES_MAX)

    def _protocol_error(self) -> str | None:
        """Return the error for a malformed or oversized request, if there is one.

        The caller answers all earlier requests first, then sends this error and closes the
        connection.
        """
        limit_bytes = self._request_limit_bytes()
        if self._scanner.announced_bytes > limit_bytes and self.upstream.is_ready:
            is_logged_in = self.upstream.session.is_logged_in
            advice = "send it in parts, and a value with APPEND" if is_logged_in else "log in first"
            return f"the request is larger than {limit_bytes} bytes: {advice}"
        return self._scanner.error

    def _count_input(self, added_bytes: int) -> None:
        self._input_bytes += added_bytes
        self._shared.input_bytes += added_bytes

    def _regulate_reading(self) -> None:
        """Pause or resume reading from the application, depending on how much input is buffered.

        Reading normally pauses at INPUT_BYTES_MAX. The limit is higher in two cases:

        - The application is not reading its replies. It may want to send its whole pipeline first,
          so a pause would deadlock.
        - The node is silent. The proxy must then read on, to notice if the client disconnects.
        """
        limit_bytes = INPUT_BYTES_MAX
        upstream = self.upstream
        is_stuck = self._is_output_full or (
            upstream.session.awaits_reply and self._waited_s(now_s()) >= PROMPT_S
        )
        if is_stuck and upstream.session.is_logged_in:
            limit_bytes = max(limit_bytes, READ_AHEAD_BYTES_MAX - self._shared.input_bytes)
        if self._input_bytes >= limit_bytes and self._state < DRAINING:
            self._transport.pause_reading()
        elif not (self._is_at_eof or self._transport.is_reading()):
            self._sent_writes.on_reading_resumed()
            self._transport.resume_reading()

    def _waited_s(self, time_s: float) -> float:
        """Return how long the client's current request has been held up.

        The request waits either for a silent node, or for the unanswered write of another client
        that has disconnected.
        """
        held_s = self._writer.held_s
        return self.upstream.silent_s(time_s) if held_s is None else time_s - held_s

    # ---- Replies ----

    def on_pop(self, pop: Pop, end_bytes: int) -> None:
        self._settle_pops()
        self._deliveries.add(pop, end_bytes)
        self._is_ordinary = False

    def on_replies(self, data: bytes) -> None:
        self._write(data)
        if not (data and self._is_ordinary):
            self._advance()

    def _settle_pops(self, error: BaseException | None = None) -> None:
        if self._deliveries:
            self._deliveries.settle(self._undelivered_bytes(error))

    def _write(self, data: bytes) -> None:
        if data and not self._is_lost:
            if self._long_output is None and len(data) < LONG_OUTPUT_BYTES_MIN:
                self._transport.write(data)
            else:
                self._queue_long_output(data)
        # A closing transport discards the data, so do not add it to ``written_bytes``. Otherwise a
        # discarded reply to BLPOP would look delivered, and the proxy would not put the popped
        # element back.
        if self._is_ordinary or not self._transport.is_closing():
            self._deliveries.written_bytes += len(data)
        else:
            self._discarded_bytes += len(data)

    def _queue_long_output(self, data: bytes) -> None:
        if self._long_output is None:
            self._long_output = LongOutput(self._transport, self._end_long_output)
            self._long_output.resume()
            self.pause_writing()
        self._long_output.add(data)

    def _end_long_output(self) -> None:
        self._long_output = None
        self.resume_writing()
        if self._state is FINISHED:
            self._end_output()

    def pause_writing(self) -> None:
        self._is_output_full, self._is_ordinary = True, False
        self._watch()
        self._sender.step_aside()
        self.upstream.set_reading(False)
        if self._state is not FINISHED:
            self._regulate_reading()

    def resume_writing(self) -> None:
        if self._long_output is not None:
            self._long_output.resume()
            return
        self._is_output_full = False
        self.upstream.set_reading(True)
        # Defer this, because ``_advance`` may close the transport, which asyncio does not allow
        # here.
        asyncio.get_running_loop().call_soon(self._advance)

    def _undelivered_bytes(self, error: BaseException | None = None) -> int:
        """Return how many bytes of the output have certainly not reached the application's host."""
        # In ``connection_lost``, asyncio has already emptied its write buffer, so its size is 0.
        # But if writing was paused, at least one byte must have been in it.
        buffered_bytes = self._transport.get_write_buffer_size() or int(self._is_output_full)
        buffered_bytes += 0 if self._long_output is None else self._long_output.size_bytes
        # A reset after the EOF means that the client has refused output. macOS then reports none.
        was_refused = self._is_at_eof and not is_connected(self._socket)
        return max(buffered_bytes + unacknowledged_bytes(self._socket, error), int(was_refused))

    # ---- The end ----

    def end_input(self) -> None:
        """Begin to close: let the client finish its current pipeline, answer it, then close."""
        time_s = now_s()
        if self._state is OPEN:
            self._transition("end")
            self._ending_s = time_s
        has_write = self.upstream.relay.has_sent_write or self._has_unanswered_write()
        # Try not to close in the middle of a pipeline that writes. If some of its input is
        # buffered, wait up to PIPELINE_END_S. If none is, more may still be in transit, so wait
        # briefly.
        wait_s = PIPELINE_END_S if self._has_unsent_input() else PROMPT_S
        goes_on = has_write and time_s < self._ending_s + wait_s
        if self._state is ENDING and (self._is_at_eof or not goes_on):
            self._transition("last_request")
        self._advance()

    on_messages_missed = end_input

    def stop(self) -> None:
        """Close for a shutdown, as soon as the client's requests are answered and delivered.

        A slow subscriber is closed without waiting for it to read its messages. The shutdown makes
        it miss messages in any case.
        """
        is_behind = self._is_output_full or bool(self._undelivered_bytes())
        is_overdue = self._state is not OPEN and now_s() >= self._ending_s + PROMPT_S
        if is_behind and is_overdue and self._only_listens:
            self._log_close("kv-proxy stops, and it is behind with its messages")
            # Unlike ``self.abort``, this sends no TCP reset, so the kernel still delivers the data
            # in its buffer.
            self._transport.abort()
            return
        self.end_input()
        self._close_if_delivered()

    def _close_if_delivered(self) -> None:
        if self._state is FINISHED and not self._undelivered_bytes():
            self._transport.close()

    @property
    def _only_listens(self) -> bool:
        """Whether the client gets pushed messages, and no write or blocking pop is unfinished."""
        is_owed = self.upstream.session.is_in_write or self._deliveries
        return self.upstream.relay.is_listening and not is_owed

    @property
    def is_slow_to_stop(self) -> bool:
        """Whether this client would delay a shutdown, by reading slowly or waiting for a node."""
        session = self.upstream.session
        is_waiting = session.awaits_reply and self._waited_s(now_s()) >= PROMPT_S
        if self._only_listens or (is_waiting and self._is_blocked()):
            return False
        return is_waiting or self._is_output_full

    def _log_close(self, reason: str) -> None:
        self._shared.log_close(self.upstream.session, reason)

    def eof_received(self) -> bool:
        # The TCP packet that carries the EOF also acknowledges what the client has received. So
        # check again whether our replies to BLPOP and the like have arrived.
        self._settle_pops()
        self._is_at_eof, self._written_at_eof = True, self._deliveries.written_bytes
        self._watch()
        upstream, session = self.upstream, self.upstream.session
        waited_s, is_timeout = self._waited_s(now_s()), has_timed_out(self._socket)
        was_seen_waiting = self._waiting_at_bytes == self._received_bytes
        has_waited = waited_s >= PROMPT_S and (was_seen_waiting or is_timeout)
        upstream.may_resume = not has_waited
        is_at_node = self._is_at_node
        has_given_up = has_waited and session.awaits_reply and not is_at_node
        due_count = len(session.in_flight) + len(session.queued) + self._has_unsent_input()
        # TCP's clock is coarse, so a quick reply may seem older than its request. ``is_timeout`` is
        # then true for a client that has read the reply, and closes later.
        has_missed_reply = bool(due_count) or not is_connected(self._socket)
        if (is_timeout and has_missed_reply) or (was_seen_waiting and session.awaits_reply):
            self._suspect_retry()
        if not self._has_unanswered_write():
            self._sent_writes.close()
        elif not (self._is_output_full or self._refusal):
            self._writer.on_left(waited_s)
        if has_given_up or (is_timeout and not session.is_blocked):
            served_s = now_s() - waited_s - self._opened_s
            self._shared.listen_queues.on_timed_out(now_s(), served_s=served_s)
        # A pop that waits at the node is withdrawn at once, so that it takes no element.
        is_in_pop = due_count == 1 and session.is_popping and is_at_node
        if self._deliveries and not due_count:
            self.abort()
        elif self._state is FINISHED:
            if self._long_output is None:
                self._transport.close()
        elif has_given_up or is_in_pop:
            self._drop_requests()
        else:
            self.end_input()
        return True

    @property
    def _is_at_node(self) -> bool:
        """Whether the client's requests go to a node, without waiting in the proxy."""
        return self.upstream.is_ready and self._writer.held_s is None

    def _suspect_retry(self) -> None:
        """Note that the client has given up, so that its library may send its requests again."""
        node = self.upstream.connected_node if self._is_at_node else None
        is_served = node is not None and node.detector.unavailable_s == math.inf
        self._sent_writes.on_gave_up(is_served=is_served)

    def _drop_requests(self) -> None:
        """End a client that has sent EOF, and whose requests would have to wait.

        Libraries end a blocked connection that way, and expect it to close without a reply.
        """
        is_blocked = self.upstream.session.blocked_since_s is not None or self._is_blocked()
        if is_blocked and not self._has_unanswered_write():
            self._finish()
        else:
            self.upstream.give_up(AbandonedError())

    def _has_unanswered_write(self) -> bool:
        session = self.upstream.session
        requests = chain(session.in_flight, session.queued, self._backlog)
        return bool(self._input) or any(map(is_lasting_write, requests))

    def _is_dispensable(self) -> bool:
        """Whether a closing client can be closed at once, although it has unanswered requests.

        Ending a blocking pop loses no data: an element that is pushed later goes to another client.
        """
        session = self.upstream.session
        if self._is_lost:
            has_pop = session.is_popping or bool(self._deliveries)
            return has_pop or self._discarded_bytes > DISCARDED_BYTES_MAX
        return session.is_popping and session.is_blocked and not self._is_at_eof

    def on_end(self, errors: bytes = b"", refusal: bytes = b"") -> None:
        if self.upstream.session.awaits_reply and not (errors or self._is_at_eof):
            self._suspect_retry()
        if not (refusal and (self._input or self._scanner.has_rest)):
            self._finish(errors + refusal * len(self._backlog))
            return
        self._refusal, self._is_ordinary = (refusal, now_s() + LINGER_S), False
        self._write(errors)
        self._close_upstream()
        self._advance()

    def _close_upstream(self) -> None:
        self._check_is_reading(now_s())
        self._special.close()
        self._writer.close()
        self._sent_writes.close()
        requeue(self._shared, self.upstream.close())

    def _finish(self, last_replies: bytes = b"") -> None:
        """Drop all requests, and close the connection to the node.

        Close the application's connection too, once ``last_replies`` have been sent.
        """
        if self._state is FINISHED:
            return
        self._transition("finish")
        self._progress = None
        self._write(last_replies)
        if self._refusal is None:
            self._close_upstream()
        self._count_input(-self._input_bytes)
        self._input.clear()
        self._backlog.clear()
        self._scanner = RequestScanner()
        if self._is_lost:
            self._forget()
        else:
            self._end_output()

    def _end_output(self) -> None:
        """Send the EOF after the last replies. A long reply calls this again when it is written."""
        if self._is_at_eof:
            self._close_after_eof()
        elif not self._transport.is_closing():
            # Closing with unread input would send a reset, which can destroy the last replies.
            self._transport.resume_reading()
            try:
                if self._long_output is None:
                    self._transport.write_eof()
            except OSError:
                self._transport.abort()

    def _close_after_eof(self) -> None:
        """Close the socket, unless it is still open whether a popped element will arrive."""
        is_in_transit = self._deliveries.is_in_transit(self._undelivered_bytes())
        if self._long_output is None and not (is_in_transit and is_connected(self._socket)):
            self._transport.close()

    def abort(self) -> None:
        """Close at once with a TCP reset, which discards the unsent output.

        That output may hold the reply to a blocking pop. The proxy requeues such an element, so the
        client must not receive it as well.
        """
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._transport.abort()

    def close_at_exit(self) -> None:
        """Close at once, because the proxy exits.

        The reply to a blocking pop may still be in the socket's send buffer. If a node is
        available, discard the reply with a TCP reset, and requeue the element. Otherwise close
        without a reset, so that the kernel keeps trying to deliver the reply.
        """
        if self._deliveries and not self._shared.is_ready:
            self._transport.abort()
        else:
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._settle_pops(exc)
        if isinstance(exc, TimeoutError):
            self._log_close(HOST_GONE)
        self._is_lost = True
        has_write = exc is not None and self._refusal is None and self._has_unanswered_write()
        if has_write:
            self._writer.on_left(self._waited_s(now_s()))
        # A reset alone shows no unread reply, because some libraries close every connection so.
        is_owed = self.upstream.session.awaits_reply or self._is_output_full
        if not self._is_at_eof and (is_owed or isinstance(exc, BrokenPipeError)):
            was_seen_waiting = self._waiting_at_bytes == self._received_bytes
            has_waited = was_seen_waiting or self._waited_s(now_s()) >= PROMPT_S
            if has_waited or has_timed_out(self._socket):
                self._suspect_retry()
        # A client that has closed right after its requests wants its writes, but not the replies.
        is_fire_and_forget = self._written_at_eof is not None and self.upstream.may_resume
        if self._state is FINISHED:
            self._forget()
        elif has_write and is_fire_and_forget and not self._is_output_full:
            self._advance()
        else:
            self._finish()

    def _forget(self) -> None:
        """Release the client, now that it is FINISHED and its socket is closed."""
        requeue(self._shared, self._deliveries.take())
        self._long_output = None
        self._shared.watched.clients.pop(self, None)
        self._on_closed(self)

    # ---- For the watchdog ----

    def _watch(self) -> None:
        """Have the proxy's timer check this client for timeouts, until the client is idle."""
        if not (self._is_lost and self._state is FINISHED):
            self._shared.watched.clients[self] = None

    @property
    def needs_checks(self) -> bool:
        """Whether the proxy's timer must keep calling ``check``, since the client is not idle."""
        is_ending = self._state is not OPEN or self._refusal is not None
        has_output = self._is_output_full or self._deliveries or self._transit_watch.has_suspended
        return bool(is_ending or has_output or self._has_unsent_input() or self.upstream.is_waiting)

    def check(self, time_s: float) -> None:
        """Run the watchdog's periodic checks, and close the client if a time limit has passed."""
        upstream = self.upstream
        if self._state is ENDING:
            self.end_input()
        if self._is_at_eof:
            self._check_is_reading(time_s)
        elif self._input and self._state is not FINISHED:
            self._regulate_reading()
        if not self._is_at_eof and upstream.session.awaits_reply:
            self._check_is_waiting(time_s)
        if self._refusal is None:
            self._writer.check(time_s)
        elif time_s >= self._refusal[1] and not (self._is_output_full or self._is_at_eof):
            self._finish()
        if any(map(may_block, upstream.session.in_flight)):
            self._check_blocked_host(time_s)
        elif self._host_checked_s is not None and upstream.relay.is_subscriber:
            self._host_checked_s = None
            probe_seldom(self._socket, self._shared.dead_host_s)
        is_blocked = self._state is DRAINING and upstream.is_ready and self._is_blocked()
        is_silent_for_long = upstream.silent_s(time_s) >= self._shared.options.silence_s
        if is_blocked and is_silent_for_long and not self._is_output_full:
            if self._is_at_eof:
                self._drop_requests()
            else:
                self._finish()
        self._check_stall(time_s)
        self._check_deliveries(time_s)
        if self._is_at_eof and self._state is FINISHED:
            self._close_after_eof()

    def _check_is_waiting(self, time_s: float) -> None:
        """Find out whether the client is still there when it has waited PROMPT_S for a reply.

        Its EOF may have arrived long ago, while the proxy was busy or had paused reading. So this
        takes a timer, which the event loop runs only after it has read the sockets once more.
        """
        if self._transport.is_reading() and self._waiting_at_bytes != self._received_bytes:
            # If the request has waited long, the latest input may still have only just arrived.
            rest_s = PROMPT_S - self._waited_s(time_s)
            asyncio.get_running_loop().call_later(
                rest_s if rest_s > 0 else PROMPT_S, self._note_waiting, self._received_bytes
            )

    def _note_waiting(self, received_bytes: int) -> None:
        self._waiting_at_bytes = received_bytes

    def _check_deliveries(self, time_s: float) -> None:
        """Close the connection if a blocking pop's reply can't reach the client.

        The popped element is then requeued.
        """
        shared, deliveries = self._shared, self._deliveries
        if not deliveries:
            self._transit_watch.check(self._socket, shared.dead_host_s, is_in_transit=False)
            return
        undelivered_bytes = self._undelivered_bytes()
        is_in_transit = deliveries.is_in_transit(undelivered_bytes)
        if self._transit_watch.check(self._socket, shared.dead_host_s, is_in_transit=is_in_transit):
            self._log_close(HOST_GONE)
            self.abort()
        elif deliveries.is_too_late(undelivered_bytes, time_s, shared.exit_s):
            self._log_close(_POP_AT_EXIT)
            self.close_at_exit()
        else:
            deliveries.renew_sessions(shared, undelivered_bytes, time_s)
            # Forget the popped elements that TCP has acknowledged. A Unix socket has no
            # acknowledgments, so keep its elements until the client closes the socket. Only then
            # can the proxy tell whether the client has read them.
            if self._socket.family != socket.AF_UNIX:
                deliveries.settle(undelivered_bytes)

    def _check_blocked_host(self, time_s: float) -> None:
        """Withdraw a blocking command from the node while the client's host does not answer.

        Elements then go to other clients, and not to a host that may be dead. The command is sent
        again when the host answers.
        """
        if self._host_checked_s is None:
            probe_often(self._socket, self._shared.dead_host_s)
        elif time_s < self._host_checked_s + PROBE_INTERVAL_S / 2:
            return
        self._host_checked_s = time_s
        if self._state is OPEN and is_silent(self._socket):
            self.upstream.suspend()
        else:
            self.upstream.connect()

    def _check_stall(self, time_s: float) -> None:
        """Close a client that has stalled for STALL_S in the middle of a request or a reply."""
        if not (self._state is FINISHED or self._is_output_full or self._scanner.has_rest):
            self._progress = None
        elif self._stalled_s(time_s) >= STALL_S and not self._may_stall:
            self._log_close(f"it has stalled for {STALL_S} s in the middle of a request or a reply")
            self.abort()
        elif self._state is FINISHED and self._stalled_s(time_s) >= LINGER_S:
            self._close_if_delivered()

    @property
    def _may_stall(self) -> bool:
        """Whether the client may stop sending or reading without being closed after STALL_S.

        A client may do so while the reply to its blocking pop is on the way. So may a subscriber
        with unread messages.
        """
        if self._deliveries.is_in_transit(self._undelivered_bytes()):
            return True
        return self._is_output_full and self._state is OPEN and self.upstream.relay.is_subscriber

    def _check_is_reading(self, time_s: float) -> None:
        """After EOF, find out whether the client has only half-closed.

        A fully closed socket answers any output with a reset. One that is half-closed acknowledges
        the output, or leaves it waiting if its buffer is full.
        """
        if self._written_at_eof is None or self._is_lost or not is_connected(self._socket):
            return
        delivered_bytes = self._deliveries.written_bytes - self._undelivered_bytes()
        is_stalled = self._is_output_full and self._stalled_s(time_s) >= PROMPT_S
        if delivered_bytes > self._written_at_eof or is_stalled:
            self._written_at_eof, self.upstream.may_resume = None, True
            self._sent_writes.on_reading()
            self._writer.on_reading()

    def _is_blocked(self) -> bool:
        """Whether the request in flight is a blocking command that may never be answered.

        A closing connection waits only briefly for such a request. WAIT and WAITAOF depend only on
        the nodes, and normally end soon. So they count as blocking only after the client has sent
        EOF.
        """
        session = self.upstream.session
        if not session.in_flight or session.state.transaction:
            return False
        request = session.in_flight[0]
        return may_block(request) and (self._is_at_eof or not request[0].startswith(b"WAIT"))

    def _stalled_s(self, time_s: float) -> float:
        """Return how long the application has neither sent nor read any bytes.

        Returns 0 while the application is waiting for the proxy or the node.
        """
        is_own_turn = self._state is FINISHED or self._is_output_full
        if not is_own_turn and (self._input or self.upstream.session.awaits_reply):
            self._progress = None
            return 0.0
        sent_bytes = self._deliveries.written_bytes - self._undelivered_bytes()
        if self._progress is None or self._progress[0] != self._received_bytes + sent_bytes:
            self._progress = self._received_bytes + sent_bytes, time_s
        return time_s - self._progress[1]


def _remote_address(transport: asyncio.BaseTransport) -> str:
    """Return the application's address if it is on another host, or else "".

    A client is local if it uses a Unix socket or a loopback address, or if both ends of the
    connection have the same IP address. Nodes use the same rule.
    """
    there, here = (transport.get_extra_info(name) for name in ("peername", "sockname"))
    if not isinstance(here, tuple):  # a Unix socket
        return ""
    # The client has already disconnected, so its address is unknown. Treat it as remote, because
    # its requests may still be read and executed.
    if there is None:
        return "0.0.0.0:0"
    address = ipaddress.ip_address(there[0].partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    if there[0] == here[0] or address.is_loopback:
        return ""
    return f"[{address}]:{there[1]}" if address.version == 6 else f"{address}:{there[1]}"
