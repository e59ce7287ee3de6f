"""A real server process: its sockets, signals, exit codes, and Redis' tools against it."""

import contextlib
import json
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest
import redis

from kvstore.errors import BadRequestError, KVError
from kvstore.health.codes import Code
from kvstore.manager.ports import find_free_ports
from kvstore.node.connections.connection import lingering_close
from kvstore.node.watchdog.watchdog import FIRST_CONTACT_S, HealthChecks
from raft.core.membership import Identity, Member, Membership
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import SteppedClock
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    WAIT_TIMEOUT_S,
    Cluster,
    LineConnection,
    RespConnection,
    SingleNode,
    ask,
    eventually,
)
from tests.support.usages import requests

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

REQUEST_BYTES_MAX = 1024 * 1024
EXIT_USAGE = 2
EXIT_CONFIG = 78
# How much a process may grow without a leak: by caches, memory arenas and thread stacks.
GROWTH_BYTES_MAX = 24 * 1024 * 1024

Start = Callable[..., SingleNode]


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    """Yield a single-node cluster with a small limit on the request size."""
    limit = ("--max-request-bytes", str(REQUEST_BYTES_MAX))
    with Cluster(*SHORT_TIMERS, *limit, nodes=1, forks=False) as cluster:
        yield cluster


def exchange(address: tuple[str, int], data: bytes, timeout_s: float = 10.0) -> bytes:
    """Send ``data``, close the sending side, and return all that the server answers."""
    with socket.create_connection(address, timeout=timeout_s) as sock:
        # After a reset, ``shutdown`` may raise ENOTCONN, which is not a ConnectionError.
        with contextlib.suppress(OSError):
            sock.sendall(data)
            sock.shutdown(socket.SHUT_WR)
        return receive_all(sock)


def receive_all(sock: socket.socket) -> bytes:
    """Return all bytes that arrive until the other side closes."""
    received = b""
    with contextlib.suppress(ConnectionError):
        while data := sock.recv(65536):
            received += data
    return received


# ---- Both protocols ----------------------------------------------------------------------------


def _as_resp(argv: Sequence[str]) -> bytes:
    args = b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg.encode()) for arg in argv)
    return b"*%d\r\n%s" % (len(argv), args)


def test_server_does_not_execute_an_unterminated_write_at_eof(
    single: Cluster,
) -> None:
    """The write may be truncated. A read is still answered, as for ``printf 'GET x' | nc -N``."""
    address = single.address("node1")

    assert exchange(address, b"SET last 1\n").startswith(b'{"status": "OK"')
    assert b"not done: the last line has no newline" in exchange(address, b"SET last 10")
    assert b'"value": 1' in exchange(address, b"PING\nGET last")
    assert exchange(address, _as_resp(["SET", "last", "2"])[:-2]) == b""
    assert ask(address, "GET last")["value"] == 1


# ---- Redis' clients and tools ------------------------------------------------------------------


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_parses_the_replies_to_introspection_commands(
    single: Cluster, protocol: int
) -> None:
    _, port = single.address("node1")
    with redis.Redis(
        port=port, protocol=protocol, client_name="tests", decode_responses=True
    ) as client:
        info = client.info()
        assert (info["role"], info["tcp_port"]) == ("master", port)
        assert info["raft_role"] == "PRIMARY"
        assert client.info("replication").keys() >= {"role", "connected_slaves"}
        assert client.config_get("max*")["maxclients"] == "10000"
        assert client.client_getname() == "tests"
        assert any(row["name"] == "tests" for row in client.client_list())
        assert client.command_count() == len(client.command())
        assert client.role()[0] == "master"
        assert len(client.time()) == 2


# Errors that depend on the server's state, and so don't mean that the request is malformed.
AS_THINGS_ARE: Final = re.compile(
    "no such key|requires the key to exist|key does not exist|already in progress", re.IGNORECASE
)


