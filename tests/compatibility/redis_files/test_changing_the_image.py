"""A node starts on the data directory of a Redis, and handles Redis files that appear later."""

import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import pytest
import redis

from kvstore.cli.container_health import node_problem
from kvstore.manager.ports import find_free_ports
from kvstore.node.in_place_of_redis.redis_data import (
    RedisDataError,
    check_redis_files,
    discard_unfinished_load,
    load_redis_data,
    with_default_save_points,
)
from kvstore.node.persistence.state_db import StateDb
from kvstore.protocol.resp import encode_request
from kvstore.settings.config import EXIT_CONFIG, ConfigError, Settings
from kvstore.settings.parsing import parse_settings
from kvstore.store.data.dump import decode_dump
from raft.core.membership import Identity, new_id
from raft.driver.bootstrap import open_log
from raft.util.clock import REAL_CLOCK
from tests.compatibility.redis_files.make_directories import (
    MODES,
    killed_afterwards,
    leave_directory,
)
from tests.compatibility.redis_files.make_dumps import LIBRARY
from tests.compatibility.redis_files.test_replay import (
    DUMP,
    OLD,
    PARTS,
    SECOND,
    SET_A,
    YES,
    comparable,
    contents_of_dump,
    dump_of,
    log_of,
    write,
)
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.support.processes.cluster import (
    STEADY_TIMERS,
    WAIT_TIMEOUT_S,
    Process,
    RespConnection,
    eventually,
)
from tests.support.program import ROOT

# A dump as this store's SAVE writes it.
OWN_DUMP: Final = b"REDIS0010\xfe\0\0\1k\1v\xff" + bytes(8)
DIES_BEFORE_ITS_CLUSTER_ID: Final = """
import os, kv_store_server as server
save = server.ReplicationLog.save_identity
server.ReplicationLog.save_identity = lambda log, it: os._exit(9) if it.cluster_id else save(log, it)
server.main()
"""
IN_A_CLUSTER: Final = "--bootstrap-expect", "3", "--join", "127.0.0.1:1"


def conf_of(directory: Path, *directives: str) -> str:
    path = directory / "redis.conf"
    path.write_text("\n".join((f"dir {directory}", "bind 127.0.0.1", *directives)))
    return str(path)


def settings_of(directory: Path, *directives: str, flags: tuple[str, ...] = ()) -> Settings:
    return parse_settings([conf_of(directory, *directives), *flags], {})


def start_first(settings: Settings) -> None:
    """Do to the directory what a node's first start would do, without starting a process."""
    settings.data_dir.mkdir(parents=True, exist_ok=True)
    if check_redis_files(settings, has_cluster=False):
        with closing(StateDb(settings.data_dir, fsync=False)) as state:
            load_redis_data(settings, state, REAL_CLOCK, lambda *_: None)
    (settings.data_dir / "identity.json").touch()


def start_again(settings: Settings, caplog: pytest.LogCaptureFixture) -> str:
    """Simulate a restart's check of the Redis files, and return its error or its warnings."""
    caplog.clear()
    try:
        assert not check_redis_files(settings, has_cluster=True)
    except RedisDataError as error:
        return f"refused: {error}"
    return "".join(each.getMessage() for each in caplog.records if each.levelname == "WARNING")


# ---- Files that appear later ----

