"""The client against a real server, behind a proxy that loses replies or hangs on demand."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import KVStoreClient
from kvstore.client.cluster_connection import ClusterConnection
from kvstore.errors import (
    AnswerForgottenError,
    ChangesGoneError,
    ForbiddenError,
    KVError,
    NoPrimaryError,
    OutcomeUnknownError,
    WrongPasswordError,
)
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import OK
from kvstore.version import LOGGED_MESSAGES_LEVEL
from tests.kvstore.redis_client.proxy import Proxy
from tests.support.in_process.prompt_node import PromptNode, serving

pytestmark = pytest.mark.usefixtures("real_time")


@pytest.fixture
def proxy(server: TCPServer) -> Iterator[Proxy]:
    with closing(Proxy(server.socket.getsockname()[1])) as opened:
        yield opened


@pytest.fixture
def kv(proxy: Proxy) -> Iterator[KVStoreClient]:
    with KVStoreClient(proxy.address, timeout_s=30) as client:
        yield client


def test_script_whose_reply_is_lost_takes_effect_once(kv: KVStoreClient, proxy: Proxy) -> None:
    proxy.lose_reply(b"EVAL")

    assert kv.execute("EVAL", "return redis.call('INCR', 'n')", 0) == 1
    assert kv.get("n") == 1
    assert not proxy.faults


def test_message_whose_reply_is_lost_is_published_once(kv: KVStoreClient, proxy: Proxy) -> None:
    with closing(kv.open_connection()) as subscriber:
        subscriber.ask([b"SUBSCRIBE", b"news"], time.monotonic() + 30)
        proxy.lose_reply(b"first")

        kv.execute_many([["PUBLISH", "news", "first"], ["PUBLISH", "news", "second"]])

        messages = subscriber.replies(2, 30, time.monotonic() + 30)
        assert [*messages] == [[b"message", b"news", text] for text in (b"first", b"second")]


@pytest.mark.parametrize("level", [LOGGED_MESSAGES_LEVEL - 1])
def test_message_is_not_sent_again_if_the_cluster_would_publish_it_twice(
    kv: KVStoreClient, proxy: Proxy
) -> None:
    proxy.lose_reply(b"PUBLISH")

    with pytest.raises(OutcomeUnknownError):
        kv.execute("PUBLISH", "news", "first")


def test_subscriber_continues_after_a_lost_connection_without_a_gap(
    kv: KVStoreClient, server: TCPServer
) -> None:
    with (
        closing(Proxy(server.socket.getsockname()[1])) as first,
        KVStoreClient([first.address, *kv.nodes], timeout_s=30) as subscriber,
        closing(subscriber.open_subscription("SUBSCRIBE", "news")) as pushes,
    ):
        assert next(pushes) == [b"subscribe", b"news", 1]
        kv.execute("PUBLISH", "news", "a")
        assert next(pushes) == [b"message", b"news", b"a"]
        first.close()
        kv.execute("PUBLISH", "news", "b")

        assert next(pushes) == [b"message", b"news", b"b"]


@pytest.mark.parametrize("level", [LOGGED_MESSAGES_LEVEL - 1])
def test_subscriber_is_told_if_it_may_have_missed_messages(kv: KVStoreClient, proxy: Proxy) -> None:
    with closing(kv.open_subscription("SUBSCRIBE", "news")) as pushes:
        next(pushes)
        proxy.close()

        with pytest.raises(ChangesGoneError, match="may have been missed"):
            next(pushes)


def test_write_outcome_is_unknown_if_the_session_expires_before_the_retry(
    kv: KVStoreClient, proxy: Proxy
) -> None:
    """The kept reply expires with the session, so a retry might run the write twice."""
    proxy.lose_reply(b"INCRBY")
    proxy.hold_request(b"RESUME", reply=b"-EXPIRED the batch is older than a session\r\n")

    with pytest.raises(OutcomeUnknownError, match="session"):
        kv.incr("n")

    assert kv.incr("n") == 2


def test_cas_with_an_expiry_returns_the_version_of_the_key(kv: KVStoreClient) -> None:
    version = kv.cas("k", "a", 0, ttl_s=100)

    assert kv.gets("k") == ("a", version)


def test_pipeline_whose_replies_are_lost_takes_effect_once_and_in_order(
    kv: KVStoreClient, proxy: Proxy
) -> None:
    """The first GET must not see the writes that follow it."""
    kv.set("log", "a")
    proxy.lose_reply(b"APPEND")

    replies = kv.execute_many(
        [["GET", "log"], ["APPEND", "log", "b"], ["APPEND", "log", "c"], ["GET", "log"]]
    )

    assert replies == [b"a", 2, 3, b"abc"]
    assert not proxy.faults


@pytest.mark.parametrize("marker", [b"MULTI", b"EXEC"])
def test_transaction_whose_reply_is_lost_takes_effect_once(
    kv: KVStoreClient, proxy: Proxy, marker: bytes
) -> None:
    proxy.lose_reply(marker)

    assert [kv.incr("n", ttl_s=100), kv.incr("n", ttl_s=100)] == [1, 2]
    assert not proxy.faults


@pytest.mark.parametrize("marker", [b"BLPOP", b"\nACK\r"])
def test_blocking_pop_whose_reply_is_lost_takes_one_element(
    kv: KVStoreClient, proxy: Proxy, marker: bytes
) -> None:
    kv.execute("RPUSH", "jobs", "a", "b")
    proxy.lose_reply(marker)

    assert kv.execute("BLPOP", "jobs", 0) == [b"jobs", b"a"]
    assert kv.execute("LRANGE", "jobs", 0, -1) == [b"b"]
    assert not proxy.faults


def test_element_of_a_pop_that_ctrl_c_interrupts_is_put_back(
    kv: KVStoreClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interrupt comes after the acknowledgment, so the cluster would not put it back."""
    kv.execute("RPUSH", "jobs", "a", "b")
    translate = ClusterConnection._translate

    def interrupt(connection: ClusterConnection, reply: Any) -> Any:
        if connection._session.is_acknowledging:
            raise KeyboardInterrupt
        return translate(connection, reply)

    monkeypatch.setattr(ClusterConnection, "_translate", interrupt)
    with pytest.raises(KeyboardInterrupt):
        kv.execute("BLPOP", "jobs", 0)

    assert kv.execute("LRANGE", "jobs", 0, -1) == [b"a", b"b"]


