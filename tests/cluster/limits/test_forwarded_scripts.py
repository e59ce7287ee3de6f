"""Scripts that a secondary forwards to the primary: message order, and reads on a full disk."""

import threading
from unittest.mock import patch

import pytest

from kvstore.errors import KVError
from kvstore.node.scripts.forward_encoding import MESSAGE_BYTES_MAX
from kvstore.node.scripts.speculative_reads import SpeculativeRunner
from tests.cluster.limits.servers import running_store
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Yield three nodes whose secondaries forward every script to the primary."""
    with (
        patch.object(SpeculativeRunner, "_should_speculate", lambda *_: False),
        running_store(tmp_path_factory.mktemp("store"), nodes=3) as store,
    ):
        yield store


@pytest.mark.parametrize("padding", [0, MESSAGE_BYTES_MAX], ids=["by message", "by the log"])
def test_message_published_by_a_script_is_not_overtaken_by_a_later_message(store, padding):
    """The test delays the primary's scheduler until the secondary has applied the script's entry."""
    primary, secondary, _ = store.nodes
    store.reset()
    scheduler, late = primary.server._service.scripts, []
    subscriber, client = secondary.connect(), secondary.connect()
    subscriber.call("SUBSCRIBE", "news")
    script = "redis.call('INCR', 'n') redis.call('PUBLISH', 'news', 'first')"

    def send():
        client.call("EVAL", script, "0", "x" * padding)
        client.call("PUBLISH", "news", "second")

    with patch.object(scheduler, "_notify_clients", lambda *args: late.append(args)):
        sender = threading.Thread(target=send)
        sender.start()
        eventually(lambda: late, "the script's entry is applied at the primary")
        assert secondary.ask("GET", "n") == b"1"
    primary.raft.call_soon(lambda: scheduler._notify_clients(*late[0]))
    sender.join()

    assert [subscriber.read()[2] for _ in range(2)] == [b"first", b"second"]


@pytest.mark.parametrize("size_bytes", [100_000, 2 * MESSAGE_BYTES_MAX])
def test_full_disk_does_not_stop_a_script_from_reading_a_large_value_at_a_secondary(
    store, size_bytes
):
    store.reset(["SET", "long", "x" * size_bytes])
    client = store.nodes[1].connect()
    store.set_free_disk_bytes(0)
    try:
        with pytest.raises(KVError, match="almost full"):
            client.call("SET", "k", "v")

        assert client.call("EVAL", "return redis.call('GET', 'long')", "0") == b"x" * size_bytes
    finally:
        store.set_free_disk_bytes()
