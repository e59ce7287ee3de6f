"""TLS sockets that two threads can read and write at once, and certificate loading.

Python's ``ssl.SSLSocket`` can't be read and written by two threads at the same time, which this
package needs. So the TLS engine works on memory buffers, under a lock that is never held during
network I/O, and the encrypted bytes go through the plain socket.

Rule 1: a reader must be given everything that can be decrypted, because epoll does not report bytes
that are buffered here.

Rule 2: ``send`` returns how many bytes were sent, like a plain socket. But encryption can't be
undone. Suppose ``send`` has encrypted 100 bytes, and the socket takes only part of the ciphertext.
``send`` buffers the remaining ciphertext, and needs another call to flush it. To get that call, it
returns 99. The caller then sends the 100th byte again; ``send`` ignores that byte and flushes.
"""

import errno
import re
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raft.util.clock import RealDeadline
from raft.util.libc import DONT_WAIT, send_without_blocking

RENEWAL_FRACTION: Final = 0.1  # warn when less than this of a certificate's lifetime is left
# Warnings about a CA certificate's expiry begin at most this long in advance. A CA may last
# decades, so warning for the last tenth of its lifetime (RENEWAL_FRACTION) would mean years of
# warnings.
CA_RENEWAL_S_MAX: Final = 30 * 86400.0
WRONG_PURPOSE: Final = 26  # X509_V_ERR_INVALID_PURPOSE
HELLO_BYTE: Final = b"\x16"  # the first byte of TLS; no frame or request begins with it
_RECORD_BYTES: Final = 16 * 1024
_CHUNK_BYTES: Final = 64 * 1024


