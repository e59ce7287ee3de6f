"""``kvstore.redis`` on real nodes. A proxy loses a chosen reply, or delivers a request late."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from importlib.util import find_spec

import pytest
import redis

import kvstore.redis.asyncio
from kvstore.node.scripts.script_cache import sha_of
from kvstore.redis import (
    NoNodeError,
    OutcomeUnknownError,
    Redis,
    ReplyLostError,
    ReplyTimeoutError,
    UnreachableError,
)
from kvstore.testing import Cluster
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually
from tests.support.processes.cluster import STEADY_TIMERS
from tests.support.program import ROOT

pytestmark = pytest.mark.cluster

INCR = "return redis.call('INCR', 'n')"
EXPIRED_BATCH = b"-EXPIRED the batch is older than a session that has been dropped\r\n"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, args=STEADY_TIMERS) as running:
        yield running


@pytest.fixture
def direct(cluster):
    """Empty the store, and yield a client that bypasses the faulty proxy."""
    with Redis.from_url(cluster.url, protocol=2, silence_timeout=20) as client:
        client.flushall()
        yield client


@pytest.fixture
def proxy(cluster, direct, make_proxy):
    return make_proxy(cluster.nodes[0].port)


@pytest.fixture
def url(cluster, proxy):
    """Return a URL that lists the faulty proxy first, and then another node."""
    return f"redis://{proxy.address},127.0.0.1:{cluster.nodes[1].port}"


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def r(request, connect, url):
    return connect(url, protocol=request.param)


def next_message(pubsub):
    while (message := pubsub.get_message(timeout=0.05)) is None:
        pass
    return message["type"], message["data"]


# ---- What one Redis would promise ----


@pytest.mark.parametrize("has_same_url", [True, False])
def test_timed_out_write_never_lands_after_a_later_write(
    connect, cluster, url, proxy, direct, has_same_url
):
    impatient = connect(url, socket_timeout=0.3, retry=connect.retry(0))
    eventually(lambda: _succeeds(impatient.ping), "it is connected")
    has_left = threading.Event()
    proxy.hold_request(b"unpaid", meanwhile=lambda: has_left.wait(WAIT_TIMEOUT_S))
    with pytest.raises(ReplyTimeoutError):
        impatient.set("order", "unpaid")
    has_left.set()

    assert connect(url if has_same_url else cluster.url).set("order", "paid")

    proxy.deliver_late()
    assert direct.get("order") == b"paid"


def _succeeds(call):
    with suppress(redis.TimeoutError):
        return call()


def test_evalsha_of_a_script_sent_by_eval_works_after_a_failover(r, proxy, direct):
    r.eval(INCR, 0)
    proxy.hold_request(b"EVALSHA", meanwhile=direct.script_flush)

    assert r.evalsha(sha_of(INCR.encode()), 0) == 2


# ---- Writes ----

WRITES = {
    "write": (b"INCRBY", lambda r: r.incr("n"), 1),
    "script": (b"EVAL", lambda r: r.eval(INCR, 0), 1),
    "function": (b"FCALL", lambda r: r.fcall("add", 0), 1),
    "transaction": (
        b"EXEC",
        lambda r: r.pipeline().get("n").incr("n").ping().execute(),
        [None, 1, True],
    ),
    "read before write": (
        b"INCRBY",
        lambda r: r.pipeline(False).keys().get("n").incr("n").get("n").execute(),
        [[], None, 1, b"1"],
    ),
}


@pytest.mark.parametrize("fault", ["lose_reply", "hold_request"])
@pytest.mark.parametrize("case", WRITES)
def test_write_takes_effect_once_despite_a_lost_reply_or_delayed_request(
    r, proxy, direct, case, fault
):
    marker, write, reply = WRITES[case]
    library = f"#!lua name=lib\nredis.register_function('add', function() {INCR} end)"
    direct.function_load(library, replace=True)
    getattr(proxy, fault)(marker)

    assert write(r) == reply
    proxy.deliver_late()
    assert direct.get("n") == b"1"


def test_write_takes_effect_once_even_if_its_retries_also_fail(connect, proxy, direct):
    proxy.lose_reply(b"INCRBY")
    proxy.hold_request(b"RESUME")
    proxy.lose_reply(b"RESUME")

    assert connect(f"redis://{proxy.address}").incr("n") == 1
    proxy.deliver_late()
    assert direct.get("n") == b"1"


@pytest.mark.parametrize("is_transaction", [False, True])
def test_long_pipeline_takes_effect_once_despite_a_lost_reply(connect, url, proxy, is_transaction):
    pipeline = connect(url).pipeline(is_transaction)
    for _ in range(2100):
        pipeline.incr("n")
    proxy.lose_reply(b"last")

    assert pipeline.echo("last").execute() == [*range(1, 2101), b"last"]


def test_pipeline_of_large_requests_is_split_into_batches(connect, url, proxy):
    pipeline = connect(url).pipeline(False)
    for _ in range(8):
        pipeline.append("text", b"x" * 500_000)

    assert pipeline.execute()[-1] == 4_000_000
    assert b"".join(proxy.received).count(b"$5\r\nBATCH\r\n") > 1


def test_retried_write_returns_its_original_error_reply(r, proxy, direct):
    direct.set("n", "text")
    proxy.lose_reply(b"INCRBY", meanwhile=lambda: direct.delete("n"))

    with pytest.raises(redis.ResponseError, match="not an integer"):
        r.incr("n")


@pytest.mark.parametrize("code", ["EXPIRED", "RESUME", "BUSY", "UNKNOWN"])
def test_script_error_that_looks_like_a_failover_error_causes_no_retry(connect, url, direct, code):
    with pytest.raises(redis.ResponseError, match=f"^{code} token"):
        connect(url).eval(f"redis.call('INCR', 'n') return redis.error_reply('{code} token')", 0)

    assert direct.get("n") == b"1"


def test_client_does_not_retry_a_script_that_returns_a_loading_error(connect, url, direct):
    with pytest.raises(redis.BusyLoadingError):
        connect(url).eval("redis.call('INCR', 'n') return redis.error_reply('LOADING x')", 0)

    assert direct.get("n") == b"1"


def test_loading_a_library_has_an_unknown_outcome_if_the_reply_is_lost(connect, url, proxy, direct):
    direct.function_flush()
    proxy.lose_reply(b"FUNCTION")

    with pytest.raises(OutcomeUnknownError, match="FUNCTION LIST"):
        connect(url).function_load("#!lua name=l\nredis.register_function('f', function() end)")


def test_retried_pipeline_still_returns_the_entries_of_its_blocking_xread(r, proxy, direct):
    direct.xadd("s", {"f": "v"}, id="1-1")
    proxy.lose_reply(b"INCRBY")

    entries, count = r.pipeline(False).xread({"s": 0}, block=1000).incr("n").execute()
    assert entries and count == 1


def test_blocked_xread_at_the_end_of_a_stream_misses_no_entry_in_a_failover(
    connect, url, proxy, direct
):
    direct.xadd("s", {"f": b"\xff"}, id="1-1")
    proxy.hold_request(b"XREAD", meanwhile=lambda: direct.xadd("s", {"f": "v"}, id="2-1"))

    client = connect(url, protocol=2, decode_responses=True)

    assert client.xread({"s": "$", "new": "$"}, block=5000) == [["s", [("2-1", {"f": "v"})]]]


def test_pipelined_xread_at_the_end_of_a_stream_misses_no_entry_either(connect, url, proxy, direct):
    proxy.hold_request(b"XREAD", meanwhile=lambda: direct.xadd("s", {"f": "v"}, id="2-1"))
    pipeline = connect(url, protocol=2, decode_responses=True).pipeline(False)

    replies = pipeline.xadd("s", {"f": b"\xff"}, id="1-1").xread({"s": "$"}, block=5000).execute()

    assert replies == ["1-1", [["s", [("2-1", {"f": "v"})]]]]


def test_write_raises_an_error_if_its_large_reply_is_lost(connect, url, proxy, direct):
    direct.set("large", b"x" * 2**21)
    proxy.lose_reply(b"GETDEL")

    with pytest.raises(ReplyLostError):
        connect(url).getdel("large")
    assert not direct.exists("large")


def test_client_resends_a_write_that_was_refused_because_its_session_expired(connect, url, proxy):
    proxy.hold_request(b"INCRBY", reply=EXPIRED_BATCH)

    assert connect(url).incr("n") == 1


def test_retry_after_session_expiry_reports_that_the_outcome_is_unknown(connect, proxy):
    r = connect(f"redis://{proxy.address}", retry=connect.retry(3))
    proxy.lose_reply(b"INCRBY")
    proxy.hold_request(b"RESUME", reply=EXPIRED_BATCH)

    with pytest.raises(OutcomeUnknownError, match="once or not at all"):
        r.incr("n")
    assert r.incr("n") == 2


def test_client_tags_writes_for_deduplication_but_sends_reads_unchanged(connect, url, proxy):
    r = connect(url)

    r.get("n")
    assert proxy.received[-1] == b"*2\r\n$3\r\nGET\r\n$1\r\nn\r\n"
    r.pipeline(False).set("a", 1).set("b", 2).execute()
    assert proxy.received[-1].startswith(b"*5\r\n$4\r\nONCE\r\n$5\r\nBATCH\r\n")
    assert proxy.received[-1].count(b"SET") == 2


# ---- The connection's state ----


def increment_if_unchanged(r):
    pipeline = r.pipeline()
    pipeline.watch("n")
    pipeline.multi()
    return pipeline.incr("n").execute()


def test_exec_with_a_lost_reply_returns_its_result_instead_of_a_watch_error(r, proxy):
    proxy.lose_reply(b"EXEC")

    assert increment_if_unchanged(r) == [1]


@pytest.mark.parametrize("is_changed", [False, True])
def test_keys_stay_watched_across_a_failover(r, proxy, direct, is_changed):
    direct.set("n", 5)
    proxy.hold_request(b"EXEC", meanwhile=lambda: is_changed and direct.set("n", 5))

    with pytest.raises(redis.WatchError) if is_changed else nullcontext():
        assert increment_if_unchanged(r) == [6]
    proxy.deliver_late()
    assert direct.get("n") == (b"5" if is_changed else b"6")


@pytest.mark.parametrize("key", ["n", "other"])
def test_failover_does_not_hide_a_watched_key_that_came_and_went(r, proxy, direct, key):
    direct.pipeline(False).set("n", 1).delete("n").execute()  # before WATCH, so it does not count
    proxy.hold_request(b"EXEC", meanwhile=direct.pipeline(False).set(key, 1).delete(key).execute)

    with pytest.raises(redis.WatchError) if key == "n" else nullcontext():
        assert increment_if_unchanged(r) == [1]
    proxy.deliver_late()
    assert direct.get("n") == (None if key == "n" else b"1")


def test_failover_does_not_hide_a_watched_key_that_was_swapped_out_and_in(r, proxy, direct):
    direct.set("n", 5)
    proxy.hold_request(b"EXEC", meanwhile=direct.pipeline(False).swapdb(0, 1).swapdb(0, 1).execute)

    with pytest.raises(redis.WatchError):
        increment_if_unchanged(r)


def test_client_can_be_configured_to_abort_watched_transactions_on_failover(
    connect, url, proxy, direct
):
    proxy.hold_request(b"EXEC")

    with pytest.raises(redis.WatchError):
        increment_if_unchanged(connect(url + "?keep_watches=no"))
    proxy.deliver_late()
    assert direct.get("n") is None


def test_transaction_still_watches_a_key_of_another_database_after_a_failover(
    connect, url, proxy, direct
):
    r = connect(url, single_connection_client=True)
    assert r.execute_command("WATCH", "n") is True
    r.select(2)
    r.execute_command("MULTI")
    r.execute_command("INCR", "n")
    proxy.hold_request(b"EXEC", meanwhile=lambda: direct.set("n", 1))

    assert r.execute_command("EXEC") is None


def test_client_keeps_its_login_and_selected_database_after_a_failover(connect, url, proxy, direct):
    direct.execute_command("ACL", "SETUSER", "other", "on", ">secret", "~*", "+@all")
    r = connect(url, decode_responses=True)
    r.auth("secret", "other")
    r.client_setname("worker")
    r.pipeline().select(5).execute()
    proxy.lose_reply(b"INCRBY")

    assert r.incr("n") == 1
    info = r.client_info()
    assert (info["user"], info["db"], info["name"], r.get("n")) == ("other", 5, "worker", "1")


def test_connection_with_client_tracking_invalidates_its_cache_in_a_failover(connect, url, proxy):
    r, pushes = connect(url, protocol=3, single_connection_client=True), []
    r.client_tracking_on(bcast=True, prefix=["n"])
    r.connection._parser.set_invalidation_push_handler(pushes.append)
    proxy.lose_reply(b"GET")

    assert (r.get("n"), [keys for _, keys in pushes]) == (None, [None])
    r.incr("n")
    r.ping()
    assert len(pushes) == 2


def test_connection_with_redirected_tracking_raises_instead_of_failing_over(connect, url, proxy):
    r, target = connect(url, protocol=3), connect(url, protocol=3)
    r.client_tracking_on(clientid=target.client_id())
    proxy.lose_reply(b"GET")

    with pytest.raises(NoNodeError):
        r.get("n")


# ---- Blocking pops ----


@pytest.mark.parametrize("fault", ["lose_reply", "hold_request"])
@pytest.mark.parametrize("marker", [b"BLPOP", b"ACK"])
def test_blpop_consumes_exactly_one_element_across_a_failover(r, proxy, direct, marker, fault):
    direct.rpush("queue", "a", "b", "c")
    getattr(proxy, fault)(marker)

    assert list(r.blpop("queue", 0)) == [b"queue", b"a"]
    proxy.deliver_late()
    assert direct.lrange("queue", 0, -1) == [b"b", b"c"]


def test_blpop_works_in_a_pipeline_and_in_a_transaction(r, direct):
    direct.rpush("queue", "a", "b", "c", "d")

    for is_transaction, elements in ((False, [b"a", b"b"]), (True, [b"c", b"d"])):
        pipeline = r.pipeline(is_transaction).blpop("queue").incr("n").blpop("queue")
        assert [reply[1] for reply in pipeline.execute()[::2]] == elements


def test_blpop_puts_its_element_back_if_the_application_never_reads_the_reply(connect, url, direct):
    direct.rpush("queue", "a")
    r = connect(url, single_connection_client=True)
    r.ping()
    r.connection.send_command("BLPOP", "queue", 0)
    eventually(lambda: not direct.exists("queue"), "the element is popped")

    assert r.connection.awaits_reply
    r.connection.disconnect()
    assert direct.blpop("queue", WAIT_TIMEOUT_S) == (b"queue", b"a")


def test_client_does_not_mistake_a_waiting_blpop_for_a_dead_node(connect, url, proxy):
    r = connect(url, silence_timeout=0.3)

    assert r.blpop("queue", 0.5) is None
    assert proxy.connection_count >= 2


# ---- Silence and timeouts ----


def test_unresponsive_node_found_by_one_client_is_avoided_by_the_others(connect, url, proxy):
    first, second = connect(url, silence_timeout=0.3), connect(url)
    assert (first.incr("n"), second.incr("n")) == (1, 2)
    proxy.is_silent = True

    assert first.incr("n") == 3
    proxy.received.clear()
    assert second.incr("n") == 4
    assert not proxy.received


def test_write_that_hits_socket_timeout_is_not_retried(connect, url, proxy):
    """The timeout must not become a WatchError, which would claim that nothing was written."""
    r = connect(
        url, socket_timeout=0.5, retry=connect.retry(3), retry_on_error=[redis.TimeoutError]
    )
    pipeline = r.pipeline()
    pipeline.watch("n")
    pipeline.multi()
    proxy.is_silent = True

    with pytest.raises(ReplyTimeoutError, match="once or not at all"):
        pipeline.incr("n").execute()
    assert r.get("n") is None


def test_client_with_a_retry_policy_repeats_a_read_that_timed_out(connect, url, proxy):
    r = connect(
        url, socket_timeout=0.5, retry=connect.retry(9), retry_on_error=[redis.TimeoutError]
    )
    r.set("n", 1)
    proxy.is_silent = True

    assert r.get("n") == b"1"


def test_pipeline_is_not_retried_after_an_error_reply(connect, url, direct):
    r = connect(url, retry=connect.retry(3), retry_on_error=[redis.ConnectionError])

    with pytest.raises(redis.AuthenticationError):
        r.pipeline(False).incr("n").auth("wrong", "nobody").execute()
    assert direct.get("n") == b"1"


def test_connection_errors_say_whether_a_write_was_in_flight(connect, proxy):
    r = connect(f"redis://{proxy.address}", failover_timeout=0.1)
    proxy.lose_reply(b"INCRBY", meanwhile=proxy.close)

    with pytest.raises(UnreachableError, match="once or not at all"):
        r.incr("n")
    with pytest.raises(NoNodeError, match="nothing was written"):
        r.incr("n")


def test_default_timeouts_of_redis_py_do_not_limit_a_failover(connect, proxy, monkeypatch):
    """The test shrinks redis-py's defaults (5 s in version 8), so that any retry exceeds them."""
    impatient = partial(connect.library.Redis, socket_timeout=1e-6, socket_connect_timeout=1e-6)
    with monkeypatch.context() as patch:
        patch.setattr(connect.library, "Redis", impatient)
        r = connect.module.Redis(host=proxy.host, port=proxy.port, silence_timeout=20)
    proxy.hold_request(b"HELLO")  # the first connection attempt fails
    proxy.lose_reply(b"INCRBY")

    assert connect.adopt(r).incr("n") == 1


