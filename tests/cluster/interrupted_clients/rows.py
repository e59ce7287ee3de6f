"""State that a client can set up: the rows of the matrix in ``test_matrix.py``.

``check`` passes if the state has survived a disturbance, or if the client has seen an error or a
closed connection. Losing the state silently fails. kv-proxy must hide these errors (see
``Row.is_allowed_error``), except that a ``Feed`` may still end with one.
"""

import json
import select
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final
from unittest.mock import patch

from kvstore.errors import KVError
from kvstore.node.execution import retries
from raft.core.messages import HashReport
from tests.cluster.interrupted_clients.stage import Proxy
from tests.support.in_process.local_cluster import Client, LocalCluster, Node

PASSWORD: Final = "a-long-password"


def code_of(reply: object) -> str:
    """Return the code of an error reply, or "" for any other reply."""
    return reply.resp_code if isinstance(reply, KVError) else ""


def has_input(client: Client) -> bool:
    return bool(select.select([client.sock], [], [], 0)[0])


def is_blocked(node: Node, client_id: str) -> bool:
    line = node.call("CLIENT", "LIST", "ID", client_id)
    return b"b" in dict(field.split(b"=", 1) for field in line.split())[b"flags"]


class Row:
    """A client that sets up some state at a node, and checks it after a disturbance."""

    places: ClassVar[tuple[str, ...]] = ("primary", "secondary")
    stops_writes: ClassVar = False

    def __init__(self, cluster: LocalCluster, node: Node, proxy: Proxy | None = None) -> None:
        """If ``proxy`` is given, the client reaches the node through that proxy."""
        self.cluster, self.node, self.proxy = cluster, node, proxy
        self.client = self.connect()
        # A unique name for keys, users and channels.
        self.name = f"{type(self).__name__}_{node.name}"

    def begin(self) -> None:
        """Set up the state, before the disturbance."""

    def meanwhile(self, other: Client) -> None:
        """Act during the disturbance. ``other`` is connected to the current primary."""

    def check(self) -> None:
        """Assert that the state has survived the disturbance, or that the client saw an error."""
        raise NotImplementedError

    def connect(self) -> Client:
        """Open a connection to the proxy if there is one, or else to the node."""
        if self.proxy is None:
            return self.node.connect()
        return self.cluster.closing.enter_context(Client(self.proxy.address))

    def is_allowed_error(self, reply: object) -> bool:
        """Return whether the reply is an acceptable error. Through the proxy, no error is."""
        return isinstance(reply, KVError) and self.proxy is None

    def at_each_node(self, *argv: str) -> list[Any]:
        return [node.ask(*argv) for node in self.cluster.nodes]

    def assert_everywhere(self, expected: object, *argv: str) -> None:
        assert self.at_each_node(*argv) == [expected] * len(self.cluster.nodes)

    def start_write(self, node: Node) -> Client:
        """Send a write on a new connection, and wait until it is answered or paused."""
        writer = node.connect()
        client_id = str(writer.call("CLIENT", "ID"))
        writer.send("INCR", self.name)
        self.cluster.eventually(
            lambda: has_input(writer) or is_blocked(node, client_id), "the write waits"
        )
        return writer


# ---- What is set for the whole cluster ----


class UsersAndPermissions(Row):
    def begin(self) -> None:
        self.client.call("ACL", "SETUSER", self.name, "on", f">{PASSWORD}", "~own:*", "+@all")
        self.client.call("ACL", "SETUSER", f"{self.name}_gone", "on", f">{PASSWORD}")
        self.deleted = self.connect()
        self.deleted.call("AUTH", f"{self.name}_gone", PASSWORD)

    def meanwhile(self, other: Client) -> None:
        other.call("ACL", "SETUSER", self.name, "-set")
        other.call("ACL", "DELUSER", f"{self.name}_gone")

    def check(self) -> None:
        assert isinstance(self.deleted.ask("PING"), KVError)
        for node in self.cluster.nodes:
            user = node.connect()
            user.call("AUTH", self.name, PASSWORD)
            replies = user.ask_all(("GET", "own:k"), ("GET", "k"), ("SET", "own:k", "1"))
            assert [*map(code_of, replies)] == ["", "NOPERM", "NOPERM"]
            assert code_of(user.ask("AUTH", f"{self.name}_gone", PASSWORD)) == "WRONGPASS"


