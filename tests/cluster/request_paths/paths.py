"""Request paths: the ways to send a request, such as in a pipeline, MULTI, a script or HTTP.

Each class implements one path. A test that takes the fixture ``request_path`` runs on the paths in
``REQUEST_PATHS`` and ``PROXY_PATHS``. Mark it with ``about_command`` if it needs a command that
some paths don't support.
"""

import base64
import http.client
import json
import select
import socket
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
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
from kvstore.store.commands.registry import COMMANDS
from tests.cluster.request_paths.nodes import PASSWORD, Nodes
from tests.support.processes.cluster import ANSWER_S, LineConnection, RespConnection, eventually

Args = Sequence[str]

LIBRARY: Final = """#!lua name=request_paths
redis.register_function('by_path', function(keys, args) return redis.call(unpack(args)) end)"""
SCRIPT: Final = "return redis.call(unpack(ARGV))"

_batch_sessions = count(1)


class ClosedError(KVError):
    """The node closed the connection instead of replying."""


class BasicPath:
    """Sends one request at a time over RESP. This is the base class of all request paths.

    ``execute`` has three steps, so that a test can act between them: ``begin`` prepares the
    request, ``send_rest`` sends what is left, and ``reply`` waits for the reply.
    """

    writes: ClassVar = "SET"
    reads: ClassVar = "GET"
    event: ClassVar = "set"  # The keyspace event of this path's write.
    refuses: ClassVar = ""  # This path refuses the commands that have this flag.
    lacks: ClassVar[Sequence[str]] = ()  # Connection commands that this path refuses.
    may_write: ClassVar = False  # If true, CLIENT PAUSE WRITE delays even reads on this path.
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
        """Send a request and return its reply or error. Call ``meanwhile`` just before it runs."""
        self.begin(*args)
        meanwhile()
        self.send_rest()
        return self.reply()

    def execute_all(self, requests: Sequence[Args]) -> list[Reply]:
        """Send many requests, pipelined if the path allows it, and return their replies."""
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
        """Return the commands that this path sends in order to run ``args``."""
        return [args]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        """Pick the request's own reply from the replies to all commands that were sent."""
        return replies[0]

    def counted(self, args: Args) -> Counter[str]:
        """Return the calls that INFO commandstats should count for this request."""
        return Counter(request[0] for request in self.requests(args))

    def logged(self, args: Args) -> str:
        """Return how the request's SLOWLOG entry should begin."""
        return " ".join(args)

    # ---- A write and a read of a key ----

    def writing(self, key: str) -> Args:
        return "SET", key, "new"

    def reading(self, key: str) -> Args:
        return "GET", key

    def feed(self, key: str) -> None:
        """Create any input that this path's write of ``key`` needs, such as a list to pop from."""

    def fill(self, key: str, value: str = "old") -> None:
        """Create ``key``, so that this path's read finds it."""
        self.nodes.ask("SET", key, value, database=self.database)

    def write(self, key: str) -> Reply:
        return self.execute(*self.writing(key), meanwhile=lambda: self.feed(key))

    def read(self, key: str) -> Reply:
        return self.execute(*self.reading(key), meanwhile=lambda: self.fill(key))

    # ---- The connection ----

    def send(self, *requests: Sequence[str | bytes]) -> None:
        with suppress(ConnectionError):  # The node may reject a request before all of it is sent.
            encoded = ([a.encode() if isinstance(a, str) else a for a in args] for args in requests)
            self.connection.sock.sendall(b"".join(map(encode_request, encoded)))

    def next_reply(self) -> Reply:
        try:
            return next(self._replies, ClosedError())
        except ConnectionError:
            return ClosedError()

    def ask(self, *args: str) -> Reply:
        """Send a command as it is, without this path's wrapping, and return the reply."""
        self.send(args)
        return self.next_reply()


