"""The image, started as those of Redis, Valkey and Bitnami are.

``make kubernetes`` runs these: see ``__main__.py``. The file's name keeps them out of other runs.
"""

from __future__ import annotations

import json
import re
import shlex

import pytest

from tests.project.kubernetes.control_plane import wait_until
from tests.support.program import ROOT

DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
HEALTHCHECK = shlex.join(
    json.loads(re.search(r"^HEALTHCHECK .* CMD (.*)", DOCKERFILE, re.MULTILINE)[1])
)
CLI = "REDISCLI_AUTH=secret redis-cli"


def await_ready(docker):
    wait_until(lambda: docker.execute(f"{CLI} DBSIZE")[1].isdecimal(), "the node serves")

    assert docker.execute(HEALTHCHECK) == (0, "ok")


@pytest.mark.parametrize(
    "command",
    [
        "valkey-server --requirepass secret",
        "sh -c 'valkey-server --requirepass secret'",
        "docker-entrypoint.sh redis-server --requirepass secret",
        "sh -c 'docker-entrypoint.sh redis-server --requirepass secret'",
        "sh -c 'docker-entrypoint.sh --requirepass secret'",
        "sh -c 'echo requirepass secret | redis-server -'",
    ],
)
def test_docker_image_accepts_the_same_command_lines_as_redis_and_valkey(docker, command):
    docker.start(*shlex.split(command))
    await_ready(docker)

    assert docker.execute("valkey-cli PING") == (0, "PONG")
    assert "NOAUTH" in docker.execute("valkey-cli SET key value")[1]
    assert docker.execute("VALKEYCLI_AUTH=secret valkey-cli SET key value") == (0, "OK")
    assert "Ready to accept connections" in docker.log


def test_starting_as_a_daemon_returns_only_when_the_node_is_ready(docker):
    docker.start("sh", "-c", f"redis-server --daemonize yes --requirepass secret && {CLI} INCR a")

    assert docker.await_exit() == 0
    assert docker.log.splitlines()[-1] == "1"


@pytest.mark.parametrize(
    ("path", "user"), [("/data", 999), ("/bitnami/redis/data", 1001), ("/bitnami", 1000)]
)
def test_volume_keeps_the_data_for_the_next_container(docker, path, user):
    mounts = {path: docker.volume(user)}
    for count in ("1", "2"):
        docker.start(env={"REDIS_PASSWORD": "secret"}, mounts=mounts, user=user)
        await_ready(docker)

        assert docker.execute(f"{CLI} INCR starts") == (0, count)

        docker.kill()


def test_container_rejects_a_root_owned_volume_and_suggests_chown(docker):
    docker.start(env={"REDIS_PASSWORD": "secret"}, mounts={"/data": docker.volume(0)})

    assert docker.await_exit() != 0
    assert "chown" in docker.log


@pytest.mark.parametrize("appendonly", ["no", "yes"])
def test_container_loads_the_data_volume_of_a_killed_redis(docker, appendonly):
    """Debian's redis-check-rdb, which the image has, is Redis itself under another name."""
    volume = docker.volume()
    flags = "--requirepass", "secret", "--appendonly", appendonly
    redis = f"cp /usr/bin/redis-check-rdb /tmp/redis; exec /tmp/redis --dir /data {' '.join(flags)}"
    docker.start("sh", "-c", redis, mounts={"/data": volume})
    wait_until(lambda: docker.execute(f"{CLI} RPUSH list saved") == (0, "1"), "Redis serves")
    docker.execute(f"{CLI} SAVE; {CLI} RPUSH list logged")
    docker.kill()

    docker.start("redis-server", *flags, mounts={"/data": volume})
    await_ready(docker)

    expected = "saved\nlogged" if appendonly == "yes" else "saved"
    assert docker.execute(f"{CLI} LRANGE list 0 -1") == (0, expected)