class TlsSocket(socket.socket):
    """A TLS connection that behaves like an ordinary socket.

    It is made from a connected plain socket, whose file descriptor it takes over.
    """

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext, *, hostname: str | None = None
    ) -> None:
        """Wrap ``sock``. Call ``handshake`` next.

        On the client side, ``hostname`` is the server's name. On the server side it is None.
        """
        timeout_s = sock.gettimeout()
        super().__init__(sock.family, sock.type, sock.proto, fileno=sock.detach())
        self.settimeout(timeout_s)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._engine = context.wrap_bio(
            self._incoming, self._outgoing, server_side=hostname is None, server_hostname=hostname
        )
        self._lock = threading.Lock()  # guards ``_engine``, the ``ssl.SSLObject``
        self._sending = threading.Lock()  # held during a whole send, including network I/O
        self._rest = b""  # encrypted, and yet to be sent
        # True if the last ``send`` left ciphertext unsent. That ``send`` reported one byte less
        # than it had encrypted, so that the caller calls again with this byte. The next ``send``
        # must skip the byte, because it is already encrypted.
        self._is_byte_owed = False

    def handshake(self, timeout_s: float) -> None:
        """Do the TLS handshake. Raises OSError, including its subclass ssl.SSLError."""
        deadline = RealDeadline(timeout_s)
        before_s = self.gettimeout()
        while not self._step_handshake(0):
            self.settimeout(max(0.001, deadline.left_s))
            self._receive_handshake(0)
        self.settimeout(before_s)

    def continue_handshake(self) -> bool:
        """Do as much of the handshake as is possible without waiting. Call this when data arrives.

        Return True if the handshake is complete, and False if the other side must send more first.

        Raises the same errors as ``handshake``. Also raises BlockingIOError if a read or write
        would block. The caller must then finish with the blocking ``handshake``.
        """
        self._receive_handshake(socket.MSG_DONTWAIT)
        return self._step_handshake(DONT_WAIT)

    def _receive_handshake(self, flags: int) -> None:
        data = super().recv(_RECORD_BYTES, flags)
        if not data:
            raise ConnectionResetError("the connection was closed in the TLS handshake")
        self._incoming.write(data)

    def _step_handshake(self, flags: int) -> bool:
        """Process what was received, and send the answer. True if the handshake is complete."""
        is_complete = False
        try:
            with suppress(ssl.SSLWantReadError):
                self._engine.do_handshake()
                is_complete = True
        except ssl.SSLError:
            self._rest += self._outgoing.read()  # a TLS alert that tells the other side why
            with suppress(OSError):
                self._flush(flags)
            raise
        self._rest += self._outgoing.read()
        self._flush(flags)
        if not is_complete:
            return False
        # Resuming a TLS session skips the certificate check, and a session can be resumed forever.
        # So check here that the peer's certificate has not expired.
        shown = self._engine.getpeercert() if self._engine.session_reused else None
        if shown and _expiry_s(shown) < time.time():
            raise ssl.SSLCertVerificationError("the certificate of a resumed session has expired")
        return True

    @property
    def has_certificate(self) -> bool:
        """Whether the other side has presented a verified certificate."""
        return bool(self._engine.getpeercert(binary_form=True))

    # ---- Receiving: one thread at a time ----

    @property
    def has_buffered(self) -> bool:
        """Whether received bytes are buffered in the TLS engine, where ``poll`` can't see them."""
        with self._lock:
            return bool(self._incoming.pending or self._engine.pending())

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        if flags & socket.MSG_PEEK:
            # Peek at the encrypted bytes. That is enough, because callers peek only to detect a
            # closed connection.
            return super().recv(bufsize, flags)
        while (data := self._decrypt(bufsize)) is None:
            self._feed(super().recv(_CHUNK_BYTES, flags))
        return data

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0, /) -> int:
        data = self.recv(nbytes or len(buffer), flags)
        buffer[: len(data)] = data
        return len(data)

    def recv_all(self, *, may_wait: bool) -> bytes:
        """Return all plaintext that has arrived, or b"" at the end of the stream.

        If there is none yet, wait for it, or raise BlockingIOError unless ``may_wait`` is set.
        """
        while True:
            with self._lock:
                is_more_here = self._incoming.pending or self._engine.pending()
                if is_more_here and (data := self._decrypt_all()):
                    return data
            received = super().recv(_CHUNK_BYTES, 0 if may_wait else DONT_WAIT)
            with suppress(BlockingIOError):
                return self.feed_and_decrypt(received)

    def feed_and_decrypt(self, received: bytes) -> bytes:
        """Add ciphertext from the socket, and return all available plaintext; b"" at the end.

        Raises BlockingIOError if no TLS record is complete yet.
        """
        with self._lock:
            if not received:
                return b""
            self._incoming.write(received)
            data = self._decrypt_all()
        if data is None:
            raise BlockingIOError(errno.EAGAIN, "half of a record")
        return data

    def _decrypt_all(self) -> bytes | None:
        """Decrypt all complete records. Return None if there are none, and b"" at the end.

        The loop checks for pending bytes first, because calls into the TLS engine are costly.
        """
        parts: list[bytes] = []
        try:
            while not parts or self._engine.pending() or self._incoming.pending:
                if not (data := self._engine.read(_RECORD_BYTES)):
                    break
                parts.append(data)
        except ssl.SSLWantReadError:
            return b"".join(parts) if parts else None
        except ssl.SSLEOFError, ssl.SSLZeroReturnError:
            pass
        return b"".join(parts)

    def _feed(self, data: bytes) -> None:
        with self._lock:
            if data:
                self._incoming.write(data)
            else:
                self._incoming.write_eof()

    def _decrypt(self, bytes_max: int) -> bytes | None:
        """Decrypt up to ``bytes_max``; None if nothing is available yet, b"" at the end."""
        with self._lock:
            try:
                return self._engine.read(bytes_max)
            except ssl.SSLWantReadError:
                return None
            except ssl.SSLEOFError, ssl.SSLZeroReturnError:
                return b""

    # ---- Sending ----

    def send(self, data: Any, flags: int = 0, /) -> int:
        with self._sending:
            self._flush(flags)
            sent = 0
            if self._is_byte_owed:
                self._is_byte_owed, sent = False, 1
            chunk = memoryview(data)[sent : sent + _CHUNK_BYTES]
            if not chunk:
                return sent
            with self._lock:
                self._engine.write(chunk)
                self._rest = self._outgoing.read()
            sent += len(chunk)
            try:
                self._flush(flags)
            except BlockingIOError:
                self._is_byte_owed = True
                if sent == 1:
                    raise
                return sent - 1
            return sent

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        with memoryview(data) as view:
            at = 0
            while at < len(view):
                at += self.send(view[at:], flags)

    def _flush(self, flags: int) -> None:
        while self._rest:
            if flags == DONT_WAIT:
                sent = send_without_blocking(self, self._rest)
            else:
                sent = super().send(self._rest, flags)
            self._rest = self._rest[sent:]


# ---- Certificates --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of a node's certificate, its key, and the CA that it trusts."""

    certificate: Path
    key: Path
    authority: Path | None = None


# The key of a TLS context: protocol, verify mode, and whether it issues session tickets.
_Kind = tuple[int, ssl.VerifyMode, bool]
_KINDS: Final[tuple[_Kind, ...]] = (
    (ssl.PROTOCOL_TLS_SERVER, ssl.CERT_NONE, True),
    (ssl.PROTOCOL_TLS_SERVER, ssl.CERT_OPTIONAL, True),
    (ssl.PROTOCOL_TLS_SERVER, ssl.CERT_REQUIRED, True),
    (ssl.PROTOCOL_TLS_SERVER, ssl.CERT_REQUIRED, False),
    (ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED, False),
)


