"""Links and listeners over loopback, with good, bad, silent and dying peers."""

import errno
import logging
import os
import random
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core.entries import Entry, EntryKind
from raft.core.membership import Identity, Member
from raft.core.messages import (
    DEFAULT_VERSION,
    AppendEntries,
    AppendReply,
    AppMessage,
    HashReport,
    Message,
    PeerVersion,
    SnapshotChunk,
    VoteReply,
    VoteRequest,
)
from raft.transport import links
from raft.transport.event_loop import EventLoop
from raft.transport.frames import (
    FRAME_BYTES_MAX,
    FrameDecoder,
    Hello,
    Refused,
    decode_handshake,
    encode_handshake,
    encode_message,
)
from raft.transport.links import (
    QUEUE_MESSAGES_MAX,
    PeerLink,
    PeerLinks,
    backoff_s,
)
from raft.transport.listener import UNIDENTIFIED_MAX, PeerListener
from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import KEEP_IDLE, AddressNotAvailableError, PortTakenError
from raft.util.clock import REAL_CLOCK
from tests.raft.support.waits import eventually

CLUSTER, A, B, C = "c1" * 8, "0a" * 8, "0b" * 8, "0c" * 8
NODE_A, NODE_B = Identity(CLUSTER, A, "node-a"), Identity(CLUSTER, B, "node-b")
DEADLINE_S = 60.0  # only a failing test waits this long

MESSAGES: list[Message] = [
    AppendEntries(A, B, 3, 7, 2, (Entry(8, 3, EntryKind.COMMAND, b"x" * 9),), 6, 11),
    AppendReply(A, B, 3, False, 0, 11, 7, 5, 2),
    VoteRequest(A, B, 4, 8, 3, True),
    VoteReply(A, B, 4, True, False),
    HashReport(A, B, 4, 8, 2**64 - 1, True),
]


def vote(number: int) -> VoteReply:
    """Return a message that carries ``number``, so that a test can tell messages apart."""
    return VoteReply(A, B, number, True, False)


# ---- Helpers for live connections --------------------------------------------------------------


class Recorder:
    """Records the callbacks that a node would receive, and lets a test wait for them."""

    def __init__(self, identity: Identity = NODE_B) -> None:
        self.identity = identity
        self.messages: list[Message] = []
        self.events: list[tuple[str, ...]] = []
        self.heard = threading.Condition()

    def record(self, *event: str) -> None:
        with self.heard:
            self.events.append(event)
            self.heard.notify_all()

    def on_connected(self, hello: Hello) -> None:
        self.record("connected", hello.sender, hello.boot_id)

    def on_disconnected(self, member_id: str) -> None:
        self.record("disconnected", member_id)

    def on_messages(self, messages: Sequence[Message]) -> None:
        with self.heard:
            self.messages += messages
            self.heard.notify_all()

    def on_partial_message(self, member_id: str) -> None:
        self.record("part", member_id)

    def on_up(self, member_id: str) -> None:
        self.record("up", member_id)

    def on_peer_dead(self, member_id: str) -> None:
        self.record("dead", member_id)

    def on_fatal(self, error: BaseException) -> None:
        self.record("fatal", repr(error))

    def wait_for(self, condition: Callable[[], bool], timeout_s: float = DEADLINE_S) -> bool:
        with self.heard:
            return self.heard.wait_for(condition, timeout_s)

    def wait_for_event(self, *event: str, times: int = 1) -> None:
        assert self.wait_for(lambda: self.events.count(event) >= times), (event, self.events)

    def wait_for_messages(self, *expected: Message) -> None:
        self.wait_for(lambda: len(self.messages) >= len(expected))
        assert self.messages == list(expected)


