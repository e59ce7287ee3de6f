"""A client connection, shared between the event loop and the client's own thread.

Each connection has a thread, ``client-N``, that sleeps whenever it can: with many clients, waking a
thread per request would cost more than the request. The event loop (thread ``raft-loop``) reads for
all sleeping connections. It proposes their writes together and runs their reads behind one read
barrier (``Batch``), and it sends the replies (docs/adr/0018).

The client thread does whatever may be slow: a request that spans several reads, a long command, a
large reply, or waiting for a primary. Then it sleeps again. The state says who owns the client's
requests:

| state | requests are with | reader | the client thread wakes |
|---|---|---|---|
| IDLE | nobody: there are none | raft-loop | when a request can't be batched |
| BATCHED | a batch | raft-loop | likewise, after the batch: BACKLOGGED |
| BACKLOGGED | a batch, and more are queued | nobody | when the batch has answered |
| RETURNED | nobody: the batch failed, or left replies unsent | nobody | now, to finish them |
| LISTENING | nobody: there are none | raft-loop | on any input |
| AWAKE | the client thread | the client thread | |

A client is LISTENING instead of IDLE if it receives push messages or has turned replies off. A
reply must not split a push, so all its output goes through its output buffer. A client that only
receives invalidations can be IDLE: they are held while a reply is due
(``kvstore/feeds/tracking/tracker.py``).

A connection ends in one of these ways. In the first three, received requests are answered first.
1. The client sends QUIT or closes its side. If it is blocked, the element goes to another client.
2. The client violates the protocol. The error is the last reply.
3. This node steps down or stops: ``stop_reading``. The client then looks for the new primary.
4. The client stalls for STALL_S, in mid-request or with a reply unread.
5. A reply can't be sent in full, which would corrupt all later ones: ``_disconnect``.
"""

from __future__ import annotations

import errno
import logging
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Final

from kvstore.client_sockets import half_close_and_detect_unread, receive_some, wait_readable
from kvstore.commands.request_parser import RequestParser
from kvstore.errors import AccessError
from kvstore.feeds.blocking.pop_acks import Delivery
from kvstore.feeds.output_buffers import DuplexSocket, coalesce_replies
from kvstore.protocol import resp
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import (
    REPLIES_BYTES_MAX,
    Argv,
    Encoded,
    join_encoded,
    reply_size_bytes,
)
from kvstore.server import request_stats, store_operations
from kvstore.server.admission import admit
from kvstore.server.executor import Executor
from kvstore.server.pipeline import unfinished_multi_length
from kvstore.server.request import Request
from kvstore.server.request_stats import record_arrival
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.state.store import Result
from raft.transport.sockets import SocketReader, configure_socket, send_nonblocking, shutdown_socket
from raft.transport.tls import TlsSocket

log = logging.getLogger(__name__)

RECEIVE_BYTES: Final = 64 * 1024
# The read size while a request is incomplete. Larger pipelines cost less per command.
PIPELINE_BYTES: Final = 1024 * 1024
BUDGETED_READ_BYTES: Final = 256 * 1024  # instead, under --max-memory
TRANSACTION_HOLD_S: Final = 0.05  # how long an open MULTI waits for the rest of a partial request
# The timeout for a partial request to continue, a reply to be read, or the client's host to
# respond.
STALL_S: Final = 60
LINGER_S: Final = 10.0
# How long to watch for a reset from a closing client with an unacknowledged pop.
FINAL_ACK_WAIT_S: Final = 0.2
# Plain-text replies check values for JSON, at 0.3 s per MiB. The event loop encodes no more than
# this, because it also reads from peers, and a peer that seems silent is presumed dead.
TEXT_REPLY_BYTES_MAX: Final = 64 * 1024


class ConnectionState(Enum):
    """Which thread owns a connection's requests: see the module docstring."""

    IDLE = auto()
    BATCHED = auto()
    BACKLOGGED = auto()
    RETURNED = auto()
    LISTENING = auto()
    AWAKE = auto()


# Each request reads these several times, and enum attribute access is five times slower in Python
# 3.11.
_IDLE, _BATCHED, _RETURNED = ConnectionState.IDLE, ConnectionState.BATCHED, ConnectionState.RETURNED


