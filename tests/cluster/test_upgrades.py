"""Mixed-version clusters, during upgrades and downgrades."""

from __future__ import annotations

import re
import shutil
import threading
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Self

import pytest

from kvstore.errors import BadRequestError, KVError, NotPrimaryError, OutcomeUnknownError
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.protocol.replies import OK, Reply
from kvstore.protocol.resp import encode_request
from kvstore.version import PROGRAM
from tests.raft.support.released import LAST_OF_A_LOWER_LEVEL, LAST_RELEASE, RELEASED, sampled
from tests.support.processes.cluster import SHORT_TIMERS, STEADY_TIMERS, Cluster
from tests.support.processes.older_server import older_program
from tests.support.program import copy_program

LONG = "long " * 20_000  # Older versions store a value this long in one piece.
VOTE_S = 60.0  # How long to wait for a new node to become a voter.

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def timers_of(version: str) -> tuple[str, ...]:
    """Return STEADY_TIMERS, or SHORT_TIMERS for a release that lacks some of their flags."""
    return STEADY_TIMERS if RELEASED[version].level >= RELEASED["0.7.0"].level else SHORT_TIMERS


def newer_version(directory: Path) -> Path:
    """Build a copy of the server that has one more write command, APPENDIX. Return its path."""
    copy_program(directory)
    level = PROGRAM.level + 1
    edits = {
        "kvstore/version.py": [
            (r'\bVERSION: Final = "[^"]*"', 'VERSION: Final = "9.9"'),
            (rf"level={PROGRAM.level},", f"level={level},"),
        ],
        "kvstore/data/basic_types/strings.py": [
            (
                r'@commands.write\("APPEND key value"',
                rf'@commands.write("APPENDIX key value", "9", level={level})\n\g<0>',
            ),
        ],
    }
    for name, changes in edits.items():
        text = (directory / name).read_text()
        for pattern, new in changes:
            text, count = re.subn(pattern, new, text)
            assert count == 1, (name, pattern, count)
        (directory / name).write_text(text)
    return directory / SERVER_SCRIPT.name


def restart(cluster: Cluster, node_id: str, program: Path) -> None:
    """Stop one node, start it with another version, and wait until it has caught up."""
    cluster.run_program(program)
    cluster.kill(node_id)
    cluster.start(node_id)
    cluster.await_in_sync()


def level(cluster: Cluster, node_id: str) -> object:
    status = cluster.status(node_id)
    return status and status.get("level", 1)


def test_newer_primary_refuses_a_new_command_until_all_members_support_it(tmp_path: Path) -> None:
    """The command works once all nodes are upgraded. A node downgraded after that halts safely."""
    newer = newer_version(tmp_path / "newer")
    with Cluster(*STEADY_TIMERS) as cluster:
        restart(cluster, "node3", newer)
        with cluster.resp("node3") as client:  # The upgraded node serves clients as a secondary.
            assert client.ask("SET", "k", "0") == OK
            assert client.ask("EVAL", "return redis.call('GET', KEYS[1])", "1", "k") == b"0"
        cluster.ask(cluster.primary(), "FAILOVER TO node3")
        with cluster.resp(cluster.primary(among=["node3"])) as client:
            assert client.ask("SET", "k", "a") == OK
            refusal = client.ask("APPENDIX", "k", "b")
            assert isinstance(refusal, BadRequestError)
            assert "not all members know" in str(refusal)
            assert client.ask("GET", "k") == b"a"
        cluster.await_in_sync()

        for node_id in ("node1", "node2"):
            restart(cluster, node_id, newer)
        cluster.eventually(
            lambda: {level(cluster, n) for n in cluster.node_ids} == {PROGRAM.level + 1},
            "the members agree on the higher level",
        )
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("APPENDIX", "k", "b") == 2
        cluster.await_in_sync()

        # A downgraded node still stores the log for the others, but stops applying it.
        older, third = cluster.secondaries()
        cluster.run_program(SERVER_SCRIPT)
        cluster.kill(older)
        cluster.start(older)
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("APPENDIX", "k", "b") == 3
        cluster.eventually(
            lambda: "9.9" in ((cluster.status(older) or {}).get("trouble") or ""),
            "the older program says which one is needed",
        )

        def read() -> Reply:
            with suppress(ConnectionError), cluster.resp(older) as client:
                client.ask("READONLY")
                return client.ask("GET", "k")
            return None  # The node closes its connections when it halts.

        # The halted node must redirect the read, not return its stale value.
        assert isinstance(cluster.eventually(read, "it answers"), NotPrimaryError)
        cluster.kill(third)
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("SET", "m", "with the older one's disk") == OK

        cluster.run_program(newer)
        cluster.start(third)
        cluster.kill(older)
        cluster.start(older)
        cluster.await_in_sync()


