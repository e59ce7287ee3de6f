"""The paths on which a request reaches the data: a class for each, in ``REQUEST_PATHS`` or ``PROXY_PATHS``.

A class says how a write, a read and any other request is sent on its path. Each rule of the modules
beside this one is tested on each path of the tables. A new rule is a test that takes the fixture
``request_path``. If it is about a command that some paths lack, it has the marker ``about_command``.
"""

from __future__ import annotations

import base64
import http.client
import json
import select
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import chain, count
from typing import Any, ClassVar, Final

from kvstore.client import KVStoreClient
from kvstore.client.login import Login
from kvstore.errors import KVError
from kvstore.protocol.limits import SESSION_BATCH_REQUESTS_MAX
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from tests.cluster.request_paths.nodes import PASSWORD, Nodes
from tests.support.processes.cluster import ANSWER_S, LineConnection, RespConnection, eventually

Args = Sequence[str]

LIBRARY: Final = """#!lua name=request_paths
redis.register_function('by_path', function(keys, args) return redis.call(unpack(args)) end)"""
SCRIPT: Final = "return redis.call(unpack(ARGV))"

_batch_sessions = count(1)


class ClosedError(KVError):
    """The node has closed the connection instead of an answer."""


class BasicPath:
    """One request after the other. The other paths differ from this one.

    ``execute`` has three steps, so that a test can act between them: ``begin`` does all the
    preparation, ``flush`` sends what is left, and ``reply`` awaits the reply.
    """

    writes: ClassVar = "SET"
    reads: ClassVar = "GET"
    event: ClassVar = "set"  # that a write causes
    refuses: ClassVar = ""  # commands with this flag
    lacks: ClassVar[Sequence[str]] = ()  # the commands about a connection that it refuses
    may_write: ClassVar = False  # whatever the request is: then CLIENT PAUSE WRITE holds it up
    connection_type: ClassVar = RespConnection

    def __init__(self, nodes: Nodes, node_id: str, user: str = "", database: int = 0) -> None:
        self.nodes, self.node_id, self.database = nodes, node_id, database
        self._closing = ExitStack()
        self._begun: list[Args] = []
        self.connect(user)

    def connect(self, user: str) -> None:
        self.connection = self._closing.enter_context(
            self.connection_type(self.nodes.address(self.node_id))
        )
        self._replies = self.connection.replies()
        self.log_in(user)

    def log_in(self, user: str) -> None:
        if user:
            assert self.ask("AUTH", user, PASSWORD) == "OK"
        if self.database:
            assert self.ask("SELECT", str(self.database)) == "OK"

    def close(self) -> None:
        self._closing.close()

    # ---- Any request ----

    def execute(self, *args: str, meanwhile: Callable[[], object] = lambda: None) -> Reply:
        """The answer to a request, or an error. ``meanwhile`` is called at the last moment before it is done."""
        self.begin(*args)
        meanwhile()
        self.send_rest()
        return self.reply()

    def execute_all(self, requests: Sequence[Args]) -> list[Reply]:
        """The answers to many requests, which are sent together if that is possible."""
        sent = [self.requests(args) for args in requests]
        self.send(*chain.from_iterable(sent))
        return [self.pick_reply([self.next_reply() for _ in each]) for each in sent]

    def begin(self, *args: str) -> None:
        self._begun = self.requests(args)

    def send_rest(self) -> None:
        self.send(*self._begun)

    def reply(self) -> Reply:
        return self.pick_reply([self.next_reply() for _ in self._begun])

    @property
    def is_answered(self) -> bool:
        return bool(select.select([self.connection.sock], [], [], 0)[0])

    def requests(self, args: Args) -> list[Args]:
        """What is sent for a request."""
        return [args]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        """The reply to it, among all."""
        return replies[0]

    def counted(self, args: Args) -> Counter[str]:
        """The commands that are done, by name."""
        return Counter(request[0] for request in self.requests(args))

    def logged(self, args: Args) -> str:
        """The beginning of the request's entry in the slow log."""
        return " ".join(args)

    # ---- A write and a read of a key ----

    def writing(self, key: str) -> Args:
        return "SET", key, "new"

    def reading(self, key: str) -> Args:
        return "GET", key

    def feed(self, key: str) -> None:
        """Give a write of this key what it takes, if it takes anything."""

    def fill(self, key: str, value: str = "old") -> None:
        """Let a read of this key find something."""
        self.nodes.ask("SET", key, value, database=self.database)

    def write(self, key: str) -> Reply:
        return self.execute(*self.writing(key), meanwhile=lambda: self.feed(key))

    def read(self, key: str) -> Reply:
        return self.execute(*self.reading(key), meanwhile=lambda: self.fill(key))

    # ---- The connection ----

    def send(self, *requests: Sequence[str | bytes]) -> None:
        with suppress(ConnectionError):  # the node may have refused the first part already
            encoded = ([a.encode() if isinstance(a, str) else a for a in args] for args in requests)
            self.connection.sock.sendall(b"".join(map(encode_request, encoded)))

    def next_reply(self) -> Reply:
        try:
            return next(self._replies, ClosedError())
        except ConnectionError:
            return ClosedError()

    def ask(self, *args: str) -> Reply:
        """The reply to a request that takes no request path, such as CLIENT."""
        self.send(args)
        return self.next_reply()


