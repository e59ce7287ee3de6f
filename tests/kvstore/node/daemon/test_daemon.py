"""Real servers with the redis.conf directives that init scripts and service managers rely on."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest
import redis

from kvstore.cli.container_health import node_problem
from kvstore.manager.ports import find_free_ports
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.program import ROOT

pytestmark = pytest.mark.cluster
SERVER = [sys.executable, str(ROOT / "kv_store_server.py")]


@pytest.fixture
def home():
    with TemporaryDirectory() as name:  # tmp_path can be too long for a Unix socket's path
        yield Path(name)


def start_daemon(home, directives):
    return subprocess.run(
        [*SERVER, "-", "--daemonize", "yes"],
        input=f"dir {home}\npidfile pid\nlogfile log\n{directives}",
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )


def kill_daemon(home):
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((home / "pid").read_text()), signal.SIGKILL)


def test_daemonize_returns_only_once_the_server_accepts_connections(home):
    (port,) = find_free_ports(1)
    hosts = ["127.0.0.1", *["127.0.0.2"] * (sys.platform == "linux")]
    directives = (
        f'port {port}\nbind {" ".join(hosts)} -192.0.2.1\nhz 20\nrename-command FLUSHALL ""'
    )
    with ExitStack() as stack:
        stack.callback(kill_daemon, home)

        done = start_daemon(home, directives)

        assert done.returncode == 0, done.stderr
        assert "Ready to accept connections" in (home / "log").read_text()
        for host in hosts:
            client = stack.enter_context(redis.Redis(host, port, retry=None, decode_responses=True))
            assert client.set("k", host)
        assert client.info()["process_id"] == int((home / "pid").read_text())
        assert client.config_get("hz", "daemonize") == {"hz": "20", "daemonize": "yes"}

        client.execute_command("ACL", "SETUSER", "default", "+flushall", "(+@all ~*)")
        with pytest.raises(redis.ResponseError, match="flushall"):
            client.flushall()
        with pytest.raises(redis.ResponseError, match="flushall"):
            client.eval("return redis.call('FLUSHALL')", 0)
        assert client.exists("k")

        (home / "log").rename(home / "rotated")
        os.kill(client.info()["process_id"], signal.SIGTERM)
        eventually(lambda: not (home / "pid").exists(), "the pid file is gone")
        assert "stopping" in (home / "log").read_text()


def test_daemonize_exits_with_the_error_if_the_server_cannot_start(home):
    done = start_daemon(home, "bind 127.0.0.1\naclfile missing.acl")

    assert (done.returncode, (home / "pid").exists()) == (2, False)
    assert "can't read" in done.stderr


def test_failed_daemon_start_leaves_an_existing_pid_file_alone(home):
    (home / "pid").write_text("1\n")

    done = start_daemon(home, "bind 127.0.0.1\naclfile missing.acl")

    assert (done.returncode, (home / "pid").read_text()) == (2, "1\n")


def test_server_with_port_0_serves_clients_only_on_its_unix_socket(home):
    conf = home / "redis.conf"
    conf.write_text(f"dir {home}\nport 0\nunixsocket s\nunixsocketperm 700\nsupervised systemd\n")
    with ExitStack() as stack:
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(str(home / "notify"))
        systemd.settimeout(WAIT_TIMEOUT_S)
        environ = {**os.environ, "NOTIFY_SOCKET": str(home / "notify")}
        node = stack.enter_context(
            subprocess.Popen([*SERVER, conf], env=environ, stdout=subprocess.PIPE)
        )
        stack.callback(node.kill)
        messages = iter(lambda: systemd.recv(4096), None)
        states = (each for each in messages if not each.startswith(b"STATUS="))

        assert next(states) == b"READY=1"
        assert node.stdout.readline() == b"Ready to accept connections\n"
        with redis.Redis(unix_socket_path=str(home / "s")) as client:
            assert client.set("k", "v")
        assert (home / "s").stat().st_mode & 0o777 == 0o700
        eventually(lambda: not node_problem([str(conf)], {}), "it is healthy")
        sockets = psutil.Process(node.pid).net_connections("tcp")
        listening = [each.laddr for each in sockets if each.status == psutil.CONN_LISTEN]
        assert [each.ip for each in listening] == ["127.0.0.1"]  # only the peer port

        node.terminate()
        assert next(states) == b"STOPPING=1"
        assert node.wait(WAIT_TIMEOUT_S) == 0