# Each case is (files at the first start, config directives, files added later, expected message).
# None in place of the first files means that version 0.9.0 did the first start.
LATER: Final = {
    "a dump that nothing renews": (
        DUMP,
        'save ""',
        {},
        "^[^ ]*dump.rdb keeps the keys from before",
    ),
    "a log that nothing renews": (PARTS, YES, {}, "^[^ ]*appendonlydir keeps the keys from before"),
    "a dump that default save points renew": (DUMP, "", {}, "^$"),
    "a dump": ({}, "", DUMP, r"^refused: .*dump.rdb.*mkdir -p .*kv-stores/dump.rdb.d"),
    "another dump": (DUMP, "", {"dump.rdb": dump_of(b"other")}, "^refused"),
    "an older dump of this store": ({}, "", {"dump.rdb": OWN_DUMP}, "^refused"),
    "the harmless cure comes first": (
        {},
        "",
        DUMP,
        r"keys of its own. To go on with the node's keys",
    ),
    "an aborted copy": ({}, "", {"dump.rdb": OWN_DUMP[:-3]}, "^[^ ]*dump.rdb is incomplete"),
    "a copy that never began": ({}, "", {"dump.rdb": b""}, "^[^ ]*dump.rdb is incomplete"),
    "a dump beside the log": (PARTS, YES, DUMP, "^refused.*move the older .*appendonlydir away"),
    "a longer log": (PARTS, YES, {SECOND: PARTS[SECOND] + SET_A}, "^refused.*3.incr.aof"),
    "a log": ({}, YES, {OLD: SET_A}, "^refused"),
    "a log that is off": ({}, "", {OLD: SET_A}, "^[^ ]*aof: this node has not.*appendonly yes"),
    "a dump of another name": ({}, "", {"other.rdb": dump_of(b"a")}, "^$"),
    "0.9.0, its own dump": (None, "", {"dump.rdb": OWN_DUMP}, "^$"),
    "0.9.0, a foreign dump": (None, "", DUMP, "^[^ ]*dump.rdb: this node has not loaded"),
    "0.9.0, a foreign log": (None, YES, PARTS, "^(?!refused).* has not loaded"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", LATER)
def test_every_restart_warns_about_redis_files_that_the_node_has_not_loaded(
    case: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, directives, later, pattern = LATER[case]
    settings = settings_of(tmp_path, directives)
    if first is not None:
        write(tmp_path, first)
        start_first(settings)

    write(tmp_path, later)

    assert re.search(pattern, start_again(settings, caplog))
    assert re.search(pattern, start_again(settings, caplog))


@pytest.mark.parametrize(
    ("files", "directive", "count"),
    [(DUMP, "", 3), (DUMP, "save 5 1", 1), (DUMP, 'save ""', 0), ({}, "", 0)],
)
def test_node_that_loads_a_redis_dump_gets_the_default_save_points(
    files: dict[str, bytes], directive: str, count: int, tmp_path: Path
) -> None:
    write(tmp_path, files)
    start_first(settings_of(tmp_path, directive))

    assert len(with_default_save_points(settings_of(tmp_path, directive)).save_points) == count


def test_node_warns_only_once_that_its_rdb_file_looks_like_a_copy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, DUMP)
    start_first(settings := settings_of(tmp_path, "save 60 1"))
    assert not start_again(settings, caplog)

    os.utime(tmp_path / "dump.rdb", (1, 1))

    assert re.match("[^ ]*dump.rdb: this was copied", start_again(settings, caplog))
    assert not start_again(settings, caplog)


def test_cluster_node_refuses_its_first_start_if_it_finds_a_redis_dump(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = settings_of(tmp_path, flags=IN_A_CLUSTER)
    write(tmp_path, DUMP)
    with pytest.raises(ConfigError, match="only a single node loads"):
        start_first(settings)
    (tmp_path / "dump.rdb").unlink()
    start_first(settings)

    write(tmp_path, DUMP)

    assert re.match(
        "[^ ]*dump.rdb: this node has not loaded.*import", start_again(settings, caplog)
    )


@pytest.mark.parametrize(
    "names", [("dump.rdb", "b.rdb"), ("a.rdb", "dump.rdb"), ("a.rdb", "b.rdb")]
)
@pytest.mark.parametrize("has_run_0_9", [False, True])
def test_each_dbfilename_gets_its_own_data_directory(
    names: tuple[str, str], has_run_0_9: bool, tmp_path: Path
) -> None:
    if has_run_0_9:
        (tmp_path / "identity.json").touch()
    stores = []
    for name in names * 2:
        settings = settings_of(tmp_path, f"dbfilename {name}")
        if (settings.data_dir / "identity.json").exists():
            check_redis_files(settings, has_cluster=True)
        else:
            start_first(settings)
        stores.append(settings.data_dir)

    assert stores[0] != stores[1]
    assert stores[:2] == stores[2:]
    assert (stores[0] == tmp_path) == (has_run_0_9 or names[0] == "dump.rdb")


def test_node_upgraded_from_version_0_9_keeps_saving_dumps_in_its_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path, {"redis.conf": b"bind 127.0.0.1"})
    assert parse_settings(["redis.conf"], {}).redis_files.save_dir == Path.cwd()
    write(tmp_path, {"data/node1/identity.json": b""})

    for _ in range(2):
        settings = parse_settings(["redis.conf"], {})
        check_redis_files(settings, has_cluster=True)
        assert settings.redis_files.save_dir == Path("data/node1")


def test_outdated_redis_aof_is_never_loaded_over_later_writes(tmp_path: Path) -> None:
    write(tmp_path, PARTS)
    start_first(settings_of(tmp_path, YES))
    write(copy := tmp_path / "new/volume", PARTS | {"dump.rdb": OWN_DUMP})

    with pytest.raises(RedisDataError, match="out of date: the store in"):
        start_first(settings_of(tmp_path, YES, "dbfilename renamed.rdb"))
    with pytest.raises(RedisDataError, match="out of date: a node has saved"):
        start_first(settings_of(copy, YES))


def test_new_node_warns_about_redis_data_that_it_has_not_loaded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, {"queue.rdb": dump_of(b"a")})
    start_first(settings_of(tmp_path, "dbfilename queue.rdb"))
    flags = *IN_A_CLUSTER, "--data-dir", str(tmp_path / "a/b")

    start_first(parse_settings(["--primary", "--data-dir", str(tmp_path)], {}))
    assert re.search("without the keys of .*queue.rdb.d", caplog.text)
    start_first(settings_of(tmp_path, "dbfilename queue.rdb", flags=flags))
    assert "queue.rdb: this node has not loaded" in caplog.text


def test_node_ignores_an_rdb_file_that_another_node_saved_in_the_same_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path, {"dump.rdb": OWN_DUMP, "redis.conf": b"bind 127.0.0.1"})
    joining = parse_settings(["redis.conf", *IN_A_CLUSTER], {})
    single = parse_settings(["redis.conf", "--node-id", "other"], {})

    start_first(joining)

    assert not start_again(joining, caplog)
    assert single.redis_files.saved_dump == Path("data/other/dump.rdb")


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", ["saving", "compacting"])
@pytest.mark.slow
def test_keys_from_an_interrupted_aof_load_are_discarded(step: str, tmp_path: Path) -> None:
    def stop_at_step(text: str, _: object) -> None:
        if step in text:
            raise SystemExit(0)

    write(tmp_path, {OLD: log_of(*(f"SET {each} {'x' * 300}" for each in range(20_000)))})
    settings = settings_of(tmp_path, YES)
    with closing(StateDb(tmp_path, fsync=False)) as state, pytest.raises(SystemExit):
        load_redis_data(settings, state, REAL_CLOCK, stop_at_step)
    write(tmp_path, {OLD: SET_A})

    with closing(open_log(tmp_path, 1 << 26)) as disk:
        disk.save_identity(Identity("", new_id(), "node1"))
        discard_unfinished_load(settings, disk)
    start_first(settings)

    with closing(StateDb(tmp_path, fsync=False)) as state:
        assert [*state.load()[1].keys] == [b"a"]


