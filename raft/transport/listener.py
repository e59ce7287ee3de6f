"""The peer port: accepts, authenticates and reads inbound peer connections.

Rule 1: bytes that are not a whole, valid frame close their connection, and do no other harm.
Rule 2: an unidentified caller can use few resources. The number of such connections, their memory
and their time are all limited.

Threads: ``accept-peers``; ``peer-handshake`` for each connection, during its handshake; then
``raft-loop``, which reads all connections and calls the handler. The other end of each connection
is a PeerLink (``raft/transport/links.py``).
"""

import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from raft.core.limits import APPEND_BYTES_MAX
from raft.core.membership import Identity, MemberId
from raft.core.messages import DEFAULT_VERSION, Message, PeerVersion
from raft.transport.event_loop import EventLoop
from raft.transport.frames import (
    FrameDecoder,
    FrameError,
    FrameType,
    Hello,
    Refused,
    encode_admin_frame,
    encode_handshake,
)
from raft.transport.handshake import NO_CLUSTER, receive_admin_frame, receive_handshake
from raft.transport.peer_auth import OutdatedPeerError, PeerAuth
from raft.transport.sockets import (
    SocketReader,
    configure_socket,
    describe_error,
    is_at_eof,
    plain_host,
    shutdown_socket,
)
from raft.transport.tls import TlsSocket
from raft.util.clock import REAL_CLOCK, Clock, RealDeadline
from raft.util.fatal import FatalErrorGuard

log = logging.getLogger(__name__)

UNIDENTIFIED_MAX: Final = 64  # the limit on connections that are still in the handshake
# The limit on connections that have completed the handshake. It is more than any sensible cluster
# has members.
SENDERS_MAX: Final = 64
ACCEPT_PAUSE_S: Final = 1.0
NUMBER_PATTERN: Final = re.compile(r"\b[0-9a-f]*[0-9][0-9a-f]*\b")  # matches numbers and hex ids
# Tells ``on_admin_request`` who is asking: the caller's host, and the member id that it gave in its
# authenticated handshake. Each admin request runs on its own thread, and so has its own value.
ADMIN_CALLER: Final = ContextVar("admin_caller", default=("", ""))


class PeerHandler(Protocol):
    """Receives the listener's events and messages, mostly on the thread ``raft-loop``."""

    @property
    def identity(self) -> Identity:
        """This server's cluster id, member id and node name."""

    def on_connected(self, hello: Hello) -> None:
        """A peer has connected. It may reconnect without an ``on_disconnected`` in between."""

    def on_disconnected(self, member_id: MemberId) -> None:
        """The last connection from a peer is gone."""

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Handle all messages from one read of a peer's socket."""

    def on_partial_message(self, member_id: MemberId) -> None:
        """A read of this peer's socket brought part of a message, and no complete one."""


@dataclass(eq=False, slots=True)
class _InboundConnection:
    """A connection accepted at the peer port. Until its handshake ends, it may be from anybody."""

    sock: socket.socket
    host: str
    handshake_thread: threading.Thread | None = None
    # The following fields are set when the handshake has succeeded.
    hello: Hello | None = None
    is_authenticated: bool = False  # the caller knows the cluster's secret
    decoder: FrameDecoder = field(init=False)


