"""Every monitoring tool reports every problem, and stops reporting it once it is fixed.

An incident is a generator that provokes its problem, yields, and then fixes it. The nodes are real
and run in this process. Disk and clock failures are patched in. For the status page, these tests
read only ``/status.json``; ``tests/kvstore/node/http/test_server.py`` checks the page in a browser.
"""

import errno
import json
import math
import re
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock, PropertyMock, patch

import pytest

from cluster_manager import main
from kvstore.cli.memory import show_memory
from kvstore.health import node_checks
from kvstore.health.codes import Code, Severity
from kvstore.health.dependencies import LUA, METRICS
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.remote_cluster import ClusterOperator, quorum_risk
from kvstore.manager.status_table import render_status
from kvstore.node.backups import backup_command, backup_schedule
from kvstore.node.backups.backup_state import BackupState, is_backup_node
from kvstore.node.overload import fair_queue, saturation
from kvstore.node.persistence.data_disk import ArchiveCut
from kvstore.node.scripts import worker_process
from kvstore.settings.address import Address
from kvstore.settings.passwords import PasswordFileError
from kvstore.text.progress_reports import ManagerError
from raft import status as raft_status
from raft.core.errors import NewerProgramNeededError
from raft.storage.disk import RecoverableDiskError
from raft.transport.tls import Certificates
from tests.kvstore.health.stage import Stage, cure_command, printed, provokes
from tests.raft.support.certificates import make_certificates
from tests.raft.support.released import LAST_RELEASE
from tests.support.browser import CHROMIUM, Browser
from tests.support.in_process.local_cluster import Client, Node, local_cluster
from tests.support.processes.cluster import SHORT_TIMERS, Cluster
from tests.support.processes.older_server import older_program

pytestmark = pytest.mark.slow

MIB = 1 << 20
NO_SPACE = OSError(errno.ENOSPC, "No space left on device")


# ---- The incidents ----

INCIDENTS: dict[str, tuple] = {}
CASES: list[object] = []


def incident(code: Code, words: str, *flags: str, is_exhaustive: bool = False):
    """Register an incident. Each tool that describes problems in text must show ``words``."""

    def register(play):
        INCIDENTS[play.__name__] = code, words, flags, contextmanager(play)
        CASES.append(pytest.param(play.__name__, marks=[pytest.mark.exhaustive] * is_exhaustive))
        return play

    return register


def filling(stage: Stage, share: float) -> Iterator[None]:
    stage.admin.call("CONFIG", "SET", "maxmemory", "4mb")
    limit = stage.primary.server._service.memory
    stage.admin.call("SET", "big", b"x" * int(share * -limit.excess_bytes))
    yield


@incident(Code.MEMORY_LOW, "% of --max-memory")
def memory_nearly_full(stage):
    yield from filling(stage, 0.85)
    stage.run_tool(cure_command(Code.MEMORY_LOW, "kv-cluster memory"))
    stage.admin.call(*cure_command(Code.MEMORY_LOW, "CONFIG SET maxmemory SIZE", SIZE="1gb"))


@incident(Code.MEMORY_FULL, "--max-memory is reached")
def memory_full(stage):
    yield from filling(stage, 1.01)
    stage.admin.call(*cure_command(Code.MEMORY_FULL, "CONFIG SET maxmemory SIZE", SIZE="1gb"))


@contextmanager
def free_disk(free_bytes: int, *nodes: Node) -> Iterator[None]:
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(patch.object(node.raft.disk, "bytes_free", lambda: free_bytes))
        yield


@incident(Code.DISK_LOW, "node3")
def disk_nearly_full(stage):
    with free_disk(100 * MIB, stage.third):
        yield


@incident(Code.DISK_FULL, "are refused until space is freed")
def disks_full(stage):
    with free_disk(40 * MIB, *stage.cluster.nodes):
        yield


@incident(Code.DISK_STUCK, "node3")
def disk_takes_no_writes(stage):
    error = RecoverableDiskError(*NO_SPACE.args)
    with patch.object(stage.third.raft.disk, "append", side_effect=error):
        stage.admin.call("SET", "k", "v")
        yield


@incident(Code.DISK_SLOW, "the disk is slow")
def disk_slow(stage):
    with patch.multiple(stage.third.raft.driver.disk_health, _slow_count=99, _synced_s=1e18):
        yield