class Writers:
    """Clients that each write their own key nonstop during a ``with`` block."""

    COUNT = 8  # Enough writers that one log entry batches several writes.

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._are_done = threading.Event()
        self._last = [0] * self.COUNT  # Each writer's last acknowledged value.

    def __enter__(self) -> Self:
        self._are_done.clear()
        self._threads = [
            threading.Thread(target=self._write, args=(number,)) for number in range(self.COUNT)
        ]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._are_done.set()
        for thread in self._threads:
            thread.join()

    def _write(self, number: int) -> None:
        with self._cluster.client() as client:
            value = self._last[number]
            while not self._are_done.is_set():
                value += 1
                with suppress(OutcomeUnknownError):  # Sessions of 0.1.0 end at the upgrade.
                    client.set(f"writer {number}", value)
                    self._last[number] = value

    def await_more(self) -> None:
        """Wait until each writer has had one more write acknowledged."""
        before = [*self._last]
        self._cluster.eventually(
            lambda: all(new > old for new, old in zip(self._last, before, strict=True)),
            "every client is served",
        )

    def check(self) -> None:
        """Assert that each key holds its last acknowledged value, or a later one."""
        with self._cluster.client() as client:
            for number, value in enumerate(self._last):
                found = client.get(f"writer {number}")
                assert isinstance(found, int)
                assert found >= value


@pytest.mark.parametrize("version", sampled(RELEASED, in_ci=(LAST_OF_A_LOWER_LEVEL, LAST_RELEASE)))
def test_cluster_of_an_older_version_is_upgraded_one_node_after_the_other(
    tmp_path: Path, version: str
) -> None:
    """The cluster keeps serving throughout, and loses no acknowledged write."""
    older = older_program(tmp_path / "older", version)
    with Cluster(*timers_of(version), server_script=older) as cluster:
        writers = Writers(cluster)
        with cluster.client() as client:
            client.set("long", LONG)
        for node_id in (*cluster.secondaries(), cluster.primary()):
            with writers:
                writers.await_more()
                cluster.run_program(SERVER_SCRIPT)
                cluster.kill(node_id)
                writers.await_more()
                cluster.start(node_id)
                writers.await_more()
            cluster.await_in_sync()
            writers.check()

        cluster.eventually(
            lambda: {level(cluster, n) for n in cluster.node_ids} == {PROGRAM.level},
            "the members agree on this program's level",
        )
        with writers:
            writers.await_more()
        with cluster.client() as client:
            client.append("long", "end")
            assert client.get("long") == f"{LONG}end"
        cluster.await_in_sync()
        writers.check()

        back = cluster.secondaries()[0]
        # With the same feature level, a node can be downgraded.
        if RELEASED[version].level == PROGRAM.level:
            restart(cluster, back, older)
            with writers:
                writers.await_more()
            cluster.await_in_sync()
            writers.check()
            assert cluster.ask(back, "STATUS")["version"] == version
            with cluster.resp(back) as connection:
                assert connection.ask("GET", "long") == f"{LONG}end".encode()
        elif version != "0.1.0":  # 0.1.0 can't report which version it needs.
            cluster.run_program(older)
            cluster.kill(back)
            cluster.start(back)
            cluster.eventually(
                lambda: PROGRAM.version in ((cluster.status(back) or {}).get("trouble") or ""),
                "the older program says which one is needed",
            )