# ---- Real processes ----


@contextmanager
def started(directory: Path, *directives: str, flags: tuple[str, ...] = ()) -> Iterator[Any]:
    """Start a node, and yield its process with a ``port`` attribute. Kill it afterwards."""
    (port,) = find_free_ports(1)
    conf = conf_of(directory, f"port {port}", *directives)
    process: Any = Process(directory, conf, *flags, *STEADY_TIMERS, HOME=str(directory.parent))
    process.port = port
    try:
        yield process
    finally:
        process.popen.kill()
        process.popen.wait()


def client_of(node: Any, **options: Any) -> Any:
    eventually(lambda: "serving clients" in node.output or node.popen.poll(), "it serves or exits")
    assert node.popen.poll() is None, node.output
    return redis.Redis(port=node.port, protocol=2, socket_timeout=WAIT_TIMEOUT_S, **options)


def interrupt_load(directory: Path, *flags: str) -> None:
    conf = conf_of(directory, f"port {find_free_ports(1)[0]}")
    command = [sys.executable, "-c", DIES_BEFORE_ITS_CLUSTER_ID, conf, *flags]
    environ = {**os.environ, "HOME": str(directory.parent)}
    assert subprocess.run(command, cwd=ROOT, env=environ, check=False).returncode == 9


def stop(node: Any) -> None:
    node.popen.terminate()
    assert node.exit_status() == 0, node.output


def keys_of(node: Any) -> dict[tuple[int, bytes], object]:
    clients = [client_of(node, db=number) for number in (0, 1)]
    return {
        (number, key): (comparable(decode_dump(client.dump(key))), max(client.pexpiretime(key), 0))
        for number, client in enumerate(clients)
        for key in client.keys("*")
    }


