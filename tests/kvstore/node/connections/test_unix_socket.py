"""Clients that connect through the file of ``--unix-socket``."""

import os
import socket
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.manager.local_node_registry import LocalNodes
from kvstore.node.connections.listener import TCPServer
from kvstore.node.connections.unix_socket import SocketTakenError, UnixSocketListener, listen_at
from kvstore.node.feeds.client_sockets import await_arrival, is_reply_lost
from kvstore.protocol.resp import encode_request
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.settings.validation import SOCKET_PATH_BYTES_MAX
from raft.transport.sockets import AddressError, is_closed_by_peer
from raft.util.libc import IS_LINUX
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, client_of, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S, SingleNode, eventually


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "kv.sock"


@pytest.fixture
def server(
    clock: SteppedClock, node: PromptNode, tmp_path: Path, path: Path
) -> Iterator[TCPServer]:
    with serving(node, tmp_path, f"--unix-socket={path}", clock=clock) as server:
        yield server


def connect(path: Path) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(WAIT_TIMEOUT_S)
    sock.connect(str(path))
    return sock


def redis_at(path: Path) -> redis.Redis:
    return redis.Redis(
        unix_socket_path=str(path), decode_responses=True, retry=Retry(NoBackoff(), 0)
    )


# ---- The file ------------------------------------------------------------------------------------


def test_unix_socket_file_has_mode_660(path: Path) -> None:
    with closing(listen_at(path)):
        assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_unix_socket_file_inherits_the_group_of_a_setgid_directory(
    path: Path,
) -> None:
    if os.getuid():
        pytest.skip("only root can give a directory to another group")
    os.chown(path.parent, -1, 12345)
    path.parent.chmod(0o2750)

    with closing(listen_at(path)):
        assert path.stat().st_gid == 12345


def test_stale_unix_socket_file_is_replaced(path: Path) -> None:
    listen_at(path).close()

    with closing(listen_at(path)), connect(path):
        pass


def test_unix_socket_in_use_by_another_process_is_not_replaced(path: Path) -> None:
    with closing(listen_at(path)):
        with pytest.raises(SocketTakenError, match="another process does"):
            listen_at(path)

        connect(path).close()


def test_regular_file_at_the_unix_socket_path_is_not_replaced(path: Path) -> None:
    path.write_text("data")

    with pytest.raises(AddressError, match="a file that is not a socket is in its place"):
        listen_at(path)

    assert path.read_text() == "data"


def test_unix_socket_error_names_the_missing_directory(path: Path) -> None:
    with pytest.raises(AddressError, match=f"there is no directory {path}"):
        listen_at(path / "kv.sock")


def test_unix_socket_listener_removes_only_its_own_file_on_close(path: Path) -> None:
    first = UnixSocketListener(path, Mock())
    path.unlink()
    second = UnixSocketListener(path, Mock())

    first.server_close()
    connect(path).close()
    second.server_close()

    assert not path.exists()


def test_overlong_unix_socket_path_is_rejected() -> None:
    longest = "/" + "x" * (SOCKET_PATH_BYTES_MAX - 1)
    assert str(parse_settings([f"--unix-socket={longest}"], {}).unix_socket) == longest

    with pytest.raises(ConfigError, match="use a shorter path"):
        parse_settings([f"--unix-socket={longest}x"], {})


def test_cluster_manager_gives_each_node_its_own_unix_socket_path(
    tmp_path: Path,
) -> None:
    nodes = LocalNodes(3, 7001, tmp_path / "data", ["--unix-socket=/run/kv.sock"])

    flags = [nodes.server_arguments(node)[-1] for node in nodes.nodes]

    assert flags == [f"--unix-socket=/run/{name}.sock" for name in ("kv", "kv-node2", "kv-node3")]


# ---- Its clients ---------------------------------------------------------------------------------


def test_unix_socket_client_appears_in_client_list_and_slowlog_as_in_redis(
    server: TCPServer, path: Path
) -> None:
    client = redis_at(path)

    (row,) = client.client_list()

    address = f"{path}:0"
    assert (row["addr"], row["laddr"], row["flags"]) == (address, address, "U")
    assert client.config_get("unixsocket*") == {"unixsocket": str(path), "unixsocketperm": "660"}
    client.config_set("slowlog-log-slower-than", 0)
    client.get("a")
    assert client.slowlog_get(1)[0]["client_address"].decode() == address


def test_monitor_shows_the_socket_path_for_a_unix_socket_client(
    server: TCPServer, path: Path
) -> None:
    client: Any = redis_at(path)
    with client.monitor() as monitor:
        redis_at(path).get("b")
        seen = next(each for each in monitor.listen() if each["command"] == "GET b")

    assert (seen["client_type"], seen["client_port"]) == ("unix", str(path))