class Peers:
    """Creates links and listeners, and closes them all when the test ends."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._loop = EventLoop(lambda error: None, REAL_CLOCK)
        stack.callback(self._loop.close)
        self._loop.start()

    def listener(
        self,
        handler: Recorder,
        *,
        port: int = 0,
        boot_id: str = B,
        handshake_timeout_s: float = DEADLINE_S,
        auth: PeerAuth | None = None,
        program: PeerVersion = DEFAULT_VERSION,
    ) -> PeerListener:
        listener = PeerListener(
            "127.0.0.1",
            port,
            boot_id=boot_id,
            lease_reads=False,
            on_fatal=handler.on_fatal,
            handshake_timeout_s=handshake_timeout_s,
            auth=auth,
            own_version=program,
        )
        self._stack.callback(listener.close)
        listener.start(handler)
        return listener

    def link(
        self,
        port: int,
        heard: Recorder,
        *,
        me: Identity = NODE_A,
        to: Identity = NODE_B,
        boot_id: str = A,
        start: bool = True,
        **settings: object,
    ) -> PeerLink:
        defaults: dict[str, object] = {
            "address": ("127.0.0.1", 1),
            "lease_reads": False,
            "on_up": heard.on_up,
            "on_peer_dead": heard.on_peer_dead,
            "on_fatal": heard.on_fatal,
        }
        member = Member(to.member_id, to.node_id, "127.0.0.1", 1, port, True)
        link = PeerLink(me, member, self._loop, boot_id=boot_id, **(defaults | settings))  # type: ignore[arg-type]
        self._stack.callback(link.close)
        if start:
            link.start()
        return link

    def fake(self, port: int = 0) -> FakePeer:
        return self._stack.enter_context(FakePeer(port))


class FakePeer:
    """A listening socket that plays a peer. The test scripts each of its replies."""

    def __init__(self, port: int = 0) -> None:
        self.listening = socket.create_server(("127.0.0.1", port))
        self.listening.settimeout(DEADLINE_S)
        self.port: int = self.listening.getsockname()[1]
        self._accepted: list[socket.socket] = []

    def __enter__(self) -> FakePeer:
        return self

    def __exit__(self, *_: object) -> None:
        self.die()

    def accept(self) -> socket.socket:
        sock, _ = self.listening.accept()
        sock.settimeout(DEADLINE_S)
        self._accepted.append(sock)
        return sock

    def welcome(self, boot_id: str = B) -> socket.socket:
        """Accept a connection and answer its Hello as node B would."""
        sock = self.accept()
        hello = read_handshake(sock)
        sock.sendall(encode_handshake(Hello(CLUSTER, B, hello.sender, boot_id, False, "node-b")))
        return sock

    def die(self) -> None:
        self.listening.close()
        for sock in self._accepted:
            sock.close()


def read_handshake(sock: socket.socket) -> Hello | Refused:
    prefix = sock.recv(4, socket.MSG_WAITALL)
    return decode_handshake(prefix + sock.recv(int.from_bytes(prefix), socket.MSG_WAITALL))


def is_closed_by_peer(sock: socket.socket) -> bool:
    sock.settimeout(DEADLINE_S)
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True


def dial(listener: PeerListener, hello: Hello | None = None) -> socket.socket:
    """Open a raw connection to the listener. If ``hello`` is given, also do the handshake."""
    sock = socket.create_connection(listener.address, DEADLINE_S)
    if hello is not None:
        sock.sendall(encode_handshake(hello))
        assert isinstance(read_handshake(sock), Hello)
    return sock


def names_of_threads() -> list[str]:
    return [t.name for t in threading.enumerate()]


HELLO_A = Hello(CLUSTER, A, B, A, False, "node-a")


@pytest.fixture
def heard() -> Recorder:
    return Recorder()


@pytest.fixture
def peers() -> Iterator[Peers]:
    with ExitStack() as stack:
        yield Peers(stack)


@pytest.fixture
def long_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the reconnect backoff so long that a link redials only on ``redial_now``."""
    monkeypatch.setattr(links, "BACKOFF_S_MIN", 3600.0)
    monkeypatch.setattr(links, "BACKOFF_S_MAX", 3600.0)


# ---- Links: sending ----------------------------------------------------------------------------


