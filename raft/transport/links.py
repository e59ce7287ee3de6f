"""Outbound peer connections (links), which carry this server's messages to its peers.

Rule 1: a link carries messages one way, over the connection that this server dialled. A peer's
messages come over the connection that the peer dialled (``raft/transport/listener.py``). So no
thread ever has to read from a connection while it writes to it.
Rule 2: a link may lose, delay or reorder messages. It never changes one
(``raft/transport/frames.py``).
Rule 3: silence is no evidence of death. A peer's process counts as dead only if, after its link
broke, its port refuses connections or another process answers there. Timeouts are left to the core.
Rule 4: that verdict may be wrong, because a firewall can refuse connections too. It is good enough
to start an election, or to choose which peer to ask. Anything that is unsafe while the process
lives must check ``PeerLinks.is_process_running``.

Each link has a thread, ``raft-peer-<node>``, which dials, does the handshake, and sends the data
that would block. A thread that posts a message sends it directly if that does not block, because
waking the link's thread would cost more.

A link calls its callbacks on its own thread.
"""

import logging
import random
import re
import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final

from raft.core.limits import APP_MESSAGES_BYTES_MAX
from raft.core.membership import Identity, Member, MemberId, Membership
from raft.core.messages import DEFAULT_VERSION, FIRST_VERSION, AppMessage, Message, PeerVersion
from raft.transport.event_loop import EventLoop
from raft.transport.frames import FrameError, Hello, Refused, encode_message
from raft.transport.handshake import CONNECT_TIMEOUT_S
from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import (
    configure_socket,
    describe_error,
    refuse_self_connection,
    send_nonblocking,
    shutdown_socket,
)
from raft.util.fatal import FatalErrorGuard

log = logging.getLogger(__name__)

# ``last_error`` begins with this text if the peer refused the handshake.
REFUSED_PREFIX: Final = "refused by the peer: "
# A peer refuses our handshake with this text if it is not the member that we meant to dial. The
# pattern matches the wording of all versions, and extracts the name of the node that answered.
_OTHER_MEMBER: Final = re.compile(r"(?P<name>.+?) is member \S+ of cluster \S+, not member ")
QUEUE_MESSAGES_MAX: Final = 256
JOINED_BYTES_MAX: Final = 16 << 10  # app messages are joined up to this size, to save system calls
BACKOFF_S_MIN: Final = 0.05
BACKOFF_S_MAX: Final = 1.0


class _LinkBrokenError(Exception):
    """The link's connection is unusable; the message says why."""


class _Connection:
    """A send-only connection. It sends whole frames, and one thread at a time may use it."""

    def __init__(self, sock: socket.socket, stall_s: float) -> None:
        sock.setblocking(False)
        self.sock = sock
        self._stall_s = stall_s
        self.unsent = memoryview(b"")  # the rest of a partly sent frame; it must precede any other

    def try_send(self, frame: bytes) -> bool:
        """Send without blocking. Return False if bytes are left over, which ``flush`` must send."""
        assert not self.unsent
        try:
            sent = send_nonblocking(self.sock, frame)
        except OSError:
            # Either the socket's buffer is full or the connection is broken. Leave the frame to
            # ``flush``, which waits in the first case and raises in the second.
            sent = 0
        if sent < len(frame):
            self.unsent = memoryview(frame)[sent:]
        return not self.unsent

    def flush(self) -> None:
        """Block until all is sent. Raises _LinkBrokenError, also if the peer stalls for stall_s."""
        writable = select.poll()
        writable.register(self.sock, select.POLLOUT)
        while self.unsent:
            try:
                sent = self.sock.send(self.unsent)
            except BlockingIOError:
                if not writable.poll(self._stall_s * 1000):
                    text = f"the peer has read nothing for {self._stall_s:g} s"
                    raise _LinkBrokenError(text) from None
            except OSError as error:
                raise _LinkBrokenError(describe_error(error)) from error
            else:
                self.unsent = self.unsent[sent:]


