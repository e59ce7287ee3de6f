"""Reads at a secondary on READONLY connections: linearizable by default, or stale if configured."""

import pytest

from kvstore.errors import NoPrimaryError, NotPrimaryError
from tests.simulated.whole_system.cluster import Cluster, Node
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS, RespConnection, ask, eventually

pytestmark = pytest.mark.proof


def reader(node: Node) -> RespConnection:
    connection = RespConnection(node.address)
    assert connection.ask("READONLY") == "OK"
    return connection


@simulated
def test_readonly_lets_one_connection_read_at_a_secondary_until_readwrite() -> None:
    trio = Cluster.found(*SHORT_TIMERS, "--secondaries=refuse")
    primary = trio.primary()
    ask(primary.address, "SET k ok")
    secondary = trio.others(primary)[0]

    with reader(secondary) as connection, RespConnection(secondary.address) as other:
        assert connection.ask("GET", "k") == b"ok"
        assert isinstance(connection.ask("SET", "k", "no"), NotPrimaryError)
        assert isinstance(other.ask("GET", "k"), NotPrimaryError)
        assert connection.ask("READWRITE") == "OK"
        assert isinstance(connection.ask("GET", "k"), NotPrimaryError)


@simulated
def test_blocked_xread_on_a_readonly_connection_gets_a_new_entry() -> None:
    trio = Cluster.found(*SHORT_TIMERS, "--secondaries=refuse")
    primary = trio.primary()
    secondary = trio.others(primary)[0]
    with reader(secondary) as connection, RespConnection(primary.address) as writer:
        writer.ask("XADD", "awaited", "1-1", "f", "v")

        connection.send("XREAD", "BLOCK", "0", "STREAMS", "awaited", "1-1")
        writer.ask("XADD", "awaited", "2-1", "f", "v")

        assert next(connection.replies()) == [[b"awaited", [[b"2-1", [b"f", b"v"]]]]]


@simulated
def test_secondary_shows_a_write_as_soon_as_it_is_acknowledged() -> None:
    trio = Cluster.found(*SHORT_TIMERS)
    for _ in range(2):
        primary = trio.primary()
        first, second = trio.others(primary)
        with (
            RespConnection(primary.address) as writer,
            reader(first) as one,
            reader(second) as other,
        ):
            for _ in range(300):
                count = writer.ask("INCR", "n")
                assert int(str(count)) == int(one.ask("GET", "n")) == int(other.ask("GET", "n"))  # type: ignore[arg-type]
        ask(primary.address, "FAILOVER")


@simulated
def test_key_seen_as_expired_at_a_secondary_is_expired_at_every_node() -> None:
    """A secondary may report a key as expired only when no later primary can return it again."""
    trio = Cluster.found(*SHORT_TIMERS)
    primary = trio.primary()
    first, second = trio.others(primary)
    with RespConnection(primary.address) as writer, reader(first) as one, reader(second) as other:
        for _ in range(20):
            writer.ask("SET", "short", "1", "PX", "50")
            eventually(lambda: one.ask("GET", "short") is None, "it expires")
            assert other.ask("GET", "short") is None
            assert writer.ask("GET", "short") is None


@simulated
def test_secondary_without_a_majority_refuses_linearizable_reads() -> None:
    trio = Cluster.found(*SHORT_TIMERS)
    alone = trio.secondaries()[0]
    trio.leave_alone(alone)

    with reader(alone) as connection:
        eventually(
            lambda: isinstance(connection.ask("GET", "k"), NoPrimaryError), "it has seen the deaths"
        )


@simulated
def test_isolated_secondary_does_not_return_expired_keys_in_stale_reads() -> None:
    """Without a majority the node can't delete expired keys, so it must hide them."""
    trio = Cluster.found(*SHORT_TIMERS, "--replica-reads=stale")
    with RespConnection(trio.primary().address) as writer:
        assert writer.ask("SET", "keep", "1") == "OK"
        assert writer.ask("SET", "short", "1", "PX", "200") == "OK"
    alone = trio.secondaries()[0]
    trio.await_in_sync()
    trio.leave_alone(alone)

    with reader(alone) as connection:
        eventually(lambda: connection.ask("GET", "short") is None, "it is due")
        assert connection.ask("MGET", "keep", "short") == [b"1", None]
        assert connection.ask("EXISTS", "keep", "short") == 1
        assert connection.ask("TTL", "short") == -2
        keys = connection.ask("KEYS", "*")
        assert isinstance(keys, list) and b"keep" in keys and b"short" not in keys