def test_two_peers_can_exchange_every_type_of_message(peers: Peers) -> None:
    """A's messages go over the connection that A dialled, and B's over the one that B dialled."""
    at_a, at_b = Recorder(NODE_A), Recorder(NODE_B)
    port_a, port_b = peers.listener(at_a).address[1], peers.listener(at_b).address[1]
    to_b = peers.link(port_b, at_a)
    to_a = peers.link(port_a, at_b, me=NODE_B, to=NODE_A, boot_id=B)
    at_a.wait_for_event("up", B)
    at_b.wait_for_event("up", A)

    answer = VoteReply(B, A, 9, True, False)
    to_a.post(answer)
    for message in MESSAGES:
        to_b.post(message)

    at_b.wait_for_messages(*MESSAGES)
    at_a.wait_for_messages(answer)
    assert ("connected", A, A) in at_b.events
    assert to_a.is_up
    assert to_b.is_up
    assert to_b.last_error == ""


def test_peer_that_has_yet_to_dial_back_is_not_taken_for_its_own_copy(
    peers: Peers, heard: Recorder
) -> None:
    link = peers.link(peers.listener(Recorder()).address[1], heard)
    heard.wait_for_event("up", B)
    known = links.PeerLinks(lambda _: link)
    known[B] = link

    assert not known.is_alive(B, except_boot_id=B)
    assert known.is_alive(B, except_boot_id="another process")


def test_peer_link_keeps_retrying_an_invalid_host_name(peers: Peers, heard: Recorder) -> None:
    """An invalid name can get into the membership, and must not crash every node that reads it."""
    tried: list[tuple[str, int]] = []

    def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
        tried.append(address)
        return socket.create_connection(("127.0.0..4", address[1]), timeout_s)

    link = peers.link(peers.listener(Recorder()).address[1], heard, connect=connect)

    eventually(lambda: len(tried) > 1, "it dials again")
    assert link.last_error
    assert not any(event[0] == "fatal" for event in heard.events)


def test_peer_link_with_a_full_queue_drops_the_oldest_messages(
    peers: Peers, heard: Recorder
) -> None:
    """Raft tolerates lost messages, and the newest ones are the most useful."""
    link = peers.link(peers.listener(heard).address[1], heard)
    heard.wait_for_event("up", B)
    with link._sending:  # block sending, as a slow peer would
        for n in range(QUEUE_MESSAGES_MAX + 44):
            link.post(vote(n))
    link.send()

    heard.wait_for_messages(*(vote(n) for n in range(44, QUEUE_MESSAGES_MAX + 44)))