@pytest.mark.parametrize("version", sampled([*RELEASED][2:]))
def test_pipelined_scripts_and_transactions_work_in_a_mixed_version_cluster(
    tmp_path: Path, version: str
) -> None:
    increment = "EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"
    transaction = ("MULTI",), ("INCR", "n"), increment, ("EXEC",)
    requests = ("INCR", "n"), increment, increment, *transaction, ("GET", "n")
    pipeline = b"".join(encode_request([arg.encode() for arg in args]) for args in requests * 3)
    done = 0

    def check(cluster: Cluster) -> None:
        nonlocal done
        for node_id in cluster.node_ids:
            with cluster.resp(node_id) as client:
                client.sock.sendall(pipeline)
                replies = client.replies()
                for _ in range(3):
                    found = [next(replies) for _ in range(8)]
                    n = done = done + 5
                    wanted = [n - 4, n - 3, n - 2, OK, "QUEUED", "QUEUED", [n - 1, n], b"%d" % n]
                    assert found == wanted, node_id

    with Cluster(
        *timers_of(version), server_script=older_program(tmp_path / "older", version)
    ) as cluster:
        check(cluster)
        for node_id in cluster.node_ids:
            restart(cluster, node_id, SERVER_SCRIPT)
            for leader in ("node1", "node3"):  # node1 is upgraded first, and node3 last.
                if cluster.primary() != leader:
                    cluster.ask(cluster.primary(), f"FAILOVER TO {leader}")
                assert cluster.primary([leader]) == leader
                check(cluster)
        cluster.eventually(
            lambda: {level(cluster, n) for n in cluster.node_ids} == {PROGRAM.level},
            "the members agree on this program's level",
        )
        check(cluster)
        cluster.await_in_sync()


