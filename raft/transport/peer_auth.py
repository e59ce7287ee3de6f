"""Peer authentication: mutual challenge-response with the cluster secret.

Each side sends a fresh nonce, and gets back an HMAC of both nonces (the *proof*) that only a holder
of the secret can compute. So the secret never travels, and a recorded reply can't be replayed:

    caller       Hello, its nonce
    listener     Hello, its nonce, its proof
    caller       Hello, its proof

With TLS all of this is encrypted, and both sides present a certificate first. A certificate alone
does not identify a node: clients may have one from the same authority.

During rotation a node may know several secrets: it authenticates with the first, and accepts all.
Unauthenticated peers are accepted while ``is_required`` is false.

Each Hello also names its sender's version. Both sides refuse a peer that is too old.
"""

import hmac
import secrets
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from raft.core.version import PEER_PROTOCOL_MIN
from raft.transport.frames import FrameError, Hello, Refused, encode_handshake
from raft.transport.handshake import receive_handshake
from raft.transport.sockets import TCP, Transport, is_beyond_loopback
from raft.transport.tls import HELLO_BYTE, Certificates, TlsSocket

NONCE_BYTES: Final = 16


class PeerAuthError(FrameError):
    """The other side does not know the secret."""


class OutdatedPeerError(PeerAuthError):
    """The other side runs a version that is too old to be a peer."""


def explain_outdated_peer(name: str, version: str, own_version: str) -> str:
    """Say that the node ``name`` is too old to be a peer, and how to upgrade its cluster."""
    return (
        f"{name} runs version {version}, which can't serve beside version {own_version}: stop all "
        f"nodes, and start them with version {own_version}. Once a majority runs it, there is no way back"
    )


def _no_secrets() -> Sequence[bytes]:
    return ()


def _never() -> bool:
    return False