def test_raft_messages_are_sent_ahead_of_queued_application_messages(
    peers: Peers, heard: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A flood of application messages must neither delay heartbeats nor fill the memory."""
    monkeypatch.setattr(links, "APP_MESSAGES_BYTES_MAX", 25)
    link = peers.link(peers.listener(heard).address[1], heard)
    heard.wait_for_event("up", B)
    a, b, c, *others = (AppMessage(A, B, 1, b"%010d" % n) for n in range(9))
    with link._sending:  # block sending, as a slow peer would
        for notice in (a, b, c, *others):
            link.post_app_message(notice)
        link.post(vote(1))
    link.send()

    heard.wait_for_messages(vote(1), a, b, c)
    assert link.gaps_count == 1 + len(others), (
        "the peer has missed those before the link, and these"
    )


def test_peer_link_drops_messages_posted_while_it_is_down(peers: Peers, heard: Recorder) -> None:
    listener = peers.listener(heard)
    link = peers.link(listener.address[1], heard, start=False)

    link.post(vote(1))
    link.start()
    heard.wait_for_event("up", B)
    link.post(vote(2))

    heard.wait_for_messages(vote(2))


@pytest.mark.slow
@pytest.mark.parametrize("further", [[], [vote(1)]])
def test_sending_into_a_full_peer_socket_neither_blocks_nor_interleaves_frames(
    peers: Peers, heard: Recorder, further: list[Message]
) -> None:
    """If a frame is sent only in part, the link's thread finishes it before the next frame."""
    fake = peers.fake()
    link = peers.link(fake.port, heard)
    sock = fake.welcome()
    heard.wait_for_event("up", B)
    size = 24 << 20  # more than the socket buffers of both ends can hold
    big = AppendEntries(A, B, 1, 0, 0, (Entry(1, 1, EntryKind.COMMAND, bytes(size)),), 0, 0)
    frames = FrameDecoder(CLUSTER, sender=A, to=B)

    link.post(big)
    frames.feed(sock.recv(1 << 20, socket.MSG_WAITALL))  # frees space in the socket buffers
    for message in further:
        link.post(message)

    got: list[Message] = []
    while len(got) < 1 + len(further):
        frames.feed(sock.recv(1 << 20))
        got += frames.messages()
    assert got == [big, *further]


@pytest.mark.slow
def test_node_notices_that_a_peer_is_alive_before_its_whole_message_arrives(peers: Peers) -> None:
    """A large frame can take longer than an election timeout to arrive."""
    handler = Recorder()
    frame = encode_message(CLUSTER, vote(1))
    with dial(peers.listener(handler), Hello(CLUSTER, A, B, A, False, "node-a")) as sock:
        sock.sendall(frame[:20])
        handler.wait_for_event("part", A)
        assert handler.messages == []
        sock.sendall(frame[20:])
        handler.wait_for_messages(vote(1))


def stuck_link(peers: Peers, fake: FakePeer, send_timeout_s: float) -> PeerLink:
    """Return a link whose peer reads nothing, with more data queued than the kernel buffers."""
    heard = Recorder()
    stuck = peers.link(fake.port, heard, send_timeout_s=send_timeout_s)
    fake.welcome()
    heard.wait_for_event("up", B)
    stuck.post(SnapshotChunk(A, B, 1, 1, 0, bytes(32 << 20), False))
    return stuck


def test_peer_that_stops_reading_does_not_block_other_links(peers: Peers, heard: Recorder) -> None:
    stuck = stuck_link(peers, peers.fake(), send_timeout_s=3600.0)
    other = peers.link(peers.listener(heard).address[1], heard)
    heard.wait_for_event("up", B)

    stuck.post(vote(1))
    other.post(vote(3))

    heard.wait_for_messages(vote(3))
    assert stuck.is_up, "it still waits"


def test_peer_that_stops_reading_is_disconnected_after_the_send_timeout(peers: Peers) -> None:
    fake = peers.fake()

    stuck = stuck_link(peers, fake, send_timeout_s=0.2)

    fake.accept()  # the link has dialled again
    assert "has read nothing for 0.2 s" in stuck.last_error
    assert not stuck.is_up


# ---- Links: reconnecting, and detecting dead peers -----------------------------------------------


@pytest.mark.usefixtures("long_pauses")
def test_idle_link_reports_a_dead_peer_at_once(peers: Peers, heard: Recorder) -> None:
    """A broken connection and a refusing port show the death, even with nothing to send."""
    fake = peers.fake()
    link = peers.link(fake.port, heard)
    fake.welcome()
    heard.wait_for_event("up", B)

    fake.die()

    heard.wait_for_event("dead", B)
    assert not link.is_up
    assert heard.events.count(("dead", B)) == 1


def test_dying_peer_is_reported_dead_even_if_its_port_accepts_one_more_connection(
    peers: Peers, heard: Recorder
) -> None:
    """The kernel may close a dying process's connections before its listening socket."""
    fake = peers.fake()
    peers.link(fake.port, heard)
    fake.welcome().close()

    fake.accept()
    assert ("dead", B) not in heard.events
    fake.die()

    heard.wait_for_event("dead", B)


@pytest.mark.parametrize(("answers_as", "was_dead"), [(B, False), (C, True)])
def test_reconnect_reveals_whether_the_peer_process_has_restarted(
    peers: Peers, heard: Recorder, answers_as: str, was_dead: bool
) -> None:
    """A peer can restart before the first redial, so only its new boot id reveals the restart."""
    fake = peers.fake()
    peers.link(fake.port, heard)

    fake.welcome(boot_id=B).close()
    fake.welcome(boot_id=answers_as)
    heard.wait_for_event("up", B, times=2)

    assert heard.events == [("up", B), *[("dead", B)] * was_dead, ("up", B)]


@pytest.mark.slow
def test_unresponsive_peer_is_not_assumed_to_have_crashed(peers: Peers, heard: Recorder) -> None:
    """The peer's process may only be suspended, or the network may be dropping packets."""
    fake = peers.fake()
    link = peers.link(fake.port, heard)
    sock = fake.welcome()
    heard.wait_for_event("up", B)
    link._handshake_timeout_s = 0.05  # applies to the reconnects below
    sock.close()

    for _ in range(3):
        fake.accept()  # accept the connection, but never answer the handshake

    assert heard.events == [("up", B)]
    assert "in time" in link.last_error or "timed out" in link.last_error


def test_peer_that_was_never_reached_is_not_reported_dead(peers: Peers, heard: Recorder) -> None:
    """The peer may simply not have been started yet."""
    tried = threading.Semaphore(0)

    def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
        tried.release()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    link = peers.link(1, heard, connect=connect)

    for _ in range(3):
        assert tried.acquire(timeout=DEADLINE_S)
    assert heard.events == []
    assert "refused" in link.last_error


def test_node_that_lost_its_disk_refuses_the_link_and_its_old_member_is_reported_dead(
    peers: Peers, heard: Recorder, caplog: pytest.LogCaptureFixture
) -> None:
    """No connection is ever refused here, so only the new member's reply can reveal the death."""
    fake, reborn = peers.fake(), Recorder(Identity(CLUSTER, C, "node-b"))
    port = fake.port

    def connect(_address: tuple[str, int], timeout_s: float) -> socket.socket:
        return socket.create_connection(("127.0.0.1", port), timeout_s)

    link = peers.link(port, heard, connect=connect)
    fake.welcome()
    heard.wait_for_event("up", B)

    port = peers.listener(reborn, boot_id=C).address[1]
    fake.die()

    heard.wait_for_event("dead", B)
    expected = f"is member {C} of cluster {CLUSTER}, not member {B}"
    eventually(lambda: expected in link.last_error, expected, explain=lambda: link.last_error)
    assert not link.is_up
    assert reborn.events == []
    eventually(lambda: f"no link to peer node=node-b: {link.last_error}" in caplog.text, "the line")
    assert "ERROR" not in caplog.text, "a replacement is routine"


def test_error_says_which_unexpected_node_answered_at_the_address_of_a_peer(
    peers: Peers, heard: Recorder, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens with stale DNS records, after two nodes have swapped addresses."""
    listener = peers.listener(Recorder(Identity(CLUSTER, C, "node-c")), boot_id=C)

    link = peers.link(listener.address[1], heard)

    expected = (
        f"node-c answers at {NODE_B.node_id}'s address (host 127.0.0.1, port {listener.address[1]})"
    )
    eventually(lambda: expected in link.last_error, expected, explain=lambda: link.last_error)
    assert "Check DNS" in link.last_error
    eventually(lambda: "ERROR" in caplog.text, "an error in the log")
    assert "lost" not in caplog.text


@given(st.integers(1, 10_000))
def test_backoff_doubles_to_its_maximum_with_jitter(failures: int) -> None:
    """The backoff grows from 50 ms to 1 s. Jitter of up to half keeps nodes out of lockstep."""
    doubled_s = min(0.05 * 2 ** min(failures - 1, 10), 1.0)

    assert doubled_s / 2 <= backoff_s(failures) <= doubled_s


@pytest.mark.usefixtures("long_pauses")
def test_peer_link_can_be_told_to_skip_its_reconnect_backoff(peers: Peers, heard: Recorder) -> None:
    tried = threading.Semaphore(0)

    def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
        tried.release()
        raise TimeoutError("timed out")

    link = peers.link(1, heard, connect=connect)
    assert tried.acquire(timeout=DEADLINE_S)
    assert not tried.acquire(timeout=0.02)

    for _ in range(3):
        link.redial_now()
        assert tried.acquire(timeout=DEADLINE_S)
    link.close()
    assert "raft-peer-node-b" not in names_of_threads()


@pytest.mark.usefixtures("long_pauses")
def test_flapping_peer_link_redials_once_before_backing_off(peers: Peers, heard: Recorder) -> None:
    """The first redial is immediate, to detect a dead peer. More could become a busy loop."""
    fake = peers.fake()
    link = peers.link(fake.port, heard)

    fake.welcome().close()
    sock = fake.welcome()
    heard.wait_for_event("up", B, times=2)
    link.redial_now()  # on a link that is up, this must not skip a later backoff
    sock.close()
    fake.listening.settimeout(0.05)
    with pytest.raises(TimeoutError):
        fake.accept()

    fake.listening.settimeout(DEADLINE_S)
    eventually(lambda: not link.is_up, "the link is down")
    link.redial_now()
    fake.welcome()
    heard.wait_for_event("up", B, times=3)


def test_peer_link_treats_a_tcp_self_connect_as_connection_refused(
    peers: Peers, heard: Recorder
) -> None:
    """TCP can connect a socket to itself if nobody listens, which would block the peer's port."""
    made: list[socket.socket] = []

    def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
        sock = socket.socket()
        sock.bind(("127.0.0.1", 0))
        sock.connect(sock.getsockname())
        made.append(sock)
        return sock

    link = peers.link(1, heard, connect=connect)

    eventually(lambda: "refused" in link.last_error, "it is refused")
    assert made[0].fileno() == -1


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_exception_while_handling_a_new_peer_connection_stops_the_node(
    peers: Peers, heard: Recorder
) -> None:
    def fail(member_id: str) -> None:
        raise OSError("the node is broken")

    peers.link(peers.listener(Recorder()).address[1], heard, on_up=fail)

    heard.wait_for_event("fatal", "OSError('the node is broken')")


# ---- The listener and its callers --------------------------------------------------------------


@pytest.mark.parametrize(
    ("me", "lease_reads", "reason"),
    [
        (
            Identity("d1" * 8, A, "node-a"),
            False,
            f"of cluster {CLUSTER}, not of cluster {'d1' * 8}",
        ),
        (Identity(CLUSTER, B, "node-b"), False, "a copy of a data directory"),
        (NODE_A, True, "start all nodes with the same read mode"),
    ],
    ids=["cluster", "copy", "read-mode"],
)
def test_reason_for_refusing_a_mismatched_peer_is_logged_once_on_each_side(
    peers: Peers,
    heard: Recorder,
    caplog: pytest.LogCaptureFixture,
    me: Identity,
    lease_reads: bool,
    reason: str,
) -> None:
    caplog.set_level(logging.WARNING)
    listener = peers.listener(heard)
    tried = threading.Semaphore(0)

    def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
        tried.release()
        return socket.create_connection(address, timeout_s)

    link = peers.link(listener.address[1], heard, me=me, connect=connect, lease_reads=lease_reads)
    for _ in range(4):
        assert tried.acquire(timeout=DEADLINE_S)
        link.redial_now()

    assert reason in link.last_error
    assert not link.is_up
    assert heard.events == []
    records = [r for r in caplog.records if reason in r.getMessage()]
    assert sorted(r.levelname for r in records) == ["ERROR", "WARNING"]


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        struct.pack(">I", 1 << 30),
        struct.pack(">I", FRAME_BYTES_MAX) + b"\x01\x01",
        struct.pack(">I", 40) + random.Random(1).randbytes(40),
        encode_message(CLUSTER, vote(1)),
        encode_handshake(Refused(CLUSTER, A, B, A, "no")),
    ],
    ids=["http", "1 GB", "80 MiB", "random", "no hello", "refused"],
)
def test_garbage_before_the_peer_handshake_closes_only_that_connection(
    peers: Peers, heard: Recorder, garbage: bytes
) -> None:
    listener = peers.listener(heard)

    with dial(listener) as unauthenticated:
        unauthenticated.sendall(garbage)
        assert is_closed_by_peer(unauthenticated)

    assert heard.events == []
    peers.link(listener.address[1], heard)
    heard.wait_for_event("up", B)


