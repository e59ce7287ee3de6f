"""Upgrades and downgrades: one node after the other, or all at once from an old level."""

import re
import shutil
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import pytest

from kvstore.errors import (
    BadRequestError,
    KVError,
    NoPrimaryError,
    NotPrimaryError,
)
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.protocol.replies import OK, Reply
from kvstore.protocol.resp import encode_request
from kvstore.version import OLDEST_PEER, PROGRAM
from tests.raft.support.released import LAST_RELEASE, RELEASED, sampled
from tests.support.processes.cluster import SHORT_TIMERS, STEADY_TIMERS, Cluster
from tests.support.processes.older_server import (
    LAST_OF_THE_LEVEL_BEFORE,
    PEERS,
    TOO_OLD,
    older_program,
)
from tests.support.program import copy_program

LONG = "long " * 20_000  # Below level 6, a value this long is stored in one piece.
VOTE_S = 60.0  # How long to wait for a new node to become a voter.
STEP = f"stop all nodes, and start them with version {PROGRAM.version}"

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
            (rf'version="{OLDEST_PEER.version}"', f'version="{PROGRAM.version}"'),
        ],
        "kvstore/store/data/basic_types/strings.py": [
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
    cluster.kill(node_id)
    cluster.run_program(program)
    cluster.start(node_id)
    cluster.await_in_sync()


def level(cluster: Cluster, node_id: str) -> object:
    status = cluster.status(node_id)
    return status and status.get("level", 1)


def await_level(cluster: Cluster, node_ids: Sequence[str], wanted: int) -> None:
    cluster.eventually(
        lambda: {level(cluster, n) for n in node_ids} == {wanted}, f"the cluster level is {wanted}"
    )


def test_oldest_peer_is_the_first_release_of_the_level_before() -> None:
    assert (PEERS[0], RELEASED[PEERS[0]].level) == (OLDEST_PEER.version, OLDEST_PEER.level)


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
        await_level(cluster, cluster.node_ids, PROGRAM.level + 1)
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


@pytest.mark.parametrize("version", sampled(PEERS, in_ci=(PEERS[0], LAST_RELEASE)))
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

        await_level(cluster, cluster.node_ids, PROGRAM.level)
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
        else:
            cluster.run_program(older)
            cluster.kill(back)
            cluster.start(back)
            # If the node has saved its state at the new level, the older program can't even start.
            (log,) = (node.log for node in cluster.manager.nodes if node.node_id == back)
            cluster.eventually(
                lambda: (
                    PROGRAM.version in ((cluster.status(back) or {}).get("trouble") or "")
                    or "Start the version of the program that wrote it" in log.read_text()
                ),
                "the older program says which one is needed",
            )


@pytest.mark.parametrize("version", sampled(PEERS, in_ci=(LAST_OF_THE_LEVEL_BEFORE, LAST_RELEASE)))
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
        await_level(cluster, cluster.node_ids, PROGRAM.level)
        check(cluster)
        cluster.await_in_sync()


@pytest.mark.parametrize("version", sampled(PEERS))
def test_wiped_node_becomes_a_voter_again_under_a_primary_of_an_older_version(
    tmp_path: Path, version: str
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


def fill(cluster: Cluster) -> str:
    """Write data that the oldest release knows, part of it only to the log. Return the primary."""
    with cluster.resp(cluster.primary()) as client:
        assert client.ask("SET", "long", LONG) == OK
    cluster.await_in_sync()
    cluster.manager.stop(report=lambda line: None)  # A node that stops saves its state.
    cluster.heal()
    primary = cluster.primary()
    with cluster.resp(primary) as client:
        for number in range(100):
            assert client.ask("SET", f"key {number}", str(number)) == OK
        assert client.ask("SET", "lasting", "v", "EX", "9000") == OK
        assert client.ask("SET", "brief", "v", "PX", "300") == OK
    return primary


def check_filled(cluster: Cluster, node_id: str) -> None:
    with cluster.resp(node_id) as client:
        assert client.ask("GET", "long") == LONG.encode()
        keys = [f"key {number}" for number in range(100)]
        assert client.ask("MGET", *keys) == [b"%d" % number for number in range(100)]
        assert client.ask("TTL", "lasting") in range(8000, 9001)
        cluster.eventually(lambda: client.ask("GET", "brief") is None, "the key expires")


@pytest.mark.parametrize("missing", [pytest.param(0, marks=pytest.mark.exhaustive), 1])
@pytest.mark.parametrize("version", sampled(TOO_OLD, in_ci=(TOO_OLD[0], TOO_OLD[-1])))
def test_killed_cluster_of_an_old_level_starts_with_all_its_data(
    tmp_path: Path, version: str, missing: int
) -> None:
    """It also does so without its last primary, which returns later and catches up."""
    older = older_program(tmp_path / "older", version)
    with Cluster(*timers_of(version), server_script=older) as cluster:
        late = [fill(cluster)][:missing]
        cluster.kill(*cluster.node_ids)

        cluster.run_program(SERVER_SCRIPT)
        cluster.start(*(first := cluster.others(*late)))

        def write() -> bool:
            """Write as early as possible, with a command that the oldest release lacks."""
            with suppress(OSError), cluster.resp(first[0]) as client:
                reply = client.ask("HSET", "hash", "field", "value")
                assert not isinstance(reply, BadRequestError)
                return not isinstance(reply, KVError)
            return False

        cluster.eventually(write, "a write succeeds")
        await_level(cluster, first, OLDEST_PEER.level if late else PROGRAM.level)
        for node_id in first:
            check_filled(cluster, node_id)
        cluster.start(*late)
        await_level(cluster, cluster.node_ids, PROGRAM.level)
        cluster.await_in_sync()
        for node_id in late:
            check_filled(cluster, node_id)


@pytest.mark.exhaustive
def test_killed_cluster_of_an_old_level_starts_with_one_data_node_and_its_witness(
    tmp_path: Path,
) -> None:
    older = older_program(tmp_path / "older", TOO_OLD[-1])
    with Cluster(*STEADY_TIMERS, server_script=older, witness=True) as cluster:
        primary = fill(cluster)
        cluster.kill(*cluster.node_ids)

        cluster.run_program(SERVER_SCRIPT)
        cluster.start(primary, "node3")

        await_level(cluster, [primary], OLDEST_PEER.level)
        check_filled(cluster, cluster.primary())
        cluster.heal()
        await_level(cluster, ["node1", "node2"], PROGRAM.level)


@pytest.mark.parametrize("version", sampled(TOO_OLD, in_ci=TOO_OLD[-1:]))
def test_rolling_upgrade_from_an_old_level_is_refused_and_can_be_taken_back(
    tmp_path: Path, version: str
) -> None:
    older = older_program(tmp_path / "older", version)
    with Cluster(*timers_of(version), server_script=older) as cluster:
        primary = fill(cluster)
        early, other = cluster.others(primary)
        cluster.await_in_sync()
        cluster.run_program(SERVER_SCRIPT)
        cluster.kill(early)
        cluster.start(early)

        cluster.eventually(lambda: STEP in str(cluster.status(early)), "the status has the step")
        for node_id in (early, primary):
            log = cluster.node(node_id).log
            cluster.eventually(lambda log=log: STEP in log.read_text(), "the log has the step")
        assert STEP in str(cluster.manager.status())
        with cluster.resp(early) as client:
            assert isinstance(client.ask("SET", "key 1", "refused"), NoPrimaryError)

        restart(cluster, early, older)
        cluster.kill(other)
        check_filled(cluster, cluster.primary())
        assert level(cluster, early) == RELEASED[version].level


@pytest.mark.parametrize("is_cluster_old", [True, False])
@pytest.mark.parametrize("version", sampled(TOO_OLD[1:], in_ci=TOO_OLD[-1:]))
def test_join_across_more_than_one_level_is_refused(
    tmp_path: Path, version: str, is_cluster_old: bool
) -> None:
    older = older_program(tmp_path / "older", version)
    members, newcomer = (older, SERVER_SCRIPT) if is_cluster_old else (SERVER_SCRIPT, older)
    with Cluster(*timers_of(version), server_script=members) as cluster:
        primary = cluster.primary()
        lost, _ = cluster.others(primary)

        def list_members() -> set[str]:
            return {each["member_id"] for each in cluster.ask(primary, "CLUSTER")["members"]}

        before = list_members()
        cluster.kill(lost)
        shutil.rmtree(cluster.node(lost).directory)
        cluster.run_program(newcomer)
        cluster.start(lost)

        cluster.eventually(lambda: STEP in cluster.node(lost).log.read_text(), "it logs the step")
        assert list_members() == before
