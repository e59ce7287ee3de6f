"""Clients never use up the file descriptors that a node needs for itself."""

import resource
import socket

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.settings import fd_limit
from tests.support.in_process.prompt_node import client_of


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Fake the limit of open files, and return it as a mutable list: [soft, hard]."""
    found = [300, 1000]

    def change(_: int, new: tuple[int, int]) -> None:
        assert new[0] <= new[1] == found[1]
        found[:] = new

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(found))
    monkeypatch.setattr(resource, "setrlimit", change)
    return found


def test_node_raises_its_open_file_limit_to_fit_maxclients(
    limits: list[int],
) -> None:
    assert fd_limit.fit_clients_to_fd_limit(10) == 10
    assert limits == [300, 1000]
    assert fd_limit.fit_clients_to_fd_limit(100) == 100
    assert limits == [356, 1000]
    assert fd_limit.fit_clients_to_fd_limit(10_000) == 744
    assert limits == [1000, 1000]


def test_node_settles_for_a_lower_open_file_limit_if_the_os_refuses(
    limits: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some versions of macOS start with a limit of 256, and allow 10,240 at most."""
    change = resource.setrlimit

    def refuse(which: int, new: tuple[int, int]) -> None:
        if new[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        change(which, new)

    monkeypatch.setattr(resource, "setrlimit", refuse)
    limits[:] = [256, 1 << 20]

    assert fd_limit.fit_clients_to_fd_limit(10_000) == 9_984
    assert limits == [10_240, 1 << 20]


def test_maxclients_is_not_lowered_when_there_is_no_limit_on_open_files(limits: list[int]) -> None:
    limits[:] = [resource.RLIM_INFINITY, resource.RLIM_INFINITY]

    assert fd_limit.fit_clients_to_fd_limit(10_000) == 10_000
    assert not fd_limit.is_reserved_fd(10_000)


def test_config_set_maxclients_beyond_the_open_file_limit_is_rejected(
    server: TCPServer, limits: list[int]
) -> None:
    with client_of(server) as client:
        before = client.config_get("maxclients")
        with pytest.raises(redis.ResponseError, match="clients, try with 744"):
            client.config_set("maxclients", 745)
        assert client.config_get("maxclients") == before
        assert client.config_set("maxclients", 744)

    assert limits == [1000, 1000]


def test_client_is_rejected_if_only_reserved_file_descriptors_remain(
    server: TCPServer, limits: list[int]
) -> None:
    """The last descriptors are reserved for the Raft log, whatever --max-clients allows."""
    limits[0] = 8  # the test process already has more files open than this
    with socket.create_connection(server.socket.getsockname()) as client:
        assert client.recv(1000) == b"-ERR max number of clients reached\r\n"
    limits[0] = 1000

    with client_of(server) as client:
        assert client.ping()