class Connection:
    """One client's connection. ``kvstore/server/batch.py`` reads for it while its thread sleeps."""

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        service: Service,
        register: Callable[[Connection], None],
    ) -> None:
        """``register`` hands the socket to the event loop until the client thread is woken."""
        self.fd = sock.fileno()
        self._sock = sock
        self._service = service
        self._register, self._loop = register, service.node.loop
        traffic = service.statistics.traffic
        self._record_received, self._record_sent = traffic.received.record, traffic.sent.record
        self.client = Client(service, sock, address)
        self.executor = Executor(self.client)
        self._reply_socket = self.client.reply_socket = DuplexSocket(
            sock, service.replies, STALL_S, self._may_read_ahead
        )
        # Owned by whichever thread is reading: ``raft-loop`` or the client thread.
        self._parser = self.client.parser = RequestParser(service.settings.request_bytes_max)
        self.items: list[ParsedRequest] = []  # received, but not yet answered or batched
        self._at_eof = False
        self._was_reset = False  # the client left data unread
        self._delivery: Delivery | None = None  # the popped element in the batch reply being sent
        # Set by ``stop_reading``. The last line may then be truncated, so an unterminated line is
        # not executed.
        self._reading_stopped = False
        # Guards ``state`` while a batch holds requests, when several threads may change it.
        self._lock = threading.Lock()
        self.state = ConnectionState.AWAKE
        # The work that a batch has handed back, in state RETURNED.
        self._returned: Sequence[Argv] = ()
        self._unsent: Iterator[Encoded] | None = None
        # The client thread sleeps on this lock. Releasing it wakes the thread.
        self._asleep = threading.Lock()
        self._asleep.acquire()
        # A bug on the event loop, re-raised by the client thread.
        self._encode_failure_outcome: Exception | None = None

    def stop_reading(self) -> None:
        """Answer what has arrived, then close. From any thread."""
        self._reading_stopped = self.client.is_draining = True
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RD)

    # ---- The client thread ----

    def serve(self) -> None:
        """Serve requests until the connection ends. Raises OSError if the client is gone or stalls."""
        configure_socket(self._sock, self._service.runtime_config.dead_peer_timeout_s, STALL_S)
        for option in (socket.SO_SNDTIMEO, socket.SO_RCVTIMEO):
            _set_socket_timeout(self._sock, option, STALL_S)
        self._service.clients[self.client.id] = self.client
        self.client.wake_for_pushes = self._wake_for_pushes
        self._service.access.log_in_as_default(self.client)
        self._service.statistics.connections_count += 1
        try:
            if isinstance(self._sock, TlsSocket):
                # The first request may have arrived with the end of the handshake, where poll can't
                # see it.
                with suppress(BlockingIOError):
                    self._feed_parser(self._sock.recv_all(may_wait=False))
                self._execute_items()
                self._drain_partial_requests()
            while not self._should_close():
                self._park_client_thread()
                self._execute_items()
                self._drain_partial_requests()
            if self._reading_stopped and self.client.unacked_pops:
                self._was_reset |= half_close_and_detect_unread(self._sock, FINAL_ACK_WAIT_S)
            if self._parser.broken:
                lingering_close(self._sock)
        except OSError as error:
            self._was_reset |= isinstance(error, ConnectionError)
            raise
        finally:
            self.client.unacked_pops.on_disconnect(was_reset=self._was_reset)
            self._service.request_budget.release(self)
            del self._service.clients[self.client.id]
            self._service.runtime_config.end_config_set(self.client.id)
            self._service.blocked.pop(self.client.id, None)
            self.client.unwatch()
            self.client.wake_for_pushes = lambda: None  # break the reference cycle
            self._stop_pushes()
            self._service.feeds.tracking.on_target_closed(self.client)
            self._reply_socket.close()

    def _stop_pushes(self) -> None:
        if self.client.output_buffer is not None:
            self.client.cancel_push_feeds()
            self.client.output_buffer.close()

    def _should_close(self) -> bool:
        return self.client.close_after_reply or self._parser.broken or self._at_eof

    def _park_client_thread(self) -> None:
        """Let the event loop read until there is work for this thread."""
        client = self.client
        client.update_output_buffer()
        is_idle = not (client.receives_pushes or client.replies_to_skip)
        self.state = ConnectionState.IDLE if is_idle else ConnectionState.LISTENING
        self._register(self)
        if self._service.feeds.tracking.is_target(
            client
        ):  # it may have just become a redirect target
            self._wake_for_pushes()
        self._asleep.acquire()
        if self.state is ConnectionState.RETURNED:
            self._loop.unregister(self.fd)
            self.items[:0] = map(list, self._returned)
            self._returned = ()
            self.state = ConnectionState.AWAKE
            self._send_unsent()
        if self._encode_failure_outcome is not None:
            raise self._encode_failure_outcome

    def _send_unsent(self) -> None:
        """Send any replies that the batch has handed to this thread."""
        replies, self._unsent = self._unsent, None
        if replies is None:
            return
        try:
            for group in coalesce_replies(replies):
                self._send(group)
        except OSError:
            self._was_reset = True
            self._disconnect()  # the client stalled for STALL_S
        finally:
            self._on_replies_sent()

    def _wake_for_pushes(self) -> None:
        """Wake the client thread so that it sets up for push messages. Any thread."""
        sleeps = self.state in (
            ConnectionState.IDLE,
            ConnectionState.BATCHED,
            ConnectionState.LISTENING,
        )
        if sleeps and not self.client.receives_pushes and self._loop.unregister(self.fd):
            self.wake()

    def _execute_items(self, *, is_sending: bool = True) -> None:
        """Execute and answer ``items``. ``is_sending`` means that the rest of a partial request is
        coming.
        """
        items, self.items = self.items, []
        may_hold = is_sending and self.client.user is not None and not self._should_close()
        if may_hold and self._parser.has_partial:
            # An open transaction can wait for its EXEC, and run together with what follows.
            end = len(items) - unfinished_multi_length(items)
            items, self.items = items[:end], items[end:]
        for replies in coalesce_replies(self.executor.execute(items)):
            self._send(replies)
        if items and self.client.queue is None:
            self._service.request_budget.release(self)
        self._service.runtime_config.end_config_set(self.client.id)

    def _drain_partial_requests(self) -> None:
        """Keep reading and answering until no partial request remains."""
        while not self._should_close():
            if self._parser.is_paused:
                self._parse()
            elif self._reply_socket.has_received:
                self._feed_parser(self._reply_socket.pop_received())
            elif self.items and not wait_readable(self._sock, TRANSACTION_HOLD_S):
                # The client may be waiting for the reply to MULTI.
                self._execute_items(is_sending=False)
                continue
            elif self._parser.has_partial:
                self._feed_parser(self._receive_more())
            else:
                return
            self._execute_items()

    def _receive_more(self) -> bytes:
        """Wait for more of a partial request, and until ``--max-memory`` allows reading it."""
        budget = self._service.request_budget
        if not budget.is_limited:
            return receive_some(self._sock, PIPELINE_BYTES)
        lane = budget.lane(self, self._parser.bytes_needed)
        if not wait_readable(self._sock, 0):
            lane.await_client(self)
            if not wait_readable(self._sock, STALL_S):
                raise BlockingIOError(errno.EAGAIN, "the client has stalled in mid-request")
        lane.reserve(self, BUDGETED_READ_BYTES)
        data = receive_some(self._sock, BUDGETED_READ_BYTES)
        lane.adjust(self, len(data) - BUDGETED_READ_BYTES)
        return data

    def _send(self, replies: Encoded) -> None:
        if self.client.output_buffer is None:
            self._service.replies.send(self._reply_socket, replies, self._disconnect)
        else:
            self.client.output_buffer.send(replies, self._reply_socket.receive_now)

    def _may_read_ahead(self) -> bool:
        """Whether requests may be buffered while replies are sent."""
        return self.client.user is not None

    def _disconnect(self) -> None:
        shutdown_socket(self._sock)

    # ---- Whichever thread is reading ----

    def _feed_parser(self, data: bytes) -> None:
        """Parse received bytes into ``items``. Empty data means EOF."""
        if data:
            self._record_received(len(data))
            self._parser.feed(data)
            self._parse()
        else:
            self._at_eof = True
            self._add_items([] if self._reading_stopped else self._parser.take_at_eof())

    def _parse(self) -> None:
        """Add the complete requests, under the size limit that applies to this client now."""
        self._parser.set_authenticated(self.client.user is not None)
        self._add_items(self._parser.take())

    def _add_items(self, items: list[ParsedRequest]) -> None:
        self.client.language = self._parser.language
        if items:
            record_arrival(self.client, items)
            self.items += items

    # ---- Thread raft-loop ----

    def read(
        self,
        receiver: SocketReader,
        add_to_batch: Callable[[Connection, Sequence[list[bytes]]], bool],
    ) -> bool:
        """Read from the socket and batch the requests. Returns False if the client thread must take over."""
        if self.state is _RETURNED:
            return False  # the client thread is about to read
        try:
            data = receiver.receive(self._sock)
        except BlockingIOError:
            return True
        except OSError as error:  # a silent host may only have lost its network
            data, self._was_reset = b"", isinstance(error, ConnectionError)
        parser = self._parser
        commands = parser.parse_resp_fast_path(data) if self.state is _IDLE else []
        if type(commands) in FAST_PATH_TYPES or commands:
            self._record_received(len(data))
            record_arrival(self.client, commands)
        else:
            self._feed_parser(data)
        if self.state is not _IDLE or self._at_eof or parser.broken or parser.is_paused:
            self.items += commands
            return False
        # Continues in ``Batch.try_add``.
        return add_to_batch(self, commands)

    def reject_unauthorized(self) -> bool:
        """Reject forbidden requests on the event loop, so that a refusal costs no more than serving."""
        client, items = self.client, self.items
        if (
            client.is_unrestricted
            or client.queue is not None
            or client.output_buffer is not None
            or not items
        ):
            return False
        refusals = []
        for item in items:
            refusal = admit(client, item)
            if not isinstance(refusal, AccessError):
                return False
            refusals.append(refusal)
        self.items = []
        replies = self.executor.reject_all(items, refusals)
        try:
            sent = send_nonblocking(self._sock, replies)
            self._record_sent(sent)
        except OSError:  # the client is gone, or is not reading
            sent = 0
        if sent < len(replies):
            self._disconnect()
        return True

    def wake(self, failure: Exception | None = None) -> None:
        """Wake the client thread, after any batch in flight. The event loop has stopped reading."""
        if self.client.last_request.command == "CONFIG|SET":
            self._service.runtime_config.begin_config_set(self.client.id)
        blocked = None
        with self._lock:
            self._encode_failure_outcome = failure
            if self.state is ConnectionState.BATCHED:
                self.state, blocked = ConnectionState.BACKLOGGED, self.client.blocked
            elif self.state in (ConnectionState.IDLE, ConnectionState.LISTENING):
                self.state = ConnectionState.AWAKE
                self._asleep.release()
        if blocked is not None:  # it sent more or disconnected: keep watching for a disconnect
            self.client.socket.watch_disconnect(
                partial(self._service.blocked_clients.unblock, blocked)
            )

    def start_blocking(self, request: Request) -> None:
        """Start a blocking command, which counts as batched. Continues in ``_finish_blocking``."""
        begin_reply = partial(self.executor.track_reads, request)
        store_operations.start_blocking(
            request, begin_reply, partial(self._finish_blocking, request, time.monotonic())
        )

    def _finish_blocking(
        self, request: Request, began_s: float, result: Result | None, last_index: int
    ) -> None:
        if self.state is ConnectionState.BACKLOGGED:
            self.client.socket.unwatch_disconnect()
        if not store_operations.finish_blocking(request, result, last_index):
            self.client.close_after_reply = True
            self._finish_batch()
            return
        self._delivery = request.delivery
        request_stats.record_completion(self._service, [request], began_s, last_index)
        self.send_results(request.argvs, request.results)

    # ---- The thread that completes a batch: it must not block ----

    def retry_on_client_thread(self, commands: Sequence[Argv]) -> None:
        """Hand the commands of a failed batch to the client thread. None of them was proposed."""
        self._returned = commands
        self._return_to_thread()

    def _defer_replies(self, replies: Iterator[Encoded]) -> None:
        """Hand these replies to the client thread. Continues in ``_send_unsent``."""
        self._unsent = replies
        self._return_to_thread()

    def _return_to_thread(self) -> None:
        with self._lock:
            self.state = ConnectionState.RETURNED
            self._asleep.release()

    def send_results(self, commands: Sequence[Argv], results: Sequence[Result]) -> None:
        """Send the replies. Commands without a result have yet to run.

        A client that does not read can't block this thread: anything slow, and anything that the
        socket does not accept immediately, goes to the client thread.
        """
        client = self.client
        data = b""
        if client.language == "resp" and len(results) == len(commands):
            data = resp.encode_short_replies(results, client.protocol)
        if not data:
            self.executor.runner.reset_pipeline_timeout()  # the remaining commands get a fresh timeout
            replies = self.executor.encode_results(commands, results)
            limit_bytes = TEXT_REPLY_BYTES_MAX if client.language == "lines" else REPLIES_BYTES_MAX
            size_bytes = sum(reply_size_bytes(reply) for reply, _ in results)
            if len(results) < len(commands) or size_bytes > limit_bytes:
                self._defer_replies(replies)
                return
            data = join_encoded(replies)
        self.send_batch_reply(data)

    def send_fast_path_results(self, request: Request) -> None:
        """Like ``send_results``, for successful fast-path SETs or GETs."""
        if request.kind == "write":
            self.send_batch_reply(resp.OK_LINE * request.size)
        elif data := resp.encode_strings(request.strings, self.client.protocol):
            self.send_batch_reply(data)
        else:
            self.send_results(request.argvs, [(value, 0) for value in request.strings])

    def send_batch_reply(self, data: bytes) -> None:
        """Send encoded replies without blocking, and finish the batch."""
        cache, outbox = self.client.cache, self.client.output_buffer
        if cache is not None:
            data += self._service.feeds.tracking.take_messages(cache)
        try:
            # Nothing is added to the output buffer before ``stop_holding_invalidations``.
            is_free = outbox is None or outbox.is_empty
            count = send_nonblocking(self._sock, data) if is_free else 0
            self._record_sent(count)
        except BlockingIOError:
            count = 0
        except OSError:
            count = len(data)  # the client is gone, which its thread will notice
            self._was_reset = True
        if count < len(data):
            self._defer_replies(iter((data[count:],)))
        else:
            self._finish_batch()

    def _on_replies_sent(self) -> None:
        """Record that all replies of a batch are sent."""
        if self.client.cache is not None:
            self._service.feeds.tracking.stop_holding_invalidations(self.client.cache)
        if self._delivery is not None:
            self.client.unacked_pops.on_sent(self._delivery)
            self._delivery = None

    def _finish_batch(self) -> None:
        """Return to IDLE, or wake the client thread if more requests are queued."""
        self._on_replies_sent()
        with self._lock:
            if self.state is _BATCHED:
                self.state = _IDLE
            else:
                assert self.state is ConnectionState.BACKLOGGED
                self.state = ConnectionState.AWAKE
                self._asleep.release()


def _set_socket_timeout(sock: socket.socket, option: int, seconds: int) -> None:
    """Set a kernel timeout for each send or receive, which costs nothing until it fires."""
    sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", seconds, 0))


def lingering_close(sock: socket.socket) -> None:
    """Drain the socket so that the client can read the error. Closing with unread input sends a reset."""
    try:
        sock.shutdown(socket.SHUT_WR)
    except OSError:
        return  # the client has reset the connection: ENOTCONN, which is no ConnectionError
    _set_socket_timeout(sock, socket.SO_RCVTIMEO, 1)
    # A client that is still sending an oversized request reads the reply only afterwards.
    until_s = time.monotonic() + LINGER_S
    while time.monotonic() < until_s and sock.recv(RECEIVE_BYTES):
        pass
