"""Blocked clients get the same replies as from Redis 7.4.7, in the same order.

The exception is a transaction that feeds several keys of one client. It is served from the key that
got data first, as in Redis 7.0.

Each paragraph of ``blocking_cases.txt`` is one scenario with Redis' replies. Requests separated by
a semicolon are sent together. In replies, a space stands for CRLF, and an underscore for a space.
"""

from functools import partial
from itertools import groupby
from pathlib import Path
from select import select

import pytest

from kvstore.node.connections.connection_states import ConnectionState
from kvstore.node.connections.listener import TCPServer
from tests.support.in_process.prompt_node import RawClient, blocked
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

_TEXT = Path(__file__).with_name("blocking_cases.txt").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("story", _TEXT.strip().split("\n\n"))
def test_blocked_clients_get_the_same_replies_as_from_redis(server: TCPServer, story: str) -> None:
    lines = [line.split(" ", 2) for line in story.splitlines()]
    talks = {name: RawClient(server) for name, _, _ in lines}

    for does, steps in groupby(lines, key=lambda line: line[1]):
        for name, _, text in steps:
            if does == "hears":
                data = text.replace(" ", "\r\n").replace("_", " ").encode() + b"\r\n"
                assert talks[name].file.read(len(data)) == data
                continue
            count = blocked(server)
            talks[name].send_lines(*text.split(" ; "))
            if does == "waits":
                eventually(partial(_is_above, server, count), text)
            else:  # Wait for the reply, so that the next client's request comes after this one.
                select([talks[name].sock], [], [], WAIT_TIMEOUT_S)
                eventually(partial(_is_settled, server), text)  # replies may come in several parts


def _is_above(server: TCPServer, count: int) -> bool:
    return blocked(server) > count


def _is_settled(server: TCPServer) -> bool:
    """Return whether every client is either blocked or has no unanswered request."""
    asleep = (ConnectionState.IDLE,)
    return all(
        each.client.is_blocked or (not each.items and each.state in asleep)
        for each in server._list_connections()
    )
