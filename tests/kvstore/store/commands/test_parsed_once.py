"""A node parses a command only once, with the same result as nodes that parse it from the log."""

import json
import socket
from contextlib import suppress
from unittest.mock import Mock

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.resp import encode_reply, encode_request
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import parse_command
from kvstore.store.data.basic_types import strings
from kvstore.store.state.entry_payload import NO_ENVELOPE, Envelope, encode_batch, with_timestamp
from kvstore.store.state.transactions import Watched, decode_exec, encode_exec
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.states import NOW

WRITE = "MSETEX 1 k v EX 100"


@pytest.fixture
def parses(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return a spy that is called each time the command ``WRITE`` is parsed."""
    monkeypatch.setattr(strings, "split_options", spy := Mock(wraps=strings.split_options))
    return spy


def exchange(client: socket.socket, lines: list[str], protocol: str) -> None:
    """Send the lines at once, and wait until all have been executed and recorded."""
    with client.makefile("rb") as replies:
        for sent in (lines, ["ECHO end"]):
            if protocol == "resp":
                client.sendall(b"".join(encode_request(line.encode().split()) for line in sent))
            else:
                client.sendall("".join(f"{line}\n" for line in sent).encode())
            reply = replies.readline()
        while b"end" not in reply:
            reply = next(replies)


@pytest.mark.parametrize("protocol", ["resp", "lines"])
@pytest.mark.parametrize(
    "packets",
    [
        pytest.param([[WRITE]], id="alone"),
        pytest.param([[WRITE] * 3], id="pipelined"),
        pytest.param([[WRITE, "TTL k", WRITE]], id="mixed"),
        pytest.param([["KEYS *", WRITE]], id="on the client's thread"),
        pytest.param([["MULTI", WRITE, WRITE, "EXEC"]], id="pipelined transaction"),
        pytest.param([["WATCH k"], ["MULTI", WRITE, "PING", "EXEC"]], id="queued transaction"),
        pytest.param([["ACL SETUSER default resetkeys ~k*"], [WRITE]], id="restricted user"),
        pytest.param([["SELECT 1"], [WRITE]], id="other database"),
    ],
)
def test_command_is_looked_up_and_parsed_once(
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    parses: Mock,
    packets: list[list[str]],
    protocol: str,
) -> None:
    monkeypatch.setattr(registry, "matches_arity", lookups := Mock(wraps=registry.matches_arity))
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as client:
        for lines in (["PING"], *packets):
            exchange(client, lines, protocol)

    count = packets[-1].count(WRITE)
    assert server.service.statistics.command_counts["MSETEX"] == count
    assert parses.call_count == count
    assert [call.args[1][0] for call in lookups.call_args_list].count(b"MSETEX") == count


def test_secondary_applies_its_forwarded_write_without_parsing_it_again(parses: Mock) -> None:
    secondary, other = new_store(), new_store()
    writes = [(NO_ENVELOPE, parse_command(WRITE.encode().split()))]
    forwarded = encode_batch(0, writes)
    secondary.cache_decoded(forwarded, 0, writes)
    for store in (secondary, other):
        store.apply(store.applied_index + 1, with_timestamp(forwarded, store.last_stamp_ms + 5))

    assert parses.call_count == 2
    assert secondary.state_hash == other.state_hash
    assert secondary.last_stamp_ms == other.last_stamp_ms


@pytest.mark.parametrize("line", ["INCR n", "IN 2 INCR n", "session do 7 1 1 INCR n"])
@pytest.mark.parametrize("envelope", [NO_ENVELOPE, Envelope(3), Envelope(0, (5, 1, 1))])
def test_leader_and_followers_decode_a_transaction_identically(
    envelope: Envelope, line: str
) -> None:
    argv = encode_exec([(envelope, line.encode().split())], Watched({(0, b"k"): 4}, None))

    assert decode_exec(argv) == decode_exec([*argv])


@pytest.mark.parametrize("count", [200, pytest.param(5000, marks=pytest.mark.proof)])
def test_reusing_a_parsed_command_gives_the_same_result_as_parsing_it_again(count: int) -> None:
    proposer, other = new_store(), new_store()
    generator, commands = HistoryGenerator(1, for_redis=False), []
    while len(commands) < count:
        with suppress(KVError):
            commands.append(parse_command(generator.random_args()))
    options = [repr(command.options) for command in commands]
    for now_ms, command in enumerate(2 * commands, NOW):
        if command.spec.name == "SCAN" or "RAND" in command.spec.name:
            continue  # such a read differs between nodes
        writes = [(NO_ENVELOPE, encode_exec([(NO_ENVELOPE, command)]))]
        data = encode_batch(now_ms, writes)
        proposer.cache_decoded(data, now_ms, writes)
        ours, theirs = (each.apply(each.applied_index + 1, data) for each in (proposer, other))

        assert encode_reply(ours[0][0]) == encode_reply(theirs[0][0]), command
        assert proposer.state_hash == other.state_hash, command
    assert [repr(command.options) for command in commands] == options


@pytest.mark.parametrize("line", [b'INCR "n', b"INCRBY n x", b"INCR", b"NOSUCH n"])
def test_replies_stay_in_order_when_a_pipeline_contains_an_invalid_request(
    server: TCPServer, line: bytes
) -> None:
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as client:
        client.sendall(b"INCR n\n%b\nINCR n\n" % line)
        with client.makefile("rb") as replies:
            values = [json.loads(replies.readline()).get("value") for _ in range(3)]

    assert values == [1, None, 2]