def test_silent_or_trickling_peer_connection_is_closed_at_the_handshake_deadline(
    peers: Peers, heard: Recorder
) -> None:
    """The deadline covers the whole handshake, so a byte that arrives must not extend it."""
    listener = peers.listener(heard, handshake_timeout_s=0.1)
    with dial(listener) as silent, dial(listener) as slow:
        with suppress(ConnectionError):
            for byte in struct.pack(">I", 1000) + bytes(900):  # never a whole frame
                slow.send(bytes([byte]))
                if select.select([slow], [], [], 0.02)[0]:
                    break
            else:
                pytest.fail("the connection stays open as long as bytes arrive")

        assert is_closed_by_peer(silent)
        assert is_closed_by_peer(slow)


def test_flood_of_unauthenticated_connections_does_not_lock_out_members(
    peers: Peers, heard: Recorder
) -> None:
    listener = peers.listener(heard, handshake_timeout_s=3600.0)
    early = peers.link(listener.address[1], heard)
    heard.wait_for_event("up", B)

    with ExitStack() as stack:
        unauthenticated_peers = [
            stack.enter_context(dial(listener)) for _ in range(UNIDENTIFIED_MAX + 1)
        ]
        assert is_closed_by_peer(unauthenticated_peers[0])
        late = Identity(CLUSTER, C, "node-c")
        peers.link(listener.address[1], heard, me=late, boot_id=C)
        heard.wait_for_event("connected", C, C)

        early.post(vote(1))
        heard.wait_for_messages(vote(1))
        assert heard.events.count(("connected", A, A)) == 1