@incident(Code.DISK_STUCK, "the disk is almost full")
def one_disk_below_the_floor(stage):
    with free_disk(MIB, stage.third):
        yield
        assert "1 would be left" in quorum_risk(stage.health(), "node2", voters=3)


def pausing(stage: Stage, mode: str) -> Iterator[None]:
    stage.admin.call("CLIENT", "SETNAME", "deploy-job")
    stage.admin.call("CLIENT", "PAUSE", str(10**15), mode)
    yield
    assert stage.fetch("/readyz") == "ready\n", "no other node would serve better"
    assert stage.watched.call("COMMAND", "DOCS", "GET"), "the prompt of redis-cli begins with it"
    if mode == "ALL":
        with pytest.raises(ManagerError, match=r"all requests are paused until .* CLIENT UNPAUSE"):
            show_memory(ClusterOperator([Address(*stage.watched.address)]), Mock())
    else:
        stage.run_tool(["kv-cluster", "memory"])
    stage.third.call(*cure_command(Code.PAUSED, "CLIENT UNPAUSE"))


@incident(
    Code.PAUSED, r"writes are paused until 9999-12-31 .* default at 127.0.0.1:\d+ \(deploy-job"
)
def writes_paused(stage):
    yield from pausing(stage, "WRITE")


@incident(Code.PAUSED, "all requests are paused until")
def all_paused(stage):
    yield from pausing(stage, "ALL")


def crowding(node: Node, count: int) -> Iterator[None]:
    for _ in range(count):
        node.connect().call("PING")
    yield


@incident(Code.CLIENTS_HIGH, r"127.0.0.1 has 4\d connections", "--max-clients=50")
def clients_near_the_limit(stage):
    yield from crowding(stage.third, 45)
    stage.run_tool([*cure_command(Code.CLIENTS_HIGH, "kv-cluster top"), "--once"])
    stage.third.call(*cure_command(Code.CLIENTS_HIGH, "CONFIG SET maxclients NUMBER", NUMBER=99))


@incident(Code.CLIENTS_FULL, r"127.0.0.1 has 2\d connections", "--max-clients=20")
def clients_at_the_limit(stage):
    yield from crowding(stage.watched, 20)
    stage.run_tool([*cure_command(Code.CLIENTS_FULL, "kv-cluster top"), "--once"])
    stage.watched.call(*cure_command(Code.CLIENTS_FULL, "CLIENT KILL"), "TYPE", "normal")


@incident(Code.CLIENTS_FULL, "it is full of clients", "--max-clients=20", is_exhaustive=True)
def clients_at_a_limit_that_is_too_low(stage):
    yield from crowding(stage.third, 20)
    stage.third.call(*cure_command(Code.CLIENTS_FULL, "CONFIG SET maxclients NUMBER", NUMBER=99))


@incident(Code.SATURATED, "INCR from 127.0.0.1 named import")
def batch_job_waits_for_its_turn(stage):
    queue, job = stage.primary.server._service.fair_queue, stage.primary.connect()
    job.call("CLIENT", "SETNAME", "import")
    with (
        patch.multiple(saturation, WINDOW_S=1.0, SAMPLE_INTERVAL_S=0, BEGINS_AT_SHARE=0.1),
        patch.multiple(saturation, ENDS_AT_SHARE=0.05, BUSY_LOOP_SHARE=math.inf),
        patch.multiple(fair_queue, DEPTH=0, EXPIRY_QUANTA=1e9),
    ):
        other = fair_queue.Flow()
        assert queue.try_take(other, 1.0, Mock())
        job.send_all(*[("INCR", "n")] * 100)
        yield
        queue.end_turn(other)
    assert [job.read() for _ in range(100)][-1] == 100


def end_process(node: Node) -> None:
    """Crash a node as if its process had ended: close its HTTP port and end its logged problems."""
    node.crash()
    node.server._http.server_close()
    node.server._service.health._log_changes({})


@incident(Code.NODE_DOWN, "node3 does not answer")
def node_dead(stage):
    end_process(stage.third)
    yield
    stage.run_tool(cure_command(Code.NODE_DOWN, "kv-cluster status"))
    stage.third.start()