def test_client_stops_trying_nodes_after_its_connect_timeout(connect, proxy):
    proxy.close()
    r = connect(f"redis://{proxy.address}", socket_connect_timeout=0.1, failover_timeout=1e6)

    with pytest.raises(redis.TimeoutError, match="nothing was written"):
        r.incr("n")


def test_application_can_still_fetch_a_late_reply_after_a_timeout(connect, url, direct):
    r = connect(url, single_connection_client=True)
    r.ping()
    r.connection.send_command("BLPOP", "queue", 0)

    with nullcontext() if connect.is_asyncio else pytest.raises(redis.TimeoutError):
        assert r.connection.read_response(timeout=0.01, disconnect_on_error=False) is None
    direct.rpush("queue", "a")
    assert r.connection.read_response() == [b"queue", b"a"]


def test_health_check_sends_ping_before_a_request(connect, url, proxy):
    r = connect(url, health_check_interval=1e-9)
    r.incr("n")

    assert r.incr("n") == 2
    assert b"PING" in proxy.received[-2]


# ---- Subscribers ----


@pytest.mark.parametrize("fault", ["closed", "silent", "closed, then silent"])
def test_subscriber_continues_after_its_connection_fails(connect, url, proxy, direct, fault):
    pubsub = connect(url, silence_timeout=0.3 if "silent" in fault else 20).pubsub()
    pubsub.subscribe("news")
    assert next_message(pubsub) == ("subscribe", 1)

    proxy.is_silent = "silent" in fault
    if "closed" in fault:
        proxy.break_connections()
    direct.publish("news", "hello")

    assert next_message(pubsub) == ("message", b"hello")