def test_every_command_listed_in_the_help_text_is_accepted(
    single: Cluster,
) -> None:
    for line in single.ask("node1", "HELP")["commands"]:
        for args in requests(line):
            if args[0] in {"EXEC", "DISCARD"}:
                continue  # These need a MULTI, but each request here uses a new connection.
            single.ask("node1", "SET k v" if "RENAME" in args[0] else "DEL k")
            answer = single.ask("node1", " ".join(args))
            is_wrong = answer.get("code") == "BAD_REQUEST"
            assert not is_wrong or AS_THINGS_ARE.search(answer["message"]), args

    assert "redis-cli" in single.ask("node1", "HELP FCALL")["syntax"]

    with single.resp("node1") as connection:
        taught = connection.ask("HELP")
    assert isinstance(taught, list)
    for usage in taught[::2]:
        assert isinstance(usage, bytes)
        if usage.startswith((b"EVALSHA", b"FCALL", b"RESTORE", b"PSYNC", b"SYNC")):
            continue  # These need a loaded script, function or dump, or are meant for replicas.
        for args in requests(usage.decode()):
            with single.resp("node1") as connection:
                connection.ask(*("SET k v" if "RENAME" in args[0] else "DEL k").split())
                if args[0] in {"EXEC", "DISCARD"}:
                    connection.ask("MULTI")
                reply = connection.ask(*args)
                assert not isinstance(reply, BadRequestError) or AS_THINGS_ARE.search(str(reply)), (
                    args
                )


def test_node_bound_to_an_ipv6_address_accepts_clients_and_peers(start: Start) -> None:
    (port,) = find_free_ports(1)
    start("--host=::1", f"--join=[::1]:{port}", port=port).await_output("serving")

    assert ask(("::1", port), "SET k 1")["status"] == "OK"
    (member,) = ask(("::1", port), "CLUSTER")["members"]
    socket.create_connection(("::1", member["peer_port"]), WAIT_TIMEOUT_S).close()


def _tool(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed")
    return path


def test_redis_benchmark_runs_without_errors(single: Cluster) -> None:
    """redis-benchmark sends CONFIG GET first, and stops at any error reply."""
    _, port = single.address("node1")
    command = [_tool("redis-benchmark"), "-p", str(port), "-q", "-n", "500", "-c", "5"]

    # Without -t, redis-benchmark begins with an inline PING.
    for more in (["-t", "ping,set,get,incr,mset"], ["-t", "set", "-P", "16"]):
        run = subprocess.run(
            [*command, *more], capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True
        )
        assert "requests per second" in run.stdout
        assert "ERR" not in run.stdout + run.stderr


# ---- Start, stop, exit status ------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_sigterm_and_sigint_stop_the_server_cleanly_without_data_loss(
    start: Start, number: signal.Signals
) -> None:
    node = start("--log-format=json")
    node.serves()

    node.popen.send_signal(number)

    assert node.exit_status() == 0
    for line in node.output.splitlines():
        assert json.loads(line).keys() >= {"time", "level", "thread", "message"}
    _, port = node.address
    start(port=port).await_output("serving")
    eventually(lambda: ask(node.address, "GET k").get("value") == 1, "it is there")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_sigterm_and_sigint_cleanly_stop_a_server_waiting_to_join(
    start: Start, number: signal.Signals
) -> None:
    (nobody,) = find_free_ports(1)
    node = start(f"--join=127.0.0.1:{nobody}", founds=False)
    node.await_output(f"waiting for a cluster at 127.0.0.1:{nobody}")

    node.popen.send_signal(number)

    assert node.exit_status() == 0
    assert "Traceback" not in node.output


def members_at(port: int) -> dict[str, int]:
    """Return each member's client port as this node knows it, or {} if there is no primary."""
    with contextlib.suppress(OSError):
        answer = ask(("127.0.0.1", port), "CLUSTER")
        if answer["primary"] is not None:
            return {member["node_id"]: member["port"] for member in answer["members"]}
    return {}


def test_primary_restarted_on_a_new_port_updates_its_membership_address(start: Start) -> None:
    """A join request would be redirected to the old address, so the primary must update itself."""
    old = start()
    old.serves()
    old.stop()

    host, port = start().address

    eventually(lambda: members_at(port) == {"node1": port}, "it is known there")
    assert ask((host, port), "GET k")["value"] == 1


def test_node_reports_its_advertised_ports_instead_of_the_bound_ones(start: Start) -> None:
    port, peer_port = find_free_ports(2)
    node = start(
        f"--advertise-port={port}",
        f"--advertise-peer-port={peer_port}",
        f"--join=127.0.0.1:{port}",
    )
    node.serves()

    (member,) = ask(node.address, "CLUSTER")["members"]
    assert (member["port"], member["peer_port"]) == (port, peer_port)
    assert ask(node.address, "STATUS")["port"] == port