class PeerAuth:
    """How a node authenticates its peers: shared secrets and TLS certificates.

    With the default arguments, it uses neither, and accepts any peer. It then works only on loopback.
    """

    def __init__(
        self,
        known_secrets: Callable[[], Sequence[bytes]] = _no_secrets,
        is_required: Callable[[], bool] = _never,
        certificates: Certificates | None = None,
        *,
        is_tls_optional: bool = False,
        hint: str = "",
        transport: Transport = TCP,
        level_min: int = 0,
    ) -> None:
        """``hint`` is appended to the error for a wrong secret, and says what to do.

        A peer whose application has a lower level than ``level_min`` is refused. Use the value of
        ``NodeConfig.level_min``.
        """
        self._level_min = level_min
        self._known_secrets = known_secrets
        self.is_required = is_required
        self._certificates = certificates
        self._is_tls_optional = is_tls_optional
        self.hint = hint
        self.transport = transport

    @property
    def uses_tls(self) -> bool:
        """Whether this node has a certificate."""
        return self._certificates is not None

    def certificate_alarm(self, now_s: float) -> str:
        """Why other nodes refuse this node's certificate, or soon will; "" if all is well."""
        return "" if self._certificates is None else self._certificates.alarm(now_s)

    def find_version_objection(self, peer: Hello, own_version: str) -> str | None:
        """Return why the sender of ``peer`` is too old for this node, or None if it is not."""
        level, version, protocol = peer.peer_version
        if level >= self._level_min and protocol >= PEER_PROTOCOL_MIN:
            return None
        return explain_outdated_peer(peer.node_id, version, own_version)

    # ---- The side that calls ----

    def connect(self, address: tuple[str, int], timeout_s: float) -> socket.socket:
        """A connection to another node. Raises OSError."""
        sock = self.transport.dial(address, timeout_s)
        if self._certificates is None:
            return sock
        try:
            encrypted = TlsSocket(sock, self._certificates.client_context(), hostname=address[0])
            sock = encrypted
            encrypted.handshake(timeout_s)
        except OSError:
            sock.close()
            if not self._is_tls_optional:
                raise
            return self.transport.dial(address, timeout_s)
        return sock

    def client_handshake(
        self, sock: socket.socket, hello: Hello, timeout_s: float, *, require_auth: bool = False
    ) -> Hello | Refused:
        """As the side that dials: send ``hello``, authenticate, and return the listener's reply.

        This node may accept several secrets. The reply's ``is_authenticated`` is True only if the
        listener has authenticated with the first of them. Raises OSError, FrameError,
        PeerAuthError or its subclass OutdatedPeerError.
        """
        known = self._known_secrets()
        hello = replace(hello, nonce=secrets.token_hex(NONCE_BYTES) if known else "")
        sock.sendall(encode_handshake(hello))
        answer = receive_handshake(sock, timeout_s)
        if isinstance(answer, Refused):
            return answer
        if objection := self.find_version_objection(answer, hello.peer_version.version):
            raise OutdatedPeerError(objection)
        if known and answer.nonce:
            for secret in known:
                if _proofs_match(answer.proof, _compute_proof(secret, "listener", hello, answer)):
                    proof = _compute_proof(secret, "caller", hello, answer)
                    sock.sendall(encode_handshake(replace(hello, proof=proof)))
                    return replace(answer, is_authenticated=secret == known[0])
        if require_auth or self.is_required():
            raise PeerAuthError(f"{answer.node_id or 'it'} has another cluster secret{self.hint}")
        # The peer is not authenticated, but that is allowed here. If both sides began the
        # challenge, the peer expects one more message from us. Send it with an empty proof, to
        # finish the handshake.
        if known and answer.nonce:
            sock.sendall(encode_handshake(replace(hello, proof="")))
        return answer

    # ---- The side that listens ----

    def check_may_listen(self, host: str, *, may_be_optional: bool = True) -> None:
        """Raise ValueError if other machines could use ``host`` without a secret or certificate.

        ``may_be_optional`` accepts a secret or TLS that is not required yet. A running cluster needs
        that step to introduce either.
        """
        has_secret = any(self._known_secrets()) and self.is_required is not _never
        is_closed = (has_secret and self.is_required()) or (
            self.uses_tls and not self._is_tls_optional
        )
        is_closing = may_be_optional and (has_secret or self.uses_tls)
        if not (is_closed or is_closing) and self.transport is TCP and is_beyond_loopback(host):
            raise ValueError(
                f"anybody who reaches {host} could read and change the state: require a secret or "
                "TLS on all nodes, or listen on 127.0.0.1. If the cluster already runs without "
                'them, restart each node with secret=[new, ""], and then with secret=new'
            )

    def accept(self, sock: socket.socket, timeout_s: float) -> socket.socket:
        """Wrap an accepted connection in TLS where configured. Raises OSError or FrameError."""
        if self._certificates is None:
            return sock
        sock.settimeout(timeout_s)
        if sock.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
            encrypted = TlsSocket(sock, self._certificates.server_context())
            encrypted.handshake(timeout_s)
            return encrypted
        if self._is_tls_optional:
            return sock
        raise FrameError("it does not speak TLS")

    def server_handshake(
        self, sock: socket.socket, hello: Hello, answer: Hello, timeout_s: float
    ) -> bool:
        """Reply to a caller's Hello. Returns whether the caller has authenticated.

        Raises OSError, FrameError or PeerAuthError.
        """
        known = self._known_secrets()
        if not hello.nonce or not known:
            sock.sendall(encode_handshake(answer))
            return False
        answer = replace(answer, nonce=secrets.token_hex(NONCE_BYTES))
        answer = replace(answer, proof=_compute_proof(known[0], "listener", hello, answer))
        sock.sendall(encode_handshake(answer))
        reply = receive_handshake(sock, timeout_s)
        if isinstance(reply, Hello) and any(
            _proofs_match(reply.proof, _compute_proof(secret, "caller", hello, answer))
            for secret in known
        ):
            return True
        if self.is_required():
            raise PeerAuthError(f"{hello.node_id} has another cluster secret{self.hint}")
        return False


def _compute_proof(secret: bytes, side: str, hello: Hello, answer: Hello) -> str:
    """The HMAC that shows knowledge of ``secret``, valid for this handshake and side only."""
    fields = (side, hello.nonce, answer.nonce, *hello.ids, hello.boot_id, answer.boot_id)
    return hmac.digest(secret, " ".join(fields).encode(), "sha256").hex()


def _proofs_match(received: str, proof: str) -> bool:
    """Compare in constant time, as bytes: ``compare_digest`` rejects non-ASCII text."""
    return hmac.compare_digest(received.encode(), proof.encode())
