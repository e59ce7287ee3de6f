"""PSYNC and SYNC: what a node sends to Redis replicas, and that replicas can't harm the node."""

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.psync import full_sync, replica_server
from kvstore.node.feeds.psync.full_sync import FOLDER, RdbSnapshots, SyncBackoff
from kvstore.node.persistence import rdb_writer
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.protocol.resp import encode_request
from kvstore.store.state import replica_stream
from kvstore.store.state.replica_stream import PING, REPLICA_STREAM, ReplicaStream
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import (
    PromptNode,
    RawClient,
    client_of,
    connect,
    serving,
)
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write

Start = Callable[[SnapshotReader, Path], subprocess.Popen[bytes]]


@pytest.fixture
def server(clock: SteppedClock, node: PromptNode, tmp_path: Path) -> Iterator[TCPServer]:
    with serving(node, tmp_path, "--data-dir", str(tmp_path), clock=clock) as server:
        yield server


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as client:
        yield client


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Replace the RDB writer by one that writes ``FILE``. Return the list of files written."""
    made: list[Path] = []

    def start(snapshot: SnapshotReader, path: Path, *_: object) -> subprocess.Popen[bytes]:
        made.append(path)
        path.write_bytes(b"FILE")
        return subprocess.Popen(["true"])

    monkeypatch.setattr(rdb_writer, "start_rdb_writer", start)
    monkeypatch.setattr(full_sync, "BACKOFF_S_MAX", 0.0)
    return made


class FakeReplica:
    """A minimal Redis replica that checks the replication stream against expected commands."""

    def __init__(self, server: TCPServer, stream_id: bytes = b"?", offset: int = -2) -> None:
        """Send PSYNC as a replica that already has ``offset`` bytes of the stream."""
        self.sock = connect(server)
        self._file = self.sock.makefile("rb")
        self.sock.sendall(encode_request([b"PSYNC", stream_id, b"%d" % (offset + 1)]))
        line = b"\n"
        while line == b"\n":  # Skip the newlines that are sent as keepalives.
            line = self._file.readline()
        self.answer, *args = line.split(maxsplit=2)
        self.stream_id, self.offset, self.file = stream_id, offset, b""
        if self.answer == b"+FULLRESYNC":
            self.stream_id, self.offset = args[0], int(args[1])
            self.file = self._file.read(int(self._file.readline()[1:]))

    def expect(self, *argv: bytes) -> None:
        """Check that the next command in the stream is ``argv``."""
        data = encode_request(argv)
        assert self._file.read(len(data)) == data
        self.offset += len(data)

    def close(self) -> None:
        self._file.close()
        self.sock.close()


def stream_of(node: PromptNode) -> ReplicaStream:
    assert node.store.stream is not None
    return node.store.stream


@pytest.mark.slow
def test_replica_gets_a_full_sync_followed_by_later_writes(
    server: TCPServer, client: redis.Redis
) -> None:
    client.set("before", 1)

    with closing(FakeReplica(server)) as copy:
        client.set("a", 1)
        client.incr("a")

        assert copy.file.startswith(b"REDIS0010\xfe\x00\x00\x06before")
        copy.expect(b"SET", b"a", b"1")
        copy.expect(b"INCRBY", b"a", b"1")


def test_replica_that_reconnects_gets_a_partial_resync(
    server: TCPServer, client: redis.Redis, files: list[Path]
) -> None:
    with closing(FakeReplica(server)) as copy:
        client.set("a", 1)
        copy.expect(b"SET", b"a", b"1")
    client.set("b", 2)

    with closing(FakeReplica(server, copy.stream_id, copy.offset)) as again:
        assert again.answer == b"+CONTINUE"
        again.expect(b"SET", b"b", b"2")

    assert len(files) == 1
    assert {k: v for k, v in client.info("stats").items() if k.startswith("sync")} == {
        "sync_full": 1,
        "sync_partial_ok": 1,
        "sync_partial_err": 0,
    }


@pytest.mark.slow
@pytest.mark.parametrize("change", ["id", "offset", "nonsense"])
def test_psync_with_an_unknown_id_or_offset_gets_a_full_resync(
    server: TCPServer, files: list[Path], change: str
) -> None:
    with closing(FakeReplica(server)) as copy:
        known = {"id": (b"0" * 40, 0), "offset": (copy.stream_id, 10**6), "nonsense": (b"", 10**30)}

        with closing(FakeReplica(server, *known[change])) as other:
            assert other.answer == b"+FULLRESYNC"
            assert other.file == b"FILE"


def test_replicas_that_sync_within_a_minute_share_one_rdb_file(
    server: TCPServer, client: redis.Redis, files: list[Path]
) -> None:
    with closing(FakeReplica(server)) as first:
        client.set("a", 1)
        with closing(FakeReplica(server)) as second:
            assert second.offset == first.offset
            second.expect(b"SET", b"a", b"1")

    assert len(files) == 1


@pytest.mark.slow
@pytest.mark.parametrize("says_more", [True, False], ids=["redis-cli 7", "redis-cli 6"])
def test_redis_cli_rdb_backup_has_all_previously_acknowledged_writes(
    server: TCPServer,
    client: redis.Redis,
    files: list[Path],
    monkeypatch: pytest.MonkeyPatch,
    says_more: bool,
) -> None:
    """A replica may get an older RDB, as the stream has the rest. A backup has no stream."""

    def start(snapshot: SnapshotReader, path: Path, *_: object) -> subprocess.Popen[bytes]:
        path.write_bytes(b"%d keys" % snapshot.header.keys)
        return subprocess.Popen(["true"])

    monkeypatch.setattr(rdb_writer, "start_rdb_writer", start)
    with closing(FakeReplica(server)):
        client.set("a", 1)
        assert saved_by_redis_cli(server, says_more=says_more) == b"1 keys"
        client.set("b", 1)
        assert saved_by_redis_cli(server, says_more=says_more) == b"2 keys"


def test_redis_cli_never_gets_an_rdb_file_older_than_its_request(
    server: TCPServer, client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, may_end = threading.Event(), threading.Event()
    made: list[Path] = []

    def start(snapshot: SnapshotReader, path: Path, *_: object) -> subprocess.Popen[bytes]:
        made.append(path)
        path.write_bytes(b"FILE %d" % len(made))
        began.set()
        assert may_end.wait(WAIT_TIMEOUT_S)
        return subprocess.Popen(["true"])

    monkeypatch.setattr(rdb_writer, "start_rdb_writer", start)
    monkeypatch.setattr(full_sync, "BACKOFF_S_MAX", 0.0)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(saved_by_redis_cli, server)
        assert began.wait(WAIT_TIMEOUT_S)
        others = [pool.submit(saved_by_redis_cli, server) for _ in range(3)]
        eventually(lambda: client.info("replication")["attached_replicas"] == 4, "all have asked")
        may_end.set()

        assert first.result() == b"FILE 1"
        assert b"FILE 1" not in {other.result() for other in others}


def saved_by_redis_cli(server: TCPServer, *, says_more: bool = True) -> bytes:
    """Do what ``redis-cli --rdb`` does, and return the file's content."""
    with connect(server) as sock, sock.makefile("rb") as file:
        sock.sendall(encode_request([b"REPLCONF", b"capa", b"eof"]))
        if says_more:
            sock.sendall(encode_request([b"REPLCONF", b"rdb-only", b"1"]))
        sock.sendall(b"SYNC\r\n")
        for line in file:
            if line.startswith(b"$"):
                data = file.read(int(line[1:]))
                assert not says_more or file.read(1) == b"", "the connection ends behind it"
                return data
    raise AssertionError("no file has come")