def test_nodes_find_each_other_again_after_all_their_ports_change(start: Start) -> None:
    """Every address in the Raft logs is outdated, but --join lists the new ones."""
    ports = find_free_ports(6)
    for after in (ports[:3], ports[3:]):
        expected = {f"node{number}": port for number, port in enumerate(after, 1)}
        join = ",".join(f"127.0.0.1:{port}" for port in after)
        nodes = [
            start(
                f"--node-id={name}",
                f"--data-dir={name}",
                f"--join={join}",
                port=port,
                founds=name == "node1",
            )
            for name, port in expected.items()
        ]
        for port in after:
            eventually(lambda: members_at(port) == expected, "all are known there")  # noqa: B023
        for node in nodes:
            node.popen.terminate()
        for node in nodes:
            node.exit_status()


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("--port=many", "--port"),
        *(
            (f"{flag}=missing", f"{flag}: can't read missing: No such file or directory")
            for flag in ("--password-file", "--cluster-secret-file", "--restore-from")
        ),
    ],
)
def test_server_with_an_invalid_setting_exits_with_2_before_bootstrapping(
    start: Start, wrong: str, message: str
) -> None:
    """A node that became a member and then failed to start would still count toward the quorum."""
    node = start(wrong)

    assert node.exit_status() == EXIT_USAGE
    assert message in node.output
    assert "bootstrapped" not in node.output
    assert "Traceback" not in node.output


