"""However a Compose file starts the server, stopping the container saves the latest data.

There is no real container: the image's entry point runs as PID 1 of a new PID namespace.
"""

import itertools
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import redis

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.ports import find_free_ports
from tests.compatibility.redis_files.test_replay import contents_of_dump
from tests.kvstore.settings.test_container import DOCKERFILE, ENTRYPOINT
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.sampling import each_value

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("tini"), reason="needs tini"),
]

UNSHARE = "unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"
# Container command lines. IMAGE stands for the entry point, and FLAGS for Redis' flags.
COMMANDS = {
    "flags": "IMAGE FLAGS",
    "redis-server": "IMAGE redis-server FLAGS",
    "valkey-server": "IMAGE valkey-server FLAGS",
    "sh -c": "IMAGE sh -c 'redis-server FLAGS'",
    "sh -c with exec": "IMAGE sh -c 'exec redis-server FLAGS'",
    "sh -c with &&": "IMAGE sh -c 'true && redis-server FLAGS'",
    "sh -c with ;": "IMAGE sh -c 'true; redis-server FLAGS'",
    "sh -c with lines": "IMAGE sh -c 'echo starting\nredis-server FLAGS\n'",
    "docker-entrypoint.sh": "IMAGE sh -c 'docker-entrypoint.sh redis-server FLAGS'",
    "entrypoint: redis-server": "redis-server FLAGS",
    "entrypoint: sh -c": "sh -c 'redis-server FLAGS'",
    "init: true": "tini -- IMAGE redis-server FLAGS",
}


def install_programs(directory: Path, entry_point: str) -> None:
    scripts = {
        "kv-store-server": f"{sys.executable} {SERVER_SCRIPT}",
        "redis-server": f"{entry_point} redis-server",
        "docker-entrypoint.sh": entry_point,
    }
    directory.mkdir()
    for name, command in scripts.items():
        (directory / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (directory / name).chmod(0o755)
    shell = "bash" if "ln -sf bash /bin/sh" in DOCKERFILE else "dash"
    (directory / "sh").symlink_to(shutil.which(shell))


@pytest.mark.parametrize(
    "cell", each_value(itertools.product(COMMANDS, ("SIGTERM", "SIGINT"))), ids=", ".join
)
def test_node_saves_the_latest_data_when_its_container_is_stopped(
    cell: tuple[str, str], tmp_path: Path
) -> None:
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    (port,) = find_free_ports(1)
    entry_point = shlex.join(each.replace("/data", str(tmp_path)) for each in ENTRYPOINT)
    install_programs(tmp_path / "bin", entry_point)
    flags = f"--bind 127.0.0.1 --port {port} --save 3600 1"
    command = COMMANDS[cell[0]].replace("IMAGE", entry_point).replace("FLAGS", flags)
    environ = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "HOME": str(tmp_path)}
    log = tmp_path / "log"
    with log.open("w") as file:
        container = subprocess.Popen(
            [*UNSHARE, *shlex.split(command)], cwd=tmp_path, env=environ, stdout=file, stderr=file
        )
    try:
        eventually(lambda: "Ready to accept" in log.read_text(), "it serves", explain=log.read_text)
        redis.Redis(port=port, protocol=2).set("last", "1")

        psutil.Process(container.pid).children()[0].send_signal(signal.Signals[cell[1]])

        assert container.wait(WAIT_TIMEOUT_S) == 0, log.read_text()
    finally:
        container.kill()
        container.wait()
    assert contents_of_dump(tmp_path / "dump.rdb") == {(0, b"last"): (b"1", 0)}