class PeerLink:
    """The outbound connection to one peer: redials forever, and sends queued messages."""

    def __init__(
        self,
        me: Identity,
        peer: Member,
        loop: EventLoop,
        *,
        address: tuple[str, int],
        boot_id: str,
        lease_reads: bool,
        on_up: Callable[[MemberId], None],
        on_peer_dead: Callable[[MemberId], None],
        on_fatal: Callable[[BaseException], None],
        auth: PeerAuth | None = None,
        connect: Callable[[tuple[str, int], float], socket.socket] | None = None,
        handshake_timeout_s: float = 5.0,
        send_timeout_s: float = 5.0,
        own_version: PeerVersion = DEFAULT_VERSION,
    ) -> None:
        """``address`` is where the peer can dial this server, to send its replies.

        If a callback raises an exception, ``on_fatal`` gets it, and the link's thread then ends.
        """
        self.peer = peer
        self._hello = Hello(
            me.cluster_id,
            me.member_id,
            peer.member_id,
            boot_id,
            lease_reads,
            me.node_id,
            *address,
            own_version,
        )
        self._on_up = on_up
        self._on_peer_dead = on_peer_dead
        self._on_fatal = on_fatal
        self._auth = auth or PeerAuth()
        self._connect = connect or self._auth.connect
        self._handshake_timeout_s = handshake_timeout_s
        self._send_timeout_s = send_timeout_s

        self._loop = loop  # watches the socket, to notice when the peer closes it
        self._broken_reason = ""
        self._wakeup = threading.Event()  # set when the link's thread has work
        # Posted messages. A full queue drops its oldest: Raft tolerates loss.
        self._queue: deque[Message] = deque(maxlen=QUEUE_MESSAGES_MAX)
        self._app_messages_lock = threading.Lock()  # guards the next two fields
        self._app_messages: deque[AppMessage] = deque()
        self._app_messages_bytes = 0
        self.sent_bytes = 0
        # A counter that grows whenever the peer may have missed application messages: when one is
        # dropped, and at each reconnect. Any thread may read it.
        self.gaps_count = 0
        self._connection: _Connection | None = None  # None while the link is down
        # The peer has accepted the connection, and nothing has shown that it is broken.
        self.is_up = False
        # Held while a thread takes queued messages and sends them, so that they leave in order.
        # Also held while a connection is installed or removed.
        self._sending = threading.Lock()
        # True if messages may be waiting. ``send`` sets it before it tries to take _sending. If
        # another thread holds that lock, that thread sees the flag afterwards and sends the
        # messages.
        self._due = False
        self._last_error = ""
        self._should_redial = False
        # Guards _closing and _sock, so that ``stop`` shuts down the socket that is in use.
        self._lock = threading.Lock()
        self._closing = False
        self._sock: socket.socket | None = None

        # Only the link's thread changes the remaining fields.
        self._failures = 0  # consecutive failures; they determine the backoff
        self.peer_boot_id = ""  # the boot id of the process that answered last
        self.peer_version = FIRST_VERSION  # any thread may read it
        # Whether the peer has authenticated with the same secret that this node uses, and not
        # merely with another accepted one. Any thread may read it.
        self.is_authenticated = False
        self._fate_unknown = False  # the link broke, and we don't know yet whether the peer died
        # The time of the last immediate reconnect, which is one that skips the backoff.
        self._redialled_s = -BACKOFF_S_MAX
        self._thread = threading.Thread(
            target=self._run, name=f"raft-peer-{peer.node_id}", daemon=True
        )

    # ---- Any thread ----

    def start(self) -> None:
        """Start the link's thread, which dials the peer.

        If the system can't start a thread now, the failure is logged. Call this method again later.
        """
        try:
            with self._lock:
                if not (self.is_started or self._closing):
                    self._thread.start()
        except RuntimeError as error:
            self._record_failure(logging.WARNING, describe_error(error))

    @property
    def is_started(self) -> bool:
        return self._thread.ident is not None

    @property
    def has_backlog(self) -> bool:
        """Whether the socket's send buffer is full, so that part of a message is still unsent."""
        connection = self._connection
        return connection is not None and bool(connection.unsent)

    @property
    def has_unsent(self) -> bool:
        """Whether data still waits to be sent, so ``stop`` could lose an application message."""
        is_busy = bool(self._app_messages) or self._sending.locked() or self.has_backlog
        return self.is_up and is_busy

    @property
    def last_error(self) -> str:
        """Why the link is down; empty while it is up, and before the first attempt."""
        return self._last_error

    def post(self, message: Message) -> None:
        """Queue ``message`` and send it. A link that is down drops it."""
        self.put(message)
        self.send()

    def put(self, message: Message) -> None:
        """Queue ``message`` for the next call of ``send``. This takes no lock.

        The message is dropped if the link is down.
        """
        if self._connection is not None:
            self._queue.append(message)

    @property
    def has_app_backlog(self) -> bool:
        """Whether the queue of application messages to this peer is more than a quarter full."""
        return self._app_messages_bytes > APP_MESSAGES_BYTES_MAX // 4

    def post_app_message(self, app_message: AppMessage) -> None:
        """Queue an app message and send it."""
        self.put_app_message(app_message)
        self.send()

    def put_app_message(self, app_message: AppMessage) -> None:
        """Queue a message of the application, behind the earlier ones, for the next ``send``.

        The message is dropped if the link is down or the queue is full.
        """
        with self._app_messages_lock:
            if self._connection is None:
                return
            if self._app_messages_bytes > APP_MESSAGES_BYTES_MAX:
                self.gaps_count += 1
                return
            self._app_messages.append(app_message)
            self._app_messages_bytes += len(app_message.data)

    def send(self) -> None:
        """Send as many queued messages as possible without blocking.

        Whatever the socket does not accept now is sent later by the link's own thread.
        """
        self._due = True
        while self._due and self._connection is not None:
            # If another thread is sending, leave our messages to it. That thread checks _due again
            # after releasing the lock, so it will find them.
            if not self._sending.acquire(blocking=False):
                return
            try:
                self._due = False
                if not self._try_send_all():
                    self._wakeup.set()
                    return
            finally:
                self._sending.release()

    def _try_send_all(self) -> bool:
        connection = self._connection
        if connection is None:
            return True
        if connection.unsent:
            return False
        while self._queue or self._app_messages:
            frame = self._next_frame()
            while self._app_messages and len(frame) < JOINED_BYTES_MAX:
                frame += self._next_frame()
            if not connection.try_send(frame):
                return False
        return True

    def redial_now(self) -> None:
        """Skip the rest of the backoff, because the peer is known to be up."""
        if self._connection is None:
            self._should_redial = True
            self._wakeup.set()

    def redirect(self, peer: Member) -> None:
        """Dial the peer at this new address from now on."""
        with self._lock:
            self.peer = peer
            if self._sock is not None:
                shutdown_socket(self._sock)
        self.redial_now()

    def stop(self) -> None:
        """Break the link and make its thread exit, without waiting for that."""
        with self._lock:
            self._closing = True
            if self._sock is not None:
                shutdown_socket(self._sock)
        self._wakeup.set()

    def close(self, timeout_s: float = 2.0) -> None:
        """Stop the link and wait for its thread to exit.

        Do not call this from a link's callback, or while holding a lock that a callback takes.
        """
        self.stop()
        if self.is_started and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)
        if self._thread.is_alive():
            log.warning("peer link thread did not exit node=%s", self.peer.node_id)

    # ---- Thread raft-peer-<node> ----

    def _run(self) -> None:
        with FatalErrorGuard(self._on_fatal):
            while not self._closing:
                if (connection := self._dial()) is not None:
                    self._send_until_broken(connection)
                else:
                    self._back_off()

    def _dial(self) -> _Connection | None:
        """Connect and do the handshake. Return the connection, or None if that failed."""
        self._should_redial = False
        try:
            sock = self._connect((self.peer.host, self.peer.peer_port), CONNECT_TIMEOUT_S)
            answer = self._handshake(sock)
        except ConnectionRefusedError as error:
            self._record_failure(logging.WARNING, describe_error(error))
            self._detect_peer_death("")
            return None
        except (OSError, FrameError, ValueError) as error:  # ValueError: an invalid host name
            self._record_failure(logging.WARNING, describe_error(error))
            return None
        if isinstance(answer, Refused):
            self._release(sock)
            level = logging.WARNING if self._is_from_successor(answer) else logging.ERROR
            self._record_failure(level, REFUSED_PREFIX + self._explain_refusal(answer))
            self._detect_peer_death(answer.boot_id)
            return None
        self._detect_peer_death(answer.boot_id)
        self.peer_boot_id = answer.boot_id
        self.peer_version = answer.peer_version
        self.is_authenticated = answer.is_authenticated
        return _Connection(sock, self._send_timeout_s)

    def _is_from_successor(self, answer: Refused) -> bool:
        """Whether we were refused because the peer has rejoined with a new member id.

        That is routine: a node that loses its data keeps its name and address, but gets a new id.
        The peer may even be this very node, if our log still lists our old id as a member.
        """
        other = _OTHER_MEMBER.match(answer.reason)
        return other is not None and other["name"] == self.peer.node_id

    def _explain_refusal(self, answer: Refused) -> str:
        """Return the text to show for a refused connection.

        That is normally the peer's own reason. But if the wrong node answered at the address, build
        a text that names both nodes. Only this side knows the name of the intended node.
        """
        peer = self.peer
        other = _OTHER_MEMBER.match(answer.reason)
        if other is None or other["name"] == peer.node_id:
            return answer.reason
        return (
            f"{other['name']} answers at {peer.node_id}'s address (host {peer.host}, port "
            f"{peer.peer_port}). Check DNS and the addresses of both. If {peer.node_id} is gone "
            "permanently, remove it from the cluster"
        )

    def _handshake(self, sock: socket.socket) -> Hello | Refused:
        with self._lock:
            self._sock = sock
            if self._closing:
                shutdown_socket(sock)
        try:
            refuse_self_connection(sock)
            configure_socket(sock, self._send_timeout_s)
            sock.settimeout(self._handshake_timeout_s)
            answer = self._auth.client_handshake(sock, self._hello, self._handshake_timeout_s)
            expected = (self._hello.cluster_id, self._hello.to, self._hello.sender)
            if isinstance(answer, Hello) and answer.ids != expected:
                raise FrameError("the answer is not from, or not to, the right member")
        except BaseException:
            self._release(sock)
            raise
        return answer

    def _release(self, sock: socket.socket) -> None:
        with self._lock:
            self._sock = None
            sock.close()

    def _detect_peer_death(self, boot_id: str) -> None:
        """After a reconnect attempt, report the peer as dead if its former process seems gone.

        ``boot_id`` identifies the process that answered. A new id means that the peer has
        restarted, and "" means that its port refused the connection. Both count as the death of the
        former process, although a firewall can refuse connections too.

        Don't call this after a timeout, which proves nothing: a dying process may accept one more
        connection and then say nothing.
        """
        if self._fate_unknown and boot_id != self.peer_boot_id:
            log.info("peer process died node=%s boot=%s", self.peer.node_id, self.peer_boot_id)
            self._on_peer_dead(self.peer.member_id)
        self._fate_unknown = False

    def _record_failure(self, level: int, text: str) -> None:
        self._failures += 1
        if text != self._last_error and not self._closing:
            self._last_error = text
            log.log(level, "no link to peer node=%s: %s", self.peer.node_id, text)

    def _back_off(self) -> None:
        until_s = self._loop.clock.now_s() + backoff_s(self._failures)
        while (left_s := until_s - self._loop.clock.now_s()) > 0:
            self._wakeup.clear()
            if self._should_redial:
                self._failures = 0
            if self._should_redial or self._closing:
                return
            self._wakeup.wait(left_s)

    def _send_until_broken(self, connection: _Connection) -> None:
        """Send over the connection until it breaks or the link is closed."""
        self._last_error = ""
        # Take the send lock, because another thread may still be sending on the old connection.
        # Without the lock we could empty the queues while it reads them, or it could take messages
        # that are meant for the new connection.
        with self._sending, self._app_messages_lock:
            self._queue.clear()
            self._app_messages.clear()
            self._app_messages_bytes = 0
            self.gaps_count += 1
            self._connection, self.is_up = connection, True
        log.info("link to peer is up node=%s boot=%s", self.peer.node_id, self.peer_boot_id)
        self._on_up(self.peer.member_id)
        self._broken_reason = ""
        self._loop.register(connection.sock.fileno(), self._on_readable, is_peer=True)
        try:
            while not self._closing:
                self._wakeup.clear()
                if self._broken_reason:
                    raise _LinkBrokenError(self._broken_reason)
                with self._sending:
                    connection.flush()
                self.send()
                self._wakeup.wait()
        except _LinkBrokenError as error:
            self._record_failure(logging.WARNING, str(error))
        self._loop.unregister(connection.sock.fileno())
        with self._sending, self._lock:
            self._connection = self._sock = None
            self.is_up = False
            connection.sock.close()
        self._fate_unknown = True
        # Redial at once, to find out quickly whether the peer has died. But do so at most once in
        # BACKOFF_S_MAX, or a peer that accepts every connection and then breaks it would make this
        # thread spin.
        now_s = self._loop.clock.now_s()
        if now_s - self._redialled_s >= BACKOFF_S_MAX:
            self._redialled_s = now_s
            self._failures = 0
        else:
            self._back_off()

    def _on_readable(self) -> None:
        """On raft-loop: the peer never sends here, so a readable socket means a broken link."""
        connection = self._connection
        if connection is not None and (error_text := _disconnect_reason(connection.sock)):
            self._loop.unregister(connection.sock.fileno())
            self._broken_reason = error_text
            self._wakeup.set()

    def _next_frame(self) -> bytes:
        """Dequeue the next message and return it as a frame. A message must be queued."""
        message: Message
        if self._queue:
            message = self._queue.popleft()
        else:
            with self._app_messages_lock:
                message = app_message = self._app_messages.popleft()
                self._app_messages_bytes -= len(app_message.data)
        frame = encode_message(self._hello.cluster_id, message)
        self.sent_bytes += len(frame)
        return frame