def test_server_rejects_a_data_directory_that_is_a_file(start: Start, tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    node = start("--data-dir=file")

    assert node.exit_status() == 1
    assert "--data-dir: file is not a directory" in node.output


def test_server_exits_with_78_on_another_nodes_data_directory(
    start: Start,
) -> None:
    first = start()
    first.serves()
    first.kill()

    node = start("--node-id=node7", f"--data-dir={first.directory}")

    assert node.exit_status() == EXIT_CONFIG
    assert "belongs to node1, not to node7" in node.output


def test_server_prints_the_recovery_command_after_an_interrupted_restore(
    start: Start, tmp_path: Path
) -> None:
    """This node may still have the old cluster's data, while another has the restored data."""
    (tmp_path / "cluster.json").write_text('{"aside": "before-restore-20261223T103207Z"}')

    node = start("--data-dir=node1")

    assert node.exit_status() == EXIT_CONFIG
    assert f"cluster_manager.py start --data-dir {tmp_path}\n" in node.output


def test_server_exits_with_78_naming_the_corrupt_log_segment(start: Start) -> None:
    first = start()
    first.serves()
    for i in range(20):
        ask(first.address, f"SET k{i} {'x' * 100}")
    first.kill()
    segment = max(first.directory.iterdir(), key=lambda path: path.stat().st_size)
    content = bytearray(segment.read_bytes())
    # The segment is padded with zeros after its records.
    content[len(content.rstrip(b"\0")) // 2] ^= 1
    segment.write_bytes(content)

    node = start()

    assert node.exit_status() == EXIT_CONFIG
    assert segment.name in node.output
    assert "Traceback" not in node.output


def test_low_file_descriptor_limit_reduces_maxclients(start: Start) -> None:
    """If clients used up the file descriptors, the node could not open a log file and would exit."""
    node = start(through=("sh", "-c", 'ulimit -n 268 && exec "$@"', "sh"))

    node.serves()

    assert "--max-clients is 12 instead of 10000" in node.output
    with redis.Redis(*node.address, decode_responses=True) as client:
        assert client.config_get("maxclients") == {"maxclients": "12"}


# ---- Limits ------------------------------------------------------------------------------------


def test_maxclients_refuses_a_new_client_without_affecting_existing_ones() -> None:
    with Cluster(*SHORT_TIMERS, "--max-clients", "5", nodes=1) as cluster:
        address = cluster.address("node1")
        with contextlib.ExitStack() as stack:
            # The connection that checked the node's startup may still hold a slot for a moment.
            clients = [
                stack.enter_context(cluster.eventually(lambda: _welcome(address), "there is room"))
                for _ in range(5)
            ]
            with socket.create_connection(address, timeout=WAIT_TIMEOUT_S) as sixth:
                assert receive_all(sixth) == b"-ERR max number of clients reached\r\n"
            assert all(client.ask("PING") == "PONG" for client in clients)

        cluster.eventually(lambda: _welcome(address), "a slot is free again").close()


def _welcome(address: tuple[str, int]) -> RespConnection | None:
    """Return a new connection, or None if the server has no free client slot."""
    client = RespConnection(address)
    with contextlib.suppress(OSError, KVError):
        if client.ask("PING") == "PONG":
            return client
    client.close()
    return None


@pytest.mark.parametrize("size_bytes", [REQUEST_BYTES_MAX + 1, 40 * REQUEST_BYTES_MAX])
def test_client_library_reports_the_size_error_for_an_oversized_request(
    single: Cluster, size_bytes: int
) -> None:
    """The node closes while the client is still sending, which must not look like a crash."""
    with single.client() as client:
        with pytest.raises(BadRequestError, match="larger than"):
            client.set("big", "x" * size_bytes)

        client.set("small", "x")


# ---- Whatever arrives (promise G8) -------------------------------------------------------------


class Baseline:
    """The threads, descriptors and memory of a server's process, to compare with later."""

    def __init__(self, cluster: Cluster) -> None:
        process = cluster.process("node1")
        assert process is not None
        self._cluster = cluster
        self._process = process
        self._before = self._counts()
        self._before_bytes = process.memory_info().rss

    def _counts(self) -> tuple[int, int]:
        # Log segments are not counted, because their number depends on what was written.
        segments = sum(file.path.endswith(".seg") for file in self._process.open_files())
        return self._process.num_threads(), self._process.num_fds() - segments

    def check(self) -> None:
        """Check that the process still answers, and has leaked no threads, descriptors or memory."""
        assert self._cluster.ask("node1", "PING")["status"] == "OK"
        assert self._process.is_running()
        self._cluster.eventually(
            lambda: all(
                now <= then for now, then in zip(self._counts(), self._before, strict=True)
            ),
            "threads and descriptors are back where they were",
        )
        grown_bytes = self._process.memory_info().rss - self._before_bytes
        assert grown_bytes < GROWTH_BYTES_MAX, f"grew by {grown_bytes} bytes"


def test_lingering_close_tolerates_a_connection_reset() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        served, _ = listening.accept()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    client.close()
    with served:
        with pytest.raises(ConnectionResetError):
            served.recv(1)

        lingering_close(served)


def test_connection_dropped_mid_request_executes_only_complete_requests(single: Cluster) -> None:
    address = single.address("node1")
    baseline = Baseline(single)
    whole = _as_resp(["INCR", "whole"])
    half = _as_resp(["SET", "half", "1"])

    for cut in range(len(half)):
        with socket.create_connection(address, timeout=WAIT_TIMEOUT_S) as sock:
            sock.sendall(whole + half[:cut])

    def counted() -> bool:
        return bool(ask(address, "GET whole").get("value") == len(half))

    eventually(counted, "every whole request is done, though nobody waited for the reply")
    assert ask(address, "GET half")["status"] == "NOT_FOUND"
    baseline.check()


def test_wait_command_of_a_disconnected_client_leaks_no_thread(single: Cluster) -> None:
    """WAIT for three replicas can't succeed here, so only the disconnect can end it early."""
    address = single.address("node1")
    baseline = Baseline(single)

    for timeout_ms in ("0", "65535", "9" * 18):
        for _ in range(5):
            with socket.create_connection(address, timeout=WAIT_TIMEOUT_S) as sock:
                sock.sendall(_as_resp(["WAIT", "3", timeout_ms]) + _as_resp(["PING"]))
        assert exchange(address, _as_resp(["WAIT", "3", timeout_ms])) == b":0\r\n"

    baseline.check()


def test_many_slow_senders_do_not_block_other_clients(single: Cluster) -> None:
    address = single.address("node1")
    baseline = Baseline(single)
    with contextlib.ExitStack() as stack:
        slow = [stack.enter_context(socket.create_connection(address)) for _ in range(200)]
        request = _as_resp(["SET", "slow", "1"])
        for byte in range(5):
            for sock in slow:
                sock.sendall(request[byte : byte + 1])

            assert ask(address, "SET fast 1")["status"] == "OK"
    baseline.check()


def test_client_that_reads_no_replies_cannot_exhaust_server_memory(single: Cluster) -> None:
    """A short pipeline can ask for gigabytes, so replies are built only as fast as they are read."""
    count, size = 2000, 500_000
    with single.resp("node1") as connection:
        assert connection.ask("SET", "big", "x" * size) == "OK"
    process = single.process("node1")
    assert process is not None
    before_bytes = peak_bytes = process.memory_info().rss
    with single.resp("node1") as connection:
        connection.sock.sendall(_as_resp(["GET", "big"]) * count)  # asks for 1 GB of replies
        watched_until_s = time.monotonic() + 2.0
        while time.monotonic() < watched_until_s:
            peak_bytes = max(peak_bytes, process.memory_info().rss)
            assert single.ask("node1", "GET nothing")["status"] == "NOT_FOUND"
        assert peak_bytes - before_bytes < 2 * GROWTH_BYTES_MAX

        replies = connection.replies()
        assert all(len(next(replies)) == size for _ in range(50)), "whoever reads gets them"  # type: ignore[arg-type]
    single.ask("node1", "DELETE big")


def test_short_lived_connections_leak_no_threads_or_file_descriptors(single: Cluster) -> None:
    baseline = Baseline(single)
    address = single.address("node1")

    def come_and_go(_: int) -> None:
        with LineConnection(address) as connection:
            assert connection.ask("PING")["status"] == "OK"

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(come_and_go, range(400)))

    baseline.check()
    with redis.Redis(port=address[1]) as client:
        eventually(lambda: len(client.client_list()) == 1, "only the client that asks is listed")


def test_removed_node_learns_of_its_removal_even_from_an_unknown_primary() -> None:
    """Only the primary's answer counts, and the primary may have joined after the removal."""
    members = [{"member_id": "00000000000000bb"}, {"member_id": "00000000000000cc"}]
    primary = {"node_id": "c", "host": "127.0.0.1", "port": 3}
    common = {"cluster_id": "x", "primary": primary, "members": members}
    nodes = {2: {**common, "role": "SECONDARY"}, 3: {**common, "role": "PRIMARY"}}
    caller = Mock(request=lambda address, line: nodes.get(address[1]))
    known = Membership((Member("00000000000000bb", "b", "127.0.0.1", 2, 12, voter=True),))
    node = Mock(membership=known, identity=Identity("x", "00000000000000aa", "a"))
    watch = HealthChecks(
        Mock(node=node, clock=REAL_CLOCK, message_handlers={}),
        Mock(),
        caller,
        Mock(),
        Mock(),
        Mock(),
        Mock(),
    )

    assert watch._primary_reports_removal()
    members.append({"member_id": "00000000000000aa"})
    assert not watch._primary_reports_removal()


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ({"code": "NOT_PRIMARY", "message": "Writes not allowed."}, "once it reaches a primary"),
        ({"code": "NO_PRIMARY", "message": "no primary"}, "once it reaches a primary"),
        ({"code": "BUSY", "message": "a change is in progress"}, ": a change is in progress"),
        (None, ": no node of its cluster answers"),
    ],
)
def test_node_explains_why_the_cluster_has_not_accepted_its_new_address_yet(
    answer: dict[str, str] | None, message: str
) -> None:
    known = Membership((Member("00000000000000bb", "b", "127.0.0.1", 2, 12, voter=True),))
    node = Mock(membership=known, is_leader=False, identity=Identity("x", "aa", "a"))
    caller = Mock(request=lambda *_: {"cluster_id": "x"}, request_join=lambda *_: answer)
    watch = HealthChecks(
        Mock(node=node, clock=REAL_CLOCK, message_handlers={}),
        Mock(),
        caller,
        Mock(),
        Mock(),
        Mock(),
        Mock(),
    )
    watch._settings = Mock(join=())

    assert watch._report_address(Mock()).endswith(message)


def test_new_node_warns_about_silence_from_its_peers_only_after_a_grace_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every node starts without contact to its peers, which must not count as a problem."""
    node = Mock(membership=Membership(), has_leader=False, identity=Identity("x", "aa", "a"))
    service = Mock(node=node, clock=SteppedClock(), message_handlers={})
    watch = HealthChecks(service, Mock(), Mock(), Mock(), Mock(), Mock(), Mock())
    # as if the other nodes knew this node's address
    monkeypatch.setattr(watch, "_report_address", lambda _: "")

    watch._check_address(None)
    service.health.set_alarm.assert_called_with(Code.ADDRESS_UNKNOWN, "")

    service.clock.advance(FIRST_CONTACT_S + 1)
    watch._check_address(None)
    assert "has not received anything" in service.health.set_alarm.call_args.args[1]
