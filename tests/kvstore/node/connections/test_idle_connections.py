"""An idle connection frees its last request and reply, which ``--max-memory`` does not count."""

import gc
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from types import FunctionType, ModuleType

import pytest

from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import ReplyParser, encode_request
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode, connect
from tests.support.states import write

KEPT_BYTES_MAX = 10_000
# Requests by kind. A question mark stands for a long text, and ``long`` is a key with such a value.
REQUESTS = {
    "write": ["SET k ?"],
    "many SETs": ["SET k 0123456789012345678901234567890"] * 900,
    "many other writes": ["HSET h f 0123456789"] * 900,
    "read": ["GET long"],
    "read of a long key": ["MGET ? long"],
    "long reply": ["LRANGE list 0 -1"],
    "write that replies": ["GETSET long ?"],
    "read before a write": ["GET long", "SET k v"],
    "transaction": ["MULTI", "SET k ?", "GET long", "EXEC"],
    "discarded transaction": ["MULTI", "SET k ?", "DISCARD"],
    "aborted transaction": ["MULTI", "SET k ?", "NOSUCH", "EXEC"],
    "watch": ["WATCH ?", "UNWATCH"],
    "script": ["EVAL return(ARGV[1]) 0 ?"],
    "pop": ["LPOP list"],
    "pop that times out": ["BLPOP ? 0.01"],
    "local command": ["ECHO ?"],
    "publish": ["PUBLISH channel ?"],
    "former subscription": ["SUBSCRIBE ?", "UNSUBSCRIBE ?"],
    "failed write": ["INCRBY k ?"],
    "wrong type": ["RPUSH long ?"],
    "unknown command": ["? ?"],
    "unknown subcommand": ["CLIENT ?"],
    "wrong password": ["AUTH nobody ?"],
}


def reachable(roots: Sequence[object], seen: set[int]) -> Iterator[object]:
    """Yield the objects reachable from ``roots``, skipping those whose ids are in ``seen``."""
    left = [*roots]
    while left:
        thing = left.pop()
        if id(thing) not in seen and not isinstance(thing, type | ModuleType | threading.Thread):
            seen.add(id(thing))
            yield thing
            is_function = isinstance(thing, FunctionType)
            left += (thing.__closure__ or ()) if is_function else gc.get_referents(thing)


def kept_bytes(connection: ClientConnection, shared: Sequence[object]) -> int:
    """Return the memory that a connection and its thread refer to, excluding ``shared``."""
    # The thread may not have started yet, and then has no frame.
    frame = sys._current_frames().get(connection._thread.thread.ident or 0)
    roots = [connection, *(frame.f_locals.values() if frame else ())]
    return sum(map(sys.getsizeof, reachable(roots, {*map(id, shared)})))


def exchange(
    client: socket.socket, requests: Sequence[Argv], header: Sequence[Argv] = ()
) -> list[object]:
    client.sendall(b"".join(map(encode_request, [*header, *requests])))
    parser, replies = ReplyParser(), []
    while len(replies) < len(requests):
        parser.feed(data := client.recv(1 << 20))
        assert data, replies
        replies += parser.take()
    return replies


@pytest.mark.slow
@pytest.mark.parametrize("in_session", [False, True], ids=["plain", "session"])
@pytest.mark.parametrize("kind", REQUESTS)
@pytest.mark.usefixtures("real_time")
def test_idle_connection_holds_no_memory_from_earlier_requests(
    node: PromptNode, server: TCPServer, kind: str, in_session: bool
) -> None:
    """The event loop handles the shorter requests, and the client's thread the longer ones."""
    shared = [*reachable([server], set())]
    for session, text in enumerate((b"x" * 30_000, b"x" * 600_000), 1):
        write(node.store, b"SET", b"long", text)
        write(node.store, b"RPUSH", b"list", text)
        requests = [
            [text if arg == "?" else arg.encode() for arg in line.split()]
            for line in REQUESTS[kind]
        ]
        with closing(connect(server)) as client:
            header = []
            if in_session:
                (batch,) = exchange(client, [[b"ONCE", b"HELLO"]])
                header = [f"ONCE BATCH {session} {batch} {len(requests)}".encode().split()]
            connection = max(server._list_connections(), key=lambda each: each.client.id)
            bytes_max = kept_bytes(connection, shared) + KEPT_BYTES_MAX

            exchange(client, requests, header)

            eventually(partial(keeps_at_most, connection, shared, bytes_max), "it keeps nothing")


def keeps_at_most(connection: ClientConnection, shared: Sequence[object], bytes_max: int) -> bool:
    return kept_bytes(connection, shared) <= bytes_max