@incident(Code.CANT_CATCH_UP, "a snapshot can't be received: .*No space left")
def snapshot_does_not_fit(stage):
    with ExitStack() as stack:
        with stage.cluster.partition(stage.third, loses_entries=True):
            stage.admin.call("SET", "k", "v")
            stage.primary.compact_log()
            machine = stage.third.raft.driver.machine
            stack.enter_context(patch.object(machine, "receive_snapshot", side_effect=NO_SPACE))
        yield
        assert [each.status()["failures_tolerated"] for each in stage.cluster.nodes] == [0, 0, 0]
        assert "1 would be left" in quorum_risk(stage.health(), "node2", voters=3)


@incident(Code.SAVE_FAILS, "the state can't be saved")
def saves_fail(stage):
    stage.admin.call("SET", "k", "v")
    stage.cluster.settle()
    with patch.object(stage.third.raft.driver.machine, "begin_save") as begin:
        begin.return_value.side_effect = NO_SPACE
        with suppress(OSError):
            stage.third.raft.save_state()
        yield
    stage.third.raft.save_state()


@incident(Code.RDB_SAVE_FAILS, "dump.rdb was not written")
def rdb_saves_fail(stage):
    (stage.third.directory / "dump.rdb/in the way").mkdir(parents=True)
    stage.third.ask("SAVE")
    yield
    shutil.rmtree(stage.third.directory / "dump.rdb")
    stage.third.call(*cure_command(Code.RDB_SAVE_FAILS, "BGSAVE"))


@incident(Code.BACKUP_FAILS, "no backup could be made", "--backup-every=1s")
def backups_fail(stage):
    with patch.object(backup_schedule.BackupSchedule, "make_backup", side_effect=NO_SPACE):
        stage.admin.call("SET", "k", "v")
        yield


def overdue(stage: Stage, state: BackupState) -> Iterator[None]:
    services = [node.server._service for node in stage.cluster.nodes]
    maker = next(each for each in services if is_backup_node(each.node.status()))
    with patch.object(maker, "backup_state", state), patch.object(node_checks, "BACKUP_GRACE_S", 0):
        yield


@incident(Code.BACKUP_OLD, "no good backup for 3 h")
def backups_overdue(stage):
    yield from overdue(stage, BackupState(3600, None, time.time() - 10800))


@incident(Code.BACKUP_OLD, "no good backup for ")
def first_backup_hangs(stage):
    """The backup thread has reported its interval, but no finished backup."""
    yield from overdue(stage, BackupState(0.01))


@incident(Code.CERTIFICATE, "certificate expires at")
def certificate_expires(stage):
    """The alarm is faked here. ``tests/raft/transport/test_tls.py`` tests real certificates."""
    checks = stage.third.server._health_checks

    class WithCertificates:
        certificates = Mock(**{"alarm.return_value": "this node's certificate expires at noon"})
        __getattr__ = checks._service.__getattribute__

    checks._service = WithCertificates()
    yield
    WithCertificates.certificates.alarm.return_value = ""


@incident(Code.PASSWORD_FILE, "it is gone")
def password_file_unreadable(stage):
    access = stage.third.server._service.access
    with patch.object(access, "reload_password_file", side_effect=PasswordFileError("it is gone")):
        yield


@incident(Code.PASSWORDS_DIFFER, "it has no password, unlike node1 and node2")
def password_missing_at_one_node(stage):
    with ExitStack() as stack:
        for node in (stage.primary, stage.watched):
            service = node.server._service
            # Show a password only to the health check, because this test's tools can't log in.
            access = Mock(node_hashes=("0" * 64,))
            seen = SimpleNamespace(**vars(service) | {"access": access}, has_caught_up=False)
            checks = node.server._health_checks._password_checks
            stack.enter_context(patch.object(checks, "_service", seen))
        yield


@incident(Code.ACL_FILE, r"says: app \(its line is not applied")
def acl_file_edited(stage):
    path = stage.cluster.directory / "users.acl"
    path.write_text("user app on >new ~* +get")
    files = stage.third.server._user_files
    files._settings = replace(files._settings, acl_file=path)
    yield
    stage.run_tool(cure_command(Code.ACL_FILE, "kv-cluster import FILE", FILE=path))


