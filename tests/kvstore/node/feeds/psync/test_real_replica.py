"""A real redis-server as a replica: it keeps all data through failovers with one full sync."""

import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest
import redis

from kvstore.testing import Cluster
from tests.compatibility.redis_replies.servers import Address, redis_server
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, eventually

pytestmark = [
    *(pytest.mark.cluster, pytest.mark.proof),
    pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed"),
]

KEYS: Final = 40  # the number of keys of each type
# Templates of requests. {0} is the suffix of a key, and {1} and {2} are numbers.
REQUESTS: Final = (
    *(
        "SET s{0} {1}",
        "APPEND s{0} {1}",
        "INCR n{0}",
        "SET e{0} {1} PX {2}",
        "EXPIRE s{0} 1{2}000",
    ),
    *("HSET h{0} {1} {2}", "HINCRBYFLOAT h{0} f 0.5", "HDEL h{0} {1}", "SADD m{0} {1} {2}"),
    *("SPOP m{0} 2", "RPUSH l{0} {1} {2}", "LPOP l{0}", "LMOVE l{0} l{1} LEFT RIGHT"),
    *("ZADD z{0} {1} {2}", "ZPOPMIN z{0}", "GEOADD g{0} 13.{1} 38.{2} a", "PFADD p{0} {1}"),
    *("XADD x{0} MAXLEN 5 * a {1}", "DEL s{0} h{1} x{2}", "RENAME l{0} l{1}", "BLPOP l{0} 0.001"),
    *("EVAL return(redis.call('SET','s{0}',{1})or'')..redis.call('INCR','n{1}') 0", "MOVE s{0} 3"),
)
READS: Final[Mapping[str, Callable[[redis.Redis, str], Any]]] = {
    "string": lambda client, key: client.get(key),
    "list": lambda client, key: client.lrange(key, 0, -1),
    "set": lambda client, key: client.smembers(key),
    "hash": lambda client, key: client.hgetall(key),
    "zset": lambda client, key: client.zrange(key, 0, -1, withscores=True),
    "stream": lambda client, key: (client.xrange(key), client.xinfo_stream(key)["entries-added"]),
}


def connect(address: Address, database: int = 0) -> Any:
    host, port = address
    # Latin-1 decodes any bytes, including the binary values that PFADD creates.
    return redis.Redis(
        host,
        port,
        database,
        encoding="latin-1",
        decode_responses=True,
        socket_timeout=WAIT_TIMEOUT_S,
    )


class Writer:
    """A client that keeps writing keys of all types at one node, until it is stopped."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self.count = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        rng = Random(7)
        with (
            closing(connect(self._address, 0)) as first,
            closing(connect(self._address, 2)) as other,
        ):
            while not self._stopping.is_set():
                pipeline = rng.choice((first, first, other)).pipeline(
                    transaction=rng.random() < 0.5
                )
                for _ in range(rng.randrange(1, 9)):
                    numbers = (rng.randrange(KEYS) for _ in range(3))
                    pipeline.execute_command(*rng.choice(REQUESTS).format(*numbers).split())
                pipeline.execute(raise_on_error=False)
                self.count += 1

    def go_on(self) -> None:
        """Wait until 20 more pipelines have run."""
        goal = self.count + 20
        eventually(lambda: self.count >= goal, "writes go on")

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()


def contents(address: Address) -> dict[tuple[int, str], tuple[str, int, Any]]:
    """Return every key with its type, expiry and value, and the code of all function libraries."""
    found = {}
    with closing(connect(address)) as client:
        codes = sorted(library[-1] for library in client.function_list(withcode=True))
        found[-1, "functions"] = "libraries", -1, codes
    for database in range(16):
        with closing(connect(address, database)) as client:
            for key in client.scan_iter():
                kind = client.type(key)
                found[database, key] = kind, client.pexpiretime(key), READS[kind](client, key)
    return found


def load(address: Address, name: str) -> None:
    """Load a function library named ``name``."""
    with closing(connect(address)) as client:
        code = f"redis.register_function('{name}', function() return 1 end)"
        client.function_load(f"#!lua name={name}\n{code}")


@pytest.fixture
def trio() -> Iterator[Cluster]:
    with Cluster(3, args=STEADY_TIMERS) as cluster:
        yield cluster


def test_redis_replica_needs_only_one_full_sync_across_failovers_and_node_changes(
    trio: Cluster, tmp_path: Path
) -> None:
    primary = trio.primary()
    its_node, other = (node for node in trio.nodes if node is not primary)
    ours = other.host, other.port
    with redis_server(tmp_path) as address, closing(connect(address)) as replica:
        writer = Writer(ours)

        def follows() -> None:
            """Write a marker key, and wait until the replica has it."""
            with closing(connect(ours)) as client:
                client.set("mark", mark := str(time.monotonic()))
            eventually(lambda: replica.get("mark") == mark, "the replica follows")

        try:
            writer.go_on()
            load(ours, "before")
            replica.replicaof(its_node.host, str(its_node.port))
            follows()
            load(ours, "later")
            trio.kill(primary)
            writer.go_on()
            follows()
            trio.heal()
            trio.kill(its_node)
            writer.go_on()
            trio.heal()
            follows()
            replica.replicaof(primary.host, str(primary.port))
            writer.go_on()
        finally:
            writer.stop()
        follows()

        # The comparison is retried, because keys may expire in the middle of it.
        eventually(lambda: contents(address) == contents(ours), "the replica has the same data")
        copies = (tmp_path / "redis.log").read_text().count("Full resync from master")
        assert copies == 1