def test_idle_peer_connection_has_no_timeout_after_the_handshake(
    peers: Peers, heard: Recorder
) -> None:
    listener = peers.listener(heard)

    with dial(listener, HELLO_A) as sock:
        heard.wait_for_event("connected", A, A)
        assert [inbound.sock.gettimeout() for inbound in listener._connections] == [None]
        sock.sendall(encode_message(CLUSTER, vote(1)))
        heard.wait_for_messages(vote(1))


def test_bad_frame_from_a_peer_closes_its_connection(peers: Peers, heard: Recorder) -> None:
    """The bad frame here names another member as its sender."""
    with dial(peers.listener(heard), HELLO_A) as sock:
        foreign = VoteReply(C, B, 2, True, False)
        sock.sendall(encode_message(CLUSTER, vote(1)) + encode_message(CLUSTER, foreign))
        assert is_closed_by_peer(sock)

    heard.wait_for_event("disconnected", A)
    heard.wait_for_messages(vote(1))


def test_newer_connection_of_a_peer_replaces_the_older_without_a_disconnect_event(
    peers: Peers, heard: Recorder
) -> None:
    """Once the peer has reconnected, the end of its older connection is not a disconnect."""
    listener = peers.listener(heard)

    with dial(listener, HELLO_A) as older:
        heard.wait_for_event("connected", A, A)
        with dial(listener, HELLO_A) as newer:
            heard.wait_for_event("connected", A, A, times=2)
            assert is_closed_by_peer(older)
            assert ("disconnected", A) not in heard.events
            newer.sendall(encode_message(CLUSTER, vote(1)))
            heard.wait_for_messages(vote(1))
        heard.wait_for_event("disconnected", A)

    assert heard.events == [("connected", A, A), ("connected", A, A), ("disconnected", A)]


