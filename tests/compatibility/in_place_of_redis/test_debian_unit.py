"""A node runs under Debian's unit for Redis, with the two changes that the manual names."""

from __future__ import annotations

import secrets
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from ctypes.util import find_library
from pathlib import Path

import pytest
import redis

from kvstore.manager.ports import find_free_ports
from tests.compatibility.in_place_of_redis import debian_unit
from tests.compatibility.redis_files.test_replay import DUMP, contents_of_dump, write
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Process, eventually
from tests.support.program import ROOT

CONF = Path("/etc/redis/redis.conf")
UNSHARE = "unshare", "--map-user=999", "--map-group=999", "--keep-caps", "--mount"

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(
        not (
            debian_unit.UNIT.exists()
            and shutil.which("systemd-analyze")
            and find_library("seccomp")
        ),
        reason="needs Debian's packages redis-server and systemd",
    ),
]


@contextmanager
def started(directory: Path, exec_paths: str, **environ: str):
    try:
        text = CONF.read_text()
        subprocess.run([*UNSHARE, "true"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs Debian's redis.conf, and user namespaces: {error}")
    for path in "/var/lib/redis", "/var/log/redis", "/run/redis":
        text = text.replace(path, str(directory))
    (port,) = find_free_ports(1)
    (directory / "redis.conf").write_text(f"{text}\nport {port}\nbind 127.0.0.1\n")
    flags = dict(debian_unit.read_settings())["ExecStart"].split()[2:]
    unit = *UNSHARE, sys.executable, debian_unit.__file__, str(directory), exec_paths
    conf = str(directory / "redis.conf")
    node = Process(directory, conf, *flags, through=unit, HOME=str(directory), **environ)
    try:
        yield node, port
    finally:
        node.popen.kill()
        node.popen.wait()


def test_debians_redis_systemd_unit_has_no_setting_that_we_have_overlooked() -> None:
    known = *debian_unit.IMPOSED, *debian_unit.CHECKED, *debian_unit.NOT_IMPOSED

    assert {name for name, _ in debian_unit.read_settings()} <= {*known}


def test_node_runs_under_debians_systemd_unit_for_redis(tmp_path: Path) -> None:
    write(tmp_path, DUMP)
    (tmp_path / "dump.rdb").chmod(0o660)
    exec_paths = f"{sys.executable} {sys.prefix} {ROOT}"
    if sys.base_prefix != "/usr":
        exec_paths += f" {sys.base_prefix}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{(name := secrets.token_hex(8))}")
        systemd.settimeout(WAIT_TIMEOUT_S)
        with started(tmp_path, exec_paths, NOTIFY_SOCKET=f"@{name}") as (node, port):
            while b"READY=1" not in systemd.recv(999):
                pass
            client = redis.Redis(port=port, protocol=2, socket_timeout=WAIT_TIMEOUT_S)
            assert (tmp_path / "redis-server.pid").read_text().strip() == str(node.popen.pid)
            assert client.eval("return redis.call('INCR', 'd')", 0) == 2
            assert client.save()
            client.bgsave()
            eventually(lambda: not client.info()["rdb_bgsave_in_progress"], "the save has ended")
            assert client.info()["rdb_last_bgsave_status"] == "ok"
            client.execute_command("MEMORY PURGE")
            assert client.incr("d") == 3
            node.popen.terminate()
            assert node.exit_status() == 0, node.output

    assert contents_of_dump(tmp_path / "dump.rdb") == {(0, b"d"): (b"3", 0)}
    assert (tmp_path / "dump.rdb").stat().st_mode & 0o777 == 0o660
    assert "Ready to accept connections" in (tmp_path / "redis-server.log").read_text()
    assert not (tmp_path / "redis-server.pid").exists()
    assert "Traceback" not in node.output


def test_node_fails_with_a_permission_error_if_systemd_forbids_running_python(
    tmp_path: Path,
) -> None:
    with started(tmp_path, "") as (node, _):
        assert node.exit_status() == 1

    assert "PermissionError" in node.output
