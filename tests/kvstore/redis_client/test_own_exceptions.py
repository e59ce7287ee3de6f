"""``kvstore.redis`` never confuses an application's exception with a connection error."""

import asyncio
import contextlib
import socket

import pytest
import redis

import kvstore.redis.asyncio
from kvstore.redis import Connection, ConnectionPool, Redis
from kvstore.redis.interruptions import find_interruption
from kvstore.testing import Cluster
from tests.raft.support.waits import WAIT_TIMEOUT_S

SILENCE_S = 0.2


def raised_in(module, error):
    """Return the error with a traceback, as if code in ``module`` had raised it."""
    try:
        exec("raise error", {"__name__": module, "error": error})
    except Exception as caught:  # noqa: BLE001 - it is the result
        return caught


@pytest.mark.parametrize(
    ("module", "error", "is_own"),
    [
        ("redis._parsers.hiredis", TimeoutError("Timeout reading from socket"), False),
        ("tracing", TimeoutError("timed out"), False),
        ("asyncio.timeouts", TimeoutError(), False),
        # Another thread has injected this exception into the reading thread.
        ("redis._parsers.socket", TimeoutError(), True),
        ("gevent.hub", TimeoutError("timed out"), False),
        ("gevent.ssl", TimeoutError("The read operation timed out"), False),
        ("gevent.hub", OSError(9, "closed in another greenlet"), False),
        ("gevent.hub", TimeoutError("request timed out"), True),
        ("gevent.hub", ConnectionAbortedError("client left"), True),
        ("gevent.hub", ValueError("stop"), True),
    ],
)
def test_client_distinguishes_application_exceptions_from_socket_errors(module, error, is_own):
    assert (find_interruption(raised_in(module, error)) is error) is is_own


@pytest.fixture(scope="module")
def url():
    with Cluster(1) as cluster:
        yield f"{cluster.url}?silence_timeout={SILENCE_S}"


class WrappedSocket(socket.socket):
    def recv(self, *args):
        return super().recv(*args)


class WrappedConnection(Connection):
    def _connect(self):
        sock = WrappedSocket(fileno=super()._connect().detach())
        sock.settimeout(self.socket_timeout)
        return sock


@pytest.mark.cluster
def test_blpop_times_out_normally_with_a_custom_socket_wrapper(url):
    pool = ConnectionPool.from_url(url, connection_class=WrappedConnection)

    with Redis.from_pool(pool) as r:
        assert r.blpop("empty", 2 * SILENCE_S) is None


@pytest.mark.cluster
def test_blpop_works_in_cleanup_code_that_runs_after_an_exception(url):
    replies = []

    class CleanUp(contextlib.ContextDecorator, contextlib.AbstractContextManager):
        def __exit__(self, *details):
            with Redis.from_url(url) as r:
                replies.append(r.blpop("empty", 2 * SILENCE_S))

    @CleanUp()
    def job():
        raise KeyError

    with pytest.raises(KeyError):
        job()
    assert replies == [None]


@pytest.mark.cluster
def test_error_reply_does_not_undo_a_blmove_in_the_same_pipeline(url):
    with Redis.from_url(url) as r:
        r.rpush("source", "job")
        with pytest.raises(redis.ResponseError):
            r.pipeline(False).blmove("source", "target", 0).incr("target").execute()

        assert r.blpop("source", SILENCE_S) is None
        assert r.lrange("target", 0, -1) == [b"job"]


@pytest.mark.cluster
@pytest.mark.parametrize("replies_before", [0, 1], ids=["pop", "ack"])
def test_popped_element_is_put_back_if_the_client_disconnects_while_reading_it(
    url, replies_before, monkeypatch
):
    async def pop():
        r = kvstore.redis.asyncio.Redis.from_url(url)
        await r.rpush("jobs", "job")
        read, replies = redis.asyncio.Connection.read_response, []

        async def read_and_close(connection, *args, **options):
            replies.append(await read(connection, *args, **options))
            if len(replies) == replies_before + 1:
                await r.connection_pool.disconnect()
            return replies[-1]

        monkeypatch.setattr(
            redis.asyncio.connection.AbstractConnection, "read_response", read_and_close
        )
        with pytest.raises(redis.ConnectionError):
            await r.blpop("jobs", 0)

    asyncio.run(pop())
    with Redis.from_url(url) as other:
        assert other.blpop("jobs", WAIT_TIMEOUT_S)[1] == b"job"
