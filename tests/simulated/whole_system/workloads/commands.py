"""Workloads that send random data commands and admin commands over every request path.

They do not check the replies' contents, which ``tests/compatibility/redis_replies`` does. But each
request must be answered, no thread may crash, and the nodes' state hashes must stay equal.
"""

import base64
import json
import socket
import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress

from kvstore.store.commands.registry import COMMANDS
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import HTTP_PORT
from tests.simulated.whole_system.connections import Address, Connection, Error, Login, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import LOOPBACK
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.limits import (
    FAILOVER_TIMEOUT_S,
    Harm,
    Limit,
)
from tests.simulated.whole_system.site import PROXY_HTTP_PORT
from tests.simulated.whole_system.trouble import Excuse
from tests.simulated.whole_system.workloads.base import BARE_ROUTES, Workload
from tests.support.usages import requests

DATABASE = 1  # A separate database, so that random commands can't touch other workloads' keys.
_OTHER_DATABASES = {b"FLUSHALL", b"SWAPDB", b"MOVE", b"COPY", b"SESSION", b"ONCE"}
_LARGE_RESULTS = {b"SETRANGE", b"SETBIT", b"BITFIELD"}  # These commands could fill a small disk.
_UNAVAILABLE = "CLUSTERDOWN", "LOADING", "NOSPACE", "TRYAGAIN", "BUSY"
_CALL = "return redis.pcall(unpack(ARGV))"
HTTP_PATHS = "/", "/livez", "/readyz", "/readyz?primary", "/metrics", "/status", "/top", "/history"
HTTP_PATHS += "/keys?database=1", "/memory", "/troubleshooting", "/backup", "/nothing"


def ask_http(address: Address, login: Login, path: str, body: object = None) -> bytes:
    """Return the response to a GET or to a POST of JSON. Read a stream for only a second."""
    data = b"" if body is None else json.dumps(body).encode()
    secret = base64.b64encode(f"{login.user}:{login.password}".encode()).decode()
    head = [
        f"{'POST' if data else 'GET'} {path} HTTP/1.1",
        f"Host: {address[0]}",
        "Connection: close",
    ]
    head += [f"Authorization: Basic {secret}"] if login.password else []
    head += ["Content-Type: application/json", f"Content-Length: {len(data)}"] if data else []
    with socket.create_connection(address, 30) as sock:
        sock.sendall("\r\n".join([*head, "", ""]).encode() + data)
        response = sock.recv(1 << 20)
        deadline_s = time.monotonic() + 1
        sock.settimeout(1)
        with suppress(TimeoutError):
            while time.monotonic() < deadline_s and (more := sock.recv(1 << 20)):
                response += more
        return response


class _Asking(Workload):
    """The base for clients that call ``ask`` in a loop, and reconnect after an error."""

    def start_asking(self, routes: Sequence[Route] = BARE_ROUTES) -> None:
        self.spawn(self._run, routes, FAILOVER_TIMEOUT_S + 10)

    def ask(self, client: Client, connection: Connection) -> None:
        raise NotImplementedError

    def _run(self, client: Client) -> None:
        since_s = history.now_s
        while self.is_running:
            began_s = history.now_s
            try:
                with client.connect_bare() as connection:
                    setup = [("HELLO", client.protocol), ("SELECT", DATABASE)]
                    for reply in connection.pipeline(setup):
                        require(reply)
                    while self.think():
                        began_s = history.now_s
                        self.ask(client, connection)
                        client.record_reply(since_s, began_s)
                        since_s = began_s
            except OSError as error:
                # The connection may also have been idle during an HTTP request in ``ask``.
                was_idle = client.may_have_been_idle(since_s, history.now_s)
                if isinstance(error, TimeoutError) or not was_idle:
                    client.check_error(self.last, error, began_s, since_s)
                since_s = began_s
                time.sleep(0.5)

    def send(self, client: Client, connection: Connection, commands: Sequence) -> None:
        """Send commands. An error that means "unavailable" fails the run if there is no fault."""
        began_s = history.now_s
        for reply in connection.pipeline(commands):
            if isinstance(reply, Error) and reply.code in _UNAVAILABLE:
                client.check_error(self.last, reply, began_s, began_s)
        client.count_call(began_s)

    def ask_node_by_http(self, client: Client, path: str, body: object = None) -> None:
        """Send an HTTP request to a random node, which must answer unless a fault affects it."""
        node, began_s = self.rng.choice(self.site.cluster.nodes), history.now_s
        if self.site.setup.has("--http-port"):
            try:
                response = ask_http((node.address[0], HTTP_PORT), self.site.users.login, path, body)
            except OSError as error:
                response = repr(error).encode()
            is_answer = response.startswith(b"HTTP/1.") and response[9:12] != b"500"
            if not is_answer and not client.at_node(node).may_suffer(
                Harm.ERROR | Harm.HOLD, began_s
            ):
                history.fail("availability", f"{node} answered {path} with {response[:80]!r}")


