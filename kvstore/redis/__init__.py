"""redis-py with failover and exactly-once writes. ``kvstore.redis.asyncio`` is its asyncio twin.

    from kvstore.redis import Redis
    r = Redis.from_url("redis://a:6379,b:6379,c:6379/0")

The package ``kvstore/failover/`` decides when to retry and where, and its docstring explains the
design. ``connection.py`` carries out those decisions, using the sockets of ``client.py`` or the
streams of ``asyncio.py``. ``retry.py``, ``interruptions.py`` and ``pops.py`` clean up after a call
that has raised an exception. ``pushes.py`` lets the failover see a subscriber's RESP3 pushes.

Safe retries need this project's ONCE commands. If the server lacks them, as Redis itself does, the
client behaves like redis-py. The code calls such a server *plain*.
"""

from importlib.util import find_spec

if find_spec("redis") is None:
    raise ModuleNotFoundError(
        "kvstore.redis needs redis-py: pip install 'kv-store-server[redis]'", name="redis"
    )

from kvstore.redis.client import (
    BlockingConnectionPool,
    Connection,
    ConnectionPool,
    Redis,
    SSLConnection,
)
from kvstore.redis.errors import (
    MessagesMissedError,
    NoNodeError,
    NotExactlyOnceWarning,
    OutcomeUnknownError,
    ReplyLostError,
    ReplyTimeoutError,
    UnreachableError,
)

__all__ = [
    "BlockingConnectionPool",
    "Connection",
    "ConnectionPool",
    "MessagesMissedError",
    "NoNodeError",
    "NotExactlyOnceWarning",
    "OutcomeUnknownError",
    "Redis",
    "ReplyLostError",
    "ReplyTimeoutError",
    "SSLConnection",
    "UnreachableError",
    "from_url",
]

from_url = Redis.from_url