@pytest.mark.cluster
def test_node_keeps_a_copy_of_the_original_dump_when_saving_at_shutdown(
    tmp_path: Path,
) -> None:
    write(tmp_path, DUMP)
    (tmp_path / "dump.rdb").chmod(0o664)  # The group keeps its access, and others lose theirs.
    with started(tmp_path, "user default off\nuser ann on >secret ~* +@all") as node:
        client = client_of(node, username="ann", password="secret")
        assert client.incr("d") == 2
        stop(node)
    assert [each.read_bytes() for each in tmp_path.glob("dump.rdb.*")] == [DUMP["dump.rdb"]]
    assert contents_of_dump(tmp_path / "dump.rdb") == {(0, b"d"): (b"2", 0)}
    assert (tmp_path / "dump.rdb").stat().st_mode & 0o777 == 0o660


@pytest.mark.cluster
@pytest.mark.exhaustive
def test_startup_error_gives_working_instructions_for_loading_a_replaced_rdb_file(
    tmp_path: Path,
) -> None:
    for key in (b"first", b"second"):
        with started(tmp_path) as node:
            client_of(node).set("own", "1")
        restore_as_the_error_says(tmp_path, key)


@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("redis-cli"), reason="needs redis-cli")
@pytest.mark.parametrize(
    "job",
    [
        "$CLI --rdb dump.rdb && $CLI incr n && $CLI --rdb elsewhere",
        pytest.param("$CLI --rdb - > dump.rdb", marks=pytest.mark.exhaustive),
        pytest.param(
            "$CLI --rdb new && $CLI save && mv new dump.rdb", marks=pytest.mark.exhaustive
        ),
    ],
)
def test_node_still_starts_after_redis_cli_saves_a_backup_in_its_directory(
    tmp_path: Path, job: str
) -> None:
    for night in range(3):
        with started(tmp_path) as node:  # The node is killed at the end of this block.
            client = client_of(node)
            assert client.incr("nights") == night + 1
            client.save()
            client.incr("n")
            cli = f"CLI='redis-cli -p {node.port}'"
            subprocess.run(
                ["sh", "-c", f"{cli}; {job}"], cwd=tmp_path, check=True, capture_output=True
            )
    assert [each.name for each in tmp_path.glob("dump.rdb.*")] == ["dump.rdb.fetched"]


@pytest.mark.cluster
@pytest.mark.exhaustive
@pytest.mark.skipif(not shutil.which("redis-cli"), reason="needs redis-cli")
def test_node_refuses_to_start_with_an_outdated_rdb_file(tmp_path: Path) -> None:
    with started(tmp_path) as node:
        client_of(node).set("k", "v")
        job = ["redis-cli", "-p", str(node.port), "--rdb", tmp_path / "last"]
        subprocess.run(job, check=True, capture_output=True)
        client_of(node).flushall()
        stop(node)
    (tmp_path / "last").rename(tmp_path / "dump.rdb")

    with started(tmp_path) as node:
        assert node.exit_status() == EXIT_CONFIG


