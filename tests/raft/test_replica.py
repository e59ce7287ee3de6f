"""Tests of ``raft.Replica``, the library's main API, with all nodes in one process."""

import builtins
import errno
import re
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raft
from raft.apply.file_state import StateFile
from raft.core.entries import Entry, EntryKind
from raft.core.errors import StateError
from raft.driver import snapshots
from raft.transport.frames import Hello
from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import AddressError
from tests.raft.support.certificates import make_certificates
from tests.raft.support.ports import find_free_ports
from tests.raft.support.trio import QUICK
from tests.raft.support.waits import eventually

SHORT_LOG = raft.NodeConfig(0.2, 0.8, 1.2, log_bytes_max=8000)


class Words(raft.State):
    """A state that keeps a list of all commands, and raises an error for an empty command."""

    def __init__(self) -> None:
        self.all: list[str] = []

    def apply(self, command: bytes) -> int:
        if not command:
            raise ValueError("an empty word")
        self.all.append(command.decode())
        return len(self.all)

    def save(self) -> bytes:
        return " ".join(self.all).encode()

    def load(self, data: bytes) -> None:
        self.all = data.decode().split()


class ReplicaFactory:
    """Starts replicas, each with its own address and directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.addresses = [f"127.0.0.1:{port}" for port in find_free_ports(3)]
        self.failures: list[BaseException] = []
        self.replicas: list[raft.Replica] = []

    def start(
        self, number: int, *, found: bool = False, config: raft.NodeConfig = QUICK, **more: Any
    ) -> tuple[raft.Replica, Words]:
        words, address = Words(), self.addresses[number]
        replica = raft.Replica(
            self.directory / str(number),
            words,
            address,
            found=found,
            config=config,
            on_fatal=self.failures.append,
            **more,
        )
        self.replicas.append(replica)
        return replica, words

    def bootstrapped(
        self, config: raft.NodeConfig = QUICK, **more: Any
    ) -> tuple[raft.Replica, Words]:
        """Bootstrap a one-node cluster, and wait until its node is the leader."""
        replica, words = self.start(0, found=True, config=config, **more)
        assert replica.wait_for_leader(10.0)
        return replica, words


@pytest.fixture
def factory(tmp_path: Path) -> Iterator[ReplicaFactory]:
    factory = ReplicaFactory(tmp_path)
    yield factory
    for replica in factory.replicas:
        replica.close()
    assert not factory.failures


def proposed(replica: raft.Replica, word: str) -> object:
    """Propose a word, retrying until a leader accepts it, and return the result."""

    def attempt() -> object:
        try:
            return replica.propose(word.encode())
        except raft.NoLeaderError:
            return None

    return eventually(attempt, "it is taken")


def admit(replica: raft.Replica, address: str, voters: int) -> None:
    def attempt() -> bool:
        try:
            replica.add_member(address)
        except raft.BusyError:
            return False
        return replica.status().voters == voters

    eventually(attempt, f"{address} votes")


def test_every_public_name_of_the_raft_package_can_be_imported() -> None:
    """The package imports its public names lazily, so a broken one shows only when it is used."""
    assert all(getattr(raft, name) is not None for name in raft.__all__)
    with pytest.raises(AttributeError, match="no attribute 'Cluster'"):
        raft.Cluster  # noqa: B018


def test_every_error_named_in_the_raft_docs_is_exported() -> None:
    texts = [Path(raft.__file__).with_name(name) for name in ("replica.py", "node.py", "README.md")]
    named = {name for text in texts for name in re.findall(r"\b[A-Z]\w+Error\b", text.read_text())}

    assert named - {*raft.__all__, *dir(builtins)} == set()


def test_restarting_with_the_bootstrap_flag_keeps_the_existing_data(
    factory: ReplicaFactory,
) -> None:
    """Bootstrapping has no effect on a directory that belongs to a cluster."""
    first, _ = factory.bootstrapped()
    assert proposed(first, "a") == 1
    first.close()

    again, words = factory.start(0, found=True)

    assert proposed(again, "b") == 2
    assert again.read(lambda: words.all) == ["a", "b"]


def test_replica_start_can_be_retried_after_a_port_in_use_error(factory: ReplicaFactory) -> None:
    """The failed start must release the lock on the data directory."""
    host, _, port = factory.addresses[0].rpartition(":")
    with socket.create_server((host, int(port))), pytest.raises(AddressError, match="in use"):
        factory.start(0, found=True)

    replica, _ = factory.bootstrapped()

    assert proposed(replica, "a") == 1


def test_failed_startup_leaves_no_threads_running(
    factory: ReplicaFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, before = threading.Thread.start, set(threading.enumerate())

    def start_most(thread: threading.Thread) -> None:
        if thread.name == "snapshot-transfer":
            raise RuntimeError("can't start new thread")
        start(thread)

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="new thread"):
        patch.setattr(threading.Thread, "start", start_most)
        factory.start(0, found=True)

    assert not set(threading.enumerate()) - before
    replica, _ = factory.bootstrapped()
    assert proposed(replica, "a") == 1


def test_state_machine_exception_reaches_the_proposer_and_the_node_survives(
    factory: ReplicaFactory,
) -> None:
    """If the exception stopped the node, the same command would stop all other nodes too."""
    replica, words = factory.bootstrapped()
    assert proposed(replica, "a") == 1

    with pytest.raises(ValueError, match="an empty word"):
        replica.propose(b"")

    assert replica.propose(b"b") == 2
    assert words.all == ["a", "b"]


def test_using_the_replica_from_its_own_read_callback_raises_an_error(
    factory: ReplicaFactory,
) -> None:
    replica, _ = factory.bootstrapped()

    for call in (lambda: replica.propose(b"a"), lambda: replica.read(bool)):
        with pytest.raises(RuntimeError, match="from within read"):
            replica.read(call)

    assert replica.propose(b"b") == 1


@pytest.mark.parametrize(
    ("saved", "error", "words"),
    [(b"0", NotImplementedError, "needs a method load"), ("0", TypeError, "has to return bytes")],
)
def test_state_machine_that_cannot_be_saved_and_reloaded_is_refused_at_startup(
    tmp_path: Path, saved: object, error: type[Exception], words: str
) -> None:
    faulty = type("Faulty", (raft.State,), {"save": lambda self: saved})

    with pytest.raises(error, match=words):
        raft.Replica(tmp_path, faulty(), "127.0.0.1:1")


def test_node_not_yet_in_a_cluster_tells_callers_to_use_add_member(
    factory: ReplicaFactory,
) -> None:
    replica, _ = factory.start(1)

    with pytest.raises(raft.NoLeaderError, match=rf"add_member\('{factory.addresses[1]}'\)"):
        replica.propose(b"a")
    assert not replica.is_leader


@pytest.mark.slow
def test_new_member_gets_a_snapshot_when_the_log_is_compacted(
    factory: ReplicaFactory,
) -> None:
    first, words = factory.bootstrapped(SHORT_LOG)
    for number in range(40):
        proposed(first, f"{number}" * 200)
    eventually(lambda: first.status().first_index > 1, "the log lets go of its beginning")

    second, copy = factory.start(1, config=SHORT_LOG)
    admit(first, factory.addresses[1], voters=2)

    eventually(lambda: copy.all == words.all, "it has the same words")
    assert second.propose(b"a") == 41, "the state has told it that it may hand commands over"


@pytest.mark.slow
def test_member_that_lost_its_data_directory_rejoins_under_a_new_id(
    factory: ReplicaFactory,
) -> None:
    """The node must not reuse its id, because it has forgotten its votes and acknowledgements."""
    first, words = factory.bootstrapped()
    proposed(first, "a")
    factory.start(1)
    admit(first, factory.addresses[1], voters=2)
    third, _ = factory.start(2)
    admit(first, factory.addresses[2], voters=3)
    old = {m.member.member_id for m in first.status().members}
    third.close()

    (factory.directory / "2").rename(factory.directory / "lost")
    _, copy = factory.start(2)
    eventually(lambda: not _lives(first, factory.addresses[2]), "its death is noticed")
    admit(first, factory.addresses[2], voters=3)

    assert len({m.member.member_id for m in first.status().members} - old) == 1
    eventually(lambda: copy.all == words.all, "it has the words again")
    first.remove_member(factory.addresses[1])
    assert [m.member.node_id for m in first.status().members] == [
        factory.addresses[0],
        factory.addresses[2],
    ]


def _lives(replica: raft.Replica, address: str) -> bool:
    return any(m.member.node_id == address and m.link == "up" for m in replica.status().members)


@pytest.mark.slow
def test_snapshot_file_with_any_corrupt_byte_is_refused(tmp_path: Path) -> None:
    machine = StateFile(tmp_path, Words())
    machine.begin_save(machine.position)()
    good = (tmp_path / "state").read_bytes()
    for position in range(len(good)):
        damaged = bytearray(good)
        damaged[position] ^= 1
        (tmp_path / "state").write_bytes(damaged)

        with pytest.raises(StateError, match="damaged"):
            StateFile(tmp_path, Words())


def test_snapshot_received_on_a_full_disk_leaves_the_current_state_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error must come from ``finish``, because an error in ``install`` stops the node."""
    other, words = Words(), Words()
    other.apply(b"new")
    for name in ("sender", "receiver"):
        (tmp_path / name).mkdir()
    sender = StateFile(tmp_path / "sender", other)
    sender.begin_save(sender.position)()
    file = sender.open_snapshot()
    machine = StateFile(tmp_path / "receiver", words)
    writer = machine.receive_snapshot()
    writer.write(file.read(0, file.size_bytes))

    def refuse(path: Path, pieces: object) -> None:
        raise OSError(errno.ENOSPC, "no room")

    with monkeypatch.context() as full, pytest.raises(OSError, match="no room"):
        full.setattr(raft.apply.file_state, "write_new_file", refuse)
        writer.finish()
    writer.abort()
    assert words.all == []

    writer = machine.receive_snapshot()
    writer.write(file.read(0, file.size_bytes))
    writer.finish()
    writer.install()
    writer.abort()
    assert words.all == ["new"]
    assert [path.name for path in (tmp_path / "receiver").iterdir()] == ["state"]


