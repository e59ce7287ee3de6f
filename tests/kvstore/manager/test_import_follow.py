"""``kv-cluster import --follow``, against real servers.

OTHER_SERVERS may name more programs to test with, separated by colons.
"""

import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from kvstore.manager.migration import import_follower
from kvstore.manager.migration.change_tracking import KeyTracker, SourceChanges
from kvstore.manager.migration.import_writer import INLINE_DUMP_BYTES_MAX, ImportWriter
from kvstore.manager.migration.importer import Importer
from kvstore.manager.migration.key_value_record import read_dump
from kvstore.manager.migration.redis_connection import PAGE_KEYS
from kvstore.manager.ports import find_free_ports
from kvstore.store.data.rdb.serialization import StreamValue, canonical_form
from kvstore.text.progress_reports import ManagerError
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Cluster, eventually
from tests.support.real_redis import real_redis

pytestmark = [
    *(pytest.mark.cluster, pytest.mark.proof),
    pytest.mark.skipif(not PROGRAMS, reason="no other server is installed"),
]

EQUAL = "Both sides are equal"
READY = "stop your applications, then press Ctrl-C"
AGAIN = "All keys are compared again"
LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        yield cluster


@pytest.fixture
def here(single: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Empty the cluster, and return a client of it. Imports run in a temporary directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(import_follower, "STATUS_INTERVAL_S", 1.0)
    client: Any = redis.Redis(port=single.address("node1").port)
    client.flushall()
    client.function_flush()
    return client


@pytest.fixture(params=PROGRAMS)
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with real_redis(tmp_path, program=request.param) as port:
        yield redis.Redis(port=port)


def port_of(client: Any) -> int:
    return int(client.connection_pool.connection_kwargs["port"])


class Following:
    """An import that follows a source, in a thread."""

    def __init__(self, cluster: Cluster, url: str) -> None:
        self.lines: list[str] = []
        self.finishes = threading.Event()
        self.thread = threading.Thread(target=self._run, args=(cluster, url), daemon=True)
        self.thread.start()

    def _run(self, cluster: Cluster, url: str) -> None:
        try:
            cluster.manager.import_from_redis(
                url, self.lines.append, follow_until=self.finishes.is_set
            )
        except ManagerError as error:
            self.lines.append(str(error))

    def await_line(self, text: str) -> None:
        eventually(lambda: text in "".join(self.lines) or not self.thread.is_alive(), text)
        assert text in "".join(self.lines)

    def finish(self) -> str:
        self.finishes.set()
        self.thread.join(WAIT_TIMEOUT_S)
        assert not self.thread.is_alive(), self.lines
        return "\n".join(self.lines)


class Ticking:
    """Stands for the module ``time``. Its clock moves only in ``sleep``, which returns at once."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@contextmanager
def following(cluster: Cluster, source: Any) -> Iterator[Following]:
    """Yield an import that has caught up."""
    run = Following(cluster, f"redis://127.0.0.1:{port_of(source)}")
    try:
        run.await_line(READY)
        yield run
    finally:
        run.finish()


def contents_of(client: Any, databases: int = 3) -> dict[tuple[int, bytes], object]:
    """Return all values and expiries, apart from the times at which consumers were seen."""
    found: dict[tuple[int, bytes], object] = {}
    for number in range(databases):
        with redis.Redis(port=port_of(client), db=number) as link:
            for key in link.scan_iter():
                value: Any = canonical_form(read_dump(link.dump(key)))
                if isinstance(value, StreamValue):
                    groups = [
                        each._replace(consumers=sorted(each.consumers)) for each in value.groups
                    ]
                    value = value._replace(groups=groups)
                found[number, key] = value, link.pexpiretime(key)
    return found


def run_commands(client: Any, commands: str) -> None:
    pipeline = client.pipeline(transaction=False)
    for command in commands.split("; "):
        pipeline.execute_command(*command.split())
    pipeline.execute()


def test_changes_of_every_kind_are_followed(single: Cluster, source: Any, here: Any) -> None:
    run_commands(
        source, "MSET a 1 b 1 c 1 d 1; SET ttl 1 EX 900; RPUSH list 1; HSET hash f 1; SADD set 1"
    )
    with following(single, source) as run:
        run_commands(
            source,
            "INCR a; DEL b; MOVE c 2; RENAME list d; EXPIRE ttl 901; EXPIRE hash 900; ZADD new 1 m; "
            "SET set text; SELECT 1; SET a other; SELECT 0",
        )
        source.function_load(LIBRARY)
        output = run.finish()

    assert EQUAL in output and AGAIN not in output
    assert contents_of(here) == contents_of(source)
    assert here.fcall("one", 0) == 1


def test_stream_changes_that_tracking_omits_are_followed(
    single: Cluster, source: Any, here: Any
) -> None:
    changes = (
        "XREADGROUP GROUP g ann STREAMS {} >",
        "XACK {} g 1-1",
        "XCLAIM {} g ann 0 1-1 RETRYCOUNT 7",
        "XGROUP CREATE {} other 0",
        "XGROUP CREATECONSUMER {} g bob",
        "XGROUP SETID {} g 0",
        "XGROUP DESTROY {} g",
        "XSETID {} 9-9",
    )
    fill = "XADD {0} 1-1 f v; XADD {0} 2-2 f v; XGROUP CREATE {0} g 0; XREADGROUP GROUP g ann COUNT 1 STREAMS {0} >"
    for number in range(len(changes)):
        run_commands(source, fill.format(number))
    with following(single, source) as run:
        run.await_line("Nothing changes")
        for number, change in enumerate(changes):
            run_commands(source, change.format(number))
        assert EQUAL in run.finish()

    assert contents_of(here) == contents_of(source)


@pytest.mark.parametrize(
    "commands",
    [
        "SWAPDB 0 1",
        "SWAPDB 0 1; CONFIG RESETSTAT",
        "FLUSHDB",
        "FLUSHALL; SET new 1",
        "CLIENT KILL TYPE pubsub; DEL k1; SET k2 new",
    ],
)
def test_all_keys_are_compared_again_if_changes_have_no_names(
    single: Cluster, source: Any, here: Any, commands: str
) -> None:
    source.mset({f"k{number}": "old" for number in range(200)})
    run_commands(source, "MOVE k0 1")
    with following(single, source) as run:
        run_commands(source, commands)
        output = run.finish()

    assert AGAIN in output and EQUAL in output
    assert contents_of(here) == contents_of(source)


def test_reports_of_both_sides_are_read_during_a_round(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either side closes a connection on which too many names wait."""
    steps: list[str] = []
    fetch_names, write = KeyTracker.fetch_names, ImportWriter.write
    monkeypatch.setattr(import_follower, "POLL_INTERVAL_S", -1)
    monkeypatch.setattr(KeyTracker, "fetch_names", lambda *a: steps.append("r") or fetch_names(*a))
    monkeypatch.setattr(ImportWriter, "write", lambda *a: steps.append("w") or write(*a))
    with following(single, source) as run:
        source.mset({f"k{number}": "v" for number in range(3 * PAGE_KEYS)})
        assert EQUAL in run.finish()

    assert steps.count("w") == "".join(steps).count("rrw") == 3
    assert here.dbsize() == 3 * PAGE_KEYS


@pytest.mark.parametrize("ending", ["the key stops changing", "the user finishes"])
def test_large_key_is_not_copied_while_it_keeps_changing(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    take, is_busy = SourceChanges.take, threading.Event()

    def write_and_take(changes: SourceChanges) -> tuple[set[bytes], bool]:
        if is_busy.is_set():
            run_commands(source, "XADD s * f v; XREADGROUP GROUP g ann STREAMS s >; INCR small")
        return take(changes)

    def take_with_stream(changes: SourceChanges) -> tuple[set[bytes], bool]:
        """Name the stream in every round, without changing it."""
        names, checks_streams = take(changes)
        return names | {b"s"}, checks_streams

    monkeypatch.setattr(SourceChanges, "take", write_and_take)
    source.xadd("s", {"f": random.Random(1).randbytes(2 * INLINE_DUMP_BYTES_MAX)})
    source.xgroup_create("s", "g", 0)
    is_busy.set()
    with following(single, source) as run:
        eventually(lambda: int(here.get("small") or 0) >= 2, "two rounds are over")
        assert here.xlen("s") == 1 and "1 large, busy key left for the stop" in "".join(run.lines)
        if ending == "the user finishes":
            monkeypatch.setattr(SourceChanges, "take", take_with_stream)
        else:
            is_busy.clear()
            eventually(lambda: here.xlen("s") > 1, "the stream is copied")
        assert EQUAL in run.finish()

    assert contents_of(here) == contents_of(source)


def test_swap_is_noticed_if_a_busy_source_resets_its_statistics(
    single: Cluster, source: Any, here: Any
) -> None:
    source.set("k", "v")
    with following(single, source) as run:
        busy = "for _ = 1, 100000 do redis.call('GET', 'k') end"
        source.pipeline().swapdb(0, 1).config_resetstat().eval(busy, 0).execute()
        assert EQUAL in run.finish()

    assert contents_of(here) == contents_of(source)


@pytest.mark.parametrize("is_saved", [True, False])
def test_restarted_source_is_followed_unless_it_has_lost_most_keys(
    single: Cluster, here: Any, tmp_path: Path, is_saved: bool
) -> None:
    with ExitStack() as first, ExitStack() as second:
        port = first.enter_context(real_redis(tmp_path))
        source: Any = redis.Redis(port=port)
        source.mset({f"k{number}": "old" for number in range(200)})
        if is_saved:
            source.save()
        source.mset({"k1": "lost", "lost": "x"})
        with following(single, source) as run:
            first.close()
            second.enter_context(real_redis(tmp_path, port=port))
            output = run.finish()

        assert (EQUAL in output, "has lost 201 keys" in output) == (is_saved, not is_saved)
        assert (here.get("k1"), here.exists("lost")) == ((b"old", 0) if is_saved else (b"lost", 1))


def test_source_that_became_a_replica_is_never_called_equal(
    single: Cluster, source: Any, here: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_follower, "OUTAGE_TIMEOUT_S", 0.5)
    (tmp_path / "other").mkdir()
    with real_redis(tmp_path / "other") as port, following(single, source) as run:
        source.replicaof("127.0.0.1", port)
        output = run.finish()

    assert f"is a replica of 127.0.0.1:{port}" in output and EQUAL not in output


def test_source_whose_replica_was_promoted_is_never_called_equal(
    single: Cluster, source: Any, here: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sentinel demotes the old master only seconds after a forced failover."""
    monkeypatch.setattr(import_follower, "OUTAGE_TIMEOUT_S", 0.5)
    source.config_set("repl-diskless-sync-delay", 0)
    (tmp_path / "other").mkdir()
    with real_redis(tmp_path / "other", "--replicaof", "127.0.0.1", str(port_of(source))) as port:
        eventually(lambda: "online" in str(source.info("replication")), "the replica is in sync")
        with following(single, source) as run:
            run_commands(redis.Redis(port=port), "REPLICAOF NO ONE; SET k new")
            output = run.finish()

    assert "has lost a replica" in output and EQUAL not in output


def test_writes_made_here_are_kept_and_reported(single: Cluster, source: Any, here: Any) -> None:
    run_commands(
        source,
        "MSET before 1 set 1 deleted 1 only 1; SET expires 1 EX 900; XADD s 1-1 f v; XGROUP CREATE s g 0",
    )
    with following(single, source):
        pass
    here.set("before", "here")
    with following(single, source) as run:
        run_commands(
            here,
            "MSET set here expires here only here new here; DEL deleted; XREADGROUP GROUP g ann STREAMS s >",
        )
        run_commands(source, "MSET set 2 deleted 2 new 2; PEXPIRE expires 1; XADD s 2-2 f v")
        output = run.finish()

    assert "not equal: 7 keys could not be copied" in output and EQUAL not in output
    assert here.mget("before", "set", "expires", "only", "new", "deleted") == [*[b"here"] * 5, None]
    assert here.xpending("s", "g")["pending"] == 1


def test_keys_that_exist_only_here_make_the_sides_unequal(
    single: Cluster, source: Any, here: Any
) -> None:
    source.set("both", 1)
    here.set("before", 1)
    with following(single, source) as run:
        here.rpush("meanwhile", 1)
        output = run.finish()

    assert "not equal: 2 keys" in output and "it exists only here" in output
    assert here.delete("before", "meanwhile") == 2
    with following(single, source) as run:
        assert EQUAL in run.finish()


def test_key_that_was_left_out_is_forgotten_once_redis_deletes_it(
    single: Cluster, source: Any, here: Any
) -> None:
    source.set("n" * 70_000, "x")
    with following(single, source) as run:
        run.await_line("1 key could not be copied")
        source.delete("n" * 70_000)
        assert EQUAL in run.finish()

    assert not [*Path().glob("*.left-out.jsonl")]


def test_follower_advises_the_switch_only_once_no_key_differs(
    single: Cluster, source: Any, here: Any
) -> None:
    source.set("theirs", "x")
    here.set("ours", "x")
    with following(single, source) as run:
        run.await_line("first delete or correct those")
        here.delete("ours")
        run.await_line("To switch, stop your applications")
        assert EQUAL in run.finish()


def test_import_follows_through_a_failover_of_this_cluster(source: Any, here: Any) -> None:
    run_commands(source, "MSET a 1 b 1; RPUSH list 1")
    with Cluster(*SHORT_TIMERS) as cluster, following(cluster, source) as run:
        cluster.kill(cluster.primary())
        run_commands(source, "INCR a; DEL b; RPUSH list 2")
        assert EQUAL in run.finish()

        survivor = redis.Redis(port=cluster.address(cluster.primary()).port)
        assert contents_of(survivor) == contents_of(source)


@pytest.mark.parametrize(
    "change", ["XSETID s 1-1 ENTRIESADDED 9", "XGROUP SETID s g 0 ENTRIESREAD 1"]
)
def test_stream_counter_that_was_set_here_is_kept(
    single: Cluster, source: Any, here: Any, change: str
) -> None:
    run_commands(source, "XADD s 1-1 f v; XGROUP CREATE s g 0")
    with following(single, source) as run:
        run_commands(here, change)
        run_commands(source, "XADD s 2-2 f v")
        assert "not equal: 1 key could not be copied" in run.finish()

    assert here.xlen("s") == 1


def test_function_that_was_deleted_here_is_reported(
    single: Cluster, source: Any, here: Any
) -> None:
    source.function_load(LIBRARY)
    with following(single, source) as run:
        here.function_flush()
        output = run.finish()

    assert "'lib' was changed here" in output and EQUAL not in output


def test_expiring_keys_do_not_delay_the_end(single: Cluster, source: Any, here: Any) -> None:
    """A key expires every 50 ms, for longer than the import would wait."""
    run_commands(source, "; ".join(f"SET k{n} x PX {50 * n}" for n in range(1, 2000)))
    with following(single, source) as run:
        assert EQUAL in run.finish()


def test_hash_is_followed_after_a_field_has_expired(
    single: Cluster, source: Any, here: Any
) -> None:
    if source.execute_command("COMMAND LIST FILTERBY PATTERN hpexpire") == []:
        pytest.skip("its hash fields can't expire")
    run_commands(
        source, "HSET hash soon 1 late 1; HPEXPIRE hash 900000 FIELDS 1 late; HSET all f 1"
    )
    with following(single, source) as run:
        run_commands(source, "HPEXPIRE hash 1000 FIELDS 1 soon; HPEXPIRE all 1000 FIELDS 1 f")
        eventually(lambda: here.hlen("hash") == 1 and not here.exists("all"), "the fields expire")
        run_commands(source, "HSET hash new 1; HSET all g 1")
        assert EQUAL in run.finish()

    assert contents_of(here) == contents_of(source)


def test_import_fails_if_the_applications_keep_writing(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_follower, "FINISH_TIMEOUT_S", 0.5)
    monkeypatch.setattr(import_follower, "QUIET_S", 3600)
    with following(single, source) as run:
        run.finishes.set()
        eventually(lambda: source.incr("counter") and not run.thread.is_alive(), "it gives up")

    assert "not equal: Redis is still being written to, such as 'counter'" in run.lines[-1]


def test_import_that_does_not_gain_ends_without_offering_the_switch(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_follower, "ROUND_S_MAX", 0)
    monkeypatch.setattr(import_follower, "GAIN_RATIO", 1e-9)
    source.set("k", "v")
    run = Following(single, f"redis://127.0.0.1:{port_of(source)}")
    run.await_line("can't catch up, because Redis changes too fast: the last changes took")

    assert READY not in run.finish() and "too far to switch" in run.lines[-2]
    assert here.keys() == [b"k"]


def test_round_is_given_up_if_far_more_keys_change_than_it_copies(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = ImportWriter.write
    for name in "POLL_INTERVAL_S", "BACKLOG_TIMEOUT_S", "BACKLOG_KEYS_MAX":
        monkeypatch.setattr(import_follower, name, -1)
    monkeypatch.setattr(
        ImportWriter, "write", lambda *a: source.mset({"a": 1, "b": 1, "c": 1}) and write(*a)
    )
    with following(single, source) as run:
        source.set("k", "v")
        run.await_line("can't catch up, because Redis changes too fast: 3 changed keys piled up")

    monkeypatch.setattr(ImportWriter, "write", write)
    with following(single, source) as run:
        assert EQUAL in run.finish()
    assert contents_of(here) == contents_of(source)


def test_import_that_keeps_starting_over_ends(
    single: Cluster, source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both sides answer between the failures, so none of them is an outage."""
    find_changed_here = Importer.find_changed_here
    monkeypatch.setattr(import_follower, "OUTAGE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(import_follower, "POLL_INTERVAL_S", -1)
    monkeypatch.setattr(import_follower, "time", Ticking())
    monkeypatch.setattr(
        Importer, "find_changed_here", lambda *a: source.swapdb(1, 2) and find_changed_here(*a)
    )
    source.set("k", "v")
    run = Following(single, f"redis://127.0.0.1:{port_of(source)}")
    run.await_line("start over 5 times. The last reason: Redis has swapped two databases")

    assert READY not in run.finish()


def test_replica_is_refused_with_the_address_of_its_master(
    single: Cluster, source: Any, here: Any, tmp_path: Path
) -> None:
    source.config_set("repl-diskless-sync-delay", 0)
    (tmp_path / "other").mkdir()
    with real_redis(tmp_path / "other", "--replicaof", "127.0.0.1", str(port_of(source))) as port:
        replica: Any = redis.Redis(port=port)
        eventually(lambda: replica.info()["master_link_status"] == "up", "the replica is in sync")
        output = Following(single, f"redis://127.0.0.1:{port}").finish()

    assert f"Run the same command with its master, 127.0.0.1:{port_of(source)}" in output


@pytest.mark.parametrize("rule", ["-client|tracking", "-subscribe", "resetchannels", "-xinfo"])
def test_source_that_cannot_be_followed_is_still_imported(
    single: Cluster, source: Any, here: Any, rule: str
) -> None:
    run_commands(source, f"SET k v; ACL SETUSER ann on >secret ~* &* +@all {rule}")
    url = f"redis://ann:secret@127.0.0.1:{port_of(source)}"

    assert "Import without --follow" in Following(single, url).finish()

    assert here.dbsize() == 0
    single.manager.import_from_redis(url, lambda _: None)
    assert here.get("k") == b"v"


@contextmanager
def redis_cluster(parent: Path, *slot_ranges: str) -> Iterator[list[Any]]:
    """Yield clients of two masters. The second has no slots if only one range is given."""
    with ExitStack() as stack:
        shards: list[Any] = []
        buses = find_free_ports(2)
        for bus in buses:
            (directory := parent / str(bus)).mkdir()
            flags = "--cluster-enabled", "yes", "--cluster-port", str(bus)
            shards.append(redis.Redis(port=stack.enter_context(real_redis(directory, *flags))))
        for shard, slots in zip(shards, slot_ranges, strict=False):
            run_commands(shard, f"CLUSTER ADDSLOTSRANGE {slots}")
        run_commands(shards[0], f"CLUSTER MEET 127.0.0.1 {port_of(shards[1])} {buses[1]}")
        eventually(
            lambda: all(each.cluster("info")["cluster_state"] == "ok" for each in shards),
            "it is up",
        )
        yield shards


def test_import_does_not_end_while_a_slot_moves_to_a_new_master(
    single: Cluster, here: Any, tmp_path: Path
) -> None:
    with redis_cluster(tmp_path, "0 16383") as (old, new), following(single, old) as run:
        old_id, new_id = (each.execute_command("CLUSTER", "MYID").decode() for each in (old, new))
        run_commands(new, f"CLUSTER SETSLOT 3300 IMPORTING {old_id}")
        run_commands(old, f"CLUSTER SETSLOT 3300 MIGRATING {new_id}")
        run_commands(new, "ASKING; SET b new")
        run.finishes.set()
        run.await_line("has migrating slots")
        for each in new, old:
            run_commands(each, f"CLUSTER SETSLOT 3300 NODE {new_id}")
        assert EQUAL in run.finish()

    assert here.get("b") == b"new"


def test_redis_cluster_is_followed_while_a_slot_moves(
    single: Cluster, here: Any, tmp_path: Path
) -> None:
    with redis_cluster(tmp_path, "0 8191", "8192 16383") as shards:
        low, high = shards
        low.set("b", "old")  # in slot 3300
        with following(single, low) as run:
            high.set("a", "new")
            eventually(lambda: here.get("a") == b"new", "the second shard is followed")
            low_id, high_id = (each.execute_command("CLUSTER", "MYID").decode() for each in shards)
            run_commands(high, f"CLUSTER SETSLOT 3300 IMPORTING {low_id}")
            run_commands(
                low,
                f"CLUSTER SETSLOT 3300 MIGRATING {high_id}; MIGRATE 127.0.0.1 {port_of(high)} b 0 5000",
            )
            for each in high, low:
                run_commands(each, f"CLUSTER SETSLOT 3300 NODE {high_id}")
            high.set("b", "new")
            assert EQUAL in run.finish()

    assert (here.mget("a", "b"), here.dbsize()) == ([b"new", b"new"], 2)


def test_command_continues_after_a_kill_and_ends_at_sigterm(
    single: Cluster, source: Any, here: Any
) -> None:
    program = Path(__file__).parents[3] / "cluster_manager.py"
    url, node = f"redis://127.0.0.1:{port_of(source)}", str(single.address("node1"))
    command = [sys.executable, program, "import", url, "--follow", "--endpoints", node]
    source.mset({"changed": "old", "deleted": "old"})
    for number in signal.SIGKILL, signal.SIGTERM:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        ) as tool:
            assert tool.stdout and any(READY in line for line in tool.stdout)
            tool.send_signal(number)
            output = tool.stdout.read()
        run_commands(source, "SET changed new; DEL deleted")

    assert tool.returncode == 0 and EQUAL in output
    assert contents_of(here) == contents_of(source)
