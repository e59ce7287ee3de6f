"""Tests that a ``TlsSocket`` behaves like a plain socket, and of loading certificates."""

import os
import random
import re
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from raft.transport import sockets, tls
from raft.transport.sockets import SocketReader, is_at_eof, send_nonblocking
from raft.transport.tls import CertificateError, Certificates, TlsFiles, TlsSocket
from tests.raft.support.certificates import make_certificates

TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    return make_certificates(tmp_path_factory.mktemp("certificates"))


def handshaken(server: TlsSocket, client: TlsSocket) -> tuple[TlsSocket, TlsSocket]:
    thread = threading.Thread(target=server.handshake, args=(TIMEOUT_S,))
    thread.start()
    client.handshake(TIMEOUT_S)
    thread.join()
    return server, client


@pytest.fixture
def pair(files: TlsFiles) -> Iterator[tuple[TlsSocket, TlsSocket]]:
    """Yield the server's end and the client's end of a TLS connection."""
    certificates = Certificates(files)
    ours, theirs = socket.socketpair()
    server = TlsSocket(ours, certificates.server_context())
    client = TlsSocket(theirs, certificates.client_context(), hostname="127.0.0.1")
    with closing(server), closing(client):
        yield handshaken(server, client)


@pytest.mark.slow
def test_tls_socket_delivers_all_data_when_both_sides_send_at_once(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """Two threads use each socket: one sends while the other receives."""
    data = [random.Random(seed).randbytes(5_000_000) for seed in range(len(pair))]
    received = [bytearray(), bytearray()]

    def receive(sock: TlsSocket, into: bytearray) -> None:
        while len(into) < 5_000_000:
            into += sock.recv(100_000)

    threads = [
        *(threading.Thread(target=s.sendall, args=(d,)) for s, d in zip(pair, data, strict=True)),
        *(threading.Thread(target=receive, args=a) for a in zip(pair, received, strict=True)),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert [bytes(each) for each in received] == data[::-1]


def test_nonblocking_tls_send_to_a_slow_reader_loses_no_data(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """A non-blocking send returns the unsent bytes, which the caller sends later."""
    server, client = pair
    data = random.Random(1).randbytes(3_000_000)
    left, received, receiver = data, b"", SocketReader(64 * 1024)
    refusals = 0
    while len(received) < len(data):
        while left:
            try:
                left = left[send_nonblocking(server, left) :]
            except BlockingIOError:
                refusals += 1
                break
        received += receiver.receive(client)
    assert received == data
    assert refusals


def test_nonblocking_tls_socket_sends_several_chunks_in_one_call(
    pair: tuple[TlsSocket, TlsSocket], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every partial send is costly, because another thread has to send the rest."""
    server, client = pair
    monkeypatch.setattr(tls, "_CHUNK_BYTES", 500)
    monkeypatch.setattr(sockets, "TLS_SEND_BYTES_MAX", 2000)
    data = random.Random(1).randbytes(3000)

    assert send_nonblocking(server, data) == 2000
    assert SocketReader(64 * 1024).receive(client) == data[:2000]


def test_reading_from_a_tls_socket_leaves_no_decrypted_bytes_behind(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """``poll`` does not report bytes that wait, already decrypted, inside the TLS layer."""
    server, client = pair
    for _ in range(10):
        server.sendall(b"x" * 100)
    select.select([client], [], [], TIMEOUT_S)
    received = b""
    while len(received) < 1000:
        received += SocketReader(64 * 1024).receive(client)
    with pytest.raises(BlockingIOError):
        SocketReader(64 * 1024).receive(client)


def test_tls_socket_reports_eof_after_the_other_side_closes(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    server, client = pair
    assert not is_at_eof(client)
    server.close()
    assert is_at_eof(client)
    assert client.recv(10) == b""
    assert SocketReader(100).receive(client) == b""


def test_tls_server_refuses_a_client_certificate_of_another_authority(
    files: TlsFiles, tmp_path: Path
) -> None:
    other = Certificates(make_certificates(tmp_path))
    ours, theirs = socket.socketpair()
    server = TlsSocket(ours, Certificates(files).server_context())
    context = other.client_context()
    # The client trusts the server, so only the server can refuse the handshake.
    context.load_verify_locations(files.authority)
    client = TlsSocket(theirs, context, hostname="127.0.0.1")
    with closing(server), closing(client):

        def call() -> None:
            with suppress(OSError):
                client.handshake(TIMEOUT_S)

        thread = threading.Thread(target=call)
        thread.start()
        with pytest.raises(ssl.SSLCertVerificationError):
            server.handshake(TIMEOUT_S)
        thread.join()


def test_certificate_is_reloaded_even_if_mtime_and_size_are_unchanged(
    tmp_path: Path,
) -> None:
    """Some tools preserve the mtime when they copy a file."""
    files = make_certificates(tmp_path)
    certificates = Certificates(files)
    before, paths = (
        certificates.server_context(),
        (files.certificate, files.key, tmp_path / "ca.pem"),
    )
    times = [(path, path.stat()) for path in paths]
    make_certificates(tmp_path)
    for path, status in times:
        path.write_bytes(path.read_bytes().rstrip(b"\n").ljust(status.st_size, b"\n"))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert certificates.server_context() is not before


def test_certificate_with_a_utf8_bom_is_accepted(
    tmp_path: Path,
) -> None:
    files = make_certificates(tmp_path)
    for path in (files.certificate, files.key, tmp_path / "ca.pem"):
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b" \r\n"))
    assert not Certificates(files).alarm(time.time())
    files.key.write_text(files.key.read_text("utf-8-sig"), encoding="utf-16")
    with pytest.raises(CertificateError, match="save it as UTF-8"):
        Certificates(files)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content"),
    [
        *(("node.pem", "half"), ("node.pem", "another's"), ("node.pem", "gone")),
        *(("node-key.pem", "another's"), ("ca.pem", "half")),
    ],
)
def test_old_certificate_stays_in_use_while_a_new_tls_file_is_broken(
    tmp_path: Path, name: str, content: str
) -> None:
    """A file can be incomplete for a moment while it is being copied."""
    files = make_certificates(tmp_path)
    certificates = Certificates(files)
    before = certificates.server_context()
    file = tmp_path / name
    if content == "half":
        file.write_bytes(file.read_bytes()[:300])
    elif content == "another's":
        (tmp_path / "other").mkdir()
        make_certificates(tmp_path / "other")
        file.write_bytes((tmp_path / "other" / name).read_bytes())
    else:
        file.unlink()

    assert certificates.server_context() is before
    assert "old certificate is still in use" in certificates.alarm(time.time())
    with pytest.raises(CertificateError, match=re.escape(str(tmp_path / name))):
        Certificates(
            TlsFiles(*(tmp_path / each for each in ("node.pem", "node-key.pem", "ca.pem")))
        )

    make_certificates(tmp_path)
    assert certificates.server_context() is not before
    assert not certificates.alarm(time.time())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lasts", "age", "trouble"),
    [
        (timedelta(days=90), timedelta(days=80), ""),
        (timedelta(days=90), timedelta(days=82), "this node's certificate expires at "),
        (timedelta(days=90), timedelta(days=91), "refuse .* certificate has expired"),
        (timedelta(hours=24), timedelta(hours=21), ""),
        (timedelta(hours=24), timedelta(hours=-1), "refuse .* certificate is not yet valid"),
    ],
    ids=["in its life", "forgotten", "expired", "short-lived", "the clock is behind"],
)
def test_certificate_alarm_reports_an_expiring_expired_or_not_yet_valid_certificate(
    tmp_path: Path, lasts: timedelta, age: timedelta, trouble: str
) -> None:
    began = datetime.now(UTC) - age
    certificates = Certificates(make_certificates(tmp_path, began, began + lasts))

    found = certificates.alarm(time.time())

    assert re.search(trouble, found) if trouble else not found


def _key_as(
    path: Path, encoding: serialization.Encoding, passphrase: bytes = b"", *, pkcs8: bool = True
) -> bytes:
    forms = serialization.PrivateFormat
    return serialization.load_pem_private_key(path.read_bytes(), None).private_bytes(
        encoding,
        forms.PKCS8 if pkcs8 else forms.TraditionalOpenSSL,
        serialization.BestAvailableEncryption(passphrase)
        if passphrase
        else serialization.NoEncryption(),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mistake", "cause"),
    [
        ("key", "encrypted", "is encrypted with a passphrase"),
        ("key", "encrypted, old format", "is encrypted with a passphrase"),
        ("key", "DER", "holds no private key: it is not in PEM format"),
        ("key", "empty", "holds no private key: it is empty"),
        ("key", "a certificate", "holds no private key"),
        ("key", "another key", "the key belongs to another certificate"),
        ("key", "cut off", "damaged or cut off"),
        ("certificate", "another key", "holds no certificate"),
        ("authority", "empty", "holds no certificate: it is empty"),
        ("authority", "cut off", "holds no certificate that can be used"),
    ],
)
def test_error_for_an_unusable_tls_file_names_the_file_and_the_cause(
    files: TlsFiles, tmp_path: Path, name: str, mistake: str, cause: str
) -> None:
    """The test checks both a start with the bad file and a reload on a running node."""
    own = make_certificates(tmp_path)
    running, path, pem = Certificates(own), getattr(own, name), serialization.Encoding.PEM
    contents: dict[str, Callable[[], bytes]] = {
        "encrypted": lambda: _key_as(path, pem, b"secret"),
        "encrypted, old format": lambda: _key_as(path, pem, b"secret", pkcs8=False),
        "DER": lambda: _key_as(path, serialization.Encoding.DER),
        "empty": bytes,
        "a certificate": own.certificate.read_bytes,
        "another key": files.key.read_bytes,
        "cut off": lambda: path.read_bytes()[:100],
    }
    path.write_bytes(contents[mistake]())

    with pytest.raises(CertificateError, match=f"{re.escape(str(path))}.*{cause}") as failure:
        Certificates(own)
    assert running.alarm(time.time()) == f"the old certificate is still in use: {failure.value}"


def _connect(
    context: ssl.SSLContext, caller: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[ssl.SSLSession | None, bool, bool]:
    """Connect, and return (session, whether it was resumed, whether a certificate was seen)."""
    ours, theirs = socket.socketpair()
    theirs.settimeout(TIMEOUT_S)
    with ThreadPoolExecutor(1) as pool, theirs:

        def call() -> tuple[ssl.SSLSession | None, bool]:
            with caller.wrap_socket(theirs, session=session) as sock:
                sock.recv(1)  # session tickets arrive before this byte
                return sock.session, bool(sock.session_reused)

        called = pool.submit(call)
        with closing(TlsSocket(ours, context)) as server:
            server.handshake(TIMEOUT_S)
            server.sendall(b"x")
            return *called.result(), server.has_certificate


def test_resumed_tls_session_keeps_its_client_certificate_until_that_expires(
    files: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = Certificates(files)
    context, caller = certificates.server_context(ssl.CERT_REQUIRED), certificates.client_context()
    session, *_ = _connect(context, caller)

    session, is_resumed, has_certificate = _connect(context, caller, session)

    assert is_resumed
    assert has_certificate
    monkeypatch.setattr("raft.transport.tls._expiry_s", lambda _: 0.0)
    with pytest.raises(ssl.SSLError, match="has expired"):
        _connect(context, caller, session)


def test_tls_session_without_a_certificate_cannot_resume_where_one_is_required(
    files: TlsFiles,
) -> None:
    certificates = Certificates(files)
    caller = ssl.create_default_context(cafile=files.authority)
    caller.check_hostname = False
    optional = certificates.server_context(ssl.CERT_OPTIONAL)
    session, *_ = _connect(optional, caller)

    assert _connect(optional, caller, session)[1:] == (True, False)
    with pytest.raises(ssl.SSLError, match="CERTIFICATE"):
        _connect(certificates.server_context(ssl.CERT_REQUIRED), caller, session)


def test_tls_connection_between_nodes_gets_no_session_ticket(files: TlsFiles) -> None:
    certificates = Certificates(files)

    session, *_ = _connect(certificates.server_context(), certificates.client_context())

    assert session is None or not session.has_ticket


def test_certificate_expiry_is_still_reported_after_a_failed_reload(
    tmp_path: Path,
) -> None:
    now = datetime.now(UTC)
    files = make_certificates(tmp_path, now - timedelta(days=9), now - timedelta(days=1))
    certificates = Certificates(files)
    files.key.unlink()

    alarm = certificates.alarm(time.time())

    assert "still in use" in alarm
    assert "certificate has expired" in alarm
