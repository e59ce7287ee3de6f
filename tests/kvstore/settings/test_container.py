"""The image's entry point accepts our flags, Redis' arguments, and other images' variables."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.cli.container_health import node_problem
from kvstore.client import KVStoreClient
from kvstore.client.login import Login
from kvstore.errors import KVError
from kvstore.manager.ports import find_free_ports
from kvstore.settings import bitnami, parsing
from kvstore.settings.config import ConfigError
from kvstore.settings.container import NO_PASSWORD
from kvstore.settings.parsing import parse_settings
from kvstore.settings.passwords import why_unreadable
from tests.support.processes.cluster import Process, eventually
from tests.support.program import ROOT

DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
ENTRYPOINT = json.loads(re.findall(r"^ENTRYPOINT (.+)$", DOCKERFILE, re.MULTILINE)[0])
IMAGE = ENTRYPOINT[ENTRYPOINT.index("kv-store-server") + 1 :]
MEMBER = "--join=127.0.0.1:6379,127.0.0.1:6380 --bootstrap-expect=2"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(parsing, "_address_of_hostname", lambda: "10.0.0.7")
    monkeypatch.setattr(bitnami, "ROOT", tmp_path)
    Path("password").write_text("s3cret\n")


def run(command, **environ):
    return parse_settings([*IMAGE, *command.split()], environ)


def test_docker_image_provides_a_working_alias_named_redis_server():
    assert f"exec {' '.join(ENTRYPOINT)} redis-server $@" in DOCKERFILE.replace('"', "")


@pytest.mark.parametrize(
    ("command", "environ"),
    [
        ("redis-server --requirepass s3cret --appendonly yes --maxmemory 1gb", {}),
        ("--requirepass s3cret", {}),
        ("redis.conf", {}),
        ("redis-server redis.conf --port 7000", {}),
        ("kv-store-server --config redis.conf", {}),
        ("", {"REDIS_PASSWORD": "s3cret"}),
        ("--port 7000", {"VALKEY_PASSWORD": "s3cret"}),
        ("redis-server", {"REDIS_PASSWORD_FILE": "password"}),
        ("", {"REDIS_ARGS": "--requirepass 's3cret' --save 60 1"}),
        ("--requirepass s3cret", {"REDIS_PASSWORD": "s3cret", "ALLOW_EMPTY_PASSWORD": "no"}),
    ],
)
def test_container_started_like_redis_runs_a_single_node_on_all_interfaces(command, environ):
    Path("redis.conf").write_text("requirepass s3cret\ndir ./\n")

    settings = run(command, **environ)

    assert (settings.primary, settings.join, settings.data_dir) == (True, (), Path("/data"))
    assert settings.host in ("::", "0.0.0.0")
    assert (settings.redis.password, settings.redis.is_protected) == ("s3cret", True)


@pytest.mark.parametrize("command", ["", "redis-server", "--appendonly yes", "--requirepass="])
def test_container_refuses_to_start_without_a_password(command):
    with pytest.raises(ConfigError) as caught:
        run(command, REDIS_PASSWORD="")

    assert str(caught.value) == NO_PASSWORD


def test_container_can_be_told_to_run_without_a_password():
    assert not run("", ALLOW_EMPTY_PASSWORD="yes").redis.is_protected
    assert not run("--protected-mode no").redis.is_protected


def test_container_treats_a_directory_mounted_as_redis_conf_as_an_empty_file():
    Path("redis.conf").mkdir()

    settings = run("redis-server redis.conf --requirepass s3cret")

    assert (settings.config, settings.redis.password) == (None, "s3cret")
    assert "is a directory" in settings.redis.warnings[0]


def test_container_bound_to_loopback_needs_no_password_but_warns():
    (warning,) = run("--bind 127.0.0.1 -::1").redis.warnings

    assert "no published port" in warning


@pytest.mark.parametrize(
    ("command", "environ"),
    [
        (MEMBER, {}),
        ("--primary --advertise-host=kv", {"KV_DATA_DIR": "elsewhere", "KV_HOST": "kv"}),
        ("--host=127.0.0.1", {}),
        ("--config=kv.toml", {}),
        ("", {"KV_ADVERTISE_HOST": "kv", "KV_PRIMARY": "yes"}),
    ],
)
def test_flags_of_earlier_docker_images_keep_their_meaning(command, environ):
    Path("kv.toml").write_text('advertise-host = "kv"\ndata-dir = "elsewhere"')

    assert run(command, **environ) == parse_settings([*IMAGE[:-1], *command.split()], environ)


def test_redis_password_variable_also_applies_to_a_cluster_member():
    assert run(MEMBER, REDIS_PASSWORD="s3cret").redis.password == "s3cret"


@pytest.mark.parametrize(
    ("command", "name", "value"),
    [
        ("--requirepass s3cret", "REDIS_PASSWORD", "other-s3cret"),
        (f"{MEMBER} --password-file=password", "REDIS_PASSWORD", "other-s3cret"),
        (MEMBER, "REDIS_ARGS", "--requirepass s3cret"),
        ("", "REDIS_ARGS", "--requirepass 's3cret"),
        ("", "REDIS_ARGS", "s3cret"),
        ("", "REDIS_PASSWORD_FILE", "missing"),
        ("--requirepass x", "REDIS_MASTER_PASSWORD", "s3cret"),
        ("--requirepass x", "REDIS_TLS_ENABLED", "yes"),
        ("--requirepass x", "REDIS_DISABLE_COMMANDS_FILE", "missing"),
        (MEMBER, "REDIS_DISABLE_COMMANDS", "FLUSHALL"),
        (MEMBER, "REDIS_ACLFILE", "users.acl"),
    ],
)
def test_container_refuses_to_start_with_an_unsupported_redis_environment_variable(
    command, name, value
):
    with pytest.raises(ConfigError, match=name) as caught:
        run(command, **{name: value})

    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_bitnami_password_file_in_utf_16_is_refused(encoding: str):
    Path("wide").write_text("s3cret\n", encoding=encoding)

    with pytest.raises(ConfigError, match="wide: it is not UTF-8"):
        run("", REDIS_PASSWORD_FILE="wide")


def test_bitnami_variables_become_settings_that_the_command_line_overrides():
    Path("port").write_text("7001\n")
    settings = run(
        "/opt/bitnami/scripts/redis/run.sh --save 5 5",
        REDIS_PASSWORD="s3cret",
        REDIS_PORT_NUMBER_FILE="port",
        REDIS_AOF_ENABLED="true",
        REDIS_RDB_POLICY="900#1 60#100",
        VALKEY_DISABLE_COMMANDS="FLUSHDB,FLUSHALL",
        REDIS_ACLFILE="/etc/users.acl",
        REDIS_REPLICATION_MODE="master",
        REDIS_IO_THREADS="4",
    )

    assert (settings.port, settings.acl_file) == (7001, Path("/etc/users.acl"))
    assert settings.save_points == ((900, 1), (60, 100), (5, 5))
    assert settings.redis.disabled_commands == ("FLUSHDB", "FLUSHALL")
    assert (settings.redis_files.appendonly, settings.redis.warnings) == (True, ())
    assert run("--port 7002", REDIS_PASSWORD="x", REDIS_PORT_NUMBER="7001").port == 7002


def test_bitnami_environment_variables_turn_on_tls():
    files = {f"REDIS_TLS_{name}_FILE": f"/{name}" for name in ("CERT", "KEY", "CA")}

    settings = run("", REDIS_TLS_ENABLED="yes", **files)

    assert (settings.port, settings.tls_key, settings.tls_auth_clients) == (
        6379,
        Path("/KEY"),
        True,
    )


def test_container_warns_of_bitnami_variables_that_have_no_effect():
    settings = run(MEMBER, REDIS_PORT_NUMBER="7001", REDIS_REPLICATION_MODE="slave")

    assert settings.port == 6379
    assert [each.split()[0] for each in settings.redis.warnings] == [
        "REDIS_PORT_NUMBER:",
        "REDIS_REPLICATION_MODE",
    ]


@pytest.mark.parametrize(("name", "port"), [("redis.conf", 6379), ("overrides.conf", 7001)])
def test_container_reads_a_mounted_bitnami_config_file(name, port):
    (mounted := Path("opt/bitnami/redis/mounted-etc")).mkdir(parents=True)
    (mounted / name).write_text("maxmemory 1gb\n")

    settings = run("", REDIS_PASSWORD="s3cret", REDIS_PORT_NUMBER="7001")

    assert (settings.memory_bytes_max, settings.port) == (2**30, port)
    assert ("REDIS_PORT_NUMBER has no effect" in str(settings.redis.warnings)) is (port == 6379)


@pytest.mark.parametrize("mount", ["bitnami", "bitnami/valkey", "bitnami/valkey/data"])
def test_new_container_keeps_its_data_in_a_mounted_bitnami_volume(tmp_path, monkeypatch, mount):
    for each in ("own", "bitnami/redis/data", "bitnami/valkey/data/appendonlydir"):
        Path(each).mkdir(parents=True)
    argv, environ = [f"--data-dir={tmp_path}/own", *IMAGE[1:]], {"REDIS_PASSWORD": "s3cret"}
    assert parse_settings(argv, environ).data_dir == tmp_path / "own"
    monkeypatch.setattr(os.path, "ismount", lambda path: path == tmp_path / mount)

    first = parse_settings(argv, environ)
    Path("own/identity.json").touch()
    upgraded = parse_settings(argv, environ)

    assert (first.data_dir, first.redis_files.appendonly) == (
        tmp_path / "bitnami/valkey/data",
        True,
    )
    assert upgraded.data_dir == tmp_path / "own"
    assert (
        f"move all files from {upgraded.data_dir} to {first.data_dir}" in upgraded.redis.warnings[0]
    )


@pytest.mark.parametrize(
    ("files", "used", "warning"),
    [
        ((), "named", ""),
        (("own/dump.rdb",), "own", "is not used"),
        (("own/kv-stores/a.rdb.d/identity.json",), "own", "is not used"),
        (("named/dump.rdb",), "named", ""),
        (("own/appendonlydir/appendonly.aof.manifest",), "own", "is not used"),
        (("own/kv-stores/a.rdb.d/identity.json", "named/backup.rdb"), "own", "is not used"),
        (("own/old-backup.rdb",), "named", "does not load Redis' files"),
        (("named/identity.json", "own/dump.rdb"), "named", "does not load Redis' files"),
    ],
)
def test_container_warns_if_a_new_data_directory_would_hide_existing_data(
    tmp_path, files, used, warning
):
    for each in files:
        Path(each).parent.mkdir(parents=True, exist_ok=True)
        Path(each).touch()
    environ = {"REDIS_PASSWORD": "s3cret", "REDIS_DATA_DIR": str(tmp_path / "named")}

    settings = parse_settings([f"--data-dir={tmp_path}/own", *IMAGE[1:]], environ)

    assert (settings.redis_files.dir, settings.redis_files.appendonly) == (tmp_path / used, True)
    assert [warning in each for each in settings.redis.warnings] == [True] * bool(warning)


def test_unsupported_bitnami_directive_is_fatal_only_on_the_first_start(tmp_path):
    Path("overrides.conf").write_text("rename-command CONFIG other\nmaxmemory 1gb\n")
    argv = [f"--data-dir={tmp_path}", *IMAGE[1:]]
    environ = {"REDIS_PASSWORD": "s3cret", "REDIS_OVERRIDES_FILE": "overrides.conf"}
    with pytest.raises(ConfigError, match="line 1"):
        parse_settings(argv, environ)
    Path("identity.json").touch()

    settings = parse_settings(argv, environ)

    assert settings.memory_bytes_max == 2**30
    assert "line 1" in settings.redis.warnings[0]


def test_container_ignores_daemonize_with_a_warning(monkeypatch):
    monkeypatch.setattr(os, "getppid", lambda: 1)

    settings = run("--daemonize yes --requirepass s3cret")

    assert not settings.is_daemon
    assert "end the container" in settings.redis.warnings[0]


def test_error_for_an_unreadable_secret_names_the_inaccessible_directory(monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, _: not path.is_relative_to("/etc/kv-store"))

    why = why_unreadable(Path("/etc/kv-store/a/password"), PermissionError(13, "Permission denied"))

    assert why.endswith(f"chown {os.getuid()} /etc/kv-store")


@pytest.mark.slow
def test_container_can_run_a_shell_command_instead_of_the_server():
    command = [sys.executable, ROOT / "kv_store_server.py", *IMAGE, "sh", "-c", "exit 7"]

    assert subprocess.run(command, check=False).returncode == 7


@pytest.mark.cluster
def test_container_applies_the_settings_from_a_redis_config_file(tmp_path):
    (port,) = find_free_ports(1)
    Path("redis.conf").write_text(
        f"bind 127.0.0.1\nport {port}\ndir {tmp_path}\nhz 10\ntimeout 300\n"
        "client-output-buffer-limit pubsub 1mb 0 0\nuser reader on >other ~* +@all -set\n"
    )
    argv, environ = [*IMAGE, "redis-server", "redis.conf"], {"REDIS_PASSWORD": "s3cret"}
    node = Process(tmp_path, *argv, **environ)

    def call(login, *args):
        with KVStoreClient([f"127.0.0.1:{port}"], login=login) as client:
            return client.execute(*args)

    try:
        node.await_output("serving clients")
        eventually(lambda: not node_problem(argv, environ), "it is healthy")
        as_in_ps = [*argv, "--requirepass", "******", "--user", "***", "**", "***"]
        assert not node_problem(as_in_ps, environ)
        default = Login(password="s3cret")

        assert "300" in str(call(default, "CONFIG", "GET", "timeout"))
        assert "normal 0 0 0" in str(call(default, "CONFIG", "GET", "client-output-buffer-limit"))
        assert "pubsub 1048576" in str(call(default, "CONFIG", "GET", "client-output*"))
        with pytest.raises(KVError, match="no permissions"):
            call(Login(user="reader", password="other"), "SET", "k", "v")
        with pytest.raises(KVError, match="Authentication required"):
            call(Login(), "GET", "k")
        assert "not needed: hz\n" in node.output
        assert "s3cret" not in node.output
    finally:
        node.popen.kill()
        node.popen.wait()


def test_health_check_leaves_piped_settings_to_a_starting_node():
    reader, writer = os.pipe()
    os.write(writer, b"requirepass secret\n")
    os.close(writer)

    with open(reader, "rb") as pipe:
        with pytest.raises(ConfigError, match="not read"):
            node_problem(["-"], {}, Path(f"/dev/fd/{reader}"))
        assert pipe.read() == b"requirepass secret\n"