class RevokedRead(Row):
    """Sends a request after its ACL permission was revoked, to a node that may be lagging."""

    def request(self) -> tuple[str, ...]:
        return "GET", self.name

    def begin(self) -> None:
        self.client.call("ACL", "SETUSER", self.name, "on", f">{PASSWORD}", "~*", "+@all")
        self.client.call("AUTH", self.name, PASSWORD)

    def meanwhile(self, other: Client) -> None:
        other.call("ACL", "SETUSER", self.name, "resetkeys")
        other.call("SET", self.name, "secret")
        self.client.send(*self.request())

    def check(self) -> None:
        assert isinstance(self.client.read(), KVError)
        self.assert_everywhere(b"secret", "GET", self.name)


class RevokedWrite(RevokedRead):
    def request(self) -> tuple[str, ...]:
        return "SET", self.name, "overwritten"


class RevokedScript(RevokedRead):
    def request(self) -> tuple[str, ...]:
        return "EVAL", "return redis.call('GET', KEYS[1])", "1", self.name


class ConfigSet(Row):
    places = ("secondary",)

    def begin(self) -> None:
        self.client.call("CONFIG", "SET", "slowlog-max-len", "77", "timeout", "7777")

    def meanwhile(self, other: Client) -> None:
        other.call("CONFIG", "SET", "timeout", "8888")

    def check(self) -> None:
        for name, value in (("slowlog-max-len", b"77"), ("timeout", b"8888")):
            self.assert_everywhere([name.encode(), value], "CONFIG", "GET", name)


class Functions(Row):
    def library(self, result: int) -> str:
        register = f"redis.register_function('{self.name}', function() return {result} end)"
        return f"#!lua name={self.name}\n{register}"

    def begin(self) -> None:
        self.client.call("FUNCTION", "LOAD", self.library(1))
        assert self.client.call("FCALL", self.name, "0") == 1

    def meanwhile(self, other: Client) -> None:
        other.call("FUNCTION", "LOAD", "REPLACE", self.library(2))

    def check(self) -> None:
        self.assert_everywhere(2, "FCALL", self.name, "0")


class CachedScripts(Row):
    def begin(self) -> None:
        self.shas = [self.client.call("SCRIPT", "LOAD", f"return 0 -- {self.name}")]

    def meanwhile(self, other: Client) -> None:
        self.shas.append(other.call("SCRIPT", "LOAD", f"return 1 -- {self.name}"))

    def check(self) -> None:
        for number, sha in enumerate(self.shas):
            self.assert_everywhere(number, "EVALSHA", sha, "0")


class Session(Row):
    def begin(self) -> None:
        session = str(self.client.call("SESSION", "OPEN"))
        self.write = ("SESSION", "DO", session, "1", "1", "INCR", self.name)
        self.client.call(*self.write)

    def check(self) -> None:
        self.assert_everywhere(1, *self.write)
        self.assert_everywhere(b"1", "GET", self.name)


class BatchSession(Row):
    def begin(self) -> None:
        self.batch = (str(self.node.address[1]), str(self.client.call("ONCE", "HELLO")))
        self.client.send("ONCE", "BATCH", *self.batch, "1")
        self.client.call("INCR", self.name)

    def check(self) -> None:
        for attempt, node in enumerate(self.cluster.nodes, 1):
            client = node.connect()
            client.call("ONCE", "HELLO")
            resume = ("ONCE", "RESUME", *self.batch, str(attempt), "0", "1")
            assert client.ask_all(resume, ("INCR", self.name)) == ["OK", 1]
        self.assert_everywhere(b"1", "GET", self.name)


# ---- What a connection has begun ----


class LoginAndDatabase(Row):
    def begin(self) -> None:
        self.client.call("ACL", "SETUSER", self.name, "on", f">{PASSWORD}", "~*", "+@all")
        self.client.call("AUTH", self.name, PASSWORD)
        self.client.call("SELECT", "3")
        self.client.call("SET", self.name, "in 3")

    def check(self) -> None:
        replies = self.client.ask_all(("ACL", "WHOAMI"), ("GET", self.name))
        assert replies == [self.name.encode(), b"in 3"] or self.is_allowed_error(replies[-1])


class Watch(Row):
    """WATCH must notice that a missing key was created and deleted again."""

    def begin(self) -> None:
        self.client.call("WATCH", self.name)

    def meanwhile(self, other: Client) -> None:
        other.call("SET", self.name, "1")
        other.call("DEL", self.name)

    def check(self) -> None:
        reply = self.client.ask_all(("MULTI",), ("SET", self.name, "2"), ("EXEC",))[-1]
        assert reply is None or self.is_allowed_error(reply)
        self.assert_everywhere(None, "GET", self.name)


