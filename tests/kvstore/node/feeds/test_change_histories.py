"""Watchers end up with the current values of their keys, after any history of writes."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from random import Random

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.store.commands import registry
from kvstore.store.commands.follow_messages import DELETED_TYPE, FIELDS_PER_KEY
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import RespConnection
from tests.support.states import write

HISTORIES = 6
DATABASES = ("0", "1")
END = b"the end"

State = dict[Reply, list[Reply]]  # the type, version and value of each key


def requests(random: Random, seed: int) -> Iterator[bytes]:
    """Yield random writes to keys of all types, mixed with transactions, SELECT and SWAPDB."""
    for number in range(HISTORIES):
        for request in (
            HistoryGenerator(seed * HISTORIES + number, for_redis=False).history().requests
        ):
            row = registry.COMMANDS.get(request.name)
            if row is None or "write" not in row.flags or "blocking" in row.flags:
                continue
            if row.name.startswith("FLUSH") and random.random() < 0.9:
                continue
            if random.random() < 0.2:
                yield encode_request([random.choice((b"MULTI", b"EXEC"))])
            if random.random() < 0.1:
                yield encode_request([b"SELECT", random.choice(DATABASES).encode()])
            if random.random() < 0.02:
                yield encode_request([b"SWAPDB", b"0", b"1"])
            yield request.data


def follow(server: TCPServer, database: str, *since: str) -> RespConnection:
    connection = RespConnection(server.socket.getsockname())
    connection.ask("SELECT", database)
    connection.send("FOLLOW", "*", *since)
    return connection


def messages(follower: RespConnection) -> Iterator[tuple[int, list[Reply]]]:
    """Yield the revision and the fields of each message, until the key ``END`` has been seen."""
    has_end = False
    for message in follower.replies():
        assert isinstance(message, list), message
        _, revision, *fields = message
        assert isinstance(revision, int)
        yield revision, fields
        has_end |= END in fields
        # A message with revision 0 is part of the initial listing of keys, which may not be
        # complete yet.
        if has_end and revision:
            return


def after(received: Iterable[tuple[int, list[Reply]]], state: State) -> State:
    """Return a copy of ``state`` with the received changes applied."""
    state = state.copy()
    for _, fields in received:
        for at in range(0, len(fields), FIELDS_PER_KEY):
            key, *shown = fields[at : at + FIELDS_PER_KEY]
            if shown[0] == DELETED_TYPE:
                state.pop(key, None)
            else:
                state[key] = shown
    return state


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_change_feed_client_ends_up_with_current_values_wherever_it_resumes(
    server: TCPServer, node: PromptNode, seed: int
) -> None:
    """One watcher stays connected, some resume at random revisions, and one starts from scratch."""
    random = Random(seed)
    # Every new cluster begins with this entry, which sets its first revision.
    write(node.store, b"RENEW", b"1000", stamp_ms=0)
    with ExitStack() as stack:
        always = [stack.enter_context(follow(server, each)) for each in DATABASES]
        for follower in always:
            next(follower.replies())  # Wait until the feed has started.
        writer = stack.enter_context(RespConnection(server.socket.getsockname()))
        for data in requests(random, seed):
            writer.sock.sendall(data)
            next(writer.replies())
        writer.ask("DISCARD")
        for database in DATABASES:
            writer.ask("SELECT", database)
            writer.ask("SET", END, "1")

        for database, follower in zip(DATABASES, always, strict=True):
            reported = [*messages(follower)]
            revisions = [revision for revision, fields in reported if fields]
            assert revisions == sorted(set(revisions)), "each write is told once, and in order"
            newcomer = stack.enter_context(follow(server, database, "SINCE", "0"))
            present = after(messages(newcomer), {})
            assert len(present) > 1
            assert after(reported, {}) == present
            for since in random.sample(revisions[:-1], 5):
                known = after([each for each in reported if each[0] <= since], {})
                back = stack.enter_context(follow(server, database, "SINCE", str(since)))
                assert after(messages(back), known) == present, since
