"""The scenarios of ``test_matrix.py``. Each class is one request that a client makes or waits for.

``begin`` prepares the scenario, and is not measured. ``finish`` returns when the client has its
result.
"""

import json
import re
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import count
from typing import Any, ClassVar, Final

from kvstore.errors import KVError
from tests.simulated.timer_waits.idle_cluster import Cost, IdleCluster
from tests.simulated.whole_system.cluster import HTTP_PORT, Node
from tests.support.in_process.local_cluster import Client
from tests.support.processes.cluster import ANSWER_S

NO_COMMIT: Final = Cost(entries=0, commits=0)
ONE_COMMIT: Final = Cost(entries=1, commits=1)
TWO_COMMITS: Final = Cost(entries=2, commits=2)

_numbers = count(1)


class Row:
    """One scenario. It has a client with a new connection to its node, and a key of its own."""

    cost: ClassVar = ONE_COMMIT  # The expected cost in the primary's log.
    may_poll: ClassVar = False

    def __init__(self, cluster: IdleCluster, closing: ExitStack, node: Node) -> None:
        self.cluster, self.node, self.closing = cluster, node, closing
        self.number = next(_numbers)
        self.key = f"key:{self.number}:"
        self.client = self.connect(node)

    def connect(self, node: Node) -> Client:
        return self.closing.enter_context(Client(node.address))

    def begin(self) -> None:
        """Prepare the keys and the connection."""

    def finish(self) -> None:
        """Make the measured request, and check the replies."""
        raise NotImplementedError

    def end(self) -> None:
        self.client.call("PING")

    def call_all(self, *requests: tuple[str | bytes, ...]) -> Any:
        replies = self.client.ask_all(*requests)
        assert not any(isinstance(reply, KVError) for reply in replies), replies
        return replies[-1]


# ---- Requests ----


class Get(Row):
    cost = NO_COMMIT

    def finish(self) -> None:
        assert self.client.call("GET", "unrelated") == b"1"


class Set(Row):
    def finish(self) -> None:
        self.client.call("SET", self.key, "1")


class Pipeline(Row):
    def finish(self) -> None:
        assert self.call_all(*[("INCR", self.key)] * 3, ("GET", self.key)) == b"3"


class Transaction(Row):
    def finish(self) -> None:
        assert self.call_all(("MULTI",), ("INCR", self.key), ("EXEC",)) == [1]


class WatchedTransaction(Transaction):
    def finish(self) -> None:
        self.client.call("WATCH", self.key)
        assert self.client.call("GET", self.key) is None
        super().finish()


class WritingScript(Row):
    """Runs a script that no node has run before."""

    command = "INCR"

    def begin(self) -> None:
        text = f"return redis.call('{self.command}', KEYS[1]) -- {self.number}"
        self.request = ("EVALSHA", self.client.call("SCRIPT", "LOAD", text), "1", self.key)

    def finish(self) -> None:
        assert self.client.call(*self.request) == 1


class RepeatedScript(WritingScript):
    def begin(self) -> None:
        super().begin()
        self.call_all(self.request, ("DEL", self.key))


class ReadingScript(WritingScript):
    command, cost = "EXISTS", NO_COMMIT

    def finish(self) -> None:
        assert self.client.call(*self.request) == 0


class ScriptThatWroteBefore(Row):
    """Runs a script that has written before but only reads now, as when a queue is empty."""

    cost = NO_COMMIT

    def begin(self) -> None:
        text = "return redis.call('EXISTS', KEYS[1]) == 0 and redis.call('INCR', KEYS[1]) or 0"
        self.request = ("EVAL", text, "1", self.key)
        assert self.client.call(*self.request) == 1

    def finish(self) -> None:
        assert self.client.call(*self.request) == 0


class ScriptInTransaction(WritingScript):
    def finish(self) -> None:
        assert self.call_all(("MULTI",), self.request, ("INCR", self.key), ("EXEC",)) == [1, 2]


class Function(WritingScript):
    def begin(self) -> None:
        register = (
            "redis.register_function('incr', function(k) return redis.call('INCR', k[1]) end)"
        )
        self.client.call("FUNCTION", "LOAD", "REPLACE", f"#!lua name=library\n{register}")
        self.request = ("FCALL", "incr", "1", self.key)


class Lock(Row):
    """Acquires and releases a lock, as redis-py does."""

    cost = TWO_COMMITS

    def begin(self) -> None:
        text = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])"
        self.sha = self.client.call("SCRIPT", "LOAD", text)

    def finish(self) -> None:
        assert self.client.call("SET", self.key, "token", "NX", "PX", "5000") == "OK"
        assert self.client.call("EVALSHA", self.sha, "1", self.key, "token") == 1


class PopThatFindsAnElement(Row):
    def begin(self) -> None:
        self.client.call("RPUSH", self.key, "job")

    def finish(self) -> None:
        assert self.client.call("BLPOP", self.key, "0") == [self.key.encode(), b"job"]


class WaitForMajority(Set):
    replicas_count = 1

    def finish(self) -> None:
        super().finish()
        assert self.client.call("WAIT", str(self.replicas_count), "0") >= self.replicas_count


class WaitForAll(WaitForMajority):
    """Sends WAIT for more replicas than a majority needs, for which the server polls."""

    replicas_count, may_poll = 2, True


class Publish(Row):
    def finish(self) -> None:
        assert self.client.call("PUBLISH", self.key, "message") == 0


class HttpWrite(Row):
    def finish(self) -> None:
        with closing(
            HTTPConnection(self.node.address[0], HTTP_PORT, timeout=ANSWER_S)
        ) as connection:
            body = json.dumps(["INCR", self.key])
            connection.request("POST", "/command", body, {"Content-Type": "application/json"})
            assert b"1" in connection.getresponse().read()


