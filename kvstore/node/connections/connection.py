"""A client connection, shared between the event loop and the client's own thread.

The client's thread, ``client-N``, does whatever may be slow: a long pipeline, a long command, a
large value, or waiting for the end of a pause. While it sleeps, the event loop (thread
``raft-loop``) reads the socket (``kvstore/node/connections/reader.py``). ``connection_states.py``
says which of the two handles the requests at any moment.

A connection ends in one of these ways. In the first three, received requests are answered first.

1. The client sends QUIT or closes its side. A waiting BLPOP or the like is cancelled, so that the
   next element goes to another client.
2. The client violates the protocol. The error is the last reply.
3. This node stops, or it steps down and only the primary may serve the client: ``stop_reading``.
   The client then looks for another node.
4. The client is gone, by the rules of ``kvstore/system/keepalive.py``.
5. The client stalls for STALL_S, in mid-request or with a reply unread. A subscriber may leave its
   messages unread for longer. A reply with a popped element has its own limit
   (``UnackedPops.stall_limit_s``).
6. A reply can't be sent in full, which would corrupt all later ones.
"""

import errno
import logging
import math
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from kvstore.errors import KVError, NoPrimaryError, NotPrimaryError
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.connections.client_threads import ClientThread
from kvstore.node.connections.connection_limit import log_connection_error
from kvstore.node.connections.connection_states import (
    AWAKE,
    BACKLOGGED,
    BATCHED,
    CLOSED,
    IDLE,
    RETURNED,
    TRANSITIONS,
    ConnectionState,
)
from kvstore.node.execution import admission, engine, request_stats
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.pipeline import REQUEST_COMMANDS_MAX, unfinished_multi_length
from kvstore.node.execution.reply_encoding import encode
from kvstore.node.execution.request import Request
from kvstore.node.execution.request_cost import SHORT_INPUT_BYTES, parse_cost_s
from kvstore.node.execution.request_stats import record_arrival
from kvstore.node.execution.timed_out_clients import is_abandoned_handshake
from kvstore.node.feeds.client_sockets import receive_some, wait_readable
from kvstore.node.feeds.output_buffers import DuplexSocket, coalesce_replies
from kvstore.node.overload.client_pacers import ClientPacers
from kvstore.node.service.runtime_config import PendingConfigSet
from kvstore.node.service.service import Service
from kvstore.protocol import resp
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import (
    REPLIES_BYTES_MAX,
    ChunkedBytes,
    Encoded,
    result_size_bytes,
)
from kvstore.protocol.timeouts import POP_TIMEOUT_S, STALL_S
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import parse_commands
from kvstore.store.commands.request_parser import RequestParser
from kvstore.store.state.store import Result
from kvstore.system.keepalive import HOST_GONE, PROMPT_S, has_timed_out
from kvstore.system.listen_queues import ListenQueues
from raft.core.limits import STEP_BYTES_MAX, STEP_ITEM_BYTES_MAX
from raft.transport.sockets import SocketReader, send_nonblocking, set_option, shutdown_socket
from raft.transport.tls import TlsSocket
from raft.util.clock import RealDeadline

log = logging.getLogger(__name__)


RECEIVE_BYTES: Final = STEP_BYTES_MAX
# The read size while a request is incomplete. Larger pipelines cost less per command.
PIPELINE_BYTES: Final = 1024 * 1024
# The read size with --max-memory. It is smaller, because this much memory must be reserved before
# each read.
BUDGETED_READ_BYTES: Final = 256 * 1024
# How long the commands after a MULTI are held back while more of the transaction is expected.
TRANSACTION_HOLD_S: Final = 0.05
_STALLED: Final = f"it has stalled for {STALL_S} s in the middle of a request or a reply"
_POP_OVERDUE: Final = f"its host has not acknowledged a popped element for {POP_TIMEOUT_S} s"
LINGER_S: Final = 10.0
# The event loop encodes at most this many bytes of plain-text replies at a time. Encoding is slow,
# 0.3 s per MiB, because it tests whether each value is valid JSON. While the loop encodes, it reads
# no messages from other nodes, and after a long gap it would think that they have failed.
TEXT_REPLY_BYTES_MAX: Final = 64 * 1024


