"""The life of a client's connection. One thread reads for all of them.

Each connection has a thread of its own, ``client-N``, which sleeps as long as it can: with many
clients, to wake a thread for each request would cost more than the requests. The thread ``raft-loop``
reads for all connections whose threads sleep. The writes that it finds are proposed together, and the
reads share one round: a ``Batch``. The loop also sends the replies (docs/adr/0018).

The own thread does what may take long: a request that arrives in pieces, a command that is not
short, a long reply, a time without a primary. Then it sleeps again. The states say who has the client's requests:

| state | the requests are with | who reads | when the own thread wakes |
|---|---|---|---|
| IDLE | nobody: there are none | raft-loop | when something comes that no batch can take |
| BATCHED | a batch | raft-loop | as above, but after the batch: FOLLOWED |
| FOLLOWED | a batch, and more are behind them | nobody | when the batch has answered |
| RETURNED | nobody: their batch has failed, or left replies unsent | nobody | now, to finish them |
| LISTENING | nobody: there are none | raft-loop | when anything comes |
| AWAKE | the own thread | the own thread | |

A client is LISTENING instead of IDLE if it gets messages, or wants no replies. Replies must not
cut a message in two, so they all go through its ``Outbox``. Whoever only hears of changes in what it
keeps can be IDLE: it is told nothing while a reply is due (``kvstore/feeds/tracking/tracker.py``).

A connection ends in one of these ways. In the first three, what has arrived is answered before.
1. The client says QUIT, or closes its side. If it waits for an element, others get that.
2. The client sends what is not the protocol. The error is the last reply.
3. This node ceases to lead, or stops: ``stop_reading``. The client then looks for the new primary.
4. The client stands still for STALL_S, within a request or with a reply unread.
5. A reply can't be sent in full, which would garble all that follow: ``_cut_off``.
"""

from __future__ import annotations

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

from kvstore.commands.request_parser import RequestParser
from kvstore.errors import AccessError
from kvstore.feeds.blocking.pop_acks import Delivery
from kvstore.feeds.output_buffers import TwoWaySocket, grouped
from kvstore.protocol import resp
from kvstore.protocol.fast_path import PLAIN
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import REPLIES_BYTES_MAX, Argv, Encoded, joined, reply_size_bytes
from kvstore.server import accounting, operations
from kvstore.server.accounting import arrived
from kvstore.server.admission import admit
from kvstore.server.executor import Executor
from kvstore.server.pipeline import begun_transaction
from kvstore.server.request import Request
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.sockets import leaves_unread, receive_some, sends_soon
from kvstore.state.store import Result
from raft.transport.sockets import Receiver, configure, cut, send_without_waiting
from raft.transport.tls import TlsSocket

log = logging.getLogger(__name__)

RECEIVE_BYTES: Final = 64 * 1024
# While more of a request is to come: the more is done at once, the less each request costs.
PIPELINE_BYTES: Final = 1024 * 1024
HELD_S: Final = 0.05  # that a transaction waits for the rest of a request behind it
# Within this time a request that has begun must go on, a reply must be read, and the client's host
# must show that it is there.
STALL_S: Final = 60
LINGER_S: Final = 10.0
LAST_LOOK_S: Final = 0.2  # in which a client may die that was sent away with an element
# Values for a line are looked at for JSON, which takes 0.3 s a MiB. A thread that hears peers can't
# do that for more than this: a peer that is not heard is taken for dead.
LINES_BYTES_MAX: Final = 64 * 1024


class State(Enum):
    """Who acts for a connection: see the table above."""

    IDLE = auto()
    BATCHED = auto()
    FOLLOWED = auto()
    RETURNED = auto()
    LISTENING = auto()
    AWAKE = auto()


# Each request looks at these several times, and Python 3.11 takes five times as long for ``State.IDLE``.
_IDLE, _BATCHED, _RETURNED = State.IDLE, State.BATCHED, State.RETURNED