class WatchOfExistingKey(Row):
    """WATCH must notice that a key was changed and then set back to its old value."""

    def begin(self) -> None:
        self.client.call("SET", self.name, "0")
        self.client.call("WATCH", self.name)

    def meanwhile(self, other: Client) -> None:
        other.call("SET", self.name, "1")
        other.call("SET", self.name, "0")

    def check(self) -> None:
        reply = self.client.ask_all(("MULTI",), ("SET", self.name, "2"), ("EXEC",))[-1]
        assert reply is None or self.is_allowed_error(reply)
        self.assert_everywhere(b"0", "GET", self.name)


class OpenMulti(Row):
    def begin(self) -> None:
        self.client.ask_all(("MULTI",), ("INCR", self.name))

    def check(self) -> None:
        reply = self.client.ask_all(("INCR", self.name), ("EXEC",))[-1]
        assert reply == [1, 2] or self.is_allowed_error(reply)
        self.assert_everywhere(b"2" if reply == [1, 2] else None, "GET", self.name)


class BlockedPop(Row):
    """A later push must reach the blocked client, or stay in the list if the client got an error."""

    def block(self, *argv: str) -> None:
        client_id = str(self.client.call("CLIENT", "ID"))
        self.client.send(*argv)
        self.cluster.eventually(lambda: is_blocked(self.node, client_id), "it blocks")

    def begin(self) -> None:
        self.block("BLPOP", self.name, "0")

    def check(self) -> None:
        self.cluster.nodes[-1].call("RPUSH", self.name, "job")
        reply = self.client.read()
        assert reply == [self.name.encode(), b"job"] or self.is_allowed_error(reply)
        self.assert_everywhere(int(isinstance(reply, KVError)), "LLEN", self.name)


class BlockedStreamRead(BlockedPop):
    """A blocked XREAD must get an entry that is added during the disturbance."""

    def begin(self) -> None:
        self.block("XREAD", "BLOCK", "0", "STREAMS", self.name, "$")

    def meanwhile(self, other: Client) -> None:
        other.call("XADD", self.name, "1-1", "field", "value")

    def check(self) -> None:
        reply = self.client.read()
        entries = [[self.name.encode(), [[b"1-1", [b"field", b"value"]]]]]
        assert reply == entries or self.is_allowed_error(reply)


# ---- Feeds ----


class Feed(Row):
    """A client that is notified of writes. It must get an error rather than miss a write."""

    def keys(self) -> list[str]:
        return [f"{self.name}:meanwhile", f"{self.name}:afterwards"]

    def write(self, client: Client, key: str) -> None:
        client.call("APPEND", key, "1")  # Not SET, which notifies observers through a fast path.

    def meanwhile(self, other: Client) -> None:
        self.write(other, self.keys()[0])

    def check(self) -> None:
        self.write(self.cluster.nodes[-1].connect(), self.keys()[1])
        self.assert_hears_of(self.keys(), self.read)

    def read(self) -> object:
        return self.client.read()

    def assert_hears_of(self, keys: Iterable[str], read: Callable[[], object]) -> bool:
        """Read until the last key is mentioned, and assert that the other keys came before it.

        Return False if the feed ends first.
        """
        *earlier, last = keys
        heard = ""
        while last not in heard:
            message = read()
            if self.is_end(message):
                return False
            heard += str(message)
        assert [key for key in earlier if key not in heard] == []
        return True

    def is_end(self, message: object) -> bool:
        return isinstance(message, KVError)


class LineFeed(Feed):
    """A feed that is read line by line, because ``Client`` can't parse it."""

    def begin_lines(self, client: Client) -> None:
        self.lines = self.cluster.closing.enter_context(client.sock.makefile("rb"))

    def read(self) -> bytes:
        """Return the next line that is not a keepalive, or b"" once the connection has closed."""
        with suppress(ConnectionError):
            return next((line for line in self.lines if line != b"\n"), b"")
        return b""