def backoff_s(failures: int) -> float:
    """The pause after this many failures in a row: it doubles, with jitter, up to BACKOFF_S_MAX."""
    doubled_s = BACKOFF_S_MIN * 2.0 ** min(failures - 1, 10)
    return min(doubled_s, BACKOFF_S_MAX) * random.uniform(0.5, 1.0)


def _disconnect_reason(sock: socket.socket) -> str:
    """Why a send-only connection is readable; "" for a spurious event."""
    try:
        return "the peer sent what it must not" if sock.recv(1) else "the peer closed it"
    except BlockingIOError:
        return ""  # a stale event of an earlier socket with the same descriptor
    except OSError as error:
        return describe_error(error)


# ---- All links ---------------------------------------------------------------------------------


class PeerLinks(dict[MemberId, PeerLink]):
    """The outbound links by member id. Also tracks which peers are connected or seem dead.

    It has no lock of its own, so the caller must hold the node's lock. Methods that would start,
    stop or redial a link return a function that does so. Call that function after releasing the
    lock.
    """

    def __init__(self, make: Callable[[Member], PeerLink]) -> None:
        super().__init__()
        self._make = make
        # For each peer that has an inbound connection to us: the random id of its process (boot
        # id).
        self.connected: dict[MemberId, str] = {}
        # Peers whose process seems to have died: their port refused our connection, or a new
        # process answered there.
        self.dead: set[MemberId] = set()
        self.versions: dict[MemberId, PeerVersion] = {}  # each peer's last known version
        self._due: list[PeerLink] = []

    def is_alive(self, member_id: MemberId, *, except_boot_id: str) -> bool:
        """Whether there is a live connection to or from this peer.

        Returns False if the peer is connected with the boot id ``except_boot_id``, which lets the
        caller rule out one process. Also returns False if the peer's port suggests that it has
        died, because a connection can look open long after a power loss.
        """
        if member_id in self.dead:
            return False
        boot_id = self.connected.get(member_id)
        if boot_id is None:
            link = self.get(member_id)
            return link is not None and link.is_up and link.peer_boot_id != except_boot_id
        return boot_id != except_boot_id

    def version_of(self, member_id: MemberId) -> PeerVersion:
        """The last known version of this peer."""
        return self.versions.get(member_id, FIRST_VERSION)

    def seems_dead(self, member_id: MemberId) -> bool:
        """Whether the peer's port suggests that it has died, and it has no connection to us."""
        return member_id in self.dead and member_id not in self.connected

    def is_process_running(self, member_id: MemberId, boot_id: str) -> bool | None:
        """Whether the peer's process with this ``boot_id`` still runs; None if that is unknown.

        Only a connection from a different process of the same peer proves that it has exited. A
        port that refuses connections does not.
        """
        connected = self.connected.get(member_id)
        return None if connected is None else connected == boot_id

    def ensure_link(self, peer: Member) -> Callable[[], None]:
        """Create or update the link to ``peer``. Call the returned function to start connecting."""
        link = self.get(peer.member_id)
        if link is None:
            link = self[peer.member_id] = self._make(peer)
            return link.start
        if (link.peer.host, link.peer.peer_port) == (peer.host, peer.peer_port):
            return link.redial_now
        return partial(link.redirect, peer)

    def put(self, messages: Iterable[Message]) -> None:
        """Queue each message on the link to its receiver. Drop it if there is no such link."""
        for message in messages:
            if (link := self.get(message.to)) is not None:
                link.put(message)
                self._due.append(link)

    def post(self, messages: Iterable[Message]) -> None:
        """Send each message at once, or drop it if there is no link. Call this without the lock."""
        for message in messages:
            if (link := self.get(message.to)) is not None:
                link.post(message)

    def take_links_with_messages(self) -> Sequence[PeerLink]:
        """Return the links on which ``put`` has queued messages since the last call.

        Call ``send`` on each of them after releasing the node's lock.
        """
        due, self._due = self._due, []
        return due

    def remove_unneeded(
        self, membership: Membership, needed: Collection[MemberId | None]
    ) -> list[Callable[[], None]]:
        """Remove the links to peers that are neither members nor in ``needed``.

        Return a function for each removed link that stops it. Call those after releasing the node's
        lock.
        """
        if len(self) < len(membership.members):
            # Shortcut: normally there is exactly one link for each other member, and no extra link
            # to remove.
            return []
        others = [i for i in self if i not in needed and membership.get(i) is None]
        return [self.pop(member_id).stop for member_id in others]