def test_subscriber_gets_the_confirmation_that_a_failure_has_lost(r, proxy, direct):
    pubsub = r.pubsub()
    pubsub.subscribe("news")
    assert next_message(pubsub) == ("subscribe", 1)
    proxy.lose_reply(b"PSUBSCRIBE", meanwhile=lambda: direct.publish("news", "hello"))

    pubsub.psubscribe("more*")

    assert [next_message(pubsub) for _ in range(2)] == [("message", b"hello"), ("psubscribe", 2)]


def test_push_handler_gets_each_message_once_in_a_failover(connect, url, proxy, direct):
    pushes = []

    async def append(push):
        pushes.append(push)

    handler = append if connect.is_asyncio else pushes.append
    pubsub = connect(url, protocol=3).pubsub(push_handler_func=handler)
    pubsub.subscribe("news")

    for count in range(1, 4):
        while len(pushes) < count:
            pubsub.get_message(timeout=0.05)
        proxy.break_connections()
        direct.publish("news", count)

    assert [push[2] for push in pushes] == [1, b"1", b"2"]


def test_subscriber_that_has_missed_messages_gets_an_error_despite_retries(connect, proxy):
    pubsub = connect(f"redis://{proxy.address}", retry=connect.retry(3)).pubsub()
    pubsub.subscribe("news")
    assert next_message(pubsub) == ("subscribe", 1)
    proxy.hold_request(b"RESUBSCRIBE", reply=b"-GONE no\r\n")

    proxy.break_connections()

    with pytest.raises(kvstore.redis.MessagesMissedError):
        next_message(pubsub)
    assert next_message(pubsub) == ("subscribe", 1)