def test_replication_backlog_keeps_all_writes_made_during_a_full_sync(
    server: TCPServer, client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_stream, "BACKLOG_BYTES_MAX", 10)
    monkeypatch.setattr(replica_stream, "BLOCK_BYTES", 10)

    def start(snapshot: SnapshotReader, path: Path, *_: object) -> subprocess.Popen[bytes]:
        for number in range(20):
            client.set("a", number)
        path.write_bytes(b"FILE")
        return subprocess.Popen(["true"])

    monkeypatch.setattr(rdb_writer, "start_rdb_writer", start)

    with closing(FakeReplica(server)) as copy:
        for number in range(20):
            copy.expect(b"SET", b"a", b"%d" % number)


def test_replica_is_told_to_retry_when_the_rdb_cannot_be_written(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an error other than NOMASTERLINK or LOADING, Redis falls back to the old SYNC."""
    fail: Start = lambda *_: subprocess.Popen([sys.executable, "-c", "exit(1)"])  # noqa: E731
    monkeypatch.setattr(rdb_writer, "start_rdb_writer", fail)

    with closing(FakeReplica(server)) as copy:
        assert copy.answer == b"-NOMASTERLINK"


def test_full_sync_is_refused_when_it_would_fill_the_disk(
    server: TCPServer, files: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=10**6))

    with closing(FakeReplica(server)) as copy:
        assert copy.answer == b"-NOMASTERLINK"
    assert not files


@pytest.mark.slow
def test_replica_that_stops_reading_delays_no_write_and_is_disconnected(
    server: TCPServer, client: redis.Redis, files: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_stream, "BACKLOG_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(replica_stream, "PENDING_BYTES_MAX", 20 << 20)
    with closing(FakeReplica(server)) as copy:
        # 16 MiB exceed the socket buffers, but not the limit, so the replica is stuck but attached.
        for number in range(16):
            assert client.set("a", bytes([number]) * (1 << 20))
        assert client.info("replication")["attached_replicas"] == 1

        for number in range(24):
            client.set("a", bytes([number]) * (1 << 20))
        with suppress(ConnectionError):
            while copy.sock.recv(1 << 20):
                pass
        eventually(lambda: client.info("replication")["attached_replicas"] == 0, "it is gone")


def test_psync_is_refused_inside_a_transaction(server: TCPServer) -> None:
    with (client := RawClient(server)).sock:
        client.send_lines("MULTI", "PSYNC ? -1")

        client.expect("+OK")
        assert client.file.readline().startswith(b"-ERR Command not allowed inside a transaction")


@pytest.mark.slow
def test_attached_replicas_appear_in_the_info_and_client_list_commands(
    clock: SteppedClock, server: TCPServer, client: redis.Redis, files: list[Path]
) -> None:
    with closing(FakeReplica(server)) as copy:
        client.set("a", 1)
        copy.expect(b"SET", b"a", b"1")
        copy.sock.sendall(b"\n" + encode_request([b"REPLCONF", b"ACK", b"%d" % copy.offset]))
        clock.advance(2 * replica_server.ACK_POLL_S)
        wanted = {"ip": "127.0.0.1", "port": 0, "state": "online", "offset": copy.offset, "lag": 0}

        eventually(
            lambda: client.info("replication")["attached_replica0"] == wanted, "its ACK is seen"
        )

        assert client.info("replication")["replica_stream_offset"] == copy.offset
        assert [each["flags"] for each in client.client_list(_type="replica")] == ["S"]


def test_psync_requires_permission_to_read_all_keys(server: TCPServer) -> None:
    with (ann := RawClient(server)).sock:
        ann.send_lines("ACL SETUSER ann on >pw +@all ~news:*", "AUTH ann pw", "PSYNC ? -1")

        ann.expect("+OK +OK")
        assert ann.file.readline().startswith(b"-NOPERM ")


def test_replica_is_disconnected_when_its_user_loses_access_to_some_keys(
    server: TCPServer, files: list[Path]
) -> None:
    with closing(FakeReplica(server)) as copy, (admin := RawClient(server)).sock:
        admin.send_lines("ACL SETUSER default resetkeys ~news:*")
        admin.expect("+OK")

        assert copy.sock.recv(100) == b""


# ---- Heartbeats and the end of the stream --------------------------------------------------------


@pytest.mark.slow
def test_idle_replication_stream_carries_periodic_pings(
    server: TCPServer, files: list[Path], clock: SteppedClock
) -> None:
    with closing(FakeReplica(server)) as copy:
        for _ in range(2):
            clock.advance(0)  # Let the periodic task see the previous heartbeat.
            clock.advance(replica_server.HEARTBEAT_S + 1)
            copy.expect(b"PING")


@pytest.mark.slow
def test_replication_stream_ends_after_a_long_time_without_replicas(
    node: PromptNode, server: TCPServer, files: list[Path], clock: SteppedClock
) -> None:
    with closing(FakeReplica(server)):
        pass
    assert node.machine.local.write_observers

    def has_ended() -> bool:
        clock.advance(replica_server.IDLE_S_MAX + 1)
        return node.store.stream is None

    eventually(has_ended, "the stream has ended")
    assert not node.machine.local.write_observers


def test_replica_gets_a_full_resync_if_nodes_disagree_on_the_replication_stream(
    node: PromptNode, server: TCPServer, files: list[Path]
) -> None:
    with closing(FakeReplica(server)) as copy:
        version = b"%d" % node.store.system_version(REPLICA_STREAM)
        # Another node reports the stream at offset 5 with checksum 77, which differs from this
        # node's.
        text = b"%b 5 77" % copy.stream_id
        with node.machine.lock:
            write(node.store, b"SYSTEM", REPLICA_STREAM, version, text)
        rest = copy.sock.recv(100)
        assert rest in (b"", PING)

        with closing(FakeReplica(server, copy.stream_id, copy.offset)) as again:
            assert again.answer == b"+FULLRESYNC"
            assert again.stream_id != copy.stream_id


# ---- The pace ------------------------------------------------------------------------------------


def test_repeated_full_syncs_of_a_replica_are_delayed_exponentially() -> None:
    now_s = 0.0
    pace = SyncBackoff(Clock(lambda: now_s))
    delays = []
    for _ in range(9):
        delays.append(pace.delay_s(("a", 1)))
        now_s += delays[-1]

    assert delays == [0, 1, 3, 7, 15, 31, 60, 60, 60]
    assert pace.delay_s(("b", 1)) == 0
    now_s += 1000
    assert pace.delay_s(("a", 1)) == 0


def test_full_sync_backoff_is_capped_at_a_minute() -> None:
    """The client may be a tool that ignores refusals and retries at once."""
    now_s = 0.0
    pace = SyncBackoff(Clock(lambda: now_s))
    for _ in range(2000):
        assert pace.delay_s(("a", 0)) <= 60
        now_s += 0.01

    assert pace.delay_s(("a", 0)) == 60


def test_startup_removes_files_left_by_a_full_sync_and_nothing_else(tmp_path) -> None:
    for name in f"{FOLDER}abcdefgh", "copy-20261231":
        (tmp_path / name).mkdir()

    RdbSnapshots(Mock(), Mock(disk=Mock(directory=tmp_path)), Mock())

    assert [path.name for path in tmp_path.iterdir()] == ["copy-20261231"]