# ---- Who may connect ---------------------------------------------------------------------------


@pytest.mark.parametrize("secret", ["other", ""])
def test_node_with_the_wrong_cluster_secret_cannot_be_added(
    factory: ReplicaFactory, secret: str
) -> None:
    first, _ = factory.bootstrapped(secret="ours")
    outsider, _ = factory.start(1, secret=secret)

    with pytest.raises(ValueError, match="another cluster secret"):
        first.add_member(factory.addresses[1])

    assert len(first.status().members) == 1
    assert outsider.wait_for_leader(0.0) is None


def test_node_of_another_cluster_cannot_be_added_as_a_member(factory: ReplicaFactory) -> None:
    """This typically happens when a node loses its directory and is bootstrapped again."""
    first, _ = factory.bootstrapped()
    factory.start(1, found=True)

    with pytest.raises(ValueError, match="bootstrapped a cluster by mistake"):
        first.add_member(factory.addresses[1])

    assert len(first.status().members) == 1


@pytest.mark.slow
@pytest.mark.parametrize("known", [(), (b"other",)])
def test_new_node_refuses_to_join_a_cluster_with_a_different_secret(
    factory: ReplicaFactory, known: tuple[bytes, ...]
) -> None:
    """The node would belong to the wrong cluster for good, and could never join its own."""
    new, _ = factory.start(1, secret="ours")
    identity = new._disk.identity
    assert identity is not None
    hello = Hello("c" * 16, "d" * 16, identity.member_id, "e" * 16, False, "stranger")
    host, _, port = factory.addresses[1].rpartition(":")
    with socket.create_connection((host, int(port))) as sock:
        PeerAuth(lambda: known).client_handshake(sock, hello, 60.0)
        sock.settimeout(60.0)
        assert sock.recv(1) == b""

    first, _ = factory.bootstrapped(secret="ours")
    admit(first, factory.addresses[1], voters=2)