def test_second_process_with_the_same_member_id_is_refused(peers: Peers, heard: Recorder) -> None:
    """This happens if a data directory is copied. The two processes would share one vote."""
    listener = peers.listener(heard)
    hello = encode_handshake(Hello(CLUSTER, A, B, C, False, "node-a"))

    with dial(listener, HELLO_A):
        heard.wait_for_event("connected", A, A)
        with dial(listener) as second:
            second.sendall(hello)
            answer = read_handshake(second)
        assert isinstance(answer, Refused)
        assert "never start a copy of a data directory" in answer.reason
        assert ("disconnected", A) not in heard.events

    dial(listener, Hello(CLUSTER, A, B, C, False, "node-a")).close()


def test_peer_connections_use_tcp_keepalive(peers: Peers, heard: Recorder) -> None:
    """A machine that loses power closes no connections, so only keepalive probes notice it."""
    listener = peers.listener(heard, handshake_timeout_s=5.0)
    link = peers.link(listener.address[1], heard)
    heard.wait_for_event("up", B)
    (inbound,) = listener._connections

    for sock in (link._sock, inbound.sock):
        assert sock is not None and sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, KEEP_IDLE) <= 2
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) <= 3


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_exception_while_handling_a_peer_message_stops_the_node(
    peers: Peers, heard: Recorder
) -> None:
    """An OSError from the handler can be a disk error, and must not pass for a network error."""

    class Broken(Recorder):
        def on_messages(self, messages: Sequence[Message]) -> None:
            raise OSError("no space")

    handler = Broken()
    link = peers.link(peers.listener(handler).address[1], heard)
    heard.wait_for_event("up", B)
    link.post(vote(1))

    handler.wait_for_event("fatal", "OSError('no space')")