@incident(Code.ACL_FILE, r"says: app \(its line was removed", is_exhaustive=True)
def acl_file_shortened(stage):
    for _ in acl_file_edited(stage):
        stage.await_tools(lambda text: Code.ACL_FILE in text)
    stage.await_silence()
    (stage.cluster.directory / "users.acl").write_text("")
    yield
    stage.admin.call(*cure_command(Code.ACL_FILE, "ACL DELUSER NAME", NAME="app"))


@incident(Code.OPEN_USER, "these nopass users: jobs")
def user_without_password(stage):
    files = stage.third.server._user_files
    redis = replace(files._settings.redis, is_given=True, is_protected=False, password="secret")
    with patch.object(files, "_settings", replace(files._settings, host="0.0.0.0", redis=redis)):
        stage.admin.call("ACL", "SETUSER", "jobs", "on", "nopass")
        yield
        stage.admin.call(*cure_command(Code.OPEN_USER, "ACL SETUSER NAME >PASSWORD", NAME="jobs"))
        stage.await_silence()


@incident(Code.CLOCK_SKEW, "60 s ahead")
def clock_wrong(stage):
    clock = stage.third.raft.cluster_clock

    class Wrong(type(clock)):
        alarm = PropertyMock(return_value="this machine's clock is 60 s ahead")

    right, clock.__class__ = clock.__class__, Wrong
    yield
    clock.__class__ = right


@incident(Code.TWO_CLUSTERS, "there are two clusters")
def two_clusters(stage):
    other = stage.cluster.directory / "other"
    other.mkdir()
    with local_cluster(other, nodes=1) as stranger:
        checks = stage.third.server._health_checks
        join = (Address(*stranger.nodes[0].address),)
        with patch.object(checks, "_settings", replace(checks._settings, join=join)):
            yield


@incident(Code.PREFERRED_PRIMARY, "node9 is no member")
def preferred_primary_unknown(stage):
    service = stage.third.server._service
    with patch.object(service, "settings", replace(service.settings, preferred_primary="node9")):
        yield


@incident(
    Code.BACKUP_COPY_FAILS,
    "--backup-command .*is retried",
    "--backup-every=1s",
    "--backup-command=true {}",
    is_exhaustive=True,
)
def backups_are_not_copied(stage):
    with patch.object(backup_command, "run_supervised", return_value=("has failed", "")):
        yield


@incident(Code.LOG_ARCHIVE_SHORT, "would be enough", "--backup-every=1h", is_exhaustive=True)
def log_archive_cut(stage):
    disk = stage.third.server._service.machine.disk
    with patch.object(disk, "archive_cut", ArchiveCut(1 << 60, 1 << 20, 0)):
        yield


@incident(Code.BACKUPS_FEW, "has room for only", "--backup-every=1h", is_exhaustive=True)
def backups_few(stage):
    schedule = stage.third.server._backups
    with patch.object(schedule, "_lacks_room_for_backups", return_value=True):
        yield


@incident(Code.MEMORY_EXCEEDED, "defragmentation frees no more", is_exhaustive=True)
def memory_exceeded(stage):
    stage.admin.call("CONFIG", "SET", "maxmemory", "100gb")
    with patch.object(stage.third.server._service.defragmenter, "_measure", lambda: 200 << 30):
        yield
        assert b"tot-mem=" in stage.admin.call(*cure_command(Code.MEMORY_EXCEEDED, "CLIENT LIST"))


@incident(Code.KEYS_MOVED, "all keys have moved to 127.0.0.1:", is_exhaustive=True)
def keys_moved(stage):
    stop = stage.admin.call("HANDOVER", "STOP", "10000")
    shards = [[0, 16383, [["127.0.0.1", stage.cluster.ports[3], ""]]]]
    stage.admin.call("HANDOVER", "FINISH", stop, json.dumps(shards))
    yield
    stage.admin.call("HANDOVER", "RETURN")


@incident(Code.ADDRESS_UNKNOWN, "does not know the address of this node", is_exhaustive=True)
def new_address_reaches_nobody(stage):
    checks = stage.third.server._health_checks
    moved = replace(checks._settings, advertise_port=stage.cluster.ports[3])
    with patch.multiple(
        checks, _settings=moved, _admin_client=Mock(**{"request.return_value": None})
    ):
        yield


