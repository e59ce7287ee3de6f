"""At maxclients, an operator can still connect to a node, but an application can't."""

import json
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest
import redis

from kvstore.node.connections import reserved_connections
from kvstore.node.connections.listener import TCPServer
from kvstore.node.connections.reserved_connections import RESERVED_SLOTS
from kvstore.protocol.replies import OK
from kvstore.protocol.resp import encode_request
from raft.transport.tls import Certificates
from tests.raft.support.certificates import make_certificates
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Cluster, eventually
from tests.support.program import ROOT

REFUSAL: Final = b"-ERR max number of clients reached\r\n"
LIMIT: Final = 2


class Wire:
    """A connection that sends lines as RESP, and reads replies of one line."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock, self.replies = sock, sock.makefile("rb")

    def send(self, *lines: str) -> None:
        self.sock.sendall(b"".join(encode_request(line.encode().split()) for line in lines))

    def ask(self, line: str) -> bytes:
        """Send a command, and return the reply's first line or the content of a bulk string."""
        self.send(line)
        first = self.replies.readline()
        return self.replies.read(int(first[1:]) + 2) if first[:1] == b"$" else first

    def close(self) -> None:
        self.replies.close()
        self.sock.close()


class FullNode:
    """A server with a password, whose client slots are all taken by ``application``."""

    def __init__(self, server: TCPServer, stack: ExitStack) -> None:
        self.server, self._stack = server, stack
        self.port = server.socket.getsockname()[1]
        self.application = [self.log_in() for _ in range(LIMIT)]

    def connect(self) -> Wire:
        sock = socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT_S)
        return self._stack.enter_context(closing(Wire(sock)))

    def log_in(self, login: str = "pw") -> Wire:
        wire = self.connect()
        assert wire.ask(f"AUTH {login}") == b"+OK\r\n"
        return wire


@pytest.fixture
def full(node: PromptNode, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FullNode]:
    directory = tmp_path_factory.mktemp("r")  # A Unix socket's path must be short.
    (directory / "passwords").write_text("pw\n")
    flags = f"--password-file={directory}/passwords", f"--unix-socket={directory}/s"
    with serving(node, directory, *flags, f"--max-clients={LIMIT}") as server, ExitStack() as stack:
        yield FullNode(server, stack)