def test_unsubscribing_during_a_reconnect_does_not_lose_the_other_subscriptions(
    url, proxy, direct, monkeypatch
):
    """Celery unsubscribes in a finalizer, which the garbage collector may run at any line."""
    say_hello = kvstore.redis.Connection._say_hello

    def interrupted(connection, *args):
        pubsub.unsubscribe("old")
        return say_hello(connection, *args)

    with Redis.from_url(url, protocol=2, silence_timeout=20) as r, r.pubsub() as pubsub:
        pubsub.subscribe("news")
        assert next_message(pubsub) == ("subscribe", 1)
        monkeypatch.setattr(kvstore.redis.Connection, "_say_hello", interrupted)

        proxy.break_connections()

        assert next_message(pubsub) == ("unsubscribe", 1)
        direct.publish("news", "hello")
        assert next_message(pubsub) == ("message", b"hello")


# ---- What the client refuses, or can't decode ----


@pytest.mark.parametrize("lines", [["client reply off"], ["INCR n", "SUBSCRIBE news"]])
def test_pipeline_refuses_commands_that_subscribe_or_turn_replies_off(url, lines):
    with Redis.from_url(url, silence_timeout=20) as r, r.pipeline(transaction=False) as pipeline:
        for line in lines:
            pipeline.execute_command(*line.split())

        with pytest.raises(redis.DataError):
            pipeline.execute()