class KeyCommands(_Asking):
    """Sends random commands on keys, with random arguments."""

    chance = 0.5

    def start(self) -> None:
        self._generator = HistoryGenerator(self.rng.getrandbits(32), for_redis=False)
        self.last: object = "its login"
        for _ in range(2):
            self.start_asking()

    def _pick(self) -> list[bytes]:
        while True:
            args = self._generator.random_args()
            if args[0] not in _OTHER_DATABASES | _LARGE_RESULTS:
                spec = COMMANDS.get(args[0]) or COMMANDS[args[0].decode()]
                if "blocking" not in spec.flags and b"BLOCK" not in args:
                    return args

    def ask(self, client: Client, connection: Connection) -> None:
        commands = self.last = [self._pick() for _ in range(self.rng.choice((1, 1, 3, 8)))]
        match self.rng.choice(
            ("pipeline", "pipeline", "MULTI", "WATCH", "script", "HTTP", "plain")
        ):
            case "MULTI":
                commands = [("MULTI",), *commands, (self.rng.choice(("EXEC", "EXEC", "DISCARD")),)]
            case "WATCH":
                connection.call("WATCH", *(args[1] for args in commands if len(args) > 1), "k")
                commands = [("MULTI",), *commands, ("EXEC",)]
            case "script":
                commands = [("EVAL", _CALL, 0, *args) for args in commands]
            case "HTTP":
                body = [arg.decode(errors="replace") for arg in commands[0]]
                self.ask_node_by_http(client, f"/command?database={DATABASE}", body)
            case "plain":  # A pipeline of plain SETs or GETs takes the server's fast path.
                verb = self.rng.choice((["SET", "value"], ["GET"]))
                commands = [(verb[0], f"plain:{n}", *verb[1:]) for n in range(40)]
        began_s = history.now_s
        self.send(client, connection, commands)
        # The scripts of a pipeline may run one after another, so each adds to the allowed wait.
        further_count = sum(args[0] == "EVAL" for args in commands[1:])
        client.check_wait(commands[0][0], began_s + further_count * self.site.setup.request_s_max)