@pytest.mark.slow
def test_secret_and_tls_can_be_enabled_by_rolling_restarts(
    factory: ReplicaFactory, tmp_path: Path
) -> None:
    """This takes two rounds of restarts, as the README describes."""
    tls = make_certificates(tmp_path)
    nodes = [factory.bootstrapped()[0], factory.start(1)[0], factory.start(2)[0]]
    admit(nodes[0], factory.addresses[1], voters=2)
    admit(nodes[0], factory.addresses[2], voters=3)
    count = 0

    for secret, is_optional in ((["ours", ""], True), (["ours"], False)):
        for number in range(3):
            nodes[number].close()
            nodes[number], _ = factory.start(
                number, secret=secret, tls=tls, tls_optional=is_optional
            )
            for node in nodes:
                count += 1
                assert proposed(node, "a") == count

    nodes[2].close()
    (factory.directory / "2").rename(factory.directory / "lost")
    factory.start(2, secret="ours")
    with pytest.raises(raft.BusyError, match="secret and TLS"):
        eventually(lambda: nodes[0].add_member(factory.addresses[2]), "its death is noticed")


@pytest.mark.parametrize(
    ("wrong", "error", "words"),
    [
        ({"address": "7001"}, ValueError, "host:port"),
        ({"secret": b"bytes"}, TypeError, "a secret is a str"),
        ({"secret": None}, TypeError, "a secret is a str"),
        ({"secret": []}, ValueError, "empty"),
        ({"address": "192.0.2.1:1"}, ValueError, "require a secret or TLS"),
        ({"address": "192.0.2.1:1", "secret": ["new", ""]}, ValueError, "require a secret or TLS"),
        ({"tls": raft.TlsFiles(Path("a"), Path("b"))}, ValueError, "authority"),
        ({"tls": raft.TlsFiles(Path("a"), Path("b"), Path("c"))}, raft.CertificateError, "read"),
        ({"config": raft.NodeConfig(heartbeat_interval_s=9)}, ValueError, "heartbeat"),
    ],
)
def test_replica_rejects_invalid_arguments_before_writing_to_disk(
    tmp_path: Path, wrong: dict[str, Any], error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        raft.Replica(tmp_path / "data", Words(), **{"address": "127.0.0.1:1", **wrong})

    assert not (tmp_path / "data").exists()


def test_node_that_has_run_may_introduce_a_secret_beyond_loopback(tmp_path: Path) -> None:
    raft.Replica(tmp_path, Words(), f"127.0.0.1:{find_free_ports(1)[0]}").close()

    with pytest.raises(ValueError, match=r'secret=\[new, ""\]'):
        raft.Replica(tmp_path, Words(), "192.0.2.1:1")
    # No machine has this address, so a node that passes the check fails to listen.
    with pytest.raises(raft.AddressError):
        raft.Replica(tmp_path, Words(), "192.0.2.1:1", secret=["new", ""])


# ---- Faults ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("where", ["log", "apply", "save"])
def test_fatal_error_stops_the_replica_but_not_the_process(
    factory: ReplicaFactory, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    before = set(threading.enumerate())
    replica, words = factory.bootstrapped()
    proposed(replica, "a")
    fault = OSError(errno.EIO, "broken") if where == "log" else SystemExit("broken")

    def fail(*_: object) -> None:
        words.all.append("half")
        raise fault

    with monkeypatch.context() as patch:
        owner, name = (replica._disk, "append") if where == "log" else (words, where)
        patch.setattr(owner, name, fail)
        if where == "save":
            patch.setattr(snapshots, "SAVE_INTERVAL_S", 0.0)
        else:
            with pytest.raises(raft.OutcomeUnknownError):
                replica.propose(b"b")
        eventually(lambda: factory.failures, "the program is called back")

    assert factory.failures.pop() is fault
    for call in (lambda: replica.propose(b"c"), lambda: replica.read(bool), replica.status):
        with pytest.raises(raft.FailedError, match="broken") as failed:
            call()
        assert failed.value.__cause__ is fault
    assert not replica.is_leader
    eventually(lambda: not set(threading.enumerate()) - before, "its threads have ended")
    again, words = factory.bootstrapped()
    assert again.read(lambda: words.all) == (["a", "b"] if where == "apply" else ["a"])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_fatal_error_during_shutdown_leaves_no_threads_running(
    factory: ReplicaFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, is_applying = set(threading.enumerate()), threading.Event()
    replica, words = factory.bootstrapped()
    node = replica._node
    assert node is not None

    def fail(command: bytes) -> None:
        is_applying.set()
        eventually(lambda: node.driver.stopping, "it is being closed")
        raise SystemExit("broken")

    monkeypatch.setattr(words, "apply", fail)
    node.propose_later([b"a"], lambda _: None)
    is_applying.wait()

    replica.close()

    eventually(lambda: factory.failures, "the program is called back").clear()
    eventually(lambda: not set(threading.enumerate()) - before, "its threads have ended")


def test_snapshot_of_a_newer_protocol_is_refused_with_its_version_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = StateFile(tmp_path, Words())
    machine.apply([Entry(1, 1, EntryKind.PROTOCOL, b"%d" % raft.PROTOCOL)])
    machine.begin_save(machine.position)()
    later = Entry(2, 1, EntryKind.PROTOCOL, b"%d" % (raft.PROTOCOL + 1))
    with pytest.raises(raft.NewerProgramNeededError, match="start the version"):
        machine.apply([later])
    monkeypatch.setattr(raft.apply.file_state, "PROTOCOL", raft.PROTOCOL - 1)

    with pytest.raises(StateError, match=f"agreed on protocol {raft.PROTOCOL}"):
        StateFile(tmp_path, Words())


@pytest.mark.slow
def test_follower_rejects_every_request_if_forwarding_is_off(
    factory: ReplicaFactory,
) -> None:
    """The program then relies on NotLeaderError to find the leader."""
    leader, _ = factory.bootstrapped(forward=False)
    follower, words = factory.start(1, forward=False)
    admit(leader, factory.addresses[1], 2)
    assert proposed(leader, "one") == 1
    eventually(lambda: words.all, "the follower applies")

    for call in (
        lambda: follower.propose(b"two"),
        lambda: follower.read(lambda: words.all),
        lambda: follower.add_member(factory.addresses[2]),
        lambda: follower.remove_member(factory.addresses[1]),
    ):
        with pytest.raises(raft.NotLeaderError) as raised:
            call()
        assert raised.value.leader.node_id == factory.addresses[0]

    assert leader.propose(b"two") == 2
    assert leader.read(lambda: leader.status().voters) == 2


def test_fatal_error_handler_exits_with_status_1(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("logging.shutdown", lambda: None)
    monkeypatch.setattr("os._exit", sys.exit)

    with pytest.raises(SystemExit, match="1"):
        raft.end_process(OSError("broken disk"))