class Subscriptions(Feed):
    def begin(self) -> None:
        for command in ("SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE"):
            self.client.call(command, f"{self.name}:{command}")

    def write(self, client: Client, key: str) -> None:
        for command in ("SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE"):
            publish = "SPUBLISH" if command == "SSUBSCRIBE" else "PUBLISH"
            client.call(publish, f"{self.name}:{command}", f"{key} for {command}")

    def assert_hears_of(self, keys: Iterable[str], read: Callable[[], object]) -> bool:
        commands = "SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE"
        return super().assert_hears_of([f"{k} for {each}" for k in keys for each in commands], read)


class Monitor(Feed):
    places = ("primary",)

    def begin(self) -> None:
        self.client.call("MONITOR")

    def check(self) -> None:
        self.node.call("EXISTS", self.name)
        self.assert_hears_of([f'"EXISTS" "{self.name}"'], self.client.read)

    def meanwhile(self, other: Client) -> None:
        pass


class KeyspaceNotifications(Feed):
    def begin(self) -> None:
        self.client.call("CONFIG", "SET", "notify-keyspace-events", "KA")
        self.client.call("PSUBSCRIBE", f"__keyspace@0__:{self.name}:*")


class ClientSideCaching(LineFeed):
    def begin(self) -> None:
        self.client.call("HELLO", "3")
        self.client.call("CLIENT", "TRACKING", "ON")
        self.client.call("MGET", *self.keys())
        self.begin_lines(self.client)

    def is_end(self, message: object) -> bool:
        return message in (b"", b"_\r\n")  # A null invalidation flushes the whole cache.


class BroadcastCaching(ClientSideCaching):
    def begin(self) -> None:
        self.client.call("HELLO", "3")
        self.client.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", f"{self.name}:")
        self.begin_lines(self.client)


class RedirectedCaching(Feed):
    """CLIENT TRACKING with REDIRECT to another node. Either connection may report the error."""

    def begin(self) -> None:
        self.target = self.cluster.nodes[-1].connect()
        target_id = str(self.target.call("CLIENT", "ID"))
        self.target.call("SUBSCRIBE", "__redis__:invalidate")
        self.client.call("CLIENT", "TRACKING", "ON", "REDIRECT", target_id)
        self.client.call("MGET", *self.keys())

    def read(self) -> object:
        if self.proxy:  # The proxy may answer one more request before it closes the connection.
            self.client.ask("PING")
        reply = self.client.ask("PING")
        return reply if isinstance(reply, KVError) else self.target.read()

    def is_end(self, message: object) -> bool:
        return super().is_end(message) or message == [b"message", b"__redis__:invalidate", None]


class Follow(Feed):
    """A FOLLOW client that resumes from its revision after an error, as the Python client does."""

    def begin(self) -> None:
        _, self.revision = self.client.call("FOLLOW", f"{self.name}:*")

    def read(self) -> object:
        """Return the next message. Fail if a progress message shows that a write was skipped."""
        message = self.client.read()
        if isinstance(message, list) and len(message) == 2:
            assert message[1] < self.last_revision, "a change was left out"
        return message

    def check(self) -> None:
        writer = self.cluster.nodes[-1].connect()
        self.write(writer, self.keys()[1])
        _, self.last_revision = writer.call("GETS", self.keys()[1])
        if not self.assert_hears_of(self.keys(), self.read):
            self.client = self.connect()
            self.client.send("FOLLOW", f"{self.name}:*", "SINCE", str(self.revision))
            self.assert_hears_of(self.keys(), self.read)


class RedisReplica(LineFeed):
    """A Redis replica that sends PSYNC again after an error, for a partial or a full resync."""

    def begin(self) -> None:
        self.client.send("PSYNC", "?", "-1")
        self.begin_lines(self.client)
        _, self.stream_id, self.offset = self.read().split()
        self.lines.read(int(self.read()[1:]))

    def is_end(self, message: object) -> bool:
        return message == b"" or str(message).startswith("b'+FULLRESYNC")

    def check(self) -> None:
        self.write(self.cluster.nodes[-1].connect(), self.keys()[1])
        if not self.assert_hears_of(self.keys(), self.read):
            client = self.node.connect()
            client.send("PSYNC", self.stream_id, str(int(self.offset) + 1))
            self.begin_lines(client)
            self.assert_hears_of(self.keys(), self.read)


class MigrationCopy(Feed):
    """HANDOVER CHANGED, which ``kv-cluster move`` uses, must list changed keys or report a gap."""

    def begin(self) -> None:
        _, self.revision, _ = self.client.call("HANDOVER", "CHANGED", "0")

    def check(self) -> None:
        self.write(self.cluster.nodes[-1].connect(), self.keys()[1])
        since, _, keys = self.node.call("HANDOVER", "CHANGED", str(self.revision))
        assert since > self.revision or {key.encode() for key in self.keys()} <= set(keys)


