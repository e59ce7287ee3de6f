"""``Relay``: matches a node's replies to requests, and decides what the application gets. No I/O.

A *frame* is one reply or pushed message. The proxy normally buffers a frame until it is complete.
If the node fails halfway, the application has seen nothing, and the request can be retried on
another node.

To bound memory, a frame of more than WHOLE_FRAME_BYTES_MAX is passed on in parts. If the node fails
in the middle of such a reply, the proxy has to close the application's connection. A subscriber's
message is the first that the next node sends, so the proxy drops the part that it has passed on.

A Redis library reacts to a closed connection by resending its whole pipeline, which would execute
any writes twice. So in a pipeline with a write, even long frames are buffered until they are
complete. A transaction that only reads is no write.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.failover.commands import BLOCKING_POPS, REPEATABLE, STATEFUL, STREAMING, Request, pack
from kvstore.failover.errors import ReplyError, UnresumableError, is_lost_reply, was_executed
from kvstore.failover.session import ACK, FENCE, LOOKUP, PENDING, REFUSED, Pop, Session
from kvstore.failover.tracking import Tracking
from kvstore.proxy.pushes import (
    INVALIDATE_ALL_RESP2,
    INVALIDATE_ALL_RESP3,
    Pushes,
    Role,
    is_confirmation,
)
from kvstore.proxy.reply_scanner import (
    ERROR,
    NULLS,
    PUSH,
    ReplyScanner,
    decode,
    decode_errors,
    encode_error,
)

WHOLE_FRAME_BYTES_MAX: Final = 1024 * 1024
_HEAD_BYTES: Final = 64  # enough of a frame's beginning to tell a pushed message from a reply
_ERROR_OR_PUSH: Final = (ERROR, PUSH)
_DECODED: Final = BLOCKING_POPS | {ACK, FENCE, LOOKUP, b"WATCH", b"EXEC"}
_EXECUTED: Final = encode_error("UNKNOWN the request was executed once, but its reply was lost")
_UNKNOWN: Final = encode_error("UNKNOWN the request took effect once or not at all")
_LOST_READ: Final = encode_error("ERR the reply to this read was lost in a failover: send it again")
_RETRY_REFUSED: Final = encode_error(
    "UNKNOWN kv-proxy did not execute this write, because it looks like the retry of one that timed"
    " out and may have taken effect: check the data before you send it again"
)
# What the node gets in place of a write or an EXEC that the proxy refuses (``sent_writes.py``).
# A malformed EXEC discards the transaction, also for a user who may not run DISCARD.
REFUSED_WRITE: Final[Request] = REFUSED, pack(b"ONCE", b"ID")
REFUSED_EXEC: Final[Request] = b"EXEC", pack(b"EXEC", b"refused")

# A function that takes a node's reply, and returns the bytes to send to the application instead.
ReplyEditor = Callable[[bytes], bytes]
_CLIENT_ID: Final = re.compile(rb"(\$2\r\nid\r\n:)\d+")


class Relay:
    """Turns a node's replies and pushed messages into the output for one application connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.pushes: Pushes | None = None  # created by the first subscribing request
        # Whether to replace the client id in HELLO's reply by 0. With a pool, the true id belongs
        # to a connection that other clients use too.
        self.hides_client_id = False
        self.is_invalidation_due = False  # The application has to drop its client-side cache.
        self.drops_replies = False  # after CLIENT REPLY OFF or SKIP
        # Set when the reply that is being passed on has a blocking pop's element. The caller must
        # clear it.
        self.pop: Pop | None = None
        self.long_frame_head = b""  # the first bytes of a frame that is being passed on in parts
        # How many bytes of that frame were passed on, and how many the current node has sent.
        self._passed_bytes = self._received_bytes = 0
        # The value of ``session.batch_count`` when the current pipeline began. That counter rises
        # whenever writes are sent, so a higher value means that this pipeline has sent a write. A
        # pipeline begins when the application sends while no reply is due.
        self.pipeline_start = 0
        # The counter also rises for a batch that only looks like a write, such as one with the EXEC
        # of reads. This is its value after the last such batch that no write of its pipeline preceded.
        self._reads_end = 0
        self._edit_reply: ReplyEditor | None = None

    @property
    def is_listening(self) -> bool:
        """Whether the node may push messages at any time, as for pub/sub or CLIENT TRACKING."""
        return self.is_subscriber or self._session.state.tracking.concerns_cache

    @property
    def is_subscriber(self) -> bool:
        """Whether the connection has pub/sub subscriptions, or has sent MONITOR or FOLLOW."""
        return self.pushes is not None and self.pushes.is_listening

    @property
    def has_sent_write(self) -> bool:
        """Whether the current pipeline has sent the node a request that may write."""
        return self._session.batch_count > self.pipeline_start

    @property
    def _only_reads(self) -> bool:
        return self._session.batch_count <= max(self.pipeline_start, self._reads_end)

    def on_reading_batch(self) -> None:
        """Note that the batch which the session is about to count as a write only reads."""
        if self._only_reads:
            self._reads_end = self._session.batch_count + 1

    @property
    def has_written(self) -> bool:
        """Whether a write of the current pipeline may have taken effect, so a retry is unsafe."""
        session = self._session
        return session.answered_batch_count > self.pipeline_start or any(session.unanswered())

    @property
    def can_continue(self) -> bool:
        """Whether another node can continue the application's output exactly where it stands."""
        subscriptions, head = self._session.subscriptions, self.long_frame_head
        if head and not (subscriptions.is_subscribed and self._is_message(head)):
            return False
        return subscriptions.can_continue and self._session.state.tracking.can_continue

    def _is_message(self, head: bytes) -> bool:
        return self.pushes.is_message(head) if self.pushes else head[0] == PUSH

    def is_message_in_handshake(self, frame: bytes) -> bool:
        """Whether a frame is for the application, and no reply to a request of the handshake."""
        return self._is_message(frame) and not is_confirmation(frame)

    def take_invalidation(self) -> bytes:
        """Return the message that invalidates the whole cache, if it is due and fits in here."""
        if not self.is_invalidation_due or self.long_frame_head:
            return b""
        self.is_invalidation_due = False
        if self._session.state.is_resp3:
            return INVALIDATE_ALL_RESP3
        is_heard = (
            self._session.state.tracking.is_target and self._session.subscriptions.is_subscribed
        )
        return INVALIDATE_ALL_RESP2 if is_heard else b""

    @property
    def is_inside_long_frame(self) -> bool:
        """Whether the node's next bytes continue a frame that is being passed on in parts."""
        return self._received_bytes > 0

    def on_new_connection(self) -> None:
        """Note that a long message, if one was cut off, will come again from its start."""
        self._received_bytes = 0

    def expect(self, requests: Sequence[Request], edit_reply: ReplyEditor | None) -> None:
        """Prepare for the reply to a request that is sent alone, or to several that subscribe.

        If ``edit_reply`` is given, the application gets ``edit_reply(reply)`` instead of the reply.
        """
        self._edit_reply = edit_reply
        # A PING among subscription commands is listed too, so that its reply is not taken for theirs.
        if requests[0][0] in STREAMING or self._session.subscriptions.unanswered:
            self.pushes = self.pushes or Pushes(self._session.subscriptions)
            self._session.subscriptions.unanswered += requests

    def takes_unchanged(self, frames: list[bytes]) -> bool:
        """The fast path: try to accept ``frames`` as the replies to all requests in flight.

        On True, the requests are marked as answered, and the caller can forward the frames as they
        are. On False, the caller must pass each frame to ``take``.
        """
        if self.pushes or self.drops_replies or self._edit_reply or self.long_frame_head:
            return False
        for frame in frames:
            if frame[0] in _ERROR_OR_PUSH:
                return False
        return self._session.end_ordinary_batch(len(frames))

    def take(self, frame: bytes) -> bytes:
        """Consume a frame, and return the bytes to pass on to the application.

        Raises the errors of ``Session.on_reply``.
        """
        if head := self.long_frame_head:
            rest = self._drop_passed(frame)
            self.long_frame_head, self._passed_bytes, self._received_bytes = b"", 0, 0
            return rest if self.take(head) else b""
        session = self._session
        if self.pushes is None:
            ends_reply = frame[0] != PUSH
        elif (role := self.pushes.take(frame)) is Role.HIDDEN:
            return b""
        else:
            ends_reply = role is Role.REPLY
        # This frame is not the final reply to any request, so just pass it on. It is a pushed
        # message, or an error that the node has sent unasked, for example before it closes the
        # connection.
        if not (ends_reply and session.in_flight):
            return frame
        request = session.in_flight[0]
        name = request[0]
        if request is REFUSED_WRITE or request is REFUSED_EXEC:
            frame = _RETRY_REFUSED
        if self.hides_client_id and name == b"HELLO":
            frame = _CLIENT_ID.sub(rb"\g<1>0", frame, count=1)
        if frame[0] != ERROR and name not in _DECODED:
            session.on_reply(frame)
        elif not (frame := self._take_decoded(frame)):
            return b""
        if self._edit_reply is not None:
            edit_reply, self._edit_reply = self._edit_reply, None
            return edit_reply(frame)
        # Under CLIENT REPLY OFF, the confirmation of a subscription still goes out, because it
        # counts as a pushed message.
        is_pushed = name in STREAMING and frame[0] != ERROR
        return b"" if self.drops_replies and not is_pushed else frame

    def _take_decoded(self, frame: bytes) -> bytes:
        """Handle a reply that the proxy must inspect, such as an error or the reply to EXEC.

        Returns the bytes for the application, or b"" if the reply is held back. For example, a
        blocking pop's reply is held back until the proxy has confirmed the pop to the node.
        """
        session = self._session
        name, value = session.in_flight[0][0], frame
        decoded: Any = value
        if frame[0] == ERROR or frame in NULLS:
            decoded = decode(frame)
        elif self._needs_value():
            is_exec = name == b"EXEC" and frame.startswith(b"*")
            decoded = decode_errors(frame) if is_exec else decode(frame)
        if isinstance(decoded, ReplyError) and is_lost_reply(text := str(decoded)):
            value = _EXECUTED if was_executed(text) else _UNKNOWN
            value = _LOST_READ if name in REPEATABLE else value
        reply = session.on_reply(decoded)
        if reply is PENDING:
            return b""
        if name == ACK:
            self.pop, session.pops = session.pops[-1], []
            return bytes(reply)
        # Only the reply to WATCH is changed: the node's "OK <token>" becomes "OK".
        return value if reply is decoded else b"+%b\r\n" % reply

    def _needs_value(self) -> bool:
        """Whether the proxy must decode the next reply, to track the connection's state.

        Errors are always decoded, whatever this returns.
        """
        name, transaction = self._session.in_flight[0][0], self._session.state.transaction
        if name == b"EXEC":
            return any(queued in STATEFUL for queued, _ in transaction[1:])
        return name in (ACK, LOOKUP, b"WATCH")

    def take_part(self, scanner: ReplyScanner) -> bytes:
        """Return what has arrived so far of a very long reply or message, to pass it on early.

        Returns b"" if the reply or message must be buffered until it is complete.
        """
        if not self.long_frame_head and scanner.begun_bytes < WHOLE_FRAME_BYTES_MAX:
            return b""
        if not self.long_frame_head and not self._only_reads:
            return b""
        session = self._session
        head = self.long_frame_head or scanner.peek_begun(_HEAD_BYTES)
        is_message = self._is_message(head)
        if head[0] == ERROR:
            return b""
        if session.in_flight and not is_message:
            is_held = session.is_popping or self._edit_reply is not None
            if is_held or self._needs_value():
                return b""
        self.long_frame_head = head
        part = self._drop_passed(scanner.take_begun())
        return b"" if self.drops_replies and not is_message else part

    def _drop_passed(self, part: bytes) -> bytes:
        """Return the next part of a long frame, without what the application already has."""
        head, start = self.long_frame_head, self._received_bytes
        if not head[start:].startswith(part[: max(len(head) - start, 0)]):
            raise UnresumableError("the next node has not repeated a message that was cut off")
        self._received_bytes += len(part)
        rest = part[self._passed_bytes - start :]
        self._passed_bytes += len(rest)
        return rest

    def forget_pushes(self) -> None:
        self.pushes = None
        self._session.subscriptions.clear()

    def forget_feeds(self) -> bool:
        """Forget the subscriptions and the CLIENT TRACKING state of a lost connection.

        Returns whether the unanswered requests can be retried on another node. They can't if their
        replies depend on the lost subscriptions, or if the application already has part of a reply.
        """
        pushes, session = self.pushes, self._session
        session.state.tracking = Tracking()
        if pushes is None or not pushes.is_listening:
            # No subscription was active, so no reply depends on one, and even a pending SUBSCRIBE
            # can be sent again. A retry is impossible only if the application already has part of a
            # long reply.
            return not self.long_frame_head
        is_changing = bool(session.subscriptions.unanswered)
        self.forget_pushes()
        # Refuse to retry requests whose replies depend on the lost subscriptions. In RESP2, PING
        # has a special reply while subscribed. And the reply to SUBSCRIBE or UNSUBSCRIBE counts the
        # subscriptions.
        has_own_replies = pushes.is_resp2 and not session.is_in_write
        return not (self.long_frame_head or has_own_replies or is_changing)
