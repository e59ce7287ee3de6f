"""Commands of Redis modules get Redis' error for an unknown command, and a pointer to the manual."""

import json
import socket

import pytest
import redis

from kvstore.errors import BadRequestError
from kvstore.node.connections.listener import TCPServer
from kvstore.store.commands import registry
from kvstore.text import manual_links
from tests.support.in_process.prompt_node import client_of
from tests.support.processes.cluster import WAIT_TIMEOUT_S


def error_of(*argv: bytes) -> str:
    with pytest.raises(BadRequestError) as failure:
        registry.lookup(argv)
    return str(failure.value)


@pytest.mark.parametrize(
    "name",
    [
        "JSON.SET",
        "json.get",
        "FT._LIST",
        "BF.ADD",
        "Cf.add",
        "CMS.INFO",
        "TOPK.ADD",
        "TDIGEST.ADD",
        "TS.ADD",
    ],
)
def test_redis_module_command_gets_the_unknown_command_error_with_a_hint(name: str) -> None:
    text = error_of(name.encode(), b"k")

    assert text.startswith(f"unknown command '{name}', with args beginning with: 'k' ")
    assert text.endswith(manual_links.MISSING)


@pytest.mark.parametrize("name", ["JSON", "TSX.ADD", ".", "GETT"])
def test_error_for_an_ordinary_unknown_command_has_no_hint_about_modules(name: str) -> None:
    assert error_of(name.encode()) == f"unknown command '{name}', with args beginning with: "


def test_error_for_a_redis_module_command_points_to_the_manual(
    server: TCPServer,
) -> None:
    with client_of(server) as client:
        with pytest.raises(redis.ResponseError, match="What is missing"):
            client.execute_command("JSON.SET", "k", "$", "x" * 1000)
        with pytest.raises(redis.ResponseError, match="What is missing"):
            client.pipeline().set("a", 1).execute_command("BF.ADD", "k", "x").execute()
        assert client.get("a") is None
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"FT.SEARCH index word\n")
        with sock.makefile() as replies:
            assert json.loads(replies.readline())["message"].endswith(manual_links.MISSING)
