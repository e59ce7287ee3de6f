"""Tests of peer authentication with a shared secret."""

import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

import pytest

from raft.core.membership import Identity
from raft.core.messages import DEFAULT_VERSION, PeerVersion
from raft.core.version import PEER_PROTOCOL_MIN
from raft.membership_changes import UNKNOWN_ID
from raft.transport.admin_requests import send_admin_request
from raft.transport.frames import FrameType, Hello, encode_admin_frame, encode_handshake
from raft.transport.handshake import NO_CLUSTER, receive_admin_frame, receive_handshake
from raft.transport.peer_auth import PeerAuth, PeerAuthError
from raft.transport.tls import Certificates
from tests.raft.support.certificates import make_certificates
from tests.raft.support.waits import eventually
from tests.raft.transport.test_links import (
    CLUSTER,
    NODE_A,
    NODE_B,
    A,
    B,
    Peers,
    Recorder,
)

ONE, TWO = b"the first secret of all", b"another secret, which is newer"


def peer_auth(*secrets: bytes, required: bool = True) -> PeerAuth:
    return PeerAuth(lambda: secrets, lambda: required)


@pytest.fixture
def peers() -> Iterator[Peers]:
    with ExitStack() as stack:
        yield Peers(stack)


@pytest.mark.parametrize(
    ("listener", "caller", "is_up"),
    [
        ((ONE,), (ONE,), True),
        ((ONE,), (TWO,), False),
        ((), (ONE,), False),
        ((ONE,), (), False),
        # These pairs occur while a secret is rotated, one node at a time.
        ((ONE, TWO), (ONE,), True),
        ((ONE,), (ONE, TWO), True),
        ((TWO, ONE), (ONE, TWO), True),
        ((ONE, TWO), (TWO, ONE), True),
        ((TWO,), (TWO, ONE), True),
        ((TWO, ONE), (TWO,), True),
    ],
)
def test_peer_link_comes_up_only_if_both_sides_share_a_secret(
    peers: Peers, listener: Sequence[bytes], caller: Sequence[bytes], is_up: bool
) -> None:
    here, there = Recorder(NODE_A), Recorder(NODE_B)
    port = peers.listener(there, auth=peer_auth(*listener)).address[1]
    link = peers.link(port, here, auth=peer_auth(*caller))
    if is_up:
        here.wait_for_event("up", NODE_B.member_id)
        eventually(lambda: link.is_up, "the link is up")
    else:
        eventually(lambda: "secret" in link.last_error, "the secret is refused")
        assert not there.messages


def test_peer_link_without_a_secret_is_refused_by_a_listener_that_requires_one(
    peers: Peers,
) -> None:
    here, there = Recorder(NODE_A), Recorder(NODE_B)
    port = peers.listener(there, auth=peer_auth(ONE)).address[1]
    link = peers.link(port, here, auth=peer_auth(required=False))
    eventually(lambda: "does not prove" in link.last_error, "the peer is refused")


def test_handshake_with_different_secrets_fails_only_if_authentication_is_required() -> None:
    hello, answer = Hello(CLUSTER, A, B, A, False, "a"), Hello(CLUSTER, B, A, B, False, "b")

    def listen(sock: socket.socket) -> None:
        with suppress(OSError):  # the dialling side may close the connection
            heard = receive_handshake(sock, 30.0)
            assert isinstance(heard, Hello)
            assert not peer_auth(TWO, required=False).server_handshake(sock, heard, answer, 30.0)

    for required in (False, True):
        here, there = socket.socketpair()
        with here, there:
            thread = threading.Thread(target=listen, args=(there,))
            thread.start()
            with pytest.raises(PeerAuthError) if required else nullcontext():
                peer_auth(ONE, required=required).client_handshake(here, hello, 30.0)
            here.close()
            thread.join()


def test_peer_listener_rejects_an_unauthenticated_caller(peers: Peers) -> None:
    listener = peers.listener(Recorder(NODE_B), auth=peer_auth(ONE))
    hello = Hello(CLUSTER, A, NODE_B.member_id, A, False, "a")
    assert "does not prove" in str(listener._rejection_reason(hello, NODE_B))


