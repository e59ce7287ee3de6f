"""RESP clients at any node: they need not know the primary."""

import itertools
from contextlib import ExitStack

import pytest

from kvstore.errors import KVError, NotPrimaryError
from tests.support.processes.cluster import Cluster, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_client_can_read_and_write_at_any_node(trio: Cluster) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(trio.resp(node_id)) for node_id in trio.node_ids]
        for count, client in enumerate(clients * 3, 1):
            assert client.ask("INCR", "n") == count
            assert [other.ask("GET", "n") for other in clients] == [b"%d" % count] * 3


def test_exec_at_a_secondary_aborts_if_a_watched_key_changed(
    trio: Cluster,
) -> None:
    first, second = trio.secondaries()
    with trio.resp(first) as one, trio.resp(second) as other:
        for changes, reply in ((True, None), (False, ["OK", b"mine"])):
            one.ask("WATCH", "k")
            if changes:
                other.ask("SET", "k", "theirs")
            one.ask("MULTI")
            assert one.ask("SET", "k", "mine") == "QUEUED"
            assert one.ask("GET", "k") == "QUEUED"
            assert one.ask("EXEC") == reply


def test_key_set_at_a_secondary_expires_after_its_ttl(trio: Cluster) -> None:
    with trio.resp(trio.secondaries()[0]) as client:
        client.ask("SET", "k", "v", "PX", "100000")
        assert 90_000 < int(str(client.ask("PTTL", "k"))) <= 100_000
        assert client.ask("SET", "brief", "v", "PX", "50") == "OK"
        trio.eventually(lambda: client.ask("GET", "brief") is None, "the key expires")


def test_client_pause_at_one_node_blocks_writes_at_other_nodes(trio: Cluster) -> None:
    here, there, _ = trio.node_ids
    with trio.resp(here) as operator, trio.resp(there) as writer, trio.resp(there) as reader:
        operator.ask("CLIENT", "PAUSE", "100000", "WRITE")

        def is_held() -> bool:
            writer.send("INCR", "held")  # Early writes may run before this node knows of the pause.
            return " flags=b " in str(reader.ask("CLIENT", "LIST"))

        trio.eventually(is_held, "its writes wait")
        held = reader.ask("GET", "held")
        operator.ask("CLIENT", "UNPAUSE")
        done = int(held) if isinstance(held, bytes) else 0
        assert done + 1 in itertools.islice(writer.replies(), done + 1)


def test_wait_command_at_a_secondary_counts_all_replicas_that_have_the_write(trio: Cluster) -> None:
    with trio.resp(trio.secondaries()[0]) as client:
        client.ask("SET", "k", "v")
        assert client.ask("WAIT", "1", "0") == 1
        assert client.ask("WAIT", "2", "0") == 2
        assert client.ask("WAIT", "3", "10") == 2


def test_script_at_a_secondary_runs_once_and_its_client_gets_the_reply(trio: Cluster) -> None:
    code = "redis.call('INCR', KEYS[1]) return {ARGV[1], redis.call('GET', KEYS[1])}"
    for count, node_id in enumerate(trio.secondaries(), 1):
        with trio.resp(node_id) as client:
            assert client.ask("EVAL", code, "1", "scripted", "a") == [b"a", b"%d" % count]
            assert client.ask("GET", "scripted") == b"%d" % count
            sha = client.ask("SCRIPT", "LOAD", "return redis.call('GET', 'scripted')")
            assert isinstance(sha, bytes)
            assert client.ask("EVALSHA", sha, "0") == b"%d" % count
            assert isinstance(client.ask("EVAL", "return nothing.at_all", "0"), KVError)
            assert client.ask("MULTI") == "OK"
            client.ask("EVALSHA", sha, "0")
            client.ask("SET", "other", "x")
            assert client.ask("EXEC") == [b"%d" % count, "OK"]


def test_script_kill_at_one_secondary_stops_a_script_sent_to_another(trio: Cluster) -> None:
    one, other = trio.secondaries()
    with trio.resp(one) as client, trio.resp(other) as operator:
        assert "No scripts in execution" in str(operator.ask("SCRIPT", "KILL"))
        client.send("EVAL", "while true do end", "0")
        eventually(lambda: operator.ask("SCRIPT", "KILL") == "OK", "it takes long")
        assert "killed by user" in str(next(client.replies()))


def test_function_loaded_at_a_secondary_is_callable_at_every_node(trio: Cluster) -> None:
    code = (
        "#!lua name=counting\n"
        "redis.register_function('count', function(keys) return redis.call('INCR', keys[1]) end)"
    )
    first, second = trio.secondaries()
    with trio.resp(first) as client:
        assert client.ask("FUNCTION", "LOAD", code) == b"counting"
        assert isinstance(client.ask("FUNCTION", "LOAD", code), KVError)
    for count, node_id in enumerate((first, second, trio.primary()), 1):
        with trio.resp(node_id) as client:
            assert client.ask("FCALL", "count", "1", "called") == count
            assert client.ask("GET", "called") == b"%d" % count


def test_secondary_does_not_resend_a_script_that_returns_its_own_noscript_error(
    trio: Cluster,
) -> None:
    code = "redis.call('INCR', KEYS[1]) return redis.error_reply('NOSCRIPT of mine')"
    with trio.resp(trio.secondaries()[0]) as client:
        sha = client.ask("SCRIPT", "LOAD", code)
        assert isinstance(sha, bytes)
        for count in (1, 2):
            assert "of mine" in str(client.ask("EVALSHA", sha, "1", "sent"))
            assert client.ask("GET", "sent") == b"%d" % count


def test_secondary_refuses_reads_and_writes_in_the_text_protocol(trio: Cluster) -> None:
    for node_id in trio.secondaries():
        for line in ("SET k v", "GET k"):
            assert trio.ask(node_id, line)["code"] == "NOT_PRIMARY"


def test_write_waiting_for_a_hung_primary_is_dropped_if_the_client_disconnects(
    trio: Cluster,
) -> None:
    """The client may retry elsewhere, so running the abandoned write could apply it twice."""
    primary = trio.primary()
    there = trio.others(primary)[0]
    trio.suspend(primary)
    with trio.resp(there) as impatient:
        impatient.send("INCR", "given up")
    trio.primary(among=trio.others(primary))

    with trio.resp(there) as client:
        assert client.ask("INCR", "given up") == 1


def test_secondary_configured_to_refuse_clients_redirects_them_to_the_primary(
    refusing_trio: Cluster,
) -> None:
    primary = refusing_trio.primary()
    for node_id in refusing_trio.others(primary):
        with refusing_trio.resp(node_id) as connection:
            for request in (("SET", "k", "v"), ("GET", "k")):
                reply = connection.ask(*request)
                assert isinstance(reply, NotPrimaryError)
                assert (reply.host, reply.port) == refusing_trio.address(primary)