@incident(Code.NODE_SLOW, "node3 is slow", is_exhaustive=True)
def node_slow(stage):
    """The verdict is faked here. ``tests/raft/core`` tests how slow peers are detected."""
    detector = stage.primary.raft.driver.core.detector

    class Accusing(type(detector)):
        slow_peers = PropertyMock(return_value=frozenset([stage.third.raft.identity.member_id]))

    right, detector.__class__ = detector.__class__, Accusing
    yield
    detector.__class__ = right


@incident(Code.LEARNER_AWAY, "node4", is_exhaustive=True)
def learner_gone(stage):
    stage.cluster.add_node("--learner").crash()
    yield
    stage.run_tool(cure_command(Code.LEARNER_AWAY, "kv-cluster remove NAME", NAME="node4"))


@incident(Code.STATE_DIFFERS, "differs", is_exhaustive=True)
def memory_of_one_node_is_bad(stage):
    with stage.third.misapplying(b"right", b"wrong"):
        stage.admin.call("SET", "k", "right")
        stage.cluster.eventually(lambda: stage.third.raft.halt_reason, "the node halts")
    yield
    end_process(stage.third)
    shutil.rmtree(stage.third.directory)
    stage.third.start()


@incident(Code.HALTED, "needs version 99", is_exhaustive=True)
def entry_needs_a_newer_version(stage):
    error = NewerProgramNeededError("this entry needs version 99")
    with patch.object(stage.third.raft.driver.machine, "apply", side_effect=error):
        stage.admin.call("SET", "k", "v")
        yield
        end_process(stage.third)
    stage.third.start()


@provokes(Code.BACKUP_FAILS)
def test_every_node_that_could_not_write_a_backup_says_so_before_its_turn(start, tmp_path):
    (taken := tmp_path / "backups").touch()
    stage = start("--backup-every=1h", f"--backup-to={taken}/kv")

    def list_failing() -> set[str]:
        problems = stage.health().problems
        return {name for each in problems if each.code == Code.BACKUP_FAILS for name in each.nodes}

    stage.cluster.eventually(lambda: len(list_failing()) == 3, "all nodes report it")
    taken.unlink()
    stage.await_silence()


def lacking(node: Node, name: str):
    """Return a context in which the node's check reports the dependency ``name`` as broken."""
    checks = node.server._health_checks._dependency_checks
    return patch.object(checks, "check", return_value=checks.check() | {name: f"{name} is broken"})


@incident(Code.LUA_MISSING, "lua is broken")
def lua_missing(stage):
    pytest.importorskip("lupa")
    with lacking(stage.third, LUA):
        yield


@incident(Code.DEPENDENCY_MISSING, "prometheus_client is broken")
def prometheus_client_missing(stage):
    with lacking(stage.third, METRICS):
        yield


@provokes(Code.SCRIPTS_REFUSED)
def test_cluster_without_lua_is_healthy_until_it_refuses_a_script(start):
    stage = start()
    with ExitStack() as stack:
        stack.enter_context(patch.object(worker_process, "find_spec", lambda name: None))
        for node in reversed(stage.cluster.nodes):
            stack.enter_context(lacking(node, LUA))
            own = node.server._service.dependencies
            stage.cluster.eventually(
                lambda own=own: own.own[LUA] == "lua is broken", "it is noticed"
            )
        stage.await_silence()

        assert "lua is broken: run pip" in str(stage.watched.connect().ask("EVAL", "return 1", "0"))
        stage.await_tools(lambda text: Code.SCRIPTS_REFUSED in text)
        stage.admin.call(*cure_command(Code.SCRIPTS_REFUSED, "SCRIPT FLUSH"))
        stage.await_silence()


@incident(Code.NOT_SERVING, "node3", is_exhaustive=True)
def node_has_no_primary(stage):
    with patch.object(
        raft_status,
        "stall_reason",
        lambda driver: "it is stalled" * (driver is stage.third.raft.driver),
    ):
        yield