def test_client_kill_by_address_disconnects_unix_socket_clients(
    server: TCPServer, path: Path
) -> None:
    with connect(path) as sock:
        sock.sendall(encode_request([b"PING"]))
        assert sock.recv(100) == b"+PONG\r\n"

        assert client_of(server).client_kill_filter(addr=f"{path}:0") == 1

        assert sock.recv(100) == b""


def test_unix_socket_client_gets_its_replies_after_a_half_close(
    server: TCPServer, path: Path
) -> None:
    with connect(path) as sock, sock.makefile("rb") as answers:
        sock.sendall(b"SET a 1\nGET a\n")
        sock.shutdown(socket.SHUT_WR)

        assert [b'"OK"' in line for line in answers] == [True, True]


def test_unix_socket_needs_no_tls_even_if_the_tcp_port_does(server: TCPServer, path: Path) -> None:
    server.service.certificates = Mock()

    assert redis_at(path).ping()


def test_maxclients_counts_unix_socket_and_tcp_clients_together(
    server: TCPServer, path: Path
) -> None:
    clients = [redis_at(path), client_of(server)]
    assert all(client.ping() for client in clients)
    server.service.apply_settings(replace(server.service.settings, max_clients=2))

    with connect(path) as third:
        third.sendall(b"PING\r\n")
        assert third.recv(100) == b"-ERR max number of clients reached\r\n"


@pytest.mark.skipif(not IS_LINUX, reason="only Linux tells what was not read")
@pytest.mark.parametrize("reads", [False, True])
def test_popped_element_is_put_back_if_a_unix_socket_client_closes_without_reading_it(
    server: TCPServer,
    node: PromptNode,
    path: Path,
    clock: SteppedClock,
    *,
    reads: bool,
) -> None:
    with connect(path) as sock:
        sock.sendall(encode_request([b"BLPOP", b"q", b"0"]))
        eventually(lambda: server.service.blocked_clients._queues[0].by_key, "it waits")
        client_of(server).rpush("q", "element")
        eventually(lambda: not len(node.store), "it is taken")
        if reads:
            assert sock.recv(100).endswith(b"element\r\n")

    clock.advance_until(lambda: not node.store.deliveries, "it is known what became of it")
    assert client_of(server).lrange("q", 0, -1) == ([] if reads else ["element"])


def test_closing_our_own_socket_is_not_mistaken_for_a_client_disconnect() -> None:
    here, there = socket.socketpair()
    with here:
        with there:
            assert not is_closed_by_peer(here)
            here.shutdown(socket.SHUT_RD)
            assert not is_closed_by_peer(here)
        assert is_closed_by_peer(here)
    assert is_closed_by_peer(here)


@pytest.mark.skipif(not IS_LINUX, reason="only Linux tells what was not read")
@pytest.mark.parametrize(
    ("read_bytes", "later", "ends", "is_lost"),
    [
        (0, b"", True, True),
        (7, b"", True, False),
        (7, b"more", True, False),
        (0, b"", False, False),
    ],
    ids=["unread", "read", "a later reply is unread", "it may still read"],
)
def test_node_detects_when_a_client_closes_a_unix_socket_without_reading_the_reply(
    read_bytes: int, later: bytes, *, ends: bool, is_lost: bool
) -> None:
    here, there = socket.socketpair()
    with here, there:
        here.sendall(b"element" + later)
        assert there.recv(read_bytes) == b"element"[:read_bytes]
        if ends:
            there.close()

        was_reset = await_arrival(here, len(later))

        assert is_reply_lost(here, len(later), was_reset=was_reset) == is_lost


# ---- A node --------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_node_waiting_to_join_answers_on_its_unix_socket_with_an_error(
    start: Callable[..., SingleNode], path: Path
) -> None:
    waiting = start(f"--unix-socket={path}", founds=False)
    waiting.await_output("waiting for a cluster")

    with pytest.raises(redis.ResponseError, match="has not joined a cluster yet"):
        redis_at(path).get("a")

    assert waiting.stop() == 0
    assert not path.exists()


@pytest.mark.cluster
def test_restarted_node_reuses_the_unix_socket_path_of_a_killed_one(
    start: Callable[..., SingleNode], path: Path
) -> None:
    killed = start(f"--unix-socket={path}")
    killed.serves()
    killed.kill()
    with suppress(redis.ConnectionError):
        redis_at(path).ping()
        pytest.fail("nobody should listen")

    following = start(f"--unix-socket={path}")
    following.serves()

    assert redis_at(path).set("a", "1")
    assert following.stop() == 0
    assert not path.exists()