# ``Questions`` sends these besides the forms from the command table. Only SCRIPT KILL affects other
# workloads.
_QUESTIONS = """
INFO everything; CLIENT LIST; CLIENT INFO; CLIENT GETNAME; CLIENT TRACKINGINFO; CLIENT NO-TOUCH OFF
CLIENT KILL ID 1; CLIENT UNBLOCK 1; CLIENT SETINFO LIB-NAME x; CLIENT PAUSE 20 WRITE
CONFIG GET *; CONFIG RESETSTAT; CONFIG SET slowlog-log-slower-than 5000; CONFIG SET tcp-keepalive 90
ACL LIST; ACL LOG; ACL USERS; ACL GETUSER default; ACL DRYRUN default GET k; ACL SETUSER guest off
SLOWLOG RESET; LATENCY DOCTOR; LATENCY HISTOGRAM; MEMORY STATS; MEMORY DOCTOR; MEMORY PURGE; TOP
PUBSUB NUMSUB k; PUBSUB SHARDCHANNELS; PUBSUB SHARDNUMSUB k; FUNCTION LIST; FUNCTION STATS
SCRIPT KILL; SCRIPT FLUSH; CLUSTER NODES; CLUSTER SHARDS; CLUSTER SLOTS; SENTINEL REPLICAS mymaster
WAIT 1 100; WAITAOF 0 1 100; BLPOP nothing 0.05; XREAD BLOCK 50 STREAMS nothing $; KEYS *; SCAN 0
"""
_NOT_ASKED = {
    *("HELLO", "AUTH", "SELECT", "RESET", "QUIT", "MULTI", "READONLY", "REPLCONF", "ONCE"),
    *("FAILOVER", "SHUTDOWN", "REPLICAOF", "SLAVEOF", "BACKUP", "SYNC", "PSYNC", "FUNCTION"),
    *("SAVE", "BGSAVE", "BGREWRITEAOF", "WAIT", "WAITAOF", "COMMAND"),
}


class Questions(_Asking):
    """Sends the commands of dashboards, tools and operators while the other workloads run."""

    chance = 0.4

    def start(self) -> None:
        self._commands = [
            text.split() for line in _QUESTIONS.splitlines() for text in line.split(";") if text
        ]
        for spec in COMMANDS.values():
            if (
                not spec.is_for_store
                and spec.name not in _NOT_ASKED
                and "subscribes" not in spec.flags
            ):
                self._commands += requests(spec.usage)
        self.last: object = "its login"
        self.start_asking()
        self.spawn(self._use_other_paths, [Route.NODE])

    def ask(self, client: Client, connection: Connection) -> None:
        self.last = self.rng.sample(self._commands, 2)
        kill = Excuse(Limit.SCRIPT_WORKER, harms=Harm.ERROR, errors="Script killed by user")
        with self.site.trouble.add(kill) if ["SCRIPT", "KILL"] in self.last else nullcontext():
            self.send(client, connection, self.last)

    def _use_other_paths(self, client: Client) -> None:
        while self.pause(self.rng.uniform(0, 3)):
            with suppress(OSError):
                self.rng.choice(
                    (
                        *[lambda: self.ask_node_by_http(client, self.rng.choice(HTTP_PATHS))] * 4,
                        lambda: self.ask_node_by_http(client, "/changes?keys=*"),
                        self._ask_proxy_by_http,
                        self._send_lines,
                        self._monitor,
                        self._use_socket_file,
                        self._run_tool,
                    )
                )()

    def _ask_proxy_by_http(self) -> None:
        path = self.rng.choice(("/livez", "/readyz", "/metrics"))
        ask_http((LOOPBACK, PROXY_HTTP_PORT), Login(), path)

    def _monitor(self) -> None:
        with self.rng.choice(self.site.cluster.data_nodes).connect(1) as connection:
            connection.call("MONITOR")
            for _ in range(10):
                connection.read()

    def _send_lines(self) -> None:
        user, password = self.site.users.login
        lines = [f"AUTH {user} {password}"] * bool(password) + [f"SELECT {DATABASE}"]
        lines += ['SET line {"a": 1}', "GET line", "CAS line 1 x", "KEYS l*", "DELETE line", "HELP"]
        with socket.create_connection(self.rng.choice(self.site.cluster.nodes).address, 30) as sock:
            sock.sendall("\n".join([*lines, "QUIT\n"]).encode())
            while sock.recv(1 << 16):
                pass

    def _use_socket_file(self) -> None:
        node = self.rng.choice(self.site.cluster.data_nodes)

        def main() -> None:
            with (
                suppress(OSError),
                Connection(f"{node.disk.path}/socket", self.site.users.login) as local,
            ):
                local.pipeline([("SELECT", DATABASE), ("LPUSH", "local", 1), ("BLPOP", "local", 1)])

        Program(node.machine, self.name, main).wait()

    def _run_tool(self) -> None:
        self.site.cluster.run_tool(*self.rng.choice(("status", "top --once", "memory")).split())