class Pipelined(BasicPath):
    """In a pipeline with other requests of the same kind."""

    def requests(self, args: Args) -> list[Args]:
        other = ("SET", "own:other", "1") if args[0] == "SET" else ("GET", "own:other")
        return [other, other, args, other, other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class Mixed(BasicPath):
    """Between writes and reads."""

    may_write = True

    def requests(self, args: Args) -> list[Args]:
        others = ("SET", "own:other", "1"), ("GET", "own:other")
        return [*others, args, *others]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class Transaction(BasicPath):
    """MULTI, the request and EXEC, sent together."""

    def requests(self, args: Args) -> list[Args]:
        return [("MULTI",), args, ("EXEC",)]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        _, queued, done = replies
        if isinstance(queued, KVError):
            return queued
        return done[0] if isinstance(done, list) else done


class Queued(Transaction):
    """MULTI, the request and EXEC, sent one by one."""

    def begin(self, *args: str) -> None:
        *queued, self._exec = self.requests(args)
        self._begun_replies = [self.ask(*request) for request in queued]

    def send_rest(self) -> None:
        self.send(self._exec)

    def reply(self) -> Reply:
        return self.pick_reply([*self._begun_replies, self.next_reply()])


class Script(BasicPath):
    """``redis.call`` in a script."""

    start: ClassVar = ("EVAL", SCRIPT)
    refuses = "noscript"
    may_write = True  # as in Redis, unless the script says ``no-writes``

    def requests(self, args: Args) -> list[Args]:
        keys = args[1:2]
        return [(*self.start, str(len(keys)), *keys, *args)]

    def counted(self, args: Args) -> Counter[str]:
        return super().counted(args) + Counter(args[:1])

    def logged(self, args: Args) -> str:
        return self.start[0]


class Function(Script):
    """``redis.call`` in a function of a library."""

    start = ("FCALL", "by_path")


class AmongScripts(BasicPath):
    """Between scripts, in a pipeline."""

    may_write = True

    def requests(self, args: Args) -> list[Args]:
        other = "EVAL", "return 1", "0"
        return [other, other, args, other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class ScriptsTogether(Script):
    """A script between others and reads, in a pipeline."""

    def requests(self, args: Args) -> list[Args]:
        others = ("EVAL", "return 1", "0"), ("GET", "own:other")
        return [*others, *super().requests(args), *others]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class TransactionsTogether(Transaction):
    """A transaction between others, in a pipeline."""

    def requests(self, args: Args) -> list[Args]:
        other = [("MULTI",), ("SET", "own:other", "1"), ("EXEC",)]
        return [*other, *super().requests(args), *other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return super().pick_reply(replies[3:6])


class ScriptInTransaction(Script):
    """A script in a transaction, between reads of a pipeline."""

    def requests(self, args: Args) -> list[Args]:
        other = "GET", "own:other"
        return [other, ("MULTI",), *super().requests(args), ("EXEC",), other]

    @property
    def is_answered(self) -> bool:
        """Whether EXEC is: what stands before it may be answered earlier."""
        if not super().is_answered:
            return False
        return b"\r\n*" in self.connection.sock.recv(1 << 16, socket.MSG_PEEK)

    def pick_reply(self, replies: list[Reply]) -> Reply:
        _, _, queued, done, _ = replies
        if isinstance(queued, KVError):
            return queued
        return done[0] if isinstance(done, list) else done


class Blocking(BasicPath):
    """Requests that find nothing, and are served when somebody else has written."""

    writes, reads, event = "BLMOVE", "XREAD", "rpush"

    def execute(self, *args: str, meanwhile: Callable[[], object] | None = None) -> Reply:
        self.begin(*args)
        self.send_rest()
        if meanwhile is not None:
            eventually(self._waits, "it waits")
            meanwhile()
        return self.reply()

    def _waits(self) -> bool:
        return self.nodes.info("clients", self.node_id)["blocked_clients"] == "1"

    def writing(self, key: str) -> Args:
        return "BLMOVE", f"{key}:from", key, "LEFT", "RIGHT", "60"

    def reading(self, key: str) -> Args:
        return "XREAD", "BLOCK", "60000", "STREAMS", key, "0"

    def feed(self, key: str) -> None:
        self.nodes.ask("RPUSH", f"{key}:from", "new", database=self.database)

    def fill(self, key: str, value: str = "old") -> None:
        self.nodes.ask("XADD", key, "*", "field", value, database=self.database)


class Once(BasicPath):
    """In a batch session, as ``kvstore.redis`` sends it: each call of ``send`` is one batch."""

    def connect(self, user: str) -> None:
        self._session = 0
        super().connect(user)
        self._batch = self.ask("ONCE", "HELLO")
        self._session = next(_batch_sessions)

    def execute_all(self, requests: Sequence[Args]) -> list[Reply]:
        size = SESSION_BATCH_REQUESTS_MAX // len(self.requests(requests[0]))
        batches = [requests[at : at + size] for at in range(0, len(requests), size)]
        return [reply for batch in batches for reply in BasicPath.execute_all(self, batch)]

    def send(self, *requests: Args) -> None:
        if self._session:
            self._batch += 1
            numbers = self._session, self._batch, len(requests)
            requests = (("ONCE", "BATCH", *map(str, numbers)), *requests)
        super().send(*requests)


class OnceMixed(Once, Mixed):
    """Before a write of its batch, so that a read goes through the log."""


class OnceTransaction(Once, Transaction):
    """A transaction in a batch."""


class OnceScript(Once, Script):
    """A script in a batch."""


class OnceBlocking(Once, Blocking):
    """A blocking request in a batch, with the ONCE ACK that keeps a move in effect."""

    def reply(self) -> Reply:
        reply = super().reply()
        if self._begun[0][0] == self.writes and isinstance(reply, bytes):
            assert self.ask("ONCE", "ACK", str(self._session), str(self._batch)) == 1
        return reply


class Proxy(BasicPath):
    """Through kv-proxy, which sends writes in batches of its own session."""

    def connect(self, user: str) -> None:
        proxy = self.nodes.proxy(self.node_id)
        assert "moved from=" not in proxy.log(), "the proxy no longer leads to this node"
        self.connection = self._closing.enter_context(RespConnection(proxy.address))
        self._replies = self.connection.replies()
        assert self.ask("PING") == "PONG"  # it connects to the node at the first request
        self.log_in(user)


class ProxyMixed(Proxy, Mixed):
    """A pipeline, which the proxy queues and cuts into batches."""


class ProxyTransaction(Proxy, Transaction):
    """A transaction in one batch of the proxy."""


class ProxyQueued(Proxy, Queued):
    """A transaction that the proxy records over several batches."""


class ProxyScript(Proxy, Script):
    """A script through the proxy."""


class ProxyBlocking(Proxy, Blocking):
    """A blocking request, whose element the proxy holds back until its ONCE ACK is answered."""


class PlainText(BasicPath):
    """Text, as with ``nc``. The answer is JSON."""

    lacks = ("CLIENT TRACKING ON",)

    def connect(self, user: str) -> None:
        address = self.nodes.address(self.node_id)
        self.connection = self._closing.enter_context(LineConnection(address))  # type: ignore[assignment]
        self.log_in(user)

    def send(self, *requests: Args) -> None:
        with suppress(ConnectionError):
            self.connection.send(*map(" ".join, requests))

    def next_reply(self) -> Reply:
        return reply_of(self.connection.answer())  # type: ignore[attr-defined]


def reply_of(answer: dict[str, Any] | None) -> Reply:
    """The reply that was written as JSON."""
    if answer is None:
        return ClosedError()
    if answer["status"] == "ERROR":
        return KVError(answer["message"])
    value = answer.get("value", answer.get("deleted", "OK" if "key" in answer else None))
    return value.encode() if isinstance(value, str) and value != "OK" else value


class Http(BasicPath):
    """``POST /command``, as the page for browsers does it."""

    lacks = "CLIENT NO-TOUCH ON", "CLIENT REPLY OFF", "CLIENT TRACKING ON", "SELECT 3", "WAIT 2 10"

    def connect(self, user: str) -> None:
        host, port = self.nodes.http_address(self.node_id)
        self._http = http.client.HTTPConnection(host, port, timeout=ANSWER_S)
        self._closing.callback(self._http.close)
        self._headers = {"Content-Type": "application/json"}
        if user:
            login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
            self._headers["Authorization"] = f"Basic {login}"

    def execute_all(self, requests: Sequence[Args]) -> list[Reply]:
        return [self.execute(*args) for args in requests]

    @property
    def is_answered(self) -> bool:
        return bool(select.select([self._http.sock], [], [], 0)[0])

    def send(self, *requests: Args) -> None:
        (args,) = requests
        with suppress(ConnectionError):
            self._http.request("POST", "/command", json.dumps(args), self._headers)

    def next_reply(self) -> Reply:
        try:
            response = self._http.getresponse()
            text = response.read().decode()
        except OSError:
            self._http.close()
            return ClosedError()
        if response.status != 200:
            return KVError(text.strip())
        return reply_of(json.loads(text))


class Library(BasicPath):
    """``KVStoreClient``."""

    lacks = "CLIENT NO-TOUCH ON", "CLIENT REPLY OFF", "CLIENT TRACKING ON"

    def connect(self, user: str) -> None:
        login = Login(user=user, password=PASSWORD if user else "", database=self.database)
        addresses = [str(self.nodes.address(self.node_id))]
        client = KVStoreClient(addresses, timeout_s=ANSWER_S, login=login)
        self._client = self._closing.enter_context(client)
        self._thread = self._closing.enter_context(ThreadPoolExecutor(1))
        self._answer: Future[Reply]

    def execute_all(self, requests: Sequence[Args]) -> list[Reply]:
        return self._client.execute_many(requests)

    @property
    def is_answered(self) -> bool:
        return self._answer.done()

    def send(self, *requests: Args) -> None:
        (args,) = requests
        self._answer = self._thread.submit(self._client.execute, *args)

    def next_reply(self) -> Reply:
        try:
            return self._answer.result()
        except KVError as error:
            return error


OpenPath = Callable[..., BasicPath]  # opens a path, with a ``user`` or a ``database``

PRIMARY, SECONDARY = "primary", "secondary"

# The request paths, and the nodes at which they are tested.
REQUEST_PATHS: Final[Sequence[tuple[type[BasicPath], str]]] = (
    (BasicPath, PRIMARY),
    (BasicPath, SECONDARY),
    (Pipelined, PRIMARY),
    (Mixed, PRIMARY),
    (Transaction, PRIMARY),
    (Transaction, SECONDARY),
    (Queued, PRIMARY),
    (Queued, SECONDARY),
    (Script, PRIMARY),
    (Script, SECONDARY),
    (Function, PRIMARY),
    (AmongScripts, PRIMARY),
    (AmongScripts, SECONDARY),
    (ScriptsTogether, PRIMARY),
    (ScriptsTogether, SECONDARY),
    (TransactionsTogether, PRIMARY),
    (TransactionsTogether, SECONDARY),
    (ScriptInTransaction, PRIMARY),
    (ScriptInTransaction, SECONDARY),
    (Blocking, PRIMARY),
    (Blocking, SECONDARY),
    (Once, PRIMARY),
    (Once, SECONDARY),
    (OnceMixed, SECONDARY),
    (OnceTransaction, PRIMARY),
    (OnceScript, SECONDARY),
    (OnceBlocking, PRIMARY),
    (PlainText, PRIMARY),
    (Http, PRIMARY),
    (Http, SECONDARY),
    (Library, PRIMARY),
)
# CI tests each rule on one of these, and ``make exhaustive`` on the others.
PROXY_PATHS: Final[Sequence[tuple[type[Proxy], str]]] = (
    (Proxy, PRIMARY),
    (Proxy, SECONDARY),
    (ProxyMixed, PRIMARY),
    (ProxyMixed, SECONDARY),
    (ProxyTransaction, PRIMARY),
    (ProxyQueued, SECONDARY),
    (ProxyScript, PRIMARY),
    (ProxyScript, SECONDARY),
    (ProxyBlocking, PRIMARY),
    (ProxyBlocking, SECONDARY),
)