@pytest.mark.cluster
def test_node_loads_a_valkey_function_library_from_an_aof(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = b"#!lua name=l\nserver.register_function('f', function() return server.call('GET', 'd') end)"
    write(tmp_path, {OLD: dump_of(b"d") + encode_request([b"FUNCTION", b"LOAD", code])})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{(name := secrets.token_hex(8))}")
        systemd.settimeout(WAIT_TIMEOUT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")

        with started(tmp_path, YES) as node:
            assert systemd.recv(999).startswith(b"EXTEND_TIMEOUT_USEC=")
            assert client_of(node).fcall("f", 0) == b"1"
            assert client_of(node).eval("return server.call('INCR', 'd')", 0) == 2


def restore_as_the_error_says(tmp_path: Path, key: bytes) -> None:
    write(tmp_path, {"dump.rdb": dump_of(key)})
    with started(tmp_path) as node:
        assert node.exit_status() == EXIT_CONFIG
        (cure,) = re.findall("run `(.*?)`", node.output)
    subprocess.run(["sh", "-c", cure], check=True)

    with started(tmp_path) as node:
        assert client_of(node).keys() == [key]
        assert "gets a new store" not in node.output


@pytest.mark.cluster
@pytest.mark.exhaustive
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("program", PROGRAMS[:1])
def test_data_survives_switching_from_redis_to_this_store_and_back(
    program: str, mode: str, tmp_path: Path
) -> None:
    leave_directory(program, directory := tmp_path / "data", mode, 1, 300)
    expected = contents_of_dump(directory / "expected.rdb")
    del expected[-1, LIBRARY]
    directive = f"appendonly {MODES[mode][1]}"

    for _ in range(2):
        with started(directory, directive) as node:
            assert keys_of(node) == expected
            assert client_of(node).fcall("one", 0) == 1
            assert "has not loaded" not in node.output
            client_of(node).save()

    with killed_afterwards(program, directory) as client:
        assert {*client.keys()} == {key for number, key in expected if not number}


@pytest.mark.cluster
@pytest.mark.exhaustive
def test_saving_an_rdb_file_preserves_a_file_that_another_program_wrote(
    tmp_path: Path,
) -> None:
    with started(tmp_path, "dbfilename queue.rdb") as node:
        client = client_of(node)
        client.save()
        write(tmp_path, {"queue.rdb": dump_of(b"a")})
        client.save()
        client.save()

        assert client.config_get("dir", "dbfilename") == {
            "dir": str(tmp_path),
            "dbfilename": "queue.rdb",
        }
        assert "neither written nor loaded" in node.output
    assert [each.read_bytes() for each in tmp_path.glob("queue.rdb.*")] == [dump_of(b"a")]


@pytest.mark.cluster
@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_interrupted_aof_load_starts_over_after_a_restart(number: int, tmp_path: Path) -> None:
    count, (http_port,) = 300_000, find_free_ports(1)
    write(tmp_path, {OLD: log_of(*(f"INCR {each}" for each in range(count)))})
    with started(tmp_path, YES, flags=("--http-port", str(http_port))) as node:
        node.await_output("loading Redis' data")
        with RespConnection(("127.0.0.1", node.port)) as connection:
            eventually(lambda: "reading" in str(connection.ask("GET", "0")), "it is reading")
        with closing(HTTPConnection("127.0.0.1", http_port)) as http:
            http.request("GET", "/readyz")
            response = http.getresponse()
            assert (response.status, b"loading Redis' data" in response.read()) == (503, True)
        assert node_problem([str(tmp_path / "redis.conf")], {}).startswith("-LOADING this node is")
        node.popen.send_signal(number)
        assert node.exit_status() == (0 if number == signal.SIGTERM else -number)
        assert "serving clients" not in node.output

    with started(tmp_path, YES) as node:
        assert (client_of(node).dbsize(), client_of(node).get("0")) == (count, b"1")


@pytest.mark.cluster
@pytest.mark.exhaustive
@pytest.mark.parametrize("keys", [[], [b"other"]])
def test_keys_from_an_interrupted_dump_load_are_discarded(
    keys: list[bytes], tmp_path: Path
) -> None:
    write(tmp_path, DUMP)
    interrupt_load(tmp_path)
    (tmp_path / "dump.rdb").unlink()
    for key in keys:
        write(tmp_path, {"dump.rdb": dump_of(key)})

    with started(tmp_path) as node:
        assert client_of(node).keys() == keys


@pytest.mark.cluster
@pytest.mark.exhaustive
def test_node_discards_a_partly_loaded_dump_when_it_joins_a_cluster(
    tmp_path: Path,
) -> None:
    write(tmp_path, {"one/dump.rdb": dump_of(b"d"), "two/dump.rdb": dump_of(b"other")})
    interrupt_load(tmp_path / "two", "--node-id", "node2")
    (tmp_path / "two/dump.rdb").unlink()
    with started(tmp_path / "one") as first:
        client_of(first)
        flags = "--node-id", "node2", "--join", f"127.0.0.1:{first.port}"
        with started(tmp_path / "two", flags=flags) as second:
            client_of(second).save()

    assert contents_of_dump(tmp_path / "two/dump.rdb") == {(0, b"d"): (b"1", 0)}


@pytest.mark.cluster
@pytest.mark.exhaustive
def test_node_with_its_own_data_dir_loads_the_redis_dump_without_modifying_it(
    tmp_path: Path,
) -> None:
    write(tmp_path, DUMP)

    for count in (2, 3):
        with started(tmp_path, "save 60 1", flags=("--data-dir", str(tmp_path / "own"))) as node:
            assert client_of(node).incr("d") == count
            stop(node)

    assert "because saves write" in node.output
    assert (tmp_path / "dump.rdb").read_bytes() == DUMP["dump.rdb"]