def test_port_in_use_is_reported_with_the_address(peers: Peers, heard: Recorder) -> None:
    port = peers.listener(heard).address[1]

    with pytest.raises(PortTakenError, match=f"127.0.0.1:{port}: the port is in use"):
        peers.listener(heard, port=port)
    with pytest.raises(AddressNotAvailableError, match=r"192.0.2.1:0: this host does not have"):
        auth = PeerAuth(lambda: [b"secret"], lambda: True)
        PeerListener("192.0.2.1", 0, boot_id=B, lease_reads=False, on_fatal=print, auth=auth)


@pytest.mark.parametrize("auth", [None, PeerAuth(lambda: [b"never required"])])
def test_listener_beyond_loopback_needs_a_secret(auth: PeerAuth | None) -> None:
    with pytest.raises(ValueError, match="require a secret or TLS"):
        PeerListener("192.0.2.1", 0, boot_id=B, lease_reads=False, on_fatal=print, auth=auth)


# ---- Closing -----------------------------------------------------------------------------------


def test_closing_peer_links_leaks_no_thread_or_file_descriptor(heard: Recorder) -> None:
    """This holds for links that are up, dialling, backing off, in a handshake or never started."""
    threads, descriptors = set(threading.enumerate()), set(os.listdir("/dev/fd"))

    with ExitStack() as stack:
        peers = Peers(stack)
        listener, fake, mute = peers.listener(heard), peers.fake(), peers.fake()
        peers.link(listener.address[1], heard)
        peers.link(fake.port, heard)
        fake.welcome().close()
        fake.listening.close()
        peers.link(mute.port, heard)
        mute.accept()
        peers.link(1, heard, start=False)
        stack.enter_context(dial(listener))
        heard.wait_for_event("connected", A, A)
        unstarted = PeerListener("127.0.0.1", 0, boot_id=B, lease_reads=False, on_fatal=print)
        stack.callback(unstarted.close)
        names = set(names_of_threads())

    assert {"raft-peer-node-b", "raft-loop", "accept-peers"} <= names
    # Look only for new ones, because those of earlier tests may end at any moment.
    assert not set(threading.enumerate()) - threads
    assert not set(os.listdir("/dev/fd")) - descriptors


def test_closing_the_listener_does_not_report_its_peers_as_disconnected(
    peers: Peers, heard: Recorder
) -> None:
    listener = peers.listener(heard)

    with dial(listener, HELLO_A) as sock:
        heard.wait_for_event("connected", A, A)
        listener.close()
        assert is_closed_by_peer(sock)

    assert heard.events == [("connected", A, A)]


def test_calls_on_a_closed_peer_link_do_nothing(peers: Peers, heard: Recorder) -> None:
    """Other threads may still use the link after its file descriptors have been reused."""
    link = peers.link(peers.listener(heard).address[1], heard)
    heard.wait_for_event("up", B)
    link.close()

    link.send()
    link.redial_now()
    link.post(vote(1))
    link.close()

    assert not link.is_up
    assert heard.messages == []


# ---- What is known of a peer's process ---------------------------------------------------------


@pytest.mark.parametrize(
    ("connected", "is_running"),
    [({}, None), ({B: "this process"}, True), ({B: "a later one"}, False)],
    ids=["silent", "connected", "replaced"],
)
@pytest.mark.parametrize("port_refuses", [False, True])
def test_unreachable_peer_is_not_assumed_to_have_exited(
    connected: dict[str, str], is_running: bool | None, port_refuses: bool
) -> None:
    """A firewall can refuse connections to a live process."""
    known = PeerLinks(lambda member: pytest.fail("nobody is dialled"))
    known.connected = connected
    known.dead = {B} if port_refuses else set()

    assert known.is_process_running(B, "this process") is is_running