# ---- What stops the other rows, and so needs a cluster of its own ----


class ClientPause(Row):
    places = ("secondary",)
    stops_writes = True

    def begin(self) -> None:
        self.client.call("CLIENT", "PAUSE", "600000", "WRITE")

    def check(self) -> None:
        writers = [*map(self.start_write, self.cluster.nodes)]
        assert [writer.read() for writer in writers if has_input(writer)] == []
        self.assert_everywhere(None, "GET", self.name)
        self.cluster.nodes[-1].call("CLIENT", "UNPAUSE")
        assert sorted(writer.read() for writer in writers) == [*range(1, len(writers) + 1)]


class ClientPauseMeanwhile(ClientPause):
    """CLIENT PAUSE is sent during the disturbance, when a node may be down or cut off."""

    def begin(self) -> None:
        pass

    def meanwhile(self, other: Client) -> None:
        other.call("CLIENT", "PAUSE", "600000", "WRITE")


class MigrationStop(Row):
    """HANDOVER STOP must hold writes until the migration finishes, or the migration must fail."""

    places = ("secondary",)
    stops_writes = True

    def begin(self) -> None:
        self.stop = self.client.call("HANDOVER", "STOP", "10000")

    def finish(self) -> object:
        shards = json.dumps([[0, 16383, [["127.0.0.1", self.cluster.ports[-1], "id"]]]])
        return self.node.ask("HANDOVER", "FINISH", self.stop, shards)

    def check(self) -> None:
        writers = [*map(self.start_write, self.cluster.nodes)]
        if (reply := self.finish()) == "OK":
            assert all(isinstance(writer.read(), KVError) for writer in writers)
        else:
            assert code_of(reply) == "MISMATCH"


class FinishedMigration(MigrationStop):
    def begin(self) -> None:
        def has_finished() -> bool:
            MigrationStop.begin(self)
            return self.finish() == "OK"

        self.cluster.eventually(has_finished, "the keys have moved")

    def check(self) -> None:
        for request in (("GET", self.name), ("SET", self.name, "1")):
            assert {*map(code_of, self.at_each_node(*request))} == {"MOVED"}
        self.node.call("HANDOVER", "RETURN")
        self.cluster.settle()
        for node in self.cluster.nodes:
            node.call("INCR", self.name)


class HashCheckHalt(Row):
    """A node that halted after a failed state hash check must never serve its wrong value."""

    places = ("secondary",)
    stops_writes = True

    def begin(self) -> None:
        self.cluster.lost_messages = (HashReport,)
        with self.node.misapplying(b"right", b"wrong"):
            self.client.call("SET", self.name, "right")
            assert self.client.call("GET", self.name) == b"wrong"
        self.node.raft.save_state()
        self.cluster.lost_messages = ()
        self.cluster.eventually(lambda: self.node.raft.halt_reason, "the node halts")
        self.cluster.eventually(
            lambda: "differs" in str(self.cluster.nodes[0].status()), "the primary knows it"
        )
        # Drop hash reports, so that no later check can halt the node again.
        self.cluster.lost_messages = (HashReport,)

    def check(self) -> None:
        with patch.object(retries, "PRIMARY_WAIT_S", 0.0):  # Fail without waiting.
            reply = self.node.ask("GET", self.name)
        assert reply == b"right" or isinstance(reply, KVError)
        for node in self.cluster.serving:
            assert node.call("GET", self.name) == b"right"


# The rows that are not tested through kv-proxy, each with the reason.
_NO_HANDOVER: Final = "the proxy refuses HANDOVER: kv-cluster move connects to the nodes"
NOT_THROUGH_PROXY: Final[Mapping[type[Row], str]] = {
    BatchSession: "the proxy refuses ONCE, which it sends itself",
    Watch: "documented: a missing key that is created and deleted before a move goes unnoticed",
    RedisReplica: "the proxy refuses PSYNC: a replica connects to a node",
    MigrationCopy: _NO_HANDOVER,
    ClientPauseMeanwhile: "its own client sends nothing",
    MigrationStop: _NO_HANDOVER,
    FinishedMigration: _NO_HANDOVER,
    HashCheckHalt: "it is the state of one node, and the proxy's client can't choose the node",
}