class BatchWrite(Row):
    """Sends a write in a ``ONCE BATCH``, as ``kvstore.redis`` and ``kv-proxy`` do."""

    def in_batch(self, *argv: str) -> Any:
        self.batch += 1
        self.client.send_all(("ONCE", "BATCH", str(self.number), str(self.batch), "1"), argv)
        return self.client.read()

    def greet(self) -> None:
        self.batch = self.client.call("ONCE", "HELLO")

    def begin(self) -> None:
        self.greet()

    def finish(self) -> None:
        assert self.in_batch("INCR", self.key) == 1


class BatchScript(BatchWrite):
    def finish(self) -> None:
        assert self.in_batch("EVAL", "return redis.call('INCR', KEYS[1])", "1", self.key) == 1


class BatchPop(BatchWrite):
    """Pops an element and acknowledges it with ``ONCE ACK``, which takes the second commit."""

    cost = TWO_COMMITS

    def begin(self) -> None:
        self.client.call("RPUSH", self.key, "job")
        super().begin()

    def finish(self) -> None:
        assert self.in_batch("BLPOP", self.key, "0") == [self.key.encode(), b"job"]
        assert self.in_batch("ONCE", "ACK", str(self.number), str(self.batch)) == 1


REQUESTS: Final = (
    *(Get, Set, Pipeline, Transaction, WatchedTransaction),
    *(WritingScript, RepeatedScript, ReadingScript, ScriptThatWroteBefore, ScriptInTransaction),
    *(Function, Lock, PopThatFindsAnElement, WaitForMajority, WaitForAll, Publish, HttpWrite),
    *(BatchWrite, BatchScript, BatchPop),
)


# ---- Wake-ups ----


class WakeUp(Row):
    """A client waits until another one writes. KEY in a request stands for ``self.key``."""

    waits: ClassVar[str]
    write: ClassVar = "SET KEY 1"

    def __init__(
        self, cluster: IdleCluster, closing: ExitStack, node: Node, writer_node: Node
    ) -> None:
        super().__init__(cluster, closing, node)
        self.writer = self.connect(writer_node)

    def argv(self, request: str) -> list[str]:
        return re.sub(r"KEY\b", self.key, request).split()

    def begin(self) -> None:
        self.client.call(*self.argv(self.waits))

    def finish(self) -> None:
        self.writer.call(*self.argv(self.write))
        self.read_news()

    def read_news(self) -> None:
        heard = b""
        while self.key.encode() not in heard:
            data = self.client.sock.recv(65536)
            assert data, heard
            heard += data

    def end(self) -> None:
        """Do nothing, because this client has no popped element to acknowledge."""


class Subscriber(WakeUp):
    waits, write = "SUBSCRIBE KEY", "PUBLISH KEY message"


class KeyspaceEvent(WakeUp):
    waits = "SUBSCRIBE __keyspace@0__:KEY"


class Invalidation(WakeUp):
    waits = "GET KEY"

    def begin(self) -> None:
        self.call_all(("HELLO", "3"), ("CLIENT", "TRACKING", "ON"))
        super().begin()


class BroadcastInvalidation(WakeUp):
    waits = "CLIENT TRACKING ON BCAST PREFIX KEY"

    def begin(self) -> None:
        self.client.call("HELLO", "3")
        super().begin()


class ChangeFeed(WakeUp):
    waits = "FOLLOW KEY"


class RedisReplica(WakeUp):
    def begin(self) -> None:
        stream = self.cluster.run_at(
            self.node, lambda server: server._service.redis_replicas._ensure_stream()
        )
        self.client.send("PSYNC", stream.id, str(stream._end.offset + 1))
        assert self.client.sock.recv(len("+CONTINUE")) == b"+CONTINUE"


class BlockedStreamRead(WakeUp):
    waits, write = "XREAD BLOCK 0 STREAMS KEY $", "XADD KEY * field job"

    def begin(self) -> None:
        self.client.send(*self.argv(self.waits))
        self.cluster.await_blocked(self.node)

    def read_news(self) -> None:
        assert "job" in str(self.client.read())

    def end(self) -> None:
        Row.end(self)


class BlockedPop(BlockedStreamRead):
    """A blocked pop shares the push's commit only if both are sent to the same node."""

    waits, write, cost = "BLPOP KEY 0", "RPUSH KEY job", Cost(entries=2, commits=1)


class BlockedMove(BlockedPop):
    waits = "BLMOVE KEY KEY:taken LEFT RIGHT 0"


class BlockedSortedSetPop(BlockedPop):
    waits, write = "BZPOPMIN KEY 0", "ZADD KEY 1 job"


class BlockedGroupRead(BlockedPop):
    waits, write = "XREADGROUP GROUP group me BLOCK 0 STREAMS KEY >", "XADD KEY * field job"

    def begin(self) -> None:
        self.client.call("XGROUP", "CREATE", self.key, "group", "$", "MKSTREAM")
        super().begin()


class PopAfterScript(BlockedPop):
    """A script's push wakes the pop. No node can predict that push, so it takes two commits."""

    write, cost = "EVAL redis.call('RPUSH',KEYS[1],'job') 1 KEY", TWO_COMMITS


WAKE_UPS: Final = (
    *(Subscriber, KeyspaceEvent, Invalidation, BroadcastInvalidation, ChangeFeed),
    *(BlockedStreamRead, BlockedPop, BlockedMove, BlockedSortedSetPop, BlockedGroupRead),
    *(PopAfterScript, RedisReplica),
)
