"""TLS handshakes wake no thread, read no file, and take turns with established clients."""

import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvstore.node.connections.client_threads import ClientThread
from kvstore.node.connections.listener import TCPServer
from kvstore.node.connections.tls_handshakes import TLS_HANDSHAKE_S, TURN_S_MAX
from kvstore.protocol.resp import encode_request
from raft.transport import tls
from raft.transport.tls import Certificates, TlsFiles, TlsSocket
from tests.raft.support.certificates import make_certificates
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S

LOGIN = (
    *("AUTH secret", "HELLO 3", "CLIENT SETINFO LIB-NAME x", "CLIENT SETNAME y", "SELECT 0"),
    *("ONCE HELLO", "ONCE ID", "ONCE FROM c:m:1:x", "ONCE NODES", "ONCE PROBE LOCAL"),
)


@pytest.fixture
def files(tmp_path: Path) -> TlsFiles:
    return make_certificates(tmp_path)


@pytest.fixture
def server(tmp_path: Path, files: TlsFiles, clock: SteppedClock) -> Iterator[TCPServer]:
    (tmp_path / "password").write_text("secret\n")
    node = PromptNode()
    with serving(node, tmp_path, f"--password-file={tmp_path}/password", clock=clock) as running:
        running.service.certificates = Certificates(files)
        yield running


def dial(server: TCPServer) -> socket.socket:
    return socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S)


def ask(sock: socket.socket, *lines: str) -> bytes:
    """Send one pipeline, and return its replies."""
    sock.sendall(b"".join(encode_request(line.encode().split()) for line in lines))
    return sock.recv(65536)


def client_hello(files: TlsFiles) -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        Certificates(files).client_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


@contextmanager
def held_loop(server: TCPServer) -> Iterator[None]:
    """Pause the event loop for the duration of the context."""
    is_held, may_go_on = threading.Event(), threading.Event()
    server.service.node.call_soon(lambda: (is_held.set(), may_go_on.wait(WAIT_TIMEOUT_S)))
    assert is_held.wait(WAIT_TIMEOUT_S)
    try:
        yield
    finally:
        may_go_on.set()


def await_handshakes(server: TCPServer, count: int) -> None:
    handshakes = server.reader.handshakes._unfinished
    eventually(lambda: len(handshakes) == count or None, f"{count} handshakes")


@pytest.mark.parametrize("speaks_tls", [False, True])
def test_handshake_and_login_do_no_blocking_work(server, files, speaks_tls, monkeypatch):
    context, slow = Certificates(files).client_context(), []
    if not speaks_tls:
        server.service.certificates = None
    with monkeypatch.context() as patch, dial(server) as plain:
        patch.setattr(ClientThread, "submit", slow.append)
        patch.setattr(Certificates, "_refresh", slow.append)
        patch.setattr(PromptNode, "status", slow.append)
        with context.wrap_socket(plain) if speaks_tls else plain as sock:
            assert ask(sock, "ONCE PROXY").endswith(b":0\r\n:1\r\n:600\r\n:0\r\n")
            replies = ask(sock, *LOGIN)

    assert replies.endswith(b"\r\n*0\r\n")
    assert b"\n-" not in replies
    assert not slow


def test_first_request_after_a_tls_handshake_is_answered_on_the_event_loop(
    server, files, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(ClientThread, "submit", lambda *_: pytest.fail("a thread was woken"))
        with TlsSocket(dial(server), Certificates(files).client_context(), hostname="h") as sock:
            sock._step_handshake(0)
            sock.recv(1, socket.MSG_PEEK)
            with held_loop(server):
                sock.handshake(WAIT_TIMEOUT_S)
                sock.sendall(encode_request([b"AUTH", b"secret"]))

            assert sock.recv(100) == b"+OK\r\n"


def test_tls_session_can_be_resumed_until_the_certificates_change(server, files, tmp_path):
    context = Certificates(files).client_context()

    def connect(session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool | None]:
        with context.wrap_socket(dial(server), session=session) as sock:
            assert ask(sock, "AUTH secret") == b"+OK\r\n"
            return sock.session, sock.session_reused

    session, is_resumed = connect(connect(None)[0])
    assert is_resumed

    make_certificates(tmp_path)
    assert not server.service.certificates.alarm(time.time())

    with pytest.raises(ssl.SSLCertVerificationError):
        connect(session)


def test_tls_handshake_is_skipped_for_a_client_that_already_disconnected(
    server, files, monkeypatch
):
    hello, begun = client_hello(files), []
    monkeypatch.setattr(TlsSocket, "_step_handshake", begun.append)
    sock = dial(server)
    await_handshakes(server, 1)

    with held_loop(server), sock:
        sock.sendall(hello)

    await_handshakes(server, 0)
    assert not begun


@pytest.mark.slow
@pytest.mark.parametrize("sent_bytes", [0, 20, None], ids=["nothing", "a part", "its hello"])
def test_client_that_stalls_in_the_tls_handshake_is_disconnected(server, files, clock, sent_bytes):
    with dial(server) as sock:
        sock.sendall(client_hello(files)[:sent_bytes])
        await_handshakes(server, 1)

        def is_over() -> bool:
            clock.advance(TLS_HANDSHAKE_S)
            return not server._slots

        eventually(lambda: is_over() or None, "the end of the connection")


def test_established_client_is_answered_between_tls_handshakes(server, files, clock, monkeypatch):
    hello, step, answered = client_hello(files), TlsSocket.continue_handshake, []
    with ExitStack() as stack:
        user = stack.enter_context(Certificates(files).client_context().wrap_socket(dial(server)))
        assert ask(user, "AUTH secret") == b"+OK\r\n"
        newcomers = [stack.enter_context(dial(server)) for _ in range(5)]
        await_handshakes(server, 5)

        def slow_step(sock: TlsSocket) -> bool:
            """Use up the loop's time for handshakes, while the established client sends a PING."""
            answered.append(server.service.statistics.traffic.sent.totals())
            user.sendall(encode_request([b"PING"]))
            clock.skip(TURN_S_MAX)
            return step(sock)

        monkeypatch.setattr(TlsSocket, "continue_handshake", slow_step)
        with held_loop(server):
            for sock in newcomers:
                sock.sendall(hello)
        assert all(sock.recv(1) for sock in newcomers)
        monkeypatch.undo()

    assert len({*answered[:5]}) == 5


def test_tls_handshake_moves_off_the_event_loop_if_sending_would_block(server, files, monkeypatch):
    def refuse(*_: object) -> int:
        raise BlockingIOError

    context = Certificates(files).client_context()
    monkeypatch.setattr(tls, "send_without_blocking", refuse)
    with context.wrap_socket(dial(server)) as sock:
        monkeypatch.undo()
        assert ask(sock, "AUTH secret") == b"+OK\r\n"