class PeerListener:
    """The peer port. It is bound on creation, and serves peers after ``start``."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        boot_id: str,
        lease_reads: bool,
        on_fatal: Callable[[BaseException], None],
        handshake_timeout_s: float = 5.0,
        own_version: PeerVersion = DEFAULT_VERSION,
        auth: PeerAuth | None = None,
        clock: Clock = REAL_CLOCK,
    ) -> None:
        """Binds the address at once, so that a port in use is noticed early. Raises AddressError.

        Incoming connections wait until ``start_accepting`` or ``start`` is called. If the handler
        raises an exception, ``on_fatal`` gets it, and the thread then ends. ``clock`` becomes the
        clock of the node. Raises ValueError if ``host`` is beyond loopback, and ``auth`` has neither
        a secret nor TLS.
        """
        self.auth = auth or PeerAuth()
        self.auth.check_may_listen(host)
        self._listening = self.auth.transport.listen(host, port)
        self._boot_id = boot_id
        self._lease_reads = lease_reads
        self._own_version = own_version
        self._on_fatal = on_fatal
        self._handshake_timeout_s = handshake_timeout_s
        # Reads all peer sockets, and any that the handler registers.
        self.loop = EventLoop(on_fatal, clock)
        self._receiver = SocketReader(APPEND_BYTES_MAX)  # used by ``loop`` alone
        self._acceptor: threading.Thread | None = None
        self._me = Identity("", "", "")  # ``start_accepting`` sets this and _on_invited
        self._on_invited: Callable[[str], None] | None = None
        # Serves the admin request of an authenticated node.
        self.on_admin_request: Callable[[bytes], bytes] = _empty_reply
        self._handler: PeerHandler | None = None  # set before _started
        self._started = threading.Event()  # set by ``start``, and by ``close`` to end any waits
        # Held during calls of the handler's ``on_connected`` and ``on_disconnected``, so that they
        # come in the right order. Lock order: the event loop's dispatch lock, then _reporting, then
        # _lock or any lock of the handler.
        self._reporting = threading.Lock()
        # Guards the following fields. It is also held while a socket is closed, so that
        # ``shutdown_socket`` is never called on a closed socket.
        self._lock = threading.Lock()
        self._closing = False
        self._connections: set[_InboundConnection] = set()
        self._unidentified: dict[_InboundConnection, None] = {}  # the oldest first
        self._by_sender: dict[MemberId, _InboundConnection] = {}
        # For each caller, the reason for rejecting it that was logged last, to avoid repeating it.
        self._logged: dict[str, str] = {}

    # ---- Thread main ----

    @property
    def address(self) -> tuple[str, int]:
        """The host and port on which this listener accepts connections."""
        host, port = self._listening.getsockname()[:2]
        return host, port

    def start_accepting(
        self, me: Identity, on_invited: Callable[[str], None] | None = None
    ) -> None:
        """Start answering probes and admin requests. Raft traffic is not handled until ``start``.

        ``on_invited(cluster_id)`` is called when a leader connects in order to add this node to its
        cluster. The callback may itself call ``start``.
        """
        self._me = me
        self._on_invited = on_invited
        self._acceptor = threading.Thread(target=self._accept_all, name="accept-peers", daemon=True)
        self._acceptor.start()

    def start(self, handler: PeerHandler) -> None:
        """Start serving peers. The handler's cluster must be bootstrapped or joined."""
        assert handler.identity.cluster_id
        self._handler = handler
        self.loop.start()
        self._started.set()
        if self._acceptor is None:
            self.start_accepting(handler.identity)

    def close(self, timeout_s: float = 2.0) -> None:
        """Close the port and all connections, without notifying the handler."""
        with self._lock:
            self._closing = True
            connections = list(self._connections)
            for inbound in connections:
                shutdown_socket(inbound.sock)
            threads = [i.handshake_thread for i in connections if i.handshake_thread is not None]
        self._started.set()
        shutdown_socket(self._listening)  # interrupts the acceptor's blocking accept
        if self._acceptor is not None:
            threads.append(self._acceptor)
        deadline = RealDeadline(timeout_s)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(deadline.left_s)
        if self._acceptor is None or not self._acceptor.is_alive():
            self._listening.close()
        if left := [thread.name for thread in threads if thread.is_alive()]:
            log.warning("threads did not exit names=%s", ",".join(left))
        self.loop.close()
        for inbound in connections:
            inbound.sock.close()

    # ---- Thread accept-peers ----

    def _accept_all(self) -> None:
        with FatalErrorGuard(self._on_fatal):
            while not self._closing:
                self._accept()

    def _accept(self) -> None:
        try:
            sock, (host, *_) = self._listening.accept()
        except ConnectionAbortedError, TimeoutError:
            return  # the caller has already hung up, or no caller came in time
        except OSError as error:  # no file descriptors left, most likely
            self._pause_accepting(error)
            return
        inbound = _InboundConnection(sock, plain_host(host))
        inbound.handshake_thread = threading.Thread(
            target=self._run_handshake, args=(inbound,), name="peer-handshake", daemon=True
        )
        try:
            with self._lock:
                if self._closing:
                    sock.close()
                    return
                # Make room by dropping the oldest unidentified connection. Members identify
                # themselves at once, so it is unlikely to be a member's.
                if len(self._unidentified) >= UNIDENTIFIED_MAX:
                    oldest = next(iter(self._unidentified))
                    del self._unidentified[oldest]
                    shutdown_socket(oldest.sock)
                inbound.handshake_thread.start()
                self._connections.add(inbound)
                self._unidentified[inbound] = None
        except RuntimeError as error:  # no thread can be started; the peer will dial again
            sock.close()
            self._pause_accepting(error)

    def _pause_accepting(self, error: Exception) -> None:
        """Back off after running out of a system resource: retrying at once would only spin."""
        if not self._closing:
            log.warning("cannot accept a peer: %s", error)
            time.sleep(ACCEPT_PAUSE_S)

    # ---- Threads peer-handshake ----

    def _run_handshake(self, inbound: _InboundConnection) -> None:
        with FatalErrorGuard(self._on_fatal):
            hello = self._handshake_with_peer(inbound)
            if hello is None or self._handler is None:
                self._close_connection(inbound)
                return
            self._register_peer(inbound, hello, self._handler)
            early = b""
            if isinstance(inbound.sock, TlsSocket):
                # The first messages may have arrived with the end of the handshake. They are then
                # buffered in the TLS engine, where epoll can't see them.
                with suppress(OSError):
                    early = inbound.sock.recv_all(may_wait=False)
            if not early or self._process_bytes(inbound, early):
                self.loop.register(
                    inbound.sock.fileno(), partial(self._read, inbound), is_peer=True
                )

    def _handshake_with_peer(self, inbound: _InboundConnection) -> Hello | None:
        """Do the handshake. Returns the caller's Hello if it is accepted as a peer, else None."""
        me, timeout_s = self._me, self._handshake_timeout_s
        try:
            configure_socket(inbound.sock, timeout_s)
            sock = self.auth.accept(inbound.sock, timeout_s)
            with self._lock:
                inbound.sock = sock
                if self._closing:
                    shutdown_socket(sock)
            hello = receive_handshake(sock, timeout_s)
            if isinstance(hello, Refused):
                raise FrameError("a refusal instead of a Hello")
            if hello.cluster_id == NO_CLUSTER:
                answer = self._hello((NO_CLUSTER, me.member_id, hello.sender), me)
                # A Hello without a cluster id begins either an admin request or a probe. The
                # receiver's id tells them apart: an admin request is addressed to NO_CLUSTER. A
                # probe is addressed to a member id, and only asks who listens here.
                #
                # Never serve a probe as an admin request, even if it is authenticated. Nodes send
                # probes to untrusted addresses. An attacker at such an address could relay the
                # probe's handshake to this port, and so authenticate without knowing the secret.
                if (
                    self.auth.server_handshake(sock, hello, answer, timeout_s)
                    and hello.to == NO_CLUSTER
                ):
                    ADMIN_CALLER.set((inbound.host, hello.sender))
                    self._serve_admin_request(sock, answer)
                return None
            is_invited = hello.to == me.member_id and self._accept_invitation(inbound, hello)
            if not self._started.wait(self._handshake_timeout_s) or self._handler is None:
                raise TimeoutError("this node has not joined its cluster yet")
            me = self._handler.identity
            ids = (me.cluster_id, me.member_id, hello.sender)
            rejection = self._rejection_reason(hello, me)
            if rejection is not None:
                self._log_rejection_once(
                    hello.sender, f"refused a peer node={hello.node_id}: {rejection}"
                )
                sock.sendall(encode_handshake(Refused(*ids, self._boot_id, rejection)))
                return None
            if not is_invited:
                inbound.is_authenticated = self.auth.server_handshake(
                    sock, hello, self._hello(ids, me), timeout_s
                )
            sock.settimeout(None)
        except (OSError, FrameError) as error:
            self._log_rejection_once(
                inbound.host, f"no peer from={inbound.host}: {describe_error(error)}"
            )
            return None
        return hello

    def _accept_invitation(self, inbound: _InboundConnection, hello: Hello) -> bool:
        """If this node has no cluster yet, accept the calling leader and join its cluster.

        Return False if the node already has a cluster, or does not accept invitations. Raises
        OSError or FrameError.
        """
        if self._on_invited is None or self._started.is_set():
            return False
        if objection := self.auth.find_version_objection(hello, self._own_version.version):
            ids = hello.cluster_id, hello.to, hello.sender
            inbound.sock.sendall(encode_handshake(Refused(*ids, self._boot_id, objection)))
            raise OutdatedPeerError(objection)
        # Authenticate first. Joining is permanent, so otherwise any caller could pull this node
        # into its own cluster.
        answer = self._hello((hello.cluster_id, hello.to, hello.sender), self._me)
        inbound.is_authenticated = self.auth.server_handshake(
            inbound.sock, hello, answer, self._handshake_timeout_s
        )
        if not inbound.is_authenticated and self.auth.is_required():
            raise FrameError("it does not prove that it knows the cluster's secret")
        self._on_invited(hello.cluster_id)
        return True

    def _serve_admin_request(self, sock: socket.socket, me: Hello) -> None:
        try:
            request = receive_admin_frame(sock, FrameType.ADMIN_REQUEST, self._handshake_timeout_s)
        except ConnectionError:
            return  # the caller has hung up
        sock.sendall(
            encode_admin_frame(FrameType.ADMIN_REPLY, me.ids, self.on_admin_request(request))
        )

    def _hello(self, ids: tuple[str, MemberId, MemberId], me: Identity) -> Hello:
        return Hello(
            *ids, self._boot_id, self._lease_reads, me.node_id, peer_version=self._own_version
        )

    def _rejection_reason(self, hello: Hello, me: Identity) -> str | None:
        """Why this caller is not accepted as a peer, and what to do about it; None if it is."""
        mine = f"{me.node_id} is member {me.member_id} of cluster {me.cluster_id}"
        if hello.cluster_id != me.cluster_id:
            return f"{mine}, not of cluster {hello.cluster_id}; check the addresses of both"
        if hello.to != me.member_id:
            # The connecting node expected a different member at this address. We don't know that
            # member's name, so ``PeerLink._explain_refusal`` on the other side parses this text and
            # adds the name.
            return (
                f"{mine}, not member {hello.to}. If that member is another node, check DNS and its "
                f"address. If it was {me.node_id} with an earlier data directory, the new member replaces it"
            )
        if hello.sender == me.member_id:
            return f"{mine}, so no other node can be that member: never start a copy of a data directory"
        if objection := self.auth.find_version_objection(hello, self._own_version.version):
            return objection
        if not hello.nonce and self.auth.is_required():
            return (
                f"{hello.node_id} does not prove that it knows the cluster's secret{self.auth.hint}"
            )
        if hello.lease_reads != self._lease_reads:
            ours, theirs = ("lease", "quorum") if self._lease_reads else ("quorum", "lease")
            return (
                f"{me.node_id} runs in read mode {ours}, {hello.node_id} "
                f"in {theirs}; start all nodes with the same read mode"
            )
        with self._lock:
            older = self._by_sender.get(hello.sender)
            if older is None and len(self._by_sender) >= SENDERS_MAX:
                return f"{me.node_id} has connections from {SENDERS_MAX} members already"
            if (
                older
                and older.hello
                and older.hello.boot_id != hello.boot_id
                and not is_at_eof(older.sock)
            ):
                return (
                    f"another process at {older.host} already runs as member {hello.sender}: never start a "
                    "copy of a data directory"
                )
        return None

    def _register_peer(
        self, inbound: _InboundConnection, hello: Hello, handler: PeerHandler
    ) -> None:
        with self._reporting:
            with self._lock:
                self._unidentified.pop(inbound, None)
                older = self._by_sender.get(hello.sender)
                inbound.hello = hello
                inbound.decoder = FrameDecoder(hello.cluster_id, sender=hello.sender, to=hello.to)
                self._by_sender[hello.sender] = inbound
                self._logged.pop(hello.sender, None)
                if older is not None:
                    shutdown_socket(older.sock)
            handler.on_connected(hello)

    # ---- Thread raft-loop ----

    def _read(self, inbound: _InboundConnection) -> None:
        try:
            data = self._receiver.receive(inbound.sock)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._close_connection(inbound)
        else:
            self._process_bytes(inbound, data)

    def _process_bytes(self, inbound: _InboundConnection, data: bytes) -> bool:
        """Decode ``data`` and pass the messages to the handler.

        If the data is invalid, close the connection and return False.
        """
        hello, decoder, handler = inbound.hello, inbound.decoder, self._handler
        assert hello is not None
        assert handler is not None
        messages: list[Message] = []
        try:
            if not inbound.is_authenticated and self.auth.is_required():
                raise FrameError("peer authentication is required now")
            decoder.feed(data)
            try:
                messages.extend(decoder.messages())
            finally:
                if messages:
                    # The handler is ``Inbox.on_messages``.
                    handler.on_messages(messages)
        except FrameError as error:
            log.warning("peer connection closed node=%s: %s", hello.node_id, error)
            self._close_connection(inbound)
            return False
        if not messages and decoder.has_partial:
            handler.on_partial_message(hello.sender)
        return True

    def _close_connection(self, inbound: _InboundConnection) -> None:
        self.loop.unregister(inbound.sock.fileno())
        with self._reporting:
            with self._lock:
                self._connections.discard(inbound)
                self._unidentified.pop(inbound, None)
                inbound.sock.close()
                hello = inbound.hello
                if hello is None or self._by_sender.get(hello.sender) is not inbound:
                    # There is no disconnect to report: the handshake never finished, or the peer
                    # already has a newer connection.
                    return
                del self._by_sender[hello.sender]
                if self._closing or self._handler is None:
                    return
            self._handler.on_disconnected(hello.sender)

    def _log_rejection_once(self, who: str, text: str) -> None:
        """Log why a caller was rejected, unless the same reason was last logged for that caller."""
        # Two reasons that differ only in their numbers count as the same. Otherwise an attacker
        # could flood the log by varying a number.
        what = NUMBER_PATTERN.sub("", text)
        with self._lock:
            if self._closing or self._logged.get(who) == what:
                return
            if len(self._logged) >= SENDERS_MAX:
                self._logged.clear()
            self._logged[who] = what
        log.warning("%s", text)


def _empty_reply(request: bytes) -> bytes:
    return b""