class CertificateError(Exception):
    """The TLS files can't be used. The message says which, and why."""


class Certificates:
    """A node's TLS contexts, reloaded when a certificate file changes.

    While new files are being copied, some are incomplete or do not match. The previous contexts
    stay in use until all are valid.
    """

    def __init__(self, files: TlsFiles, *, hint: str = "") -> None:
        """Read the files. Raises CertificateError. ``hint`` tells people how to create a CA."""
        self._files = files
        self._hint = hint
        self._contents: object = None
        self._contexts: dict[_Kind, ssl.SSLContext] = {}
        self._authorities: list[dict[str, Any]] = []
        self._refresh()

    def server_context(self, mode: ssl.VerifyMode | None = None) -> ssl.SSLContext:
        """Return the TLS context for accepting clients, or other nodes if ``mode`` is None.

        ``mode`` says whether clients must present a certificate. Clients get session tickets. Each
        context has its own ticket keys, so a session can be resumed only with the same ``mode``,
        and only until a TLS file changes.

        Nodes must always present a certificate. They get no session tickets, because a node expects
        no data on a connection that it has dialled, and would never read them.
        """
        if mode is None:
            return self._context((ssl.PROTOCOL_TLS_SERVER, ssl.CERT_REQUIRED, False))
        return self._context((ssl.PROTOCOL_TLS_SERVER, mode, True))

    def loaded_server_context(self, mode: ssl.VerifyMode) -> ssl.SSLContext:
        """Like ``server_context``, but without checking the certificate files for changes.

        Renewed certificates still take effect, because the periodic expiry check (``alarm``)
        reloads the files.
        """
        return self._contexts[ssl.PROTOCOL_TLS_SERVER, mode, True]

    def client_context(self) -> ssl.SSLContext:
        """The context for dialling other nodes."""
        return self._context((ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED, False))

    def alarm(self, now_s: float) -> str:
        """Describe any problem with this node's TLS files for an operator; "" if there is none.

        It reports new files that can't be loaded, a certificate that other nodes would refuse, and
        certificates that expire soon. ``now_s`` is a Unix time.
        """
        issuer, found = None, []
        try:
            self._refresh()
        # The changed files can't be loaded. The old certificate still works, but warn now, before
        # it expires.
        except CertificateError as error:
            found.append(f"the old certificate is still in use: {error}")
        to_caller, to_callee = ssl.MemoryBIO(), ssl.MemoryBIO()
        caller = self.client_context().wrap_bio(to_caller, to_callee)
        callee = self.server_context().wrap_bio(to_callee, to_caller, server_side=True)
        try:
            for side in (caller, callee) * 3:
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            why = getattr(error, "verify_message", error.reason)
            if side is callee and getattr(error, "verify_code", 0) == WRONG_PURPOSE:
                why = (
                    "it is for servers only, but a node also connects to other nodes as a client. Public CAs "
                    f"do not sign certificates for both: create your own CA{self._hint}"
                )
            found.append(f"other nodes refuse this node's certificate: {why}")
        else:
            shown = caller.getpeercert() or {}
            issuer = shown["issuer"]
            if _expiry_s(shown) - now_s <= _lifetime_s(shown) * RENEWAL_FRACTION:
                found.append(f"this node's certificate expires at {shown['notAfter']}: renew it")
        return "; ".join([*found, *self._ca_expiry_warnings(issuer, now_s)])

    def _ca_expiry_warnings(self, issuer: object, now_s: float) -> Iterator[str]:
        """Yield a warning for each CA certificate that expires soon.

        ``issuer`` names the CA that signed this node's certificate. An already expired CA is
        reported only if it is in that CA's chain, or if that chain is unknown. Any other expired CA
        may simply be unused.
        """
        # The newest certificate of each CA, by subject. During a renewal the file may hold two.
        latest = {each["subject"]: each for each in sorted(self._authorities, key=_expiry_s)}
        own: list[object] = [] if issuer in latest else [*latest]
        while issuer in latest and issuer not in own:
            own.append(issuer)
            issuer = latest[issuer]["issuer"]
        for name, each in latest.items():
            left_s = _expiry_s(each) - now_s
            if left_s > min(_lifetime_s(each) * RENEWAL_FRACTION, CA_RENEWAL_S_MAX):
                continue
            shown = ", ".join(value for part in name for _, value in part)
            text = (
                f"the CA certificate expires at {each['notAfter']} ({shown}), and every certificate that "
                "it has signed becomes invalid: renew it, and copy it to all nodes and clients"
            )
            if name in own:
                yield text
            elif left_s > 0:
                yield f"{text}, or remove it from {self._files.authority} if it is not needed"
        for each in self._authorities:
            if (
                each is not latest[each["subject"]]
                and 0 < _expiry_s(each) - now_s <= CA_RENEWAL_S_MAX
            ):
                yield (
                    f"the old CA certificate expires at {each['notAfter']}: clients that have no other can't "
                    f"connect after that. Give them {self._files.authority}, then remove the old certificate "
                    "from it"
                )

    def _context(self, kind: _Kind) -> ssl.SSLContext:
        with suppress(CertificateError):  # keep the old contexts; ``alarm`` reports the error
            self._refresh()
        return self._contexts[kind]

    def _refresh(self) -> None:
        """Read the files if they have changed. Raises CertificateError."""
        files = self._files
        try:
            paths = filter(None, (files.certificate, files.key, files.authority))
            contents = [Path(path).read_bytes() for path in paths]
            if contents != self._contents:
                self._contexts = {kind: self._build_context(*kind) for kind in _KINDS}
                self._authorities = self._read_authorities()
                self._contents = contents
        except OSError as error:
            raise CertificateError(f"a file for TLS can't be read: {error}") from error

    def _build_context(
        self, protocol: int, mode: ssl.VerifyMode, issues_tickets: bool
    ) -> ssl.SSLContext:
        files = self._files
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        # Host names are not checked, because nodes may move. They prove their identity with the
        # cluster's secret.
        context.check_hostname = False
        context.verify_mode = mode
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = int(issues_tickets)
        load_certificate(context, files.certificate, files.key)
        if files.authority is not None:
            load_authority(context, files.authority)
        return context

    def _read_authorities(self) -> list[dict[str, Any]]:
        """Return all CA certificates in the CA file and in the node's own certificate chain."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for path in filter(None, (self._files.certificate, self._files.authority)):
            context.load_verify_locations(path)
        return context.get_ca_certs()


def load_certificate(context: ssl.SSLContext, certificate: Path, key: Path | None) -> None:
    """Give a context its certificate and key. Never asks for a passphrase on the terminal.

    If ``key`` is None, the key is read from the certificate's file. Raises CertificateError, which
    names the file and the cause.
    """
    key = key or certificate

    def refuse_passphrase() -> bytes:
        raise CertificateError(
            f"{key} is encrypted with a passphrase, which is not supported. Use a copy without it: "
            f"openssl pkey -in {key} -out NEW-FILE"
        )

    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except OSError as error:  # includes ssl.SSLError; neither names the file
        cause = (
            _missing_pem_block(certificate, "CERTIFICATE")
            or _missing_pem_block(key, "PRIVATE KEY")
            or _describe_ssl_error(error)
        )
        text = f"{certificate} and {key} are not a certificate and its private key: {cause}"
        raise CertificateError(text) from error


def load_authority(context: ssl.SSLContext, path: Path) -> None:
    """Let a context trust the CA certificates in a file. Raises CertificateError."""
    try:
        context.load_verify_locations(path)
    except OSError as error:
        damaged = f"{path} holds no certificate that can be used: {_describe_ssl_error(error)}"
        raise CertificateError(_missing_pem_block(path, "CERTIFICATE") or damaged) from error


def _missing_pem_block(path: Path, label: str) -> str:
    """Why a file has no PEM block with this label; "" if it has one."""
    try:
        content = Path(path).read_bytes()
    except OSError as error:
        return f"{path} can't be read ({error.strerror})"
    if re.search(rf"-----BEGIN [A-Z ]*{label}-----".encode(), content):
        return ""
    hint = ""
    if not content.strip():
        hint = ": it is empty"
    elif b"-----BEGIN " not in content:
        hint = (
            ": it is not in PEM format, or not UTF-8. Convert DER or PKCS#12 with openssl. If it is "
            "text, save it as UTF-8"
        )
    return f"{path} holds no {label.lower()}{hint}"


def _describe_ssl_error(error: OSError) -> str:
    """Put into plain words why OpenSSL could not load a certificate or key file.

    This assumes that the file has a PEM block of the right type; see ``_missing_pem_block``.
    """
    reason = getattr(error, "reason", None) or ""
    if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        return "the key belongs to another certificate"
    return reason.lower().replace("_", " ") or (
        "a PEM block is damaged or cut off, or its lines don't end with LF or CRLF"
    )


def _expiry_s(certificate: Mapping[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


def _lifetime_s(certificate: Mapping[str, Any]) -> float:
    return _expiry_s(certificate) - ssl.cert_time_to_seconds(certificate["notBefore"])