class Pipelined(BasicPath):
    """Sends the request in the middle of a pipeline of SETs, or of GETs."""

    def requests(self, args: Args) -> list[Args]:
        other = ("SET", "own:other", "1") if args[0] == "SET" else ("GET", "own:other")
        return [other, other, args, other, other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class Mixed(BasicPath):
    """Sends the request in the middle of a pipeline that mixes SETs and GETs."""

    may_write = True

    def requests(self, args: Args) -> list[Args]:
        others = ("SET", "own:other", "1"), ("GET", "own:other")
        return [*others, args, *others]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class Transaction(BasicPath):
    """Sends MULTI, the request and EXEC in one pipeline."""

    def requests(self, args: Args) -> list[Args]:
        return [("MULTI",), args, ("EXEC",)]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        _, queued, done = replies
        if isinstance(queued, KVError):
            return queued
        return done[0] if isinstance(done, list) else done


class Queued(Transaction):
    """Sends MULTI, the request and EXEC one at a time."""

    def begin(self, *args: str) -> None:
        *queued, self._exec = self.requests(args)
        self._begun_replies = [self.ask(*request) for request in queued]

    def send_rest(self) -> None:
        self.send(self._exec)

    def reply(self) -> Reply:
        return self.pick_reply([*self._begun_replies, self.next_reply()])


class Script(BasicPath):
    """Runs the request with ``redis.call`` in an EVAL script."""

    start: ClassVar = ("EVAL", SCRIPT)
    refuses = "noscript"
    may_write = True  # As in Redis, a script counts as a write unless it declares no-writes.

    def requests(self, args: Args) -> list[Args]:
        keys = args[1:2]
        return [(*self.start, str(len(keys)), *keys, *args)]

    def counted(self, args: Args) -> Counter[str]:
        return super().counted(args) + Counter(args[:1])

    def logged(self, args: Args) -> str:
        return self.start[0]


class Function(Script):
    """Runs the request with ``redis.call`` in a function that FCALL invokes."""

    start = ("FCALL", "by_path")


class AmongScripts(BasicPath):
    """Sends the request in a pipeline, between EVALs."""

    may_write = True

    def requests(self, args: Args) -> list[Args]:
        other = "EVAL", "return 1", "0"
        return [other, other, args, other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class ScriptsTogether(Script):
    """Runs the request in a script, which is pipelined between other scripts and GETs."""

    def requests(self, args: Args) -> list[Args]:
        others = ("EVAL", "return 1", "0"), ("GET", "own:other")
        return [*others, *super().requests(args), *others]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return replies[2]


class TransactionsTogether(Transaction):
    """Sends the request in a transaction, which is pipelined between other transactions."""

    def requests(self, args: Args) -> list[Args]:
        other = [("MULTI",), ("SET", "own:other", "1"), ("EXEC",)]
        return [*other, *super().requests(args), *other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        return super().pick_reply(replies[3:6])


class BulkTransactions(Transaction):
    """Like ``TransactionsTogether``, with two commands in each. Those may be executed in bulk."""

    def requests(self, args: Args) -> list[Args]:
        write, read = ("SET", "own:other", "1"), ("GET", "own:other")
        other = [("MULTI",), write, read, ("EXEC",)]
        # A command with too few arguments aborts its transaction, and the read would not be counted.
        spec = COMMANDS.get(args[0])
        body = [args, read] if spec and len(args) >= abs(spec.arity) else [args]
        return [*other, ("MULTI",), *body, ("EXEC",), *other]

    def pick_reply(self, replies: list[Reply]) -> Reply:
        begun, queued, *_, done = replies[4:-4]
        return super().pick_reply([begun, queued, done])


class ScriptInTransaction(Script):
    """Runs the request in a script inside MULTI, which is pipelined between two GETs."""

    def requests(self, args: Args) -> list[Args]:
        other = "GET", "own:other"
        return [other, ("MULTI",), *super().requests(args), ("EXEC",), other]

    @property
    def is_answered(self) -> bool:
        """Whether EXEC's reply has arrived. The replies before it may arrive earlier."""
        if not super().is_answered:
            return False
        return b"\r\n*" in self.connection.sock.recv(1 << 16, socket.MSG_PEEK)

    def pick_reply(self, replies: list[Reply]) -> Reply:
        _, _, queued, done, _ = replies
        if isinstance(queued, KVError):
            return queued
        return done[0] if isinstance(done, list) else done


class Blocking(BasicPath):
    """Writes with BLMOVE and reads with XREAD. Both block until another client supplies data."""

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
    """Uses a batch session, as ``kvstore.redis`` does. Each call of ``send`` is one batch."""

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
    """Puts a later write in the same batch, which makes even a read go through the Raft log."""


class OnceTransaction(Once, Transaction):
    """Sends a transaction in a batch session."""


class OnceScript(Once, Script):
    """Sends a script in a batch session."""


class OnceBlocking(Once, Blocking):
    """Sends a blocking request in a batch session, and confirms a BLMOVE with ONCE ACK."""

    def reply(self) -> Reply:
        reply = super().reply()
        if self._begun[0][0] == self.writes and isinstance(reply, bytes):
            assert self.ask("ONCE", "ACK", str(self._session), str(self._batch)) == 1
        return reply


class Proxy(BasicPath):
    """Sends requests through kv-proxy, which puts writes in its own batch session."""

    def connect(self, user: str) -> None:
        proxy = self.nodes.proxy(self.node_id)
        assert "moved from=" not in proxy.log(), "the proxy no longer leads to this node"
        self.connection = self._closing.enter_context(RespConnection(proxy.address))
        self._replies = self.connection.replies()
        assert self.ask("PING") == "PONG"  # The proxy connects to the node on the first request.
        self.log_in(user)


class ProxyMixed(Proxy, Mixed):
    """Sends a mixed pipeline through the proxy, which splits it into batches."""


class ProxyTransaction(Proxy, Transaction):
    """Sends a pipelined transaction through the proxy, which forwards it as one batch."""


class ProxyQueued(Proxy, Queued):
    """Sends a transaction through the proxy, one command at a time."""


class ProxyScript(Proxy, Script):
    """Sends a script through the proxy."""


class ProxyBlocking(Proxy, Blocking):
    """Sends a blocking request through the proxy, which acknowledges the pop itself."""


class PlainText(BasicPath):
    """Uses the plain text protocol, as with ``nc``. Replies are JSON."""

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
    """Convert a JSON reply to the equivalent RESP reply."""
    if answer is None:
        return ClosedError()
    if answer["status"] == "ERROR":
        return KVError(answer["message"])
    value = answer.get("value", answer.get("deleted", "OK" if "key" in answer else None))
    return value.encode() if isinstance(value, str) and value != "OK" else value


class Http(BasicPath):
    """Sends requests with ``POST /command``, as the web page does."""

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
    """Sends requests with ``KVStoreClient``."""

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


OpenPath = Callable[..., BasicPath]  # Opens a request path. Takes an optional user and database.

PRIMARY, SECONDARY = "primary", "secondary"

# Each request path, with the role of the node that it is tested against.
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
    (BulkTransactions, PRIMARY),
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
# CI runs each test on one of these paths, and `make exhaustive` on the others.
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

_PATHS_OF_THE_EVENT_LOOP: Final = [
    row for row in (*REQUEST_PATHS, *PROXY_PATHS) if row[0] is not Http
]
# For each key of ``ROUTES_OFF``, some paths whose requests must then take another route.
# ``test_routes.py`` checks that they do.
DIVERTED_PATHS: Final[Mapping[str, Sequence[tuple[type[BasicPath], str]]]] = {
    "no-FAST_PATH": (
        *((BasicPath, PRIMARY), (BasicPath, SECONDARY), (Pipelined, PRIMARY)),
        *((Once, SECONDARY), (Proxy, PRIMARY)),
    ),
    "no-SIMPLE": (
        (Mixed, PRIMARY),
        (Mixed, SECONDARY),
        (BulkTransactions, PRIMARY),
        (PlainText, PRIMARY),
    ),
    "no-ADMITTED": (
        *((Transaction, PRIMARY), (Queued, SECONDARY), (Script, PRIMARY), (Blocking, PRIMARY)),
        *((ScriptsTogether, SECONDARY), (OnceMixed, SECONDARY), (ProxyTransaction, PRIMARY)),
    ),
    # No path subscribes, but the listeners of some rules do.
    "no-SUBSCRIPTION": ((BasicPath, PRIMARY), (BasicPath, SECONDARY)),
    "no-LOCAL": ((Queued, PRIMARY), (Queued, SECONDARY), (ProxyQueued, SECONDARY)),
    "only-THREAD": _PATHS_OF_THE_EVENT_LOOP,
}


def case_id(kind: type[BasicPath], role: str, switch: str = "") -> str:
    """Return the id of a test's case. ``switch`` is a key of ``ROUTES_OFF``."""
    return "-".join(filter(None, (kind.__name__, role, switch)))