class Reader(Protocol):
    """The methods of ``ClientReader`` that a connection uses to work with the event loop."""

    pacers: ClientPacers
    listen_queues: ListenQueues

    def register(self, connection: ClientConnection) -> None: ...
    def resume(self, connection: ClientConnection) -> None: ...
    def reserve_ticket(self, connection: ClientConnection, start: int = 0) -> None: ...
    def try_charge_parsing(self, cost_s: float) -> bool: ...
    def postpone(self, connection: ClientConnection, cost_s: float) -> None: ...


class ClientConnection:
    """One client's connection. ``kvstore/node/connections/reader.py`` reads for it while its thread sleeps."""

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        service: Service,
        reader: Reader,
        thread: ClientThread,
        on_closed: Callable[[ClientConnection], None],
    ) -> None:
        """``on_closed`` is called at the end to release the socket and the thread. It must not
        block.
        """
        self.fd = sock.fileno()
        self._sock = sock
        self._service = service
        self._reader, self._loop = reader, service.node.loop
        self._thread, self._on_closed = thread, on_closed
        traffic = service.statistics.traffic
        self._record_received, self._record_sent = traffic.received.record, traffic.sent.record
        self.client = Client(service, sock, address)
        self.executor = Executor(self.client)
        self._activity = self.client.activity
        self._mark_active = partial(service.active_clients.mark, self.client.id)
        # The client's thread is waiting for the client to send or read.
        self._awaits_client = False
        self._reply_socket = self.client.reply_socket = DuplexSocket(
            sock, service.replies, STALL_S, self._may_read_ahead
        )
        # The next fields belong to whichever thread is reading: ``raft-loop`` or the client's
        # thread.
        self._parser = self.client.parser = RequestParser(
            service.settings.request_bytes_max, service.memory.find_request_room_bytes
        )
        # The commands that were received, and are neither answered nor in a batch yet.
        self.items: list[ParsedRequest] = []
        # Input that the event loop has received after ``items``, but had no time to parse.
        self._unparsed = b""
        self._at_eof = False
        # With TLS, the node can't always tell which reply a closed client has refused.
        self.client.may_half_close = not isinstance(self.client.socket.sock, TlsSocket)
        # True if the connection has ended with a TCP reset from the client's host, rather than with
        # a normal close.
        self._was_reset = False
        # True while the client is blocked and its socket is only watched for a disconnect, not
        # read.
        self._watches_disconnect = False
        self._lock = threading.Lock()  # It guards ``state``.
        self.state = AWAKE
        # The bytes that have arrived during requests since ``items`` was last empty.
        self._ahead_bytes = 0
        # The replies that the event loop has left for the client's thread to send.
        self._unsent: Iterator[Encoded] | None = None
        # An unexpected exception that the event loop got while serving this connection. The
        # client's thread raises it again, and closes the connection.
        self._failure: Exception | None = None

    def transition(self, event: str) -> ConnectionState:
        """Apply ``event`` as TRANSITIONS says, and return the previous state. Thread-safe."""
        with self._lock:
            return self._transition_locked(event)

    def _transition_locked(self, event: str) -> ConnectionState:
        previous = self.state
        following = TRANSITIONS[event].get(previous)
        assert following is not None, f"{event} in state {previous.name}"
        if following is IDLE and self._service.settings.idle_s_max:
            # As in Redis, the time that a client has waited for its reply is not idle time.
            self.client.last_request.at_s = self._service.clock.now_s()
        self.state = following
        self._mark_active()
        return previous

    def stop_reading(self) -> None:
        """Answer the requests that have already arrived, then close. Any thread may call this."""
        self.client.socket.record_close("this node stops, or can't serve it now", on_purpose=False)
        self.client.drain()
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RD)

    def disconnect_if_stalled(self, now_s: float) -> None:
        """Disconnect a client that sent half a request, and then nothing for STALL_S.

        This applies only while the event loop reads the socket. Any thread may call this.
        """
        # Read ``has_partial`` before the time of the last input. If input arrived between the two
        # reads in the opposite order, we would see a partial request with an old time, and
        # disconnect a healthy client.
        is_partial = self.state is IDLE and self._parser.has_partial
        if is_partial and now_s > self.client.last_request.at_s + STALL_S:
            self.client.socket.disconnect(_STALLED, on_purpose=False)

    @property
    def is_at_rest(self) -> bool:
        """Whether the connection is idle, or is only waiting in a command such as BLPOP.

        ``ClientTimeouts`` stops checking such a connection, until new activity puts it back on the
        list of clients to check. Any thread may read this.
        """
        state = self.state
        if state is BATCHED:
            return self.client.blocked is not None
        return state is IDLE and not self._parser.has_partial

    def _is_executing(self) -> bool:
        """Whether this node is working on a request of the client. Any thread may call this.

        The result is False while the node waits for the client to send or read data.
        """
        has_no_request = self.state in (IDLE, CLOSED)
        return not (has_no_request or self._awaits_client)

    # ---- Opening and closing, by the thread that owns the connection ----

    def open(self) -> None:
        """Register the client, and begin to serve it. Does not block."""
        service = self._service
        service.add_client(self.client)
        self.client.wake_for_pushes = partial(service.node.call_soon, self._wake_for_pushes)
        self._activity.is_executing = self._is_executing
        service.statistics.connections_count += 1
        try:
            service.access.log_in_as_default(self.client)
            self.client.socket.configure(service.settings.dead_peer_timeout_s)
            _set_receive_timeout(self._sock, STALL_S)
            if isinstance(self._sock, TlsSocket):
                # The first request may have arrived together with the end of the TLS handshake. It
                # is then already buffered in the TLS layer, and the socket would not become
                # readable for it.
                with suppress(BlockingIOError):
                    self._feed_parser(self._sock.recv_all(may_wait=False))
            if self._parser.has_partial or self._should_close():
                self._wake_thread()
            elif not self.items:
                self._hand_to_loop()
            elif self._may_run_on_loop:
                self.transition("open_with_requests")
                self._reader.register(self)
                self._reader.resume(self)
            else:
                self._wake_thread()
        except Exception as error:  # noqa: BLE001  # The client is gone, or there is a bug.
            self._close(error)

    @property
    def _may_run_on_loop(self) -> bool:
        """Whether the event loop may execute this connection's requests. A subclass can forbid
        that.
        """
        return True

    def _should_close(self) -> bool:
        return self.client.is_closing or self._parser.broken or self._at_eof

    def _close(self, error: Exception | None = None) -> None:
        """Close the connection, and release everything that the client holds.

        This can block in two cases: the client has an output buffer, or the reply to a command such
        as BLPOP is still in transit.
        """
        client, service = self.client, self._service
        self.transition("close")
        if error is not None:
            log_connection_error(client.socket.address, error)
            self._record_failure(error)
        try:
            service.batch.cancel_reservation(client)
            client.end_transaction()
            engine.requeue_unsent(client)
            engine.finish(client)
            client.unacked_pops.on_disconnect(
                was_reset=self._was_reset, output_buffer=client.output_buffer
            )
            if client.is_proxied and client.socket.is_closed_on_purpose:
                is_idle = client.socket.is_closed_as_idle
                service.closed_tokens.add(self._activity.token, is_idle=is_idle)
            # CLIENT KILL answers once the client is removed, so end its subscriptions first.
            if client.output_buffer is not None:
                client.cancel_push_feeds(may_resume=not client.socket.is_closed_on_purpose)
            service.remove_client(client)
            service.blocked.pop(client.id, None)
            # Break the reference cycles.
            client.wake_for_pushes, self._activity.is_executing = lambda: None, lambda: False
            if client.output_buffer is not None:
                client.output_buffer.close()
            service.feeds.tracking.on_target_closed(client)
            self._reply_socket.close()
        finally:
            self._on_closed(self)

    def _record_failure(self, error: Exception) -> None:
        """Record why the connection has ended, as far as a socket error tells."""
        self._was_reset |= isinstance(error, ConnectionResetError)
        if isinstance(error, BlockingIOError):
            reason = _STALLED if self.client.delivery is None else _POP_OVERDUE
            self.client.socket.record_close(reason, on_purpose=False)
        elif isinstance(error, TimeoutError):
            self.client.socket.record_close(HOST_GONE, on_purpose=False)

    def _hand_to_loop(self) -> None:
        """Let the event loop read the socket, until there is work for the client's thread."""
        client = self.client
        client.update_output_buffer()
        self._watches_disconnect = False
        self._service.batch.cancel_reservation(client)
        self.transition("sleep")
        self._reader.register(self)
        # Another client may just have named this one in CLIENT TRACKING REDIRECT. This client's
        # thread must then open an output buffer for the invalidation messages.
        if self._service.feeds.tracking.is_target(client):
            client.wake_for_pushes()

    # ---- The client thread ----

    def _serve(self, config_set: PendingConfigSet | None = None) -> None:
        """Do the work that this thread was woken for. Then sleep again, or close the connection."""
        try:
            if config_set is not None:
                with config_set:
                    self._answer([self.items.pop(0)])
            if self.state is RETURNED:
                self._loop.unregister(self.fd)
                self.transition("take_back")
                self._send_unsent()
            if self._failure is not None:
                raise self._failure
            if self._unparsed:
                self._feed_parser(self._take_unparsed())
            self._execute_items()
            self._drain_partial_requests()
            if not self._should_close():
                self._hand_to_loop()
                return
            if self._parser.broken:
                self.client.socket.record_close("it has violated the protocol")
                lingering_close(self._sock)
        except Exception as error:  # noqa: BLE001  # The client is gone, or there is a bug.
            # Drop the exception, whose traceback would form a reference cycle with this connection.
            self._failure = None
            self._close(error)
        else:
            self._close()

    def _send_unsent(self) -> None:
        """Send any replies that the event loop has left for the client's thread to send."""
        replies, self._unsent = self._unsent, None
        if replies is None:
            return
        try:
            for group in coalesce_replies(replies):
                self._send(group)
        except OSError as error:
            self._on_send_failure(error)
            # After a timeout the socket is still open, with half a reply sent. The client could not
            # parse any further reply, so end the connection.
            shutdown_socket(self._sock)
            # Some commands run only when their reply is due, and the later ones in ``items`` depend
            # on them. For example, they must not run in the database from before a SELECT.
            deque(replies, maxlen=0)
        engine.finish(self.client)

    def _execute_items(self, *, is_sending: bool = True) -> None:
        """Execute the commands in ``items``, and send their replies.

        ``is_sending`` means that the client is expected to send the rest of a partial request soon.
        """
        items, self.items = self.items, []
        may_hold = is_sending and self.client.user is not None and not self._should_close()
        if may_hold and self._parser.has_partial:
            # Hold back a transaction whose EXEC has not arrived, so that it can run as one request.
            end = len(items) - unfinished_multi_length(items)
            items, self.items = items[:end], items[end:]
        self._answer(items)

    def _answer(self, items: Sequence[ParsedRequest]) -> None:
        self.client.pipeline = items
        try:
            for replies in coalesce_replies(self.executor.execute(items)):
                self._send(replies)
        finally:
            self.client.pipeline = ()
        if items:
            engine.finish(self.client)

    def _drain_partial_requests(self) -> None:
        """Keep reading and answering until no partial request remains."""
        while not self._should_close():
            if self._parser.is_paused:
                self._parse()
            elif self._reply_socket.has_received:
                self._feed_parser(self._reply_socket.pop_received())
            elif self.items and not wait_readable(self._sock, TRANSACTION_HOLD_S):
                # We hold back MULTI and the commands after it, in the hope that EXEC follows soon.
                # But no more input has come. The client may be waiting for the reply to MULTI, so
                # execute the commands now.
                self._execute_items(is_sending=False)
                continue
            elif self._parser.has_partial:
                self._feed_parser(self._receive_more())
            else:
                return
            self._execute_items()

    def _receive_more(self) -> bytes:
        """Receive more bytes of an incomplete request.

        This blocks until the client sends them, and until there is room under ``--max-memory``.
        """
        budget = self._service.request_budget
        if not budget.is_limited:
            return self._await_client(receive_some, self._sock, PIPELINE_BYTES)
        client = self.client
        # Reads normally reserve memory first, and may have to queue for it. Skip that for a client
        # that has not logged in, so that it can't hold up other clients. Its requests are short
        # anyway.
        if client.user is None:
            return self._await_client(receive_some, self._sock, RECEIVE_BYTES)
        lane = budget.lane(client, self._parser.bytes_needed)
        if not wait_readable(self._sock, 0):
            lane.await_client(client)
            if not self._await_client(wait_readable, self._sock, STALL_S):
                raise BlockingIOError(errno.EAGAIN, "the client has stalled in mid-request")
        lane.reserve(client, BUDGETED_READ_BYTES)
        data = receive_some(self._sock, BUDGETED_READ_BYTES)
        lane.adjust(client, len(data) - BUDGETED_READ_BYTES)
        return data

    def _send(self, replies: Encoded) -> None:
        self.client.unacked_pops.confirm(self.client.delivery)
        chunks = replies if isinstance(replies, ChunkedBytes) else (replies,)
        self._activity.sent_bytes += sum(map(len, chunks))
        sock, output_buffer = self._reply_socket, self.client.output_buffer
        has_element = self.client.delivery is not None
        sock.stall_s = self.client.unacked_pops.stall_limit_s(self.client.delivery, STALL_S)
        if output_buffer is None:
            disconnect = self.client.socket.disconnect_for_unread_replies
            self._await_client(self._service.replies.send, sock, replies, disconnect)
        else:
            stall_s = math.inf if self.client.is_listening and not has_element else sock.stall_s
            self._await_client(output_buffer.send, replies, sock.receive_now, stall_s)

    def _await_client[*Ts, T](self, transfer: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a blocking socket function, and meanwhile mark us as waiting for the client."""
        self._awaits_client = True
        try:
            return transfer(*args)
        finally:
            self._awaits_client = False

    def _may_read_ahead(self) -> bool:
        """Whether to keep receiving this client's requests while its replies are being sent.

        That takes memory, so it is done only for a client that has logged in.
        """
        return self.client.user is not None

    def _on_send_failure(self, error: OSError) -> None:
        self._record_failure(error)
        engine.requeue_unsent(self.client)

    # ---- Whichever thread is reading ----

    def _feed_parser(self, data: bytes) -> None:
        """Parse received bytes into ``items``. Empty data means EOF."""
        if data:
            self._record_received(len(data))
            self._activity.received_bytes += len(data)
            self._parser.feed(data)
            self._parse()
        else:
            self._at_eof = True
            # After ``stop_reading`` the last line may be truncated, so it is not executed.
            is_open = self.client.state is OPEN
            self._add_items(self._parser.take_at_eof() if is_open else [])
            if self.state is BATCHED and is_open and not self.client.is_blocked:
                self._on_left_unanswered()

    def _take_unparsed(self) -> bytes:
        data, self._unparsed = self._unparsed, b""
        return data

    def _on_left_unanswered(self) -> None:
        """Handle a client that has disconnected while the event loop was executing its request.

        If the client had been waiting for a while, it is counted as timed out. That count helps to
        detect a retry storm.

        The client's unanswered commands in ``items`` are dropped if they all just set up the
        connection, as HELLO and AUTH do.
        """
        client, now_s = self.client, self._service.clock.now_s()
        if now_s >= client.last_request.at_s + PROMPT_S or has_timed_out(self._sock):
            served_s = client.last_request.at_s - client.began_s
            self._reader.listen_queues.on_timed_out(now_s, served_s=served_s)
        if is_abandoned_handshake(self._sock, self.items):
            self.items.clear()

    def _parse(self) -> None:
        """Parse the complete requests into ``items``. The size limit is lower before a client logs
        in.
        """
        self._parser.set_authenticated(self.client.user is not None)
        self._add_items(self._parser.take())

    def _add_items(self, items: list[ParsedRequest]) -> None:
        self.client.wire_protocol = self._parser.wire_protocol
        if (session := self.client.session_mode) is not None:
            items = session.take(self.client, items)
            # Commands that the client has announced as a batch are held back until all have
            # arrived. After a protocol error, the rest will never arrive. So release the held
            # commands now, and the error becomes the last reply.
            if self._parser.broken:
                items += session.release_held(self.client)
            self._parser.broken |= session.is_broken
        if items:
            self.client.unacked_pops.ack_all()
            record_arrival(self.client, items)
            self.items += parse_commands(items)

    # ---- Thread raft-loop ----

    def read(
        self,
        receiver: SocketReader,
        dispatch: Callable[[ClientConnection, Sequence[list[bytes]]], bool],
    ) -> bool:
        """Read from the socket, and pass the commands to ``dispatch``.

        If this returns False, the caller must call ``leave_loop`` to take the socket off the event
        loop.
        """
        if self.state is RETURNED:
            return False  # The client's thread is taking over this connection.
        try:
            is_new = not self._unparsed
            data = receiver.receive(self._sock) if is_new else self._take_unparsed()
        except BlockingIOError:
            return True
        # Treat a socket error as EOF, but record its cause. After a timeout, for example, the
        # client may be alive and only have lost its network, so the close must not count as
        # deliberate.
        except OSError as error:
            data = b""
            self._record_failure(error)
        if len(data) > SHORT_INPUT_BYTES and is_new:
            self._service.client_memory.wake_cron()
            cost_s = parse_cost_s(self.client, data)
            if not self._reader.try_charge_parsing(cost_s):
                return self._postpone(data, cost_s)
        return self._take_input(data, dispatch)

    def _take_input(
        self, data: bytes, dispatch: Callable[[ClientConnection, Sequence[list[bytes]]], bool]
    ) -> bool:
        """Finish ``read``: parse the received bytes, and dispatch or keep their commands."""
        parser = self._parser
        commands: Sequence[list[bytes]]
        waiting_count = len(self.items)
        if self.state is not IDLE or waiting_count:
            commands = []
        elif (session := self.client.session_mode) is None:
            commands = parser.parse_resp_fast_path(data)
        else:
            commands = session.parse_fast_path(self.client, data, parser.parse_resp_fast_path)
        if type(commands) in FAST_PATH_TYPES or commands:
            self._record_received(len(data))
            self._activity.received_bytes += len(data)
            self.client.unacked_pops.ack_all()
            record_arrival(self.client, commands)
        else:
            # Even an incomplete request resets the client's timeout. Set the time before parsing,
            # or ``disconnect_if_stalled`` could see a partial request with an old time.
            if data:
                self.client.last_request.at_s = self._service.clock.now_s()
            self._feed_parser(data)
            # Put the client on the list for timeout checks, because it may never finish a partial
            # request.
            self._mark_active()
            if self._may_await_rest and self._try_reserve(len(data)):
                return True
            # Another thread may be ending the request. The lock makes sure that it sees the new
            # commands, or that this thread sees the new state.
            with self._lock:
                is_batched = self.state is BATCHED
            if is_batched:
                return self._keep_input(len(data), waiting_count)
        if self.state is not IDLE or self._at_eof or parser.broken or parser.is_paused:
            self.items += commands
            return False
        return dispatch(self, commands)  # Continues in ``ClientReader._dispatch``.

    def _keep_input(self, size_bytes: int, waiting_count: int) -> bool:
        """Let the commands that have arrived during a request wait for its end.

        Returns False if the event loop must stop reading, and leave them to the client's thread.
        """
        self._ahead_bytes = size_bytes + (self._ahead_bytes if waiting_count else 0)
        if self.client.blocked is None:
            self._reader.reserve_ticket(self, waiting_count)
        parser = self._parser
        is_small = self._ahead_bytes < RECEIVE_BYTES and len(self.items) <= REQUEST_COMMANDS_MAX
        return is_small and not (self._should_close() or parser.is_paused or parser.has_partial)

    def _postpone(self, data: bytes, cost_s: float) -> bool:
        """Keep received data to be parsed in a later iteration of the event loop.

        Returns False if the connection is not IDLE. The client's thread then parses the data
        instead.
        """
        self._unparsed = data
        if self.state is not IDLE:
            return False
        self._loop.unregister(self.fd)
        self.transition("postpone")
        self._reader.postpone(self, cost_s)
        return True

    def end_postponement(self) -> None:
        """Let the event loop read this socket again, after it had put off parsing a long input.

        The next ``read`` parses that saved input first.
        """
        self._hand_to_loop()

    @property
    def has_partial_request(self) -> bool:
        """Whether the beginning of another request has arrived after the complete ones in
        ``items``.
        """
        return self._parser.has_partial

    @property
    def _may_await_rest(self) -> bool:
        """Whether a request has arrived only in part, and the event loop can wait for the rest.

        A large request is left to the client's thread instead.
        """
        if self.items or self.state is not IDLE or self._should_close() or self.client.user is None:
            return False
        return self._parser.has_partial_within(STEP_ITEM_BYTES_MAX, REQUEST_COMMANDS_MAX)

    def _try_reserve(self, size_bytes: int) -> bool:
        """Reserve memory under ``--max-memory`` for the received part of a request.

        Returns False if not enough memory is free. The client's thread must then take over, because
        only that thread can wait for memory.
        """
        lane = self._service.request_budget.lane(self.client, self._parser.bytes_needed)
        is_reserved = lane.try_reserve(self.client, size_bytes)
        lane.await_client(self.client)
        return is_reserved

    def execute_on_loop(self) -> bytes:
        """Execute the leading ``items`` that can't block, and return their encoded replies.

        Returns b"" if the first item might block, and so must run on the client's thread. Raises
        BarrierNeededError if the first item must wait for this node to catch up with the log.
        """
        replies = self.executor.execute_on_loop(self.items)
        del self.items[: len(replies)]
        return b"".join(replies)

    def end_batch(self) -> bool:
        """Finish a request. Returns whether the event loop may start this client's next one.

        The result is False if the event loop stopped reading the socket while the request ran. This
        method then closes the connection or wakes the client's thread.
        """
        if self.transition("end_batch") is BATCHED:
            return True
        if self._watches_disconnect:
            self.client.socket.unwatch_disconnect()
        if self._failure is None and self._can_close_on_loop:
            self._reader.pacers.closes.call(self._close)
        else:
            self._wake_thread()
        return False

    def leave_loop(self, failure: Exception | None = None) -> None:
        """Take this socket off the event loop, and hand the connection to the client's thread.

        A connection that has ended may be closed directly instead. If the event loop is still
        executing a request of this client, ``end_batch`` does the handover later.
        """
        self._loop.unregister(self.fd)
        if self.state is IDLE and failure is None and self._can_close_on_loop:
            self._reader.pacers.closes.call(self._close)
            return
        self._failure = failure
        previous = self.transition("leave_loop")
        if previous is IDLE:
            self._wake_thread()
        elif previous is BATCHED and self.client.blocked:
            self.watch_disconnect()

    def watch_disconnect(self) -> None:
        """Let a disconnect end the blocking command, even if the loop no longer reads the socket."""
        self._service.batch.cancel_reservation(self.client)
        if self.state is BACKLOGGED:
            self._watches_disconnect = True
            self.client.unblock_on_disconnect()

    @property
    def _has_ended(self) -> bool:
        """Whether the connection has ended, and no request is left to answer."""
        return self.client.is_closing or (self._at_eof and not self.items)

    @property
    def _can_close_on_loop(self) -> bool:
        """Whether the connection has ended, and closing it would not block."""
        client = self.client
        must_linger = self._parser.broken or client.unacked_pops.has_reply_in_transit
        return self._has_ended and not must_linger and client.output_buffer is None

    def _wake_thread(self) -> None:
        # As in Redis, an INFO on another connection must see a CONFIG SET that arrived earlier. But
        # this client's thread may be slow to wake. So register the CONFIG SET as pending now,
        # because INFO waits for pending ones.
        pending = self._service.runtime_config.pending_config_sets
        config_set = (
            PendingConfigSet(pending, self._service.clock)
            if self._executes_config_set_next
            else None
        )
        pacers, task = self._reader.pacers, partial(self._serve, config_set)
        pacer = pacers.exits if self._has_ended else pacers.requests
        pacer.call(partial(self._thread.submit, task))

    @property
    def _executes_config_set_next(self) -> bool:
        """Whether the next request is a CONFIG SET that will be executed right away."""
        client, item = self.client, self.items[0] if self.items else None
        if not isinstance(item, list) or registry.full_command_name(item) != "CONFIG|SET":
            return False
        if self._failure is not None or client.queue is not None:
            return False
        is_refused = isinstance(admission.admit(client, item), KVError)
        return not (is_refused or admission.is_paused(client, item))

    def _wake_for_pushes(self) -> None:
        """Wake the client's thread, so that it opens an output buffer for push messages."""
        sleeps = self.state in (IDLE, BATCHED)
        if sleeps and not self.client.receives_pushes and self._loop.unregister(self.fd):
            self.leave_loop()

    # ---- The thread that completes a batch: it must not block ----

    def _defer_replies(self, replies: Iterator[Encoded]) -> None:
        """Hand these replies to the client's thread, which sends them in ``_send_unsent``."""
        self._unsent = replies
        self.hand_to_thread()

    def hand_to_thread(self) -> None:
        """End the current request, and let the client's thread go on with the connection."""
        self.transition("return")
        self._reader.pacers.requests.call(partial(self._thread.submit, self._serve))

    def send_results(self, request: Request) -> None:
        """Send the replies to a request that the event loop has executed. This never blocks.

        Anything slow goes to the client's thread: commands without a result, large replies, and
        data that the socket does not accept at once.
        """
        client, data = self.client, b""
        if request.kind == "subscribe":
            self._finish_subscriptions(request)
            return
        if request.is_fast_path:
            if request.kind == "write":
                data = resp.OK_LINE * request.size
            elif not (data := resp.encode_strings(request.strings, client.protocol)):
                request.results = [(value, 0) for value in request.strings]
        data = data or self._encode_or_defer(request)
        if data:
            self.send_batch_reply(data)

    def _finish_subscriptions(self, request: Request) -> None:
        """Go on after subscription commands, whose replies were pushed unless they have failed."""
        if request.error is not None:
            self._defer_replies(self.executor.reject_subscriptions(request.argvs, request.error))
            return
        for argv in request.argvs:
            request_stats.record_local_command(self.client, argv, None)
        self.client.update_output_buffer()
        self._continue_pipeline()

    def _encode_or_defer(self, request: Request) -> bytes:
        """Return the encoded replies to ``request``.

        If the event loop can't send them at once, leave them to the client's thread and return b"".
        """
        client, commands = self.client, request.sent_commands()
        results = request_stats.replies_of(request)
        is_complete = len(results) == len(commands)
        is_resp = client.wire_protocol == "resp"
        if (
            is_complete
            and is_resp
            and (data := resp.encode_short_replies(results, client.protocol))
        ):
            return data
        # A pipeline may wait for a primary for only a limited time. Restart that limit for the
        # commands that have not been executed yet.
        self.executor.runner.reset_pipeline_timeout()
        limit_bytes = TEXT_REPLY_BYTES_MAX if client.wire_protocol == "lines" else REPLIES_BYTES_MAX
        if self.items and (refusal := _first_refusal(results)):
            self.executor.runner.refuse_rest_of_pipeline(refusal)
        elif is_complete and sum(map(result_size_bytes, results)) <= limit_bytes:
            answered = zip(commands, results, strict=True)
            return b"".join([encode(client, argv, *result) for argv, result in answered])
        self._defer_replies(self.executor.encode_results(commands, results))
        return b""

    def send_batch_reply(self, data: bytes) -> None:
        """Send encoded replies without blocking, then go on with the client's next request."""
        cache, output_buffer = self.client.cache, self.client.output_buffer
        if cache is not None:
            data += self._service.feeds.tracking.take_messages(cache)
        try:
            # A direct write must not overtake buffered output, so it requires an empty buffer.
            # Nothing can enter the buffer during the write. Only invalidations for client-side
            # caching could, and they are held back until ``engine.finish``.
            is_free = output_buffer is None or output_buffer.is_empty
            if (delivery := self.client.delivery) and self.client.unacked_pops.is_in_doubt(
                delivery
            ):
                is_free = False
            count = send_nonblocking(self._sock, data) if is_free else 0
            self._record_sent(count)
            self._activity.sent_bytes += count
        except BlockingIOError:
            count = 0
        except OSError as error:
            count = len(data)  # The client is gone, so treat the reply as sent.
            self._on_send_failure(error)
        if count < len(data):
            self._defer_replies(iter((data[count:],)))
        else:
            self._continue_pipeline()

    def _continue_pipeline(self) -> None:
        """Start the client's next request, or wait for one."""
        client = self.client
        engine.finish(client)
        with self._lock:
            is_done = self.state is BATCHED and not (self.items or client.is_closing)
            if is_done:
                if client.ticket is not None:
                    self._service.batch.cancel_reservation(client)
                self._transition_locked("end_batch")
        if not is_done:
            self._reader.resume(self)


def _set_receive_timeout(sock: socket.socket, seconds: int) -> None:
    """Set a kernel timeout for each receive, which costs nothing until it fires."""
    set_option(sock, socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", seconds, 0))


def lingering_close(sock: socket.socket) -> None:
    """Discard the client's remaining input, so that it can read the last error reply.

    Closing a socket with unread input would send a reset, which can destroy that reply.
    """
    try:
        sock.shutdown(socket.SHUT_WR)
    except OSError:
        # The client has reset the connection. The error is then ENOTCONN, which is not a
        # ConnectionError.
        return
    _set_receive_timeout(sock, 1)
    # A client that is still sending an oversized request reads the error only when it has sent
    # everything. So keep discarding its input for a while.
    deadline = RealDeadline(LINGER_S)
    while deadline.left_s and sock.recv(RECEIVE_BYTES):
        pass


def _first_refusal(results: Sequence[Result]) -> KVError | None:
    """Return the first "no primary" or "not the primary" error in ``results``, or None."""
    for reply, _ in results:
        if isinstance(reply, NoPrimaryError) or type(reply) is NotPrimaryError:
            return reply
    return None
