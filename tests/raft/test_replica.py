"""The front door of the library: a state on several nodes, here all in one process."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import raft
from raft.errors import StateError
from raft.sockets import AddressError
from raft.state import StateFile
from tests.raft.support.ports import free_ports
from tests.raft.support.trio import QUICK
from tests.raft.support.waits import eventually

SHORT_LOG = raft.NodeConfig(0.2, 0.8, 1.2, log_bytes_max=8000)


class Words(raft.State):
    """The commands so far. An empty one is refused."""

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


class Place:
    """Starts replicas, each at an address and in a directory of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.failures: list[BaseException] = []
        self.replicas: list[raft.Replica] = []

    def start(
        self, number: int, *, found: bool = False, config: raft.NodeConfig = QUICK
    ) -> tuple[raft.Replica, Words]:
        words, address = Words(), self.addresses[number]
        replica = raft.Replica(
            *(self.directory / str(number), words, address),
            found=found,
            config=config,
            on_fatal=self.failures.append,
        )
        self.replicas.append(replica)
        return replica, words

    def founded(self, config: raft.NodeConfig = QUICK) -> tuple[raft.Replica, Words]:
        """The first node of a cluster, which leads."""
        replica, words = self.start(0, found=True, config=config)
        assert replica.wait_for_leader(10.0)
        return replica, words


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    place = Place(tmp_path)
    yield place
    for replica in place.replicas:
        replica.close()
    assert not place.failures


def proposed(replica: raft.Replica, word: str) -> object:
    """The result, once there is a leader that takes it."""

    def attempt() -> object:
        try:
            return replica.propose(word.encode())
        except raft.NoLeaderError:
            return None

    return eventually(attempt, "it is taken")


def let_in(replica: raft.Replica, address: str, voters: int) -> None:
    def attempt() -> bool:
        try:
            replica.add_member(address)
        except raft.BusyError:
            return False
        return replica.status().voters == voters

    eventually(attempt, f"{address} votes")


def test_public_names_are_found() -> None:
    """They are imported when they are first used."""
    assert all(getattr(raft, name).__name__ == name for name in raft.__all__)
    with pytest.raises(AttributeError, match="no attribute 'Cluster'"):
        raft.Cluster  # noqa: B018


def test_node_when_it_was_founded_and_starts_again_then_it_goes_on_alone(place: Place) -> None:
    """To found has no effect on a directory that belongs to a cluster."""
    first, _ = place.founded()
    assert proposed(first, "a") == 1
    first.close()

    again, words = place.start(0, found=True)

    assert proposed(again, "b") == 2
    assert again.read(lambda: words.all) == ["a", "b"]


def test_start_when_the_port_is_taken_then_it_can_be_tried_again(place: Place) -> None:
    """The directory must not stay locked by a node that does not run."""
    host, _, port = place.addresses[0].rpartition(":")
    with socket.create_server((host, int(port))), pytest.raises(AddressError, match="in use"):
        place.start(0, found=True)

    replica, _ = place.founded()

    assert proposed(replica, "a") == 1


def test_start_when_no_thread_is_left_then_nothing_of_the_node_goes_on(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its other threads would find the log closed, and end the process."""
    start, before = threading.Thread.start, set(threading.enumerate())

    def start_most(thread: threading.Thread) -> None:
        if thread.name == "payload-writer":
            raise RuntimeError("can't start new thread")
        start(thread)

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="new thread"):
        patch.setattr(threading.Thread, "start", start_most)
        place.start(0, found=True)

    assert not set(threading.enumerate()) - before
    replica, _ = place.founded()
    assert proposed(replica, "a") == 1


def test_command_when_the_state_refuses_it_then_its_caller_gets_the_exception(place: Place) -> None:
    """The node lives on: the same command would end all the others, too."""
    replica, words = place.founded()
    assert proposed(replica, "a") == 1

    with pytest.raises(ValueError, match="an empty word"):
        replica.propose(b"")

    assert replica.propose(b"b") == 2
    assert words.all == ["a", "b"]


def test_new_node_when_nobody_has_let_it_in_then_it_says_what_is_missing(place: Place) -> None:
    """It waits, and founds nothing by itself."""
    replica, _ = place.start(1)

    with pytest.raises(raft.NoLeaderError, match=rf"add_member\('{place.addresses[1]}'\)"):
        replica.propose(b"a")
    assert not replica.is_leader


@pytest.mark.slow
def test_new_node_when_the_log_begins_later_then_it_gets_the_saved_state(place: Place) -> None:
    """The state has all that the log has dropped, and travels as a whole."""
    first, words = place.founded(SHORT_LOG)
    for number in range(40):
        proposed(first, f"{number}" * 200)
    eventually(lambda: first.status().first_index > 1, "the log lets go of its beginning")

    second, copy = place.start(1, config=SHORT_LOG)
    let_in(first, place.addresses[1], voters=2)

    eventually(lambda: copy.all == words.all, "it has the same words")
    with pytest.raises(raft.NotLeaderError) as refused:
        second.propose(b"a")
    assert refused.value.leader.node_id == place.addresses[0]


@pytest.mark.slow
def test_member_when_it_has_lost_its_directory_then_it_takes_its_own_place_again(
    place: Place,
) -> None:
    """As a new member: the old one's votes and promises are forgotten."""
    first, words = place.founded()
    proposed(first, "a")
    place.start(1)
    let_in(first, place.addresses[1], voters=2)
    third, _ = place.start(2)
    let_in(first, place.addresses[2], voters=3)
    old = {m.member.member_id for m in first.status().members}
    third.close()

    (place.directory / "2").rename(place.directory / "lost")
    _, copy = place.start(2)
    eventually(lambda: not _lives(first, place.addresses[2]), "its death is noticed")
    let_in(first, place.addresses[2], voters=3)

    assert len({m.member.member_id for m in first.status().members} - old) == 1
    eventually(lambda: copy.all == words.all, "it has the words again")
    first.remove_member(place.addresses[1])
    assert [m.member.node_id for m in first.status().members] == [
        place.addresses[0],
        place.addresses[2],
    ]


def _lives(replica: raft.Replica, address: str) -> bool:
    return any(m.member.node_id == address and m.link == "up" for m in replica.status().members)


@pytest.mark.slow
def test_saved_state_when_a_byte_of_it_is_wrong_then_it_is_refused(tmp_path: Path) -> None:
    """To go on from a damaged state would spread it."""
    machine = StateFile(tmp_path, Words())
    machine.begin_save(machine.position)()
    good = (tmp_path / "state").read_bytes()
    for position in range(len(good)):
        damaged = bytearray(good)
        damaged[position] ^= 1
        (tmp_path / "state").write_bytes(damaged)

        with pytest.raises(StateError, match="damaged"):
            StateFile(tmp_path, Words())


def test_received_state_when_the_disk_is_full_then_it_is_refused_and_the_present_one_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``finish`` may fail: the leader sends the state again. To fail in ``install`` ends the process."""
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
        full.setattr(raft.state, "write_new", refuse)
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