@pytest.mark.parametrize("version", sampled(RELEASED))
def test_wiped_node_becomes_a_voter_again_under_a_primary_of_an_older_version(
    tmp_path: Path, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the upgrade would be stuck: with only two voters, neither can be restarted."""
    older = older_program(tmp_path / "older", version)
    with Cluster(*timers_of(version), server_script=older) as cluster:
        primary = cluster.primary()
        lost, other = cluster.others(primary)

        def member() -> tuple[str, bool]:
            members = cluster.ask(primary, "CLUSTER")["members"]
            return next(
                ((m["member_id"], m["voter"]) for m in members if m["node_id"] == lost), ("", False)
            )

        former_id, _ = member()
        cluster.run_program(SERVER_SCRIPT)
        monkeypatch.setenv("KV_ACCESS_OPTIONAL", "true")  # 0.1.0 can't authenticate to its peers.
        cluster.kill(lost)
        shutil.rmtree(cluster.node(lost).directory)
        cluster.start(lost)

        def votes() -> bool:
            member_id, is_voter = member()
            return is_voter and member_id != former_id

        cluster.eventually(votes, "it votes again", within_s=VOTE_S)
        cluster.ask(primary, "SET k while-it-leads")
        cluster.await_in_sync()
        assert "unknown type" not in cluster.node(primary).log.read_text()

        for node_id in (other, primary):
            restart(cluster, node_id, SERVER_SCRIPT)
        with cluster.client() as client:
            assert client.get("k") == "while-it-leads"


# Each of these commands creates a collection key.
COLLECTIONS = ("HSET h a 1", "RPUSH l a b", "SADD s a", "ZADD z 1 a", "XADD x * a 1")
SCRIPT = "return redis.call('SADD', 'from-script', 'a')"


@pytest.mark.exhaustive
def test_collection_commands_are_refused_until_all_members_support_them(tmp_path: Path) -> None:
    """Even an upgraded primary refuses them, because older nodes must be able to apply its log."""
    older = older_program(tmp_path / "older", "0.4.0")
    with Cluster(*SHORT_TIMERS, server_script=older) as cluster:
        restart(cluster, "node3", SERVER_SCRIPT)
        cluster.ask(cluster.primary(), "FAILOVER TO node3")
        with cluster.resp(cluster.primary(among=["node3"])) as client:
            assert client.ask("MULTI") == OK
            refusals = [client.ask(*line.split()) for line in COLLECTIONS]
            assert isinstance(client.ask("EXEC"), BadRequestError)
            for line in COLLECTIONS:
                client.send(*line.split())
            refusals += islice(client.replies(), len(COLLECTIONS))
            refusals.append(client.ask("EVAL", SCRIPT, "0"))
            assert [r for r in refusals if "not all members know" not in str(r)] == []
            assert client.ask("SET", "plain", "write") == OK
        cluster.await_in_sync()

        for node_id in ("node1", "node2"):
            restart(cluster, node_id, SERVER_SCRIPT)
        cluster.eventually(
            lambda: {level(cluster, n) for n in cluster.node_ids} == {PROGRAM.level},
            "the members agree on this program's level",
        )
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("EVAL", SCRIPT, "0") == 1
            for line in COLLECTIONS:
                assert not isinstance(client.ask(*line.split()), KVError), line
            assert client.ask("DBSIZE") == len(COLLECTIONS) + 2
        cluster.await_in_sync()


# These commands need feature level 8. The last is a read, which enters the log inside MULTI.
LEVEL_8 = (
    *("SET k new IFNE other", "DELEX k IFNE new", "DELIFEQ k other", "XACKDEL x g IDS 1 1-1"),
    *("XDELEX x IDS 1 1-1", "XREADGROUP GROUP g ann CLAIM 0 STREAMS x >", "DIGEST k"),
)
DRAWS = "for i = 1, 20 do redis.call('SADD', KEYS[1], redis.call('SPOP', KEYS[1])) end"


@pytest.mark.exhaustive
def test_commands_unknown_to_version_0_6_are_refused_until_all_members_are_upgraded(
    tmp_path: Path,
) -> None:
    """The cluster has a witness, whose data directory has its own format. It is upgraded last."""
    older = older_program(tmp_path / "older", "0.6.0")
    with Cluster(*SHORT_TIMERS, server_script=older, witness=True) as cluster:

        def draw() -> None:
            for node_id in ("node1", "node2"):
                with cluster.resp(node_id) as client:
                    assert client.ask("SADD", "s", *map(str, range(50))) is not None
                    assert client.ask("EVAL", DRAWS, "1", "s") is None
                    client.ask("SPOP", "s", "9")
                    assert client.ask("SCARD", "s") == 41
            cluster.await_in_sync()

        with cluster.resp("node1") as client:
            assert client.ask("XGROUP", "CREATE", "x", "g", "0", "MKSTREAM") == OK
            client.ask("XADD", "x", "1-1", "a", "1")
        restart(cluster, "node2", SERVER_SCRIPT)
        for leader in ("node1", "node2"):
            if cluster.primary() != leader:
                cluster.ask(cluster.primary(), f"FAILOVER TO {leader}")
            cluster.primary([leader])
            draw()
            with cluster.resp("node2") as client:
                refusals = [client.ask(*line.split()) for line in LEVEL_8]
                client.ask("MULTI")
                refusals += [client.ask(*line.split()) for line in LEVEL_8]
                assert isinstance(client.ask("EXEC"), BadRequestError)
                # Only a script's writes are logged, so the read (DIGEST) is allowed in a script.
                for line in LEVEL_8[:-1] if leader == "node2" else ():
                    script = "redis.call('SET', 'a', 1) return redis.call(unpack(ARGV))"
                    refusals.append(client.ask("EVAL", script, "0", *line.split()))
            assert [r for r in refusals if "not all members know" not in str(r)] == []

        for node_id in ("node1", "node3"):
            restart(cluster, node_id, SERVER_SCRIPT)
        cluster.eventually(
            lambda: {level(cluster, n) for n in ("node1", "node2")} == {PROGRAM.level},
            "the members agree on this program's level",
        )
        draw()
        with cluster.resp("node1") as client:
            assert [
                line for line in LEVEL_8 if isinstance(client.ask(*line.split()), KVError)
            ] == []
        cluster.await_in_sync()


@pytest.mark.exhaustive
def test_more_than_16_databases_are_usable_only_once_all_members_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A 0.5.0 node would halt on a log entry that names a database above 15."""
    older = older_program(tmp_path / "older", "0.5.0")
    monkeypatch.setenv("KV_DATABASES", "20")  # Older versions ignore this variable.
    too_early = ("SELECT 16", "MOVE k 16", "COPY k l DB 19", "SWAPDB 0 17")
    with Cluster(*SHORT_TIMERS, server_script=older) as cluster:
        restart(cluster, "node3", SERVER_SCRIPT)
        cluster.ask(cluster.primary(), "FAILOVER TO node3")
        with cluster.resp(cluster.primary(among=["node3"])) as client:
            assert client.ask("SET", "k", "v") == OK
            for line in too_early:
                assert isinstance(client.ask(*line.split()), BadRequestError), line
            script = "return redis.call('MOVE', 'k', 16)"
            assert isinstance(client.ask("EVAL", script, "0"), BadRequestError)
            client.ask("MULTI")
            for line in too_early:
                assert client.ask(*line.split()) == "QUEUED"
            replies = client.ask("EXEC")
            assert isinstance(replies, list)
            assert all(isinstance(reply, BadRequestError) for reply in replies)
        cluster.await_in_sync()

        for node_id in ("node1", "node2"):
            restart(cluster, node_id, SERVER_SCRIPT)
        cluster.eventually(
            lambda: all((cluster.status(n) or {}).get("databases") == 20 for n in cluster.node_ids),
            "the members agree on the number of databases",
        )
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("MOVE", "k", "19") == 1
            assert client.ask("SELECT", "19") == OK
            assert client.ask("GET", "k") == b"v"
        cluster.await_in_sync()


@pytest.mark.exhaustive
def test_xpending_idle_times_stay_correct_through_a_rolling_upgrade(
    tmp_path: Path,
) -> None:
    older, began_s = older_program(tmp_path / "older", "0.5.0"), time.monotonic()
    with Cluster(*SHORT_TIMERS, server_script=older) as cluster:

        def deliver() -> None:
            with cluster.resp(cluster.primary()) as client:
                client.ask("XADD", "s", "*", "a", "1")
                assert client.ask("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", ">")

        with cluster.resp(cluster.primary()) as client:
            assert client.ask("XGROUP", "CREATE", "s", "g", "0", "MKSTREAM") == OK
        for node_id in cluster.node_ids:
            deliver()
            restart(cluster, node_id, SERVER_SCRIPT)
        cluster.eventually(
            lambda: {level(cluster, n) for n in cluster.node_ids} == {PROGRAM.level},
            "the members agree on this program's level",
        )
        deliver()
        cluster.await_in_sync()

        with cluster.resp(cluster.primary()) as client:
            pending = client.ask("XPENDING", "s", "g", "-", "+", "9")
        assert isinstance(pending, list)
        idle_ms = [each[2] for each in pending]
        assert len(idle_ms) == 4
        assert idle_ms == sorted(idle_ms, reverse=True)
        assert 0 < idle_ms[0] <= (time.monotonic() - began_s) * 1000


@pytest.mark.exhaustive
def test_change_feed_misses_no_write_during_a_rolling_upgrade(
    tmp_path: Path,
) -> None:
    """The client must skip the old nodes, which don't support FOLLOW."""
    older = older_program(tmp_path / "older", "0.4.0")
    with Cluster(*SHORT_TIMERS, server_script=older) as cluster:
        restart(cluster, "node3", SERVER_SCRIPT)
        cluster.ask(cluster.primary(), "FAILOVER TO node3")
        cluster.primary(among=["node3"])
        with cluster.client() as client, client.watch("n") as changes:
            for node_id in ("node1", "node2", "node3"):
                client.incr("n")
                restart(cluster, node_id, SERVER_SCRIPT)
            client.incr("n")

            assert [next(changes).value for _ in range(4)] == [1, 2, 3, 4]