@pytest.mark.parametrize("name", CASES)
def test_every_monitoring_tool_shows_each_kind_of_problem_until_it_is_fixed(name, start):
    code, words, flags, play = INCIDENTS[name]
    stage = start(*flags)
    stage.await_silence()

    with play(stage):
        stage.await_tools(lambda text: code in text)
        stage.await_tools(lambda text: re.search(words, text), without="metrics")
        summary = code.summary.format(nodes="node3" if "{" in code.summary else "")
        summary = summary.replace("node3", "node2") if name == "clients_at_the_limit" else summary
        verdict = "Healthy: " if code.severity is Severity.INFO else f"Degraded: {summary}."
        # On a busy machine, a passing NODE_SLOW can take the verdict's place for a moment.
        stage.await_tools(lambda text: verdict in text, only=("STATUS", "top", "status"))

    stage.await_silence()


# For each incident about one node: the nodes that the status page draws as gone, and its text.
DRAWN = {
    "node_dead": (["node3"], "node3 does not answer"),
    "learner_gone": (["node4"], "node4"),
    "node_slow": ([], "node3 is slow"),
    "disk_takes_no_writes": ([], "node3"),
    "disk_slow": ([], "the disk is slow"),
    "snapshot_does_not_fit": ([], "a snapshot can't be received"),
    "clock_wrong": ([], "60 s ahead"),
    "entry_needs_a_newer_version": ([], "needs version 99"),
    "memory_of_one_node_is_bad": ([], "differs"),
    "node_has_no_primary": ([], "node3"),
}


@pytest.mark.exhaustive
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
@pytest.mark.parametrize("name", DRAWN)
def test_status_page_diagram_matches_the_reported_problem(name, start):
    code, _, flags, play = INCIDENTS[name]
    gone, words = DRAWN[name]
    stage = start(*flags)

    with Browser() as browser, play(stage):
        browser.open(stage.url_of("/"))
        text = "$('problems').innerText"
        browser.wait_for(f"{text}.includes('{code}') && {text}.includes({json.dumps(words)})")
        color, nodes, links = browser.run(
            "[$('verdict').className, ...['.node.gone', '.link.gone'].map(kind => "
            "[...$('drawing').querySelectorAll(kind + ' title')].map(each => each.textContent))]"
        )

    assert color == {"critical": "bad", "warning": "warn", "info": "good"}[code.severity]
    assert (nodes, links) == (gone, [f"node1 and {each}" for each in gone])


@provokes(Code.NO_MAJORITY)
def test_every_monitoring_tool_reports_a_lost_majority(start):
    stage = start()
    stage.primary.crash()
    stage.third.crash()

    stage.await_tools(lambda text: Code.NO_MAJORITY in text)

    shown = stage.outputs()
    assert "Not healthy: no majority of the voters follows a primary." in shown["status"]
    assert all("Not healthy: node2 can't reach a majority" in shown[t] for t in ("STATUS", "top"))


@provokes(Code.OLD_VERSION)
@pytest.mark.cluster
def test_status_names_members_that_run_an_older_version(tmp_path):
    with Cluster(*SHORT_TIMERS, server_script=older_program(tmp_path, LAST_RELEASE)) as cluster:
        cluster.run_program(SERVER_SCRIPT)
        cluster.kill("node3")
        cluster.heal()
        with cluster.resp("node3") as client:
            client.ask("CLIENT", "PAUSE", "600000", "WRITE")
            cluster.await_in_sync()

            def codes(command):
                return {each["code"] for each in json.loads(client.ask(command))["problems"]}

            assert codes("STATUS") & codes("TOP") >= {Code.PAUSED, Code.OLD_VERSION}
        shown = printed(render_status(cluster.manager.health(), 200))

    assert f"Different versions run: {LAST_RELEASE} on node1, node2; " in shown


@pytest.mark.cluster
def test_no_problem_is_reported_after_a_frozen_node_resumes():
    with Cluster(*SHORT_TIMERS) as cluster:
        primary, frozen = cluster.primary(), cluster.secondaries()[0]
        cluster.suspend(frozen)
        cluster.eventually(lambda: cluster.status(primary)["problems"], "it is missed")
        cluster.resume(frozen)

        def is_silent():
            reports = [cluster.ask(each, "TOP") for each in cluster.node_ids]
            return (
                not any(each["problems"] for each in reports) and not cluster.manager.health().flaws
            )

        cluster.eventually(is_silent, "no tool shows a problem")


