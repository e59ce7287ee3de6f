"""The arguments, listeners and HTTP port of ``kv-proxy``."""

import logging
import re
import socket
import stat
import subprocess
from shutil import which

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.proxy.command_line import main
from kvstore.proxy.health import METRICS
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import Application
from tests.support.processes.cluster import ANSWER_S


@pytest.fixture(autouse=True)
def _plain_process(monkeypatch):
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    for name in ("KV_ENDPOINTS", "KV_TLS_CA", "KV_TLS_CERT", "KV_TLS_KEY"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("", "name the cluster's nodes"),
        ("--endpoints 6379", "such as 127.0.0.1:6379"),
        ("--endpoints redis://:secret@a", "leave out the login"),
        ("--endpoints http://a", "expected redis://"),
        ("--endpoints a:b", "expected a port"),
        ("--endpoints a --port 70000", "expected a port"),
        ("--endpoints a --port 0", "needs --unix-socket"),
        ("--endpoints a --silence-timeout nan", "a positive number of seconds"),
        ("--endpoints a --tls-key k", "needs --tls-cert"),
    ],
)
def test_kv_proxy_explains_an_invalid_argument(capsys, arguments, error):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())

    assert error in (output := capsys.readouterr().err)
    assert "secret" not in output


def test_kv_proxy_explains_an_unusable_tls_file(capsys, monkeypatch, tmp_path):
    (tmp_path / "text").write_text("no PEM")
    monkeypatch.setenv("KV_ENDPOINTS", "127.0.0.1:1")
    monkeypatch.chdir(tmp_path)
    errors = {
        "--tls-ca missing": "can't read missing: No such file",
        "--tls-ca text": "text has no certificate in PEM format",
        "--tls-cert text": "must be a certificate and its own key",
    }

    for arguments, error in errors.items():
        assert main(arguments.split()) == 1
        assert error in capsys.readouterr().err


@pytest.mark.slow
def test_kv_proxy_explains_an_unusable_listen_address(capsys, monkeypatch, tmp_path):
    (tmp_path / "text").touch()
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.socket(socket.AF_UNIX) as unix:
        unix.bind("taken")
        unix.listen()
        errors = {
            f"--port {taken.getsockname()[1]}": "Choose another --port",
            "--port 0 --unix-socket taken": "another process does",
            "--port 0 --unix-socket text": "a file that is not a socket",
            f"--port 0 --unix-socket new --http-port {taken.getsockname()[1]}": "another --http-port",
        }

        for arguments, error in errors.items():
            assert main(["--endpoints=127.0.0.1:1", *arguments.split()]) == 1
            assert error in capsys.readouterr().err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["taken", "text"]


@pytest.mark.cluster
def test_proxy_replaces_a_stale_unix_socket_at_startup(start_proxy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind("s")
    with Cluster(1) as cluster:
        proxy = start_proxy(cluster.nodes, "--port=0", f"--unix-socket={tmp_path / 's'}")
        assert stat.S_IMODE((tmp_path / "s").stat().st_mode) == 0o660

        with Application("s") as app:
            assert app.ask_all("RPUSH q a", "BLPOP q 0") == [1, [b"q", b"a"]]
        assert (proxy.metric("requests_total"), proxy.get("/")[0]) == (2, 404)
        if which("promtool"):
            metrics = proxy.get("/metrics")[1]
            subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)

        proxy.terminate()
        assert (proxy.process.wait(ANSWER_S), [*tmp_path.iterdir()]) == (0, [])


@pytest.mark.cluster
def test_proxy_exports_exactly_the_metrics_that_the_manual_lists(start_proxy):
    with Cluster(1) as cluster:
        metrics = start_proxy(cluster.nodes, "--pool").get("/metrics")[1]

    assert set(re.findall(r"# TYPE (\w+)", metrics)) == METRICS.keys()


@pytest.mark.cluster
def test_proxy_pointed_at_itself_reports_that_the_endpoint_is_not_a_node(start_proxy):
    (port,) = find_free_ports(1)
    start_proxy([], f"--endpoints=127.0.0.1:{port}", f"--port={port}")

    with Application(port) as app:
        assert "is not a KV Store node" in app.ask("PING")
