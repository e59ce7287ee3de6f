"""A Redis that starts in a node's directory has every write, or refuses to start."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import pytest
import redis

from kvstore.node.in_place_of_redis import handover
from kvstore.node.in_place_of_redis.handover import Handover
from kvstore.node.in_place_of_redis.redis_data import RedisDataError
from kvstore.settings.config import EXIT_CONFIG
from tests.compatibility.redis_files.test_changing_the_image import (
    OWN_DUMP,
    client_of,
    conf_of,
    settings_of,
    start_again,
    start_first,
    started,
    stop,
)
from tests.compatibility.redis_files.test_replay import (
    DUMP,
    OLD,
    PARTS,
    SECOND,
    SET_A,
    YES,
    dump_of,
    write,
)
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.real_redis import real_redis

ADVICE: Final = "To go back to Redis, start KV Store here again"
MANIFEST: Final = "appendonlydir/appendonly.aof.manifest"
EXPIRY_MS: Final = 4_102_444_800_000
CONFIGS: Final = {
    "aof": (YES,),
    "no save points": ('save ""',),
    "dump": (),
    "own names": (YES, 'save ""', "appenddirname d", 'appendfilename "a b"', "dbfilename x.rdb"),
}
EXHAUSTIVE: Final = pytest.mark.exhaustive


@contextmanager
def redis_in(program: str, directory: Path, *directives: str) -> Iterator[Any]:
    """Start a server, yield a client of it, and shut the server down with a save."""
    pairs = (each.split(" ", 1) for each in directives)
    flags = [word for name, value in pairs for word in (f"--{name}", value.strip('"'))]
    with real_redis(directory, *flags, program=program) as port:
        client = redis.Redis(port=port, protocol=2)
        yield client
        with suppress(redis.ConnectionError):
            client.shutdown(save=True)


def refusal_of(program: str, directory: Path, *directives: str) -> str:
    """Return the output of a server that must refuse to start."""
    conf = conf_of(directory, "port 0", "unixsocket redis.sock", *directives)
    done = subprocess.run(
        [program, conf], capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
    assert done.returncode == 1
    return done.stdout + done.stderr


def contents_below(directory: Path) -> set[bytes]:
    return {each.read_bytes() for each in directory.rglob("*") if each.is_file()}


@pytest.mark.cluster
@pytest.mark.parametrize(
    "config", [pytest.param(each, marks=[EXHAUSTIVE] * (each != "aof")) for each in CONFIGS]
)
@pytest.mark.parametrize("program", PROGRAMS)
def test_redis_refuses_to_start_after_a_kill_and_has_every_write_after_a_stop(
    program: str, config: str, tmp_path: Path
) -> None:
    directives = CONFIGS[config]
    with redis_in(program, tmp_path, *directives) as client:
        client.mset({"balance": 100, "revoked": 1})
    (tmp_path / "redis.log").unlink()
    originals = contents_below(tmp_path)

    with started(tmp_path, *directives) as node:
        client_of(node).pipeline().incr("balance").delete("revoked").execute()
    assert ADVICE in refusal_of(program, tmp_path, *directives)
    with started(tmp_path, *directives) as node:
        node.await_output("serving clients")
        stop(node)
    assert originals <= contents_below(tmp_path)
    with started(tmp_path, *directives) as node:
        client_of(node).incr("balance")
        assert "To go on with the node's keys" not in node.output
        stop(node)

    with redis_in(program, tmp_path, *directives) as client:
        assert client.mget("balance", "revoked") == [b"102", None]
        client.incr("balance")
    with started(tmp_path, *directives) as node:
        assert node.exit_status() == EXIT_CONFIG
    with redis_in(program, tmp_path, *directives) as client:
        assert client.get("balance") == b"103"


@pytest.mark.cluster
@EXHAUSTIVE
@pytest.mark.parametrize("program", PROGRAMS)
def test_data_survives_two_round_trips_from_a_single_append_only_file(
    program: str, tmp_path: Path
) -> None:
    write(tmp_path, {OLD: SET_A})
    for trip in range(2):
        with started(tmp_path, YES) as node:
            assert client_of(node).incr("n") == 2 * trip + 1
            stop(node)
        with redis_in(program, tmp_path, YES) as client:
            assert (client.incr("n"), client.exists("a")) == (2 * trip + 2, 1)
        (tmp_path / "kv-stores/dump.rdb.d").mkdir(parents=True, exist_ok=True)
    assert SET_A in contents_below(tmp_path)


@pytest.mark.cluster
@pytest.mark.parametrize("program", PROGRAMS)
def test_redis_gets_the_expiry_of_hash_fields_or_refuses_the_dump(
    program: str, tmp_path: Path
) -> None:
    with redis_in(program, tmp_path) as client:
        client.hset("h", "f", 1)
        has_field_expiry = b"hpexpireat" in client.execute_command("COMMAND LIST")
    with started(tmp_path) as node:
        client_of(node).hpexpireat("h", EXPIRY_MS, "f")
        stop(node)

    if has_field_expiry:
        with redis_in(program, tmp_path) as client:
            assert client.hpexpiretime("h", "f") == [EXPIRY_MS]
    else:
        assert "Can't handle RDB format version" in refusal_of(program, tmp_path)


@pytest.mark.cluster
@pytest.mark.parametrize("config", ["aof", pytest.param("dump", marks=EXHAUSTIVE)])
@pytest.mark.parametrize("program", PROGRAMS)
def test_node_with_its_own_data_directory_changes_no_file_of_redis(
    program: str, config: str, tmp_path: Path
) -> None:
    def read_files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in theirs.rglob("*") if path.is_file()}

    directives, theirs, data_dir = CONFIGS[config], tmp_path / "redis", tmp_path / "kvd"
    theirs.mkdir()
    with redis_in(program, theirs, *directives) as client:
        client.set("a", 1)
    (theirs / "redis.pid").write_text("1\n")
    before, more = read_files(), (f"dir {theirs}", "pidfile redis.pid", "logfile redis.log")
    with started(tmp_path, *directives, *more, flags=("--data-dir", str(data_dir))) as node:
        client_of(node).incr("a")
        stop(node)

    assert read_files() == before
    with redis_in(program, data_dir) as client:
        assert client.get("a") == b"2"


@pytest.mark.cluster
def test_stop_names_the_users_and_settings_that_redis_would_lack(tmp_path: Path) -> None:
    users = (f"user {name} on >a ~* +@all" for name in ("same", "changed", "deleted"))
    with started(tmp_path, "user default on nopass ~* &* +@all", *users) as node:
        client = client_of(node)
        for command in ("SETUSER changed >b", "SETUSER added on", "DELUSER deleted"):
            client.execute_command("ACL", *command.split())
        client.config_set("maxmemory-policy", "volatile-lru")
        stop(node)

    assert "passwords: added, changed, deleted." in node.output
    assert 'maxmemory-policy "volatile-lru"' in node.output


@pytest.mark.cluster
def test_killed_node_leaves_a_mark_in_the_manifest(tmp_path: Path) -> None:
    with started(tmp_path) as node:
        client_of(node).set("k", "v")

    assert ADVICE in (tmp_path / MANIFEST).read_text()


@pytest.mark.cluster
def test_stop_keeps_the_mark_if_the_last_dump_fails(tmp_path: Path) -> None:
    with started(tmp_path) as node:
        client_of(node).save()
        (tmp_path / "dump.rdb.new/dump.rdb/blocked").mkdir(parents=True)
        stop(node)

    assert "a Redis will refuse to start" in node.output
    assert ADVICE in (tmp_path / MANIFEST).read_text()


@pytest.mark.cluster
@EXHAUSTIVE
def test_stop_keeps_the_mark_while_the_cluster_has_other_nodes(tmp_path: Path) -> None:
    write(tmp_path, {"one/dump.rdb": dump_of(b"d"), "two/empty": b""})
    with started(tmp_path / "one") as first:
        client_of(first)
        flags = "--node-id", "node2", "--join", f"127.0.0.1:{first.port}"
        with started(tmp_path / "two", flags=flags) as second:
            client_of(second).set("k", "v")
            stop(first)

    assert "the cluster has other nodes" in first.output
    assert ADVICE in (tmp_path / "one" / MANIFEST).read_text()


@pytest.mark.cluster
@EXHAUSTIVE
def test_node_without_persistence_marks_nothing_until_it_saves(tmp_path: Path) -> None:
    with started(tmp_path, 'save ""') as node:
        client_of(node).set("k", "v")
        stop(node)
    assert not [*tmp_path.glob("dump.rdb"), *tmp_path.glob("appendonlydir")]

    with started(tmp_path, 'save ""') as node:
        client_of(node).save()
    assert ADVICE in (tmp_path / MANIFEST).read_text()


@pytest.mark.cluster
@EXHAUSTIVE
def test_node_soon_replaces_a_dump_that_redis_6_could_load(tmp_path: Path) -> None:
    write(tmp_path, {"dump.rdb": OWN_DUMP.replace(b"0010", b"0009")})
    with started(tmp_path, 'save ""'):
        eventually(lambda: (tmp_path / "dump.rdb").read_bytes()[:9] == b"REDIS0010", "it saves")


# ---- Without processes ----


def begun(directory: Path, *directives: str) -> Handover:
    """Do to the directory what a node does between its first start and its last save."""
    start_first(settings := settings_of(directory, *directives))
    (each := Handover(settings)).begin()
    settings.redis_files.saved_dump.write_bytes(OWN_DUMP)
    return each


@pytest.mark.slow
def test_full_disk_at_any_step_of_a_stop_leaves_the_mark_and_the_old_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(real: Any) -> Any:
        def call(*arguments: Any) -> Any:
            if not next(successes, False):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return real(*arguments)

        return call

    for count in range(20):
        write(directory := tmp_path / str(count), PARTS)
        stopping, successes = begun(directory, YES), iter([True] * count)
        with monkeypatch.context() as patch, suppress(OSError):
            for module, name in (shutil, "move"), (shutil, "copyfile"), (handover, "sync"):
                patch.setattr(module, name, failing(getattr(module, name)))
            patch.setattr(handover, "write_new_file", failing(handover.write_new_file))
            stopping.finish()
            break
        assert ADVICE in (directory / MANIFEST).read_text()
        stopping.finish()
        assert (directory / MANIFEST).read_text() == "file appendonly.aof.1.base.rdb seq 1 type b\n"
        assert {*PARTS.values()} <= contents_below(directory)
    assert 4 < count < 19


@pytest.mark.slow
def test_stop_leaves_append_only_files_that_a_redis_is_still_writing(tmp_path: Path) -> None:
    write(tmp_path, PARTS)
    stopping = begun(tmp_path, YES)
    write(tmp_path, {SECOND: PARTS[SECOND] + SET_A})

    with pytest.raises(RedisDataError, match="has written"):
        stopping.finish()
    assert (tmp_path / SECOND).exists()


@pytest.mark.slow
def test_each_node_in_a_directory_removes_only_its_own_mark(tmp_path: Path) -> None:
    write(tmp_path, PARTS)
    first, second = begun(tmp_path, YES), begun(tmp_path, "dbfilename b.rdb")

    second.finish()
    assert (tmp_path / MANIFEST).read_text().count(ADVICE) == 1
    assert (tmp_path / MANIFEST).read_bytes().endswith(PARTS[MANIFEST])
    first.finish()
    assert ADVICE not in (tmp_path / MANIFEST).read_text()


@pytest.mark.slow
def test_stop_without_appendonly_keeps_the_mark_on_files_that_were_never_loaded(
    tmp_path: Path,
) -> None:
    write(tmp_path, PARTS)

    with pytest.raises(RedisDataError, match="has not loaded"):
        begun(tmp_path).finish()
    assert ADVICE in (tmp_path / MANIFEST).read_text()

    Handover(settings_of(tmp_path, YES)).finish()
    assert ADVICE not in (tmp_path / MANIFEST).read_text()
    assert {*PARTS.values()} <= contents_below(tmp_path)


@pytest.mark.slow
def test_stop_without_appendonly_renews_files_that_an_earlier_start_has_loaded(
    tmp_path: Path,
) -> None:
    write(tmp_path, PARTS)
    begun(tmp_path, YES)

    Handover(settings_of(tmp_path)).finish()

    assert [each.read_bytes() for each in tmp_path.glob("appendonlydir/*.rdb")] == [OWN_DUMP]
    assert {*PARTS.values()} <= contents_below(tmp_path)


@pytest.mark.slow
def test_new_node_refuses_append_only_files_that_are_marked_as_stale(tmp_path: Path) -> None:
    write(tmp_path, PARTS)
    begun(tmp_path, YES)
    (tmp_path / "dump.rdb").unlink()
    (tmp_path / "kv-stores/dump.rdb.d").mkdir(parents=True)

    with pytest.raises(RedisDataError, match="has not written them back"):
        start_first(settings_of(tmp_path, YES))


@pytest.mark.slow
def test_mark_returns_if_its_directory_is_moved_away_before_the_stop(tmp_path: Path) -> None:
    write(tmp_path, PARTS)
    running = begun(tmp_path, YES)
    (tmp_path / "appendonlydir").rename(tmp_path / "away")

    running.retry_mark()
    assert ADVICE in (tmp_path / MANIFEST).read_text()

    running.finish()
    running.mark_new_dump()
    assert ADVICE not in (tmp_path / MANIFEST).read_text()


@pytest.mark.slow
def test_mark_is_set_as_soon_as_a_full_disk_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    write(tmp_path, DUMP)
    start_first(settings := settings_of(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(handover, "write_new_file", fail)
        (running := Handover(settings)).begin()

    running.retry_mark()

    assert ADVICE in (tmp_path / MANIFEST).read_text()
    assert not start_again(settings, caplog)