@pytest.fixture(autouse=True)
def _patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give connections more time to send their first request, in case the machine is busy."""
    monkeypatch.setattr(reserved_connections, "SILENCE_S", WAIT_TIMEOUT_S)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("transport", ["tcp", "unix", pytest.param("tls", marks=pytest.mark.slow)])
def test_node_at_maxclients_serves_admin_commands_but_refuses_data_commands(
    full: FullNode, tmp_path: Path, transport: str, protocol: int
) -> None:
    options = {"password": "pw", "protocol": protocol, "db": 1, "client_name": "ops", "retry": None}
    if transport == "unix":
        options["unix_socket_path"] = str(full.server.service.settings.unix_socket)
    elif transport == "tls":
        files = make_certificates(tmp_path)
        full.server.service.certificates = Certificates(files)
        options |= {"ssl": True, "ssl_ca_certs": str(files.authority)}
    with redis.Redis(port=full.port, **options) as client:
        with pytest.raises(redis.ConnectionError, match="max number of clients reached"):
            client.set("k", "v")

        assert client.info()["maxclients"] == LIMIT
        assert client.ping()
        assert "full of clients" in json.loads(client.execute_command("STATUS"))["trouble"]
        assert client.config_get("maxclients") == {"maxclients": str(LIMIT)}
        assert client.client_unpause()
        assert client.client_kill_filter(_id=client.client_list()[0]["id"]) == 1
        eventually(lambda: not full.server._reserved, "it has the slot of the killed client")
        assert client.get("k") is None


def test_admin_on_a_full_node_can_run_any_command_after_raising_maxclients(full: FullNode) -> None:
    operator = full.connect()

    operator.send("AUTH pw", f"CONFIG SET maxclients {LIMIT + 1}", "SET k v")

    assert [operator.replies.readline() for _ in range(3)] == [b"+OK\r\n"] * 3
    assert operator.ask("GET k") == b"v\r\n"
    assert full.log_in().ask("GET k") == REFUSAL


def test_admin_commands_work_over_the_text_protocol_when_maxclients_is_reached(
    full: FullNode,
) -> None:
    wire = full.connect()

    wire.sock.sendall(b"AUTH pw\nCLUSTER\nSET k v\nSTATUS\n")

    login, cluster, refusal = wire.replies.readlines()
    assert json.loads(login)["status"] == json.loads(cluster)["status"] == "OK"
    assert refusal == REFUSAL


@pytest.mark.parametrize(
    "line",
    [
        *("SET k v", "GET k", "PING", "MULTI", "BLPOP q 0", "SUBSCRIBE c", "MONITOR", "EVAL x 0"),
        *("ONCE HELLO", "CLUSTER SLOTS", "CLIENT TRACKING ON", "SCRIPT LOAD x", "CLIENT", "NOSUCH"),
    ],
)
@pytest.mark.slow
def test_client_over_the_connection_limit_may_run_only_admin_commands(
    full: FullNode, line: str
) -> None:
    wire = full.log_in()

    wire.send(line, "CONFIG SET maxclients 99")

    assert wire.replies.read() == REFUSAL
    assert full.application[0].ask("DBSIZE") == b":0\r\n"
    assert full.server.service.settings.max_clients == LIMIT
    assert full.server.service.statistics.refusals_count == 1


def test_only_a_logged_in_admin_may_exceed_maxclients(full: FullNode) -> None:
    assert full.application[0].ask("ACL SETUSER app on >x ~* +@all -@admin") == b"+OK\r\n"
    guesser = full.connect()

    assert guesser.ask("AUTH wrong").startswith(b"-WRONGPASS")
    assert guesser.ask("INFO") == REFUSAL
    assert full.log_in("app x").ask("CLIENT UNPAUSE") == REFUSAL


def test_client_over_the_connection_limit_is_refused_rather_than_paused(
    full: FullNode,
) -> None:
    assert full.application[0].ask("CLIENT PAUSE 100000 ALL") == b"+OK\r\n"
    full.application[1].send("INCR n")

    assert full.log_in().ask("INFO") == REFUSAL
    assert full.log_in().ask("CLIENT UNPAUSE") == b"+OK\r\n"
    assert full.application[1].replies.readline() == b":1\r\n"


@pytest.mark.parametrize("speaks_tls", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_connection_over_the_client_limit_is_refused_if_it_sends_nothing(
    full: FullNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, speaks_tls: bool
) -> None:
    if speaks_tls:
        certificates = full.server.service.certificates = Certificates(make_certificates(tmp_path))
        wait_readable = reserved_connections.wait_readable
        # Make the wait for a request time out at once, but not the wait for the TLS handshake.
        monkeypatch.setattr(
            reserved_connections,
            "wait_readable",
            lambda sock, within_s: type(sock) is socket.socket and wait_readable(sock, within_s),
        )
        with certificates.client_context().wrap_socket(full.connect().sock) as sock:
            assert sock.recv(100) == REFUSAL
    else:
        monkeypatch.setattr(reserved_connections, "SILENCE_S", 0)
        assert full.connect().replies.read() == REFUSAL


@pytest.mark.slow
@pytest.mark.parametrize("sent", [(), ("AUTH pw",), ("AUTH pw", "ROLE")], ids=len)
def test_new_connection_evicts_an_idle_connection_from_the_slots_reserved_for_admins(
    full: FullNode, sent: tuple[str, ...]
) -> None:
    idle = []
    for _ in range(3 * RESERVED_SLOTS):
        idle.append(full.connect())
        for line in sent:
            idle[-1].ask(line)

    assert full.log_in().ask("CLIENT UNPAUSE") == b"+OK\r\n"
    assert idle[0].replies.read().endswith(REFUSAL)
    assert len(full.server._slots) == LIMIT + RESERVED_SLOTS
    assert all(each.ask("PING") == b"+PONG\r\n" for each in full.application)


def test_admin_stays_connected_while_new_clients_flood_a_full_node(full: FullNode) -> None:
    operator = full.log_in()
    operator.ask("STATUS")

    for _ in range(2 * RESERVED_SLOTS):
        full.log_in()

    assert operator.ask("CLIENT UNPAUSE") == b"+OK\r\n"


def test_admin_can_connect_after_maxclients_is_lowered_below_the_client_count(
    full: FullNode,
) -> None:
    service = full.server.service
    service.apply_settings(replace(service.settings, max_clients=1))

    assert full.log_in().ask("CONFIG SET maxclients 9") == b"+OK\r\n"


@pytest.mark.cluster
def test_redis_cli_can_end_a_client_pause_even_when_maxclients_is_reached() -> None:
    if shutil.which("redis-cli") is None:
        pytest.skip("redis-cli is not installed")
    with Cluster(*SHORT_TIMERS, "--max-clients=20", nodes=1) as cluster, ExitStack() as stack:
        address, stops = cluster.address("node1"), threading.Event()
        held: list[Wire] = []

        def run(*argv: object) -> str:
            return subprocess.run(
                [*map(str, argv)], cwd=ROOT, capture_output=True, text=True, check=False
            ).stdout

        def open_connections() -> None:
            while not stops.wait(0.01):
                held.append(Wire(socket.create_connection(address, WAIT_TIMEOUT_S)))
                with suppress(OSError):
                    held[-1].send("INCR n")
                if len(held) > 20 + 4 * RESERVED_SLOTS:
                    held.pop(20 + RESERVED_SLOTS).close()

        with cluster.resp("node1") as client:
            assert client.ask("CLIENT", "PAUSE", "1000000", "WRITE") == OK
        pool = threading.Thread(target=open_connections)
        pool.start()
        stack.callback(lambda: [each.close() for each in held])
        stack.callback(pool.join)
        stack.callback(stops.set)
        eventually(lambda: len(held) > 20 + 2 * RESERVED_SLOTS, "the node is full")
        cli = "redis-cli", "-p", address.port

        status = run(sys.executable, "cluster_manager.py", "status", f"--endpoints={address}")
        assert "it is full of clients" in status
        assert "max number of clients reached" in run(*cli, "GET", "n")
        assert run(*cli, "-3", "CLIENT", "LIST").count("flags=b") == 20
        assert run(*cli, "CLIENT", "UNPAUSE") == "OK\n"
        assert held[0].replies.readline().startswith(b":")