class Connection:
    """The connection of one client. ``kvstore/server/batch.py`` reads for it while its thread sleeps."""

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        service: Service,
        register: Callable[[Connection], None],
    ) -> None:
        """``register`` lets the loop read for this connection until it is woken."""
        self.fd = sock.fileno()
        self._sock = sock
        self._service = service
        self._register, self._loop = register, service.node.loop
        traffic = service.statistics.traffic
        self._note_received, self._note_sent = traffic.received.note, traffic.sent.note
        self.client = Client(service, sock, address)
        self.executor = Executor(self.client)
        self._replies_to = self.client.replies_to = TwoWaySocket(
            sock, service.replies, STALL_S, self._may_read_ahead
        )
        # These belong to the thread that reads: ``raft-loop`` or the connection's own.
        self._parser = self.client.parser = RequestParser(service.settings.request_bytes_max)
        self.items: list[Item] = []  # received, and not yet answered or left to a batch
        self._at_end = False  # nothing more will come
        self._was_reset = False  # the client has left something unread
        self._delivery: Delivery | None = None  # of the reply that is being sent for a batch
        # Set by ``stop_reading``. The last line may then be cut, so a line without its end is not
        # done.
        self._reads_no_more = False
        # Guards ``state`` while several threads may change it: as long as a batch has requests.
        self._lock = threading.Lock()
        self.state = State.AWAKE
        # What a batch has left to the own thread, in the state RETURNED.
        self._returned: Sequence[Argv] = ()
        self._unsent: Iterator[Encoded] | None = None
        # The own thread sleeps on this lock. Whoever wakes it releases the lock.
        self._asleep = threading.Lock()
        self._asleep.acquire()
        self._failure: Exception | None = None  # a bug, for the own thread to raise

    def stop_reading(self) -> None:
        """Answer what has arrived, then close. From any thread."""
        self._reads_no_more = self.client.is_ending = True
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RD)

    # ---- The connection's own thread ----

    def serve(self) -> None:
        """Answer until the connection ends. Raises OSError if the client is gone or stands still."""
        configure(self._sock, self._service.live_settings.silence_s, STALL_S)
        for option in (socket.SO_SNDTIMEO, socket.SO_RCVTIMEO):
            _set_stall(self._sock, option, STALL_S)
        self._service.clients[self.client.id] = self.client
        self.client.await_pushes = self._await_pushes
        self._service.access.log_in_as_default(self.client)
        self._service.statistics.connections_count += 1
        try:
            if isinstance(self._sock, TlsSocket):
                # The first request may have come with the end of the handshake, so no poll sees it.
                with suppress(BlockingIOError):
                    self._take(self._sock.recv_all(may_wait=False))
                self._answer()
                self._read_the_rest()
            while not self._is_ending():
                self._sleep()
                self._answer()
                self._read_the_rest()
            if self._reads_no_more and self.client.unread:
                self._was_reset |= leaves_unread(self._sock, LAST_LOOK_S)
            if self._parser.broken:
                close_gently(self._sock)
        except OSError as error:
            self._was_reset |= isinstance(error, ConnectionError)
            raise
        finally:
            self.client.unread.end(was_reset=self._was_reset)
            del self._service.clients[self.client.id]
            self._service.live_settings.answered(self.client.id)
            self._service.blocked.pop(self.client.id, None)
            self.client.unwatch()
            self.client.await_pushes = lambda: None  # no cycle may keep the memory
            self._stop_pushes()
            self._service.feeds.tracking.target_left(self.client)
            self._replies_to.close()

    def _stop_pushes(self) -> None:
        if self.client.outbox is not None:
            self.client.stop_listening()
            self.client.outbox.close()

    def _is_ending(self) -> bool:
        return self.client.is_leaving or self._parser.broken or self._at_end

    def _sleep(self) -> None:
        """Let ``raft-loop`` read, until there is something for this thread."""
        client = self.client
        client.settle_outbox()
        is_plain = not (client.takes_pushes or client.muted)
        self.state = State.IDLE if is_plain else State.LISTENING
        self._register(self)
        if self._service.feeds.tracking.is_target(client):  # maybe only since a moment ago
            self._await_pushes()
        self._asleep.acquire()
        if self.state is State.RETURNED:
            self._loop.unregister(self.fd)
            self.items[:0] = map(list, self._returned)
            self._returned = ()
            self.state = State.AWAKE
            self._send_unsent()
        if self._failure is not None:
            raise self._failure

    def _send_unsent(self) -> None:
        """Send the replies that the batch has left to this thread, if any."""
        replies, self._unsent = self._unsent, None
        if replies is None:
            return
        try:
            for group in grouped(replies):
                self._send(group)
        except OSError:
            self._was_reset = True
            self._cut_off()  # it stood still for STALL_S
        finally:
            self._end_replies()

    def _await_pushes(self) -> None:
        """Others may have something for this client: let its own thread settle that. Any thread."""
        sleeps = self.state in (State.IDLE, State.BATCHED, State.LISTENING)
        if sleeps and not self.client.takes_pushes and self._loop.unregister(self.fd):
            self.wake()

    def _answer(self, *, is_sending: bool = True) -> None:
        """``is_sending``: the rest of a request that has begun is on its way."""
        items, self.items = self.items, []
        may_hold = is_sending and self.client.user is not None and not self._is_ending()
        if may_hold and self._parser.has_partial:
            # What the client queues can wait for EXEC, to be done with what comes next.
            end = len(items) - begun_transaction(items)
            items, self.items = items[:end], items[end:]
        for replies in grouped(self.executor.answer(items)):
            self._send(replies)
        self._service.live_settings.answered(self.client.id)

    def _read_the_rest(self) -> None:
        """If a request has begun to arrive, read on until none has."""
        while not self._is_ending():
            if self._parser.is_paused:
                self._parse()
            elif self._replies_to.has_received:
                self._take(self._replies_to.take())
            elif self.items and not sends_soon(self._sock, HELD_S):
                self._answer(is_sending=False)  # it may wait for the reply to MULTI
                continue
            elif self._parser.has_partial:
                self._take(receive_some(self._sock, PIPELINE_BYTES))
            else:
                return
            self._answer()

    def _send(self, replies: Encoded) -> None:
        if self.client.outbox is None:
            self._service.replies.send(self._replies_to, replies, self._cut_off)
        else:
            self.client.outbox.send(replies, self._replies_to.receive_now)

    def _may_read_ahead(self) -> bool:
        """Whether requests may be buffered while replies are sent."""
        return self.client.user is not None

    def _cut_off(self) -> None:
        cut(self._sock)

    # ---- The thread that reads ----

    def _take(self, data: bytes) -> None:
        """Add what has been received to the requests; b"" is the end."""
        if data:
            self._note_received(len(data))
            self._parser.feed(data)
            self._parse()
        else:
            self._at_end = True
            self._add([] if self._reads_no_more else self._parser.end())

    def _parse(self) -> None:
        """Add the complete requests, under the size limit that applies to this client now."""
        self._parser.set_authenticated(self.client.user is not None)
        self._add(self._parser.take())

    def _add(self, items: list[Item]) -> None:
        self.client.language = self._parser.language
        if items:
            arrived(self.client, items)
            self.items += items

    # ---- Thread raft-loop ----

    def read(
        self, receiver: Receiver, join: Callable[[Connection, Sequence[list[bytes]]], bool]
    ) -> bool:
        """Take what has arrived, and let it ``join`` a batch. False: the own thread has to see to it."""
        if self.state is _RETURNED:
            return False  # the own thread is about to read
        try:
            data = receiver.receive(self._sock)
        except BlockingIOError:
            return True
        except OSError as error:  # a host that is silent may have lost its network alone
            data, self._was_reset = b"", isinstance(error, ConnectionError)
        parser = self._parser
        run = parser.take_whole(data) if self.state is _IDLE else []
        if type(run) in PLAIN or run:
            self._note_received(len(data))
            arrived(self.client, run)
        else:
            self._take(data)
        if self.state is not _IDLE or self._at_end or parser.broken or parser.is_paused:
            self.items += run
            return False
        return join(self, run)

    def turn_away(self) -> bool:
        """Refuse here what this client may not send: that must not cost more than to serve it."""
        client, items = self.client, self.items
        if client.may_all or client.queue is not None or client.outbox is not None or not items:
            return False
        refusals = []
        for item in items:
            refusal = admit(client, item)
            if not isinstance(refusal, AccessError):
                return False
            refusals.append(refusal)
        self.items = []
        replies = self.executor.refuse(items, refusals)
        try:
            sent = send_without_waiting(self._sock, replies)
            self._note_sent(sent)
        except OSError:  # it is gone, or does not read
            sent = 0
        if sent < len(replies):
            self._cut_off()
        return True

    def wake(self, failure: Exception | None = None) -> None:
        """``raft-loop`` reads no more: let the own thread go on, if need be after the batch."""
        if self.client.last.command == "CONFIG|SET":
            self._service.live_settings.asked(self.client.id)
        blocked = None
        with self._lock:
            self._failure = failure
            if self.state is State.BATCHED:
                self.state, blocked = State.FOLLOWED, self.client.blocked
            elif self.state in (State.IDLE, State.LISTENING):
                self.state = State.AWAKE
                self._asleep.release()
        if blocked is not None:  # it has sent more, or has gone, which may not stay unseen
            self.client.link.when_gone(partial(self._service.blocked_clients.end, blocked))

    def begin_wait(self, request: Request) -> None:
        """Do a request that may wait for an element. Whoever waits is as good as in a batch."""
        begin_reply = partial(self.executor.begin_reply, request)
        operations.wait(request, begin_reply, partial(self._end_wait, request, time.monotonic()))

    def _end_wait(
        self, request: Request, began_s: float, result: Result | None, last_index: int
    ) -> None:
        if self.state is State.FOLLOWED:
            self.client.link.forget_end()
        if not operations.waited(request, result, last_index):
            self.client.is_leaving = True
            self._end_batch()
            return
        self._delivery = request.delivery
        accounting.ended(self._service, [request], began_s, last_index)
        self.reply(request.run, request.results)

    # ---- The thread that ends a batch, on which others depend: it must not wait ----

    def take_back(self, run: Sequence[Argv]) -> None:
        """The batch has failed, and nothing of ``run`` was proposed: the own thread answers it."""
        self._returned = run
        self._return()

    def _reply_slowly(self, replies: Iterator[Encoded]) -> None:
        """Leave these replies to the connection's own thread, which goes on in ``_send_unsent``."""
        self._unsent = replies
        self._return()

    def _return(self) -> None:
        with self._lock:
            self.state = State.RETURNED
            self._asleep.release()

    def reply(self, run: Sequence[Argv], results: Sequence[Result]) -> None:
        """Send the replies. What has no result is yet to be done.

        A client that does not read can't hold this thread: what it does not take at once, and all
        that takes long, is left to the connection's own thread.
        """
        client = self.client
        data = b""
        if client.language == "resp" and len(results) == len(run):
            data = resp.encode_short(results, client.protocol)
        if not data:
            self.executor.state.begin()  # what is missing has patience of its own
            replies = self.executor.encoded(run, results)
            limit_bytes = LINES_BYTES_MAX if client.language == "lines" else REPLIES_BYTES_MAX
            size_bytes = sum(reply_size_bytes(reply) for reply, _ in results)
            if len(results) < len(run) or size_bytes > limit_bytes:
                self._reply_slowly(replies)
                return
            data = joined(replies)
        self.answer(data)

    def reply_plain(self, request: Request) -> None:
        """``reply`` to plain SETs that were done, or with what plain GETs have found."""
        if request.way == "write":
            self.answer(resp.OK_LINE * request.size)
        elif data := resp.encode_strings(request.strings, self.client.protocol):
            self.answer(data)
        else:
            self.reply(request.run, [(value, 0) for value in request.strings])

    def answer(self, data: bytes) -> None:
        """Send the last replies of a batch."""
        cache, outbox = self.client.cache, self.client.outbox
        if cache is not None:
            data += self._service.feeds.tracking.take_messages(cache)
        try:
            # Nobody adds to the outbox before ``end_reply``.
            is_free = outbox is None or outbox.is_empty
            count = send_without_waiting(self._sock, data) if is_free else 0
            self._note_sent(count)
        except BlockingIOError:
            count = 0
        except OSError:
            count = len(data)  # the client is gone, which the own thread will see
            self._was_reset = True
        if count < len(data):
            self._reply_slowly(iter((data[count:],)))
        else:
            self._end_batch()

    def _end_replies(self) -> None:
        """Record that all replies of a batch are sent."""
        if self.client.cache is not None:
            self._service.feeds.tracking.end_reply(self.client.cache)
        if self._delivery is not None:
            self.client.unread.sent(self._delivery)
            self._delivery = None

    def _end_batch(self) -> None:
        """All replies are sent."""
        self._end_replies()
        with self._lock:
            if self.state is _BATCHED:
                self.state = _IDLE
            else:
                assert self.state is State.FOLLOWED
                self.state = State.AWAKE
                self._asleep.release()


def _set_stall(sock: socket.socket, option: int, seconds: int) -> None:
    """Bound each send or receive by the kernel. That costs nothing as long as it isn't reached."""
    sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", seconds, 0))


def close_gently(sock: socket.socket) -> None:
    """Let the client read the error, before the reset that closing on unread bytes would send."""
    try:
        sock.shutdown(socket.SHUT_WR)
    except OSError:
        return  # the client has reset the connection: ENOTCONN, which is no ConnectionError
    _set_stall(sock, socket.SO_RCVTIMEO, 1)
    # A client that still sends what is too large reads the answer only when it has sent it all.
    until_s = time.monotonic() + LINGER_S
    while time.monotonic() < until_s and sock.recv(RECEIVE_BYTES):
        pass