@pytest.mark.parametrize("protocol", [2, 3])
def test_element_that_is_not_valid_utf8_does_not_block_the_queue(connect, url, direct, protocol):
    r = connect(url, protocol=protocol, decode_responses=True)
    direct.rpush("queue", b"caf\xe9", "next", "last")
    direct.zadd("scores", {"a": 1.5})

    with pytest.raises(UnicodeDecodeError):
        r.blpop("queue", 0)

    assert [*r.blpop("queue", 0)] == ["queue", "next"]
    assert r.blmpop(0, 1, "queue", direction="LEFT") == ["queue", ["last"]]
    assert [*r.bzpopmin("scores", 0)] == ["scores", "a", 1.5]
    assert not direct.exists("queue")


# ---- Threads, processes, greenlets and tasks ----


def test_new_connection_reuses_the_session_of_a_closed_connection(connect, url, proxy):
    for _ in range(3):
        r = connect(url)
        r.incr("n")
        r.connection_pool.disconnect()

    assert len({data.split()[6] for data in proxy.received if b"BATCH" in data}) == 1


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_single", [False, True])
def test_forked_child_has_its_own_socket_and_session(url, proxy, is_single):
    with Redis.from_url(url) as closed:
        closed.incr("n")
        r = Redis.from_url(url, single_connection_client=is_single, silence_timeout=20)
        r.incr("n")

    if not (pid := os.fork()):
        try:
            os._exit(r.incr("n"))
        finally:
            os._exit(0)

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3
    assert r.incr("n") == 4
    assert len({data.split()[6] for data in proxy.received if b"BATCH" in data}) == 3
    r.close()


