"""What the clients of a three-node cluster see of redirects, elections and expiry."""

import itertools
import socket
import time

import pytest

from kvstore.errors import NoPrimaryError, OutcomeUnknownError
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.resp import encode_request
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


# ---- Replies that carry clients across a failover ----------------------------------------------


def test_moved_error_from_a_secondary_names_the_slot_and_the_primary(
    refusing_trio: Cluster,
) -> None:
    """The Redis documentation gives 12182 as the slot of ``foo``."""
    primary = refusing_trio.primary()
    host, port = refusing_trio.address(primary)
    secondary = refusing_trio.address(refusing_trio.others(primary)[0])

    with socket.create_connection(secondary) as sock:
        sock.sendall(encode_request([b"GET", b"foo"]) + encode_request([b"SET", b"{tag}x", b"1"]))
        sock.shutdown(socket.SHUT_WR)
        with sock.makefile("rb") as file:
            moved = file.read()

    slot = crc16_slot(b"tag")
    assert moved == f"-MOVED 12182 {host}:{port}\r\n-MOVED {slot} {host}:{port}\r\n".encode()


def test_primary_closes_its_client_connections_when_it_steps_down(
    refusing_trio: Cluster,
) -> None:
    """Closing makes clients look for the new primary. A pending write first gets UNKNOWN."""
    primary = refusing_trio.primary()
    with refusing_trio.resp(primary) as idle, refusing_trio.resp(primary) as writer:
        assert idle.ask("SET", "k", "before") == "OK"
        refusing_trio.suspend(*refusing_trio.others(primary))
        writer.send("SET", "k", "during")

        assert list(idle.replies()) == []
        (reply,) = writer.replies()

    assert isinstance(reply, OutcomeUnknownError)


def test_long_pipeline_fails_quickly_when_there_is_no_primary(
    refusing_trio: Cluster,
) -> None:
    """The pipeline waits 1 to 2 s for a primary in total, and not once for each command."""
    alone = refusing_trio.others(refusing_trio.primary())[0]
    refusing_trio.leave_alone(alone)
    refusing_trio.eventually(
        lambda: _has_no_primary(refusing_trio, alone), "it knows of no primary"
    )

    with refusing_trio.resp(alone) as connection:
        began_s = time.monotonic()
        for _ in range(int(WAIT_TIMEOUT_S)):
            connection.send("GET", "k")
            connection.send("SET", "k", "v")
        replies = list(itertools.islice(connection.replies(), 2 * int(WAIT_TIMEOUT_S)))

    assert all(isinstance(reply, NoPrimaryError) for reply in replies)
    # Waiting one second per command would take twice WAIT_TIMEOUT_S.
    assert 1.0 < time.monotonic() - began_s < WAIT_TIMEOUT_S


def _has_no_primary(cluster: Cluster, node_id: str) -> bool:
    status = cluster.status(node_id)
    return status is not None and status["primary"] is None


def test_command_sent_during_an_election_waits_for_the_new_primary(
    trio: Cluster,
) -> None:
    old = trio.primary()
    secondary = trio.others(old)[0]
    with trio.resp(secondary) as connection:
        connection.ask("PING")
        trio.kill(old)
        trio.eventually(lambda: not _follows(trio, secondary, old), "it has seen the death")

        reply = connection.ask("SET", "held", "1")

    assert reply == "OK"


def _follows(cluster: Cluster, node_id: str, primary: str) -> bool:
    status = cluster.status(node_id)
    return bool(status and status["primary"] and status["primary"]["node_id"] == primary)


# ---- Expiry ------------------------------------------------------------------------------------


def test_expired_key_stays_deleted_after_a_failover_and_a_restart(
    trio: Cluster,
) -> None:
    """The failover must not make the key expire early, either."""
    others = trio.await_in_sync()["keys"]
    with trio.client() as client:
        expires_s = time.monotonic() + 2.0
        client.set("short", "1", ttl_s=2.0)
        client.set("long", "1", ttl_s=3600.0)
        trio.kill(trio.primary())

        left_s = client.ttl("short")

        assert left_s is None or left_s <= 2.0
        if left_s is None:
            assert time.monotonic() >= expires_s, "expired before its time"
        trio.eventually(lambda: client.get("short") is None, "it expires")
        assert time.monotonic() >= expires_s - 0.1
        trio.heal()
        trio.eventually(lambda: _key_counts(trio) == {others + 1}, "it is gone everywhere")

        trio.kill(*trio.node_ids)
        trio.heal()

        assert client.get("short") is None
        assert _key_counts(trio) == {others + 1}
        assert 0 < (client.ttl("long") or 0) <= 3600.0
    trio.await_in_sync()


def _key_counts(cluster: Cluster) -> set[int]:
    """Return the nodes' key counts, which include expired keys that are not yet deleted."""
    return {cluster.ask(node_id, "STATUS")["keys"] for node_id in cluster.node_ids}
