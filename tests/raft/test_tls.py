"""A TlsSocket behaves as the plain socket that it takes the place of."""

from __future__ import annotations

import os
import random
import re
import select
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raft.sockets import Receiver, has_ended, send_without_waiting
from raft.tls import CertificateError, Certificates, TlsFiles, TlsSocket
from tests.raft.support.certificates import make_certificates

TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    return make_certificates(tmp_path_factory.mktemp("certificates"))


def shaken(server: TlsSocket, client: TlsSocket) -> tuple[TlsSocket, TlsSocket]:
    thread = threading.Thread(target=server.shake_hands, args=(TIMEOUT_S,))
    thread.start()
    client.shake_hands(TIMEOUT_S)
    thread.join()
    return server, client


@pytest.fixture
def pair(files: TlsFiles) -> Iterator[tuple[TlsSocket, TlsSocket]]:
    """A server's end and a client's."""
    certificates = Certificates(files)
    ours, theirs = socket.socketpair()
    server = TlsSocket(ours, certificates.for_callers())
    client = TlsSocket(theirs, certificates.for_peers(), hostname="127.0.0.1")
    with closing(server), closing(client):
        yield shaken(server, client)


@pytest.mark.slow
def test_data_when_both_sides_send_at_once_then_all_of_it_arrives(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """Two threads use each socket: one sends while the other receives."""
    data = [random.randbytes(5_000_000) for _ in pair]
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


def test_data_when_the_other_side_reads_slowly_then_it_can_be_sent_in_parts(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """Whoever must not wait gets the rest back, and sends it later: nothing is lost or doubled."""
    server, client = pair
    data = random.randbytes(3_000_000)
    left, received, receiver = data, b"", Receiver(64 * 1024)
    refusals = 0
    while len(received) < len(data):
        while left:
            try:
                left = left[send_without_waiting(server, left) :]
            except BlockingIOError:
                refusals += 1
                break
        received += receiver.receive(client)
    assert received == data
    assert refusals


def test_receiver_when_it_is_woken_then_it_leaves_nothing_behind(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    """No poll would tell of bytes that are decrypted already."""
    server, client = pair
    for _ in range(10):
        server.sendall(b"x" * 100)
    select.select([client], [], [], TIMEOUT_S)
    received = b""
    while len(received) < 1000:
        received += Receiver(64 * 1024).receive(client)
    with pytest.raises(BlockingIOError):
        Receiver(64 * 1024).receive(client)


def test_end_when_the_other_side_is_gone_then_both_ways_of_receiving_say_so(
    pair: tuple[TlsSocket, TlsSocket],
) -> None:
    server, client = pair
    assert not has_ended(client)
    server.close()
    assert has_ended(client)
    assert client.recv(10) == b""
    assert Receiver(100).receive(client) == b""


def test_caller_when_its_certificate_is_of_another_authority_then_it_is_refused(
    files: TlsFiles, tmp_path: Path
) -> None:
    other = Certificates(make_certificates(tmp_path))
    ours, theirs = socket.socketpair()
    server = TlsSocket(ours, Certificates(files).for_callers())
    client = TlsSocket(theirs, other.for_peers(), hostname="127.0.0.1")
    with closing(server), closing(client):

        def refuse() -> None:
            with suppress(OSError):
                server.shake_hands(TIMEOUT_S)

        thread = threading.Thread(target=refuse)
        thread.start()
        with pytest.raises(ssl.SSLError):
            client.shake_hands(TIMEOUT_S)
        thread.join()


def test_certificate_when_the_new_files_have_the_time_and_size_of_the_old_then_it_is_renewed(
    tmp_path: Path,
) -> None:
    """As files that a tool copies with their times, or that have none of their own."""
    files = make_certificates(tmp_path)
    certificates = Certificates(files)
    before, paths = certificates.for_callers(), (files.certificate, files.key, tmp_path / "ca.pem")
    times = [(path, path.stat()) for path in paths]
    make_certificates(tmp_path)
    for path, status in times:
        path.write_bytes(path.read_bytes().rstrip(b"\n").ljust(status.st_size, b"\n"))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert certificates.for_callers() is not before


def test_certificate_when_an_editor_has_put_a_mark_before_it_then_it_is_read(
    tmp_path: Path,
) -> None:
    files = make_certificates(tmp_path)
    for path in (files.certificate, files.key, tmp_path / "ca.pem"):
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b" \r\n"))
    assert not Certificates(files).trouble(time.time())
    files.key.write_text(files.key.read_text("utf-8-sig"), encoding="utf-16")
    with pytest.raises(CertificateError, match="save it as UTF-8"):
        Certificates(files)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *(("node.pem", "half"), ("node.pem", "another's"), ("node.pem", "gone")),
        *(("node-key.pem", "another's"), ("ca.pem", "half")),
    ],
)
def test_certificate_when_a_file_is_broken_then_the_one_from_before_is_used(
    tmp_path: Path, name: str, content: str
) -> None:
    """Files that are copied over a network are like that for a moment, and people make mistakes."""
    files = make_certificates(tmp_path)
    certificates = Certificates(files)
    before = certificates.for_callers()
    file = tmp_path / name
    if content == "half":
        file.write_bytes(file.read_bytes()[:300])
    elif content == "another's":
        (tmp_path / "other").mkdir()
        make_certificates(tmp_path / "other")
        file.write_bytes((tmp_path / "other" / name).read_bytes())
    else:
        file.unlink()

    assert certificates.for_callers() is before
    assert "old certificate is still in use" in certificates.trouble(time.time())
    with pytest.raises(CertificateError, match=re.escape(str(tmp_path / name))):
        Certificates(
            TlsFiles(*(tmp_path / each for each in ("node.pem", "node-key.pem", "ca.pem")))
        )

    make_certificates(tmp_path)
    assert certificates.for_callers() is not before
    assert not certificates.trouble(time.time())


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
def test_certificate_when_nodes_will_refuse_it_then_says_so_before(
    tmp_path: Path, lasts: timedelta, age: timedelta, trouble: str
) -> None:
    began = datetime.now(UTC) - age
    certificates = Certificates(make_certificates(tmp_path, began, began + lasts))

    found = certificates.trouble(time.time())

    assert re.search(trouble, found) if trouble else not found