@pytest.mark.parametrize(
    "old", [PeerVersion(4, "old"), PeerVersion(5, "old", PEER_PROTOCOL_MIN - 1)]
)
@pytest.mark.parametrize("is_listener_old", [False, True])
def test_both_sides_of_a_handshake_refuse_an_outdated_peer(
    peers: Peers, old: PeerVersion, is_listener_old: bool
) -> None:
    here, there = Recorder(NODE_A), Recorder(NODE_B)
    sides = [(old, PeerAuth()), (PeerVersion(6, "new"), PeerAuth(level_min=5))]
    (program, auth), (own_version, own_auth) = sides if is_listener_old else sides[::-1]

    port = peers.listener(there, program=program, auth=auth).address[1]
    link = peers.link(port, here, own_version=own_version, auth=own_auth)

    error = eventually(lambda: link.last_error, "the link fails")
    assert "runs version old" in error
    assert "stop all nodes, and start them with version new" in error
    assert not link.is_up


@pytest.mark.parametrize("secrets", [(), (TWO,)])
def test_peer_link_comes_up_unauthenticated_while_authentication_is_optional(
    peers: Peers, secrets: Sequence[bytes]
) -> None:
    """Authentication is optional during the upgrade of a cluster that had no secret."""
    here, there = Recorder(NODE_A), Recorder(NODE_B)
    port = peers.listener(there, auth=peer_auth(ONE, required=False)).address[1]
    link = peers.link(port, here, auth=peer_auth(*secrets, required=False))
    here.wait_for_event("up", NODE_B.member_id)
    assert not link.is_authenticated


def test_tls_peer_listener_accepts_a_tls_link_and_refuses_a_plaintext_one(
    peers: Peers, tmp_path: Path
) -> None:
    certificates = Certificates(make_certificates(tmp_path))
    both = PeerAuth(lambda: (ONE,), lambda: True, certificates)
    here, there = Recorder(NODE_A), Recorder(NODE_B)
    port = peers.listener(there, auth=both).address[1]
    peers.link(port, here, auth=both)
    here.wait_for_event("up", NODE_B.member_id)
    plain = peers.link(port, here, auth=peer_auth(ONE))
    eventually(lambda: plain.last_error, "the link fails")


def test_admin_request_is_answered_only_with_the_right_secret(peers: Peers) -> None:
    listener = peers.listener(Recorder(NODE_B), auth=peer_auth(ONE))
    asked = []

    def answer(question: bytes) -> bytes:
        asked.append(question)
        return question * 50_000

    listener.on_admin_request = answer
    me = Identity("", NODE_A.member_id, "a")

    def question(secret: bytes) -> bytes:
        there = listener.address
        return send_admin_request(
            me, A, DEFAULT_VERSION, there, "who?", peer_auth(secret), timeout_s=5.0
        )

    assert question(ONE) == b"who?" * 50_000
    with pytest.raises(PeerAuthError):
        question(TWO)
    assert asked == [b"who?"]


def test_connection_opened_for_peer_discovery_cannot_send_admin_requests(
    peers: Peers,
) -> None:
    """A member does this handshake with any host at a new address, and that host could relay it."""
    listener = peers.listener(Recorder(NODE_B), auth=peer_auth(ONE))
    listener.on_admin_request = lambda question: b"done"
    hello = Hello(NO_CLUSTER, NODE_A.member_id, UNKNOWN_ID, A, False, "a")
    with socket.create_connection(listener.address) as sock:
        peer_auth(ONE).client_handshake(sock, hello, 60.0)

        with pytest.raises(ConnectionError):
            sock.sendall(encode_admin_frame(FrameType.ADMIN_REQUEST, hello.ids, b"remove b"))
            receive_admin_frame(sock, FrameType.ADMIN_REPLY, 60.0)


def test_non_ascii_credentials_cause_an_ordinary_authentication_error() -> None:
    """Any other exception would stop the node, and an attacker needs no secret to cause it."""
    hello = Hello(CLUSTER, NODE_A.member_id, NODE_B.member_id, A, False, "a", nonce="1", proof="é")
    for shake_hands in (
        lambda sock: peer_auth(ONE).client_handshake(sock, hello, 60.0),
        lambda sock: peer_auth(ONE).server_handshake(sock, hello, hello, 60.0),
    ):
        here, unauthenticated = socket.socketpair()
        with here, unauthenticated, pytest.raises(PeerAuthError):
            unauthenticated.sendall(encode_handshake(hello))
            shake_hands(here)