def test_closing_the_pool_ends_a_blocked_request_in_another_thread(url, direct):
    r = Redis.from_url(url, silence_timeout=20)
    with ThreadPoolExecutor() as threads:
        pop = threads.submit(r.blpop, "queue", 0)
        eventually(lambda: any(c["cmd"] == "blpop" for c in direct.client_list()), "it blocks")
        r.connection_pool.disconnect()

        assert isinstance(pop.exception(WAIT_TIMEOUT_S), UnreachableError)


GEVENT = """
from gevent import monkey; monkey.patch_all()
import gevent, sys
from kvstore.redis import Redis
r = Redis.from_url(sys.argv[1])
with gevent.Timeout(0.05, False):
    r.blpop("queue", 0)
jobs = gevent.joinall([gevent.spawn(r.incr, "n") for _ in range(20)], raise_error=True)
assert sorted(job.value for job in jobs) == list(range(1, 21))
"""


@pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
def test_greenlets_share_a_client(url, proxy):
    proxy.lose_reply(b"INCRBY")

    subprocess.run([sys.executable, "-c", GEVENT, url], cwd=ROOT, check=True)


def test_cancelled_write_leaves_no_reply_for_the_next_request(url, proxy, direct):
    async def cancel():
        r = kvstore.redis.asyncio.Redis.from_url(url, silence_timeout=20)
        is_sent, is_cancelled = threading.Event(), threading.Event()
        proxy.lose_reply(b"INCRBY", meanwhile=lambda: (is_sent.set(), is_cancelled.wait()))
        write = asyncio.create_task(r.incr("n"))
        await asyncio.to_thread(is_sent.wait)
        write.cancel()
        await asyncio.wait([write])
        is_cancelled.set()
        assert write.cancelled()
        assert await r.incr("n", 10) == 11
        await r.aclose()

    asyncio.run(cancel())