def test_write_that_was_given_up_cannot_take_effect_after_a_later_one(proxy: Proxy) -> None:
    with KVStoreClient(proxy.address, timeout_s=1) as kv:
        proxy.hold_request(b"early", lambda: setattr(proxy, "is_silent", True))
        with pytest.raises(OutcomeUnknownError):
            kv.set("k", "early")
        proxy.is_silent = False
        kv.set("k", "late")

        proxy.deliver_late()

        assert kv.get("k") == "late"


def test_client_leaves_a_hung_node_long_before_its_timeout(server: TCPServer, proxy: Proxy) -> None:
    addresses = [proxy.address, "{}:{}".format(*server.socket.getsockname())]
    with KVStoreClient(addresses, timeout_s=300) as kv:
        assert kv.incr("n") == 1
        proxy.is_silent, began_s = True, time.monotonic()

        assert kv.incr("n") == 2
        assert time.monotonic() - began_s < 30
        assert kv.last_node == addresses[1]


def test_write_after_all_nodes_have_gone_is_certainly_not_done(proxy: Proxy) -> None:
    with KVStoreClient(proxy.address, timeout_s=1) as kv:
        kv.incr("n")
        proxy.close()
        (connection,) = kv._pool._idle
        with pytest.raises(ConnectionError):
            connection._open_stream.connection.receive(30)  # wait until the EOF has arrived

        with pytest.raises(NoPrimaryError):
            kv.incr("n")


def test_reply_that_was_too_large_to_keep_is_reported_as_forgotten(
    kv: KVStoreClient, proxy: Proxy
) -> None:
    kv.set("k", "x" * 3_000_000)
    proxy.lose_reply(b"GETDEL")

    with pytest.raises(AnswerForgottenError):
        kv.execute("GETDEL", "k")
    assert not kv.exists("k")


def test_user_whose_acl_names_only_session_keeps_exactly_once_writes(
    kv: KVStoreClient, proxy: Proxy
) -> None:
    """Every user may send ONCE. Without +multi, no command of a transaction may run."""
    rules = "on >pw ~* +cluster +session +incrby +set +get"
    kv.execute("ACL", "SETUSER", "ann", *rules.split())
    with kv.as_user("pw", "ann") as ann:
        proxy.lose_reply(b"INCRBY")
        assert [ann.incr("n"), ann.incr("n")] == [1, 2]
        assert not proxy.faults

        with pytest.raises(ForbiddenError, match="multi"):
            ann.incr("other", ttl_s=5)
        assert ann.get("other") is None
    with kv.as_user("wrong", "ann") as ann, pytest.raises(WrongPasswordError):
        ann.get("n")


@pytest.mark.slow
def test_large_pipeline_does_not_deadlock_on_full_socket_buffers(server: TCPServer) -> None:
    """Socket buffers can't hold 16 MiB each way."""
    with KVStoreClient("{}:{}".format(*server.socket.getsockname()), timeout_s=60) as kv:
        for size, count in ((32 * 1024, 512), (16 * 1024 * 1024, 1)):
            value = "x" * size

            replies = kv.execute_many([["SET", "k", value], ["GET", "k"]] * count)

            assert replies == [OK, value.encode()] * count


def test_client_raises_the_error_that_a_node_sent_before_hanging_up(tmp_path: Path) -> None:
    """The node hangs up while the client is still sending, but its error can still be read."""
    with (
        serving(PromptNode(), tmp_path, "--max-request-bytes=2048") as server,
        KVStoreClient("{}:{}".format(*server.socket.getsockname()), timeout_s=30) as kv,
    ):
        with pytest.raises(KVError, match="larger than 2048 bytes") as raised:
            kv.set("k", "x" * 20_000_000)

        assert raised.value.definite
        assert kv.incr("n") == 1