@provokes(Code.LOGIN_REFUSED)
def test_refused_login_is_reported_as_such_and_not_as_an_outage(start):
    stage = start()
    stage.admin.call("ACL", "SETUSER", "default", ">secret")
    stage.cluster.eventually(lambda: not any(n.status() for n in stage.cluster.nodes), "it applies")

    assert {each.code for each in stage.health().problems} == {Code.LOGIN_REFUSED}
    stage.admin.call("ACL", "SETUSER", "default", "nopass")
    stage.cluster.eventually(stage.watched.status, "it applies")
    stage.await_silence()


@provokes(Code.LOST_ENTRIES)
def test_follower_that_lost_log_entries_reports_the_problem_in_its_status(start):
    stage = start()
    progress = stage.primary.raft.driver.core.leadership.progress
    progress[stage.third.raft.identity.member_id].has_lost_entries = True

    stage.await_tools(lambda text: Code.LOST_ENTRIES in text)

    assert "node3 has lost entries" in stage.third.status()["trouble"]
    assert stage.watched.status()["trouble"] is None


@pytest.mark.exhaustive
def test_expired_certificate_is_reported_as_a_critical_problem_until_it_is_renewed(start, tmp_path):
    """The tools don't use TLS here, so only the node's health check gets the certificate."""
    stage, certs = start(), tmp_path / "certs"
    renew = cure_command(Code.CERTIFICATE, "kv-cluster certs DIR", DIR=certs)[1:]
    (folder := certs / "localhost").mkdir(parents=True)
    now = datetime.now(UTC)
    files = make_certificates(folder, now - timedelta(days=9), now - timedelta(days=1))
    checks = stage.third.server._health_checks

    class WithCertificates:
        certificates = Certificates(files)
        __getattr__ = checks._service.__getattribute__

    checks._service = WithCertificates()
    stage.await_tools(lambda text: Code.CERTIFICATE in text)
    assert 'severity="critical"' in stage.outputs()["metrics"]

    assert main(renew) == 0
    stage.await_silence()


@provokes(Code.REMOVED)
@pytest.mark.exhaustive
def test_health_check_reports_a_node_that_does_not_know_it_was_removed(start):
    stage = start()
    stage.cluster.cut_off = stage.third.raft.identity.member_id
    stage.admin.call("MEMBER", "REMOVE", "node3")

    status = ClusterOperator([Address(*each.address) for each in stage.cluster.nodes]).health()

    assert (Code.REMOVED, ("node3",)) in [each.key for each in status.problems]


@provokes(Code.OTHER)
@pytest.mark.exhaustive
@pytest.mark.cluster
def test_health_check_names_nodes_below_level_11(tmp_path):
    with Cluster(*SHORT_TIMERS, server_script=older_program(tmp_path, "0.8.0")) as cluster:
        [problem] = cluster.manager.health().problems

    assert (problem.code, len(problem.nodes)) == (Code.OTHER, 3)
    assert "Stop all nodes" in problem.text


def test_healthy_cluster_under_load_reports_no_problems(start):
    stage, stop = start(), threading.Event()
    stage.await_silence()

    def write(client: Client) -> None:
        while not stop.is_set():
            client.ask_all(*[("INCR", "n")] * 20)

    writers = [threading.Thread(target=write, args=[n.connect()]) for n in stage.cluster.nodes]
    for each in writers:
        each.start()
    try:
        lists = [node.status()["problems"] for _ in range(20) for node in stage.cluster.nodes]
    finally:
        stop.set()
        for each in writers:
            each.join()

    assert not any(lists)


def test_activity_report_leaves_out_requests_from_monitoring_tools(start):
    stage = start()
    stage.admin.call("MSET", *(word for n in range(50) for word in (f"key:{n}", "x")))
    stage.admin.call("CONFIG", "RESETSTAT")
    stage.outputs()
    assert len(json.loads(stage.fetch("/keys"))["keys"]) == 50
    stage.fetch("/memory?scan=all")
    # Leave the connection open: after a close, the count would depend on when the node notices.
    stage.watched.connect().ask("INCR", "key:1")

    report = json.loads(stage.watched.call("TOP"))

    assert {each["name"] for each in report["commands"]} <= {"CONFIG", "INCR", "MSET"}
    assert report["errors"] == [{"code": "ERR", "count": 1}]
    assert [(each["host"], each["connections"]) for each in report["connections"]] == [
        ("127.0.0.1", 2)
    ]