# ---- Real faults ----


@pytest.fixture(scope="module")
def electing_cluster():
    """Yield three nodes that replace a silent primary within about a second."""
    with Cluster(3) as running:
        yield running


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition"])
def test_writes_and_a_waiting_blpop_survive_the_failure_of_their_node(electing_cluster, fault):
    cluster = electing_cluster
    cluster.reset()
    own = cluster.primary()
    url = cluster.url.replace("//", f"//127.0.0.1:{own.port},")
    r = Redis.from_url(url, failover_timeout=WAIT_TIMEOUT_S)
    # The consumer uses other host names, so it cannot learn of the failure from ``r``.
    consumer = Redis.from_url(
        url.replace("127.0.0.1", "localhost"), failover_timeout=WAIT_TIMEOUT_S
    )
    has_failed = threading.Event()

    def count(key):
        value = 0
        while not has_failed.is_set():
            assert r.incr(key) == (value := value + 1)
        assert r.incr(key) == value + 1

    with r, consumer, ThreadPoolExecutor() as threads:
        pop = threads.submit(consumer.blpop, "queue", 0)
        counters = [threads.submit(count, key) for key in "ab"]
        try:
            eventually(lambda: any(c["cmd"] == "blpop" for c in r.client_list()), "it blocks")
            getattr(cluster, fault)(own)
            has_failed.set()
            r.rpush("queue", "job")

            assert pop.result(WAIT_TIMEOUT_S)[1] == b"job"
            assert [counter.result(WAIT_TIMEOUT_S) for counter in counters] == [None, None]
        finally:
            has_failed.set()
            cluster.heal()
            consumer.connection_pool.disconnect()
