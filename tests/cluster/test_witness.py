"""Two data nodes and a witness, as clients and operators see them. node3 is the witness."""

import json
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from cluster_manager import ClusterManager, ManagerError
from kvstore.client import KVStoreClient
from kvstore.errors import BadRequestError, NotPrimaryError
from kvstore.health.codes import Code
from kvstore.manager.ports import find_free_ports
from kvstore.manager.status_table import health_summary
from kvstore.node.backups.backup_state import is_backup_node
from kvstore.settings.config import EXIT_CONFIG, ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.text import manual_links
from kvstore.text.progress_reports import silent
from raft.core.membership import Identity, Member
from raft.status import MemberStatus, NodeStatus
from tests.kvstore.health.stage import provokes
from tests.support.processes.cluster import STEADY_TIMERS, Cluster, Process

WITNESS = "node3"
FULL = "node1", "node2"


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """Yield a cluster that is shared by the tests that stop no node."""
    with Cluster(*STEADY_TIMERS, f"--http-port={find_free_ports(3)[0]}", witness=True) as cluster:
        yield cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS, "--max-log=1MiB", witness=True) as cluster:
        yield cluster


def ask(cluster: Cluster, node_id: str, *args: str) -> Any:
    with cluster.resp(node_id) as connection:
        return connection.ask(*args)


def fetch(cluster: Cluster, path: str, args: list[str] | None = None) -> tuple[int, str]:
    """Send an HTTP request to the witness, and return the status code and the body."""
    body = None if args is None else json.dumps(args).encode()
    request = urllib.request.Request(
        f"{cluster.node(WITNESS).page}{path}", body, {"Content-Type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


# ---- Settings ----


@pytest.mark.parametrize("flag", ["--learner", "--primary", "--bootstrap-expect=3"])
def test_witness_flag_cannot_be_combined_with_learner_or_bootstrap_flags(flag: str) -> None:
    with pytest.raises(ConfigError, match=flag.partition("=")[0]):
        parse_settings(["--witness", flag], {})


def test_log_of_a_witness_is_limited_to_1_gib_by_default() -> None:
    settings = parse_settings(["--witness", "--backup-every=1h"], {})

    assert (settings.log_bytes_max, settings.backup_every_s) == (1 << 30, 0)
    assert parse_settings(["--witness", "--max-log=8MiB"], {}).log_bytes_max == 8 << 20


def test_secondary_is_chosen_to_make_backups_rather_than_the_witness() -> None:
    members = tuple(
        MemberStatus(
            Member(name, name, "h", 1, 2, voter=True, witness=name == "a"),
            name == "b",
            None,
            None,
            "up",
            None,
            None,
            None,
        )
        for name in "abc"
    )

    chosen = [
        name
        for name in "abc"
        if is_backup_node(NodeStatus(Identity("", name, name), is_serving=True, members=members))
    ]

    assert chosen == ["c"]


# ---- Clients ----


@pytest.mark.cluster
def test_witness_redirects_clients_to_a_node_that_has_the_data(shared: Cluster) -> None:
    primary = shared.address(shared.primary())

    in_lines = shared.ask(WITNESS, "GET k")
    with shared.resp(WITNESS) as connection:
        plain = connection.ask("GET", "k")
        connection.ask("CLUSTER", "SLOTS")
        with_map = connection.ask("GET", "k")

    assert (in_lines["code"], in_lines["primary"]["port"]) == ("NOT_PRIMARY", primary.port)
    assert type(plain) is BadRequestError
    assert f"witness, which has no data: connect to {primary}" in str(plain)
    assert isinstance(with_map, NotPrimaryError)
    assert with_map.port in [shared.address(each).port for each in FULL]


@pytest.mark.cluster
def test_witness_serves_no_data_on_any_request_path(shared: Cluster) -> None:
    requests = [
        *("SET k v", "GET k", "MULTI", "INCR k", "EXEC", "WATCH k", "EVAL return 0", "BLPOP k 0"),
        *("SUBSCRIBE news", "PSUBSCRIBE n*", "PUBLISH news x", "FOLLOW *", "MONITOR", "DBSIZE"),
        *("ACL SETUSER x on", "CONFIG SET maxmemory 1", "CLIENT PAUSE 9", "CLIENT KILL ID 1"),
        *("CLUSTER COUNTKEYSINSLOT 1", "SAVE", "SYNC", "WAIT 1 0", "SCRIPT LOAD x", "FAILOVER"),
        "MEMBER REMOVE node1",
    ]
    for first in ("PING", "READONLY"):
        with shared.resp(WITNESS) as connection:
            connection.ask(first)
            alone = [connection.ask(*request.split()) for request in requests]
            for request in ["GET k"] * 3 + ["PING", *requests]:
                connection.send(*request.split())
            replies = connection.replies()
            piped = [next(replies) for _ in range(4 + len(requests))]

        assert piped.pop(3) == "PONG"
        assert [reply for reply in alone + piped if "witness" not in str(reply)] == []
    assert "witness" in fetch(shared, "/command", ["GET", "k"])[1]
    assert "witness" in shared.ask(WITNESS, "BACKUP WHOLE")["message"]


@pytest.mark.cluster
def test_witness_is_listed_as_a_sentinel_but_never_as_a_replica(shared: Cluster) -> None:
    its_port = str(shared.address(WITNESS).port)
    lists = ["SENTINEL REPLICAS mymaster", "CLUSTER SLOTS", "CLUSTER SHARDS", "INFO replication"]

    for node_id in shared.node_ids:
        more = ["ROLE", "CLUSTER NODES"] if node_id in FULL else []
        reported = {each: str(ask(shared, node_id, *each.split())) for each in lists + more}
        assert [each for each, text in reported.items() if its_port in text] == []
        assert len(ask(shared, node_id, "SENTINEL", "REPLICAS", "mymaster")) == 1
        assert "3 usable" in ask(shared, node_id, "SENTINEL", "CKQUORUM", "mymaster")
    assert its_port in str(ask(shared, "node1", "SENTINEL", "SENTINELS", "mymaster"))
    assert ask(shared, WITNESS, "PSUBSCRIBE", "*")[0] == b"psubscribe"
    assert ask(shared, WITNESS, "SUBSCRIBE", "+reboot")[0] == b"subscribe"
    assert ask(shared, WITNESS, "ROLE") == [b"sentinel", [b"mymaster"]]
    assert b"role:witness" in ask(shared, WITNESS, "INFO", "replication")


@pytest.mark.cluster
def test_witness_reports_the_same_master_address_as_a_data_node_after_a_failover(
    shared: Cluster,
) -> None:
    question = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"
    for _ in FULL:
        shared.manager.failover(report=silent)
        shared.await_in_sync()

        assert ask(shared, WITNESS, *question) == ask(shared, "node1", *question)


@pytest.mark.cluster
def test_client_libraries_find_the_data_nodes_from_the_witness_address_alone(
    shared: Cluster,
) -> None:
    address = shared.address(WITNESS)

    with KVStoreClient([f"redis://{address}/2"]) as ours:
        ours.set("ours", 1)
    sentinel = redis.Sentinel([address])
    with sentinel.sentinels[0], sentinel.master_for("mymaster") as master:
        master.set("sentinel", 1)
        assert master.get("sentinel") == b"1"
    with redis.RedisCluster(*address) as by_map:
        assert by_map.get("sentinel") == b"1"


@pytest.mark.cluster
@pytest.mark.parametrize("node_id", FULL)
def test_wait_command_does_not_count_the_witness(shared: Cluster, node_id: str) -> None:
    with shared.resp(node_id) as connection:
        connection.ask("SET", "k", "v")
        shared.await_in_sync()

        assert connection.ask("WAIT", "1", "0") == 1
        assert connection.ask("WAIT", "2", "20") == 1
        assert connection.ask("WAITAOF", "1", "1", "0") == [1, 1]
        assert connection.ask("WAITAOF", "1", "2", "20") == [1, 1]


@pytest.mark.cluster
def test_hello_and_role_commands_report_the_witness_as_a_sentinel(shared: Cluster) -> None:
    hello = ask(shared, WITNESS, "HELLO", "2")

    assert hello[hello.index(b"role") + 1] == ask(shared, WITNESS, "ROLE")[0] == b"sentinel"


@pytest.mark.cluster
def test_witness_serves_status_and_metrics_over_http_but_no_data(shared: Cluster) -> None:
    paths = "/livez", "/", "/status.json", "/readyz", "/backup", "/changes?keys=*"

    assert [fetch(shared, path)[0] for path in paths] == [200, 200, 200, 503, 421, 421]
    metrics = fetch(shared, "/metrics")[1]
    assert {"kv_is_witness 1.0", "kv_up 1.0", "kv_is_primary 0.0"} <= {*metrics.splitlines()}
    assert "kv_keys " not in metrics


# ---- Operators ----


@pytest.mark.cluster
def test_manager_refuses_to_treat_the_witness_as_a_data_node(
    shared: Cluster, tmp_path: Path
) -> None:
    manager = shared.manager
    status = manager.await_ready()

    assert (status.node(WITNESS).role, status.node(WITNESS).keys) == ("WITNESS", None)
    assert (status.flaws, status.failures_tolerated) == ((), 1)
    with pytest.raises(ManagerError, match="is the witness"):
        manager.failover(WITNESS, silent)
    with pytest.raises(ManagerError, match="witness, which has no data"):
        manager.backup_from_survivor(WITNESS, tmp_path / "rescued.kv", silent)
    with pytest.raises(ManagerError, match="witness already"):
        manager.add("second", witness=True)


@pytest.mark.cluster
def test_acl_user_unknown_to_the_witness_can_still_use_the_cluster(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask(cluster, "node1", "ACL", "SETUSER", "ann", "on", ">secret", "~*", "&*", "+@all")
    cluster.kill("node2")
    monkeypatch.setenv("KV_USER", "ann")
    monkeypatch.setenv("KV_PASSWORD", "secret")

    status = cluster.manager.status()
    seeds = [f"redis://ann:secret@{cluster.address(each)}" for each in (WITNESS, "node1")]
    with KVStoreClient(seeds) as client:
        client.set("k", 1)

    assert status.node(WITNESS).locked
    assert status.healthy


@pytest.mark.cluster
def test_status_says_access_is_refused_if_the_manager_lacks_the_password(
    cluster: Cluster,
) -> None:
    ask(cluster, "node1", "ACL", "SETUSER", "default", ">secret")

    cluster.eventually(
        lambda: "refuse access" in str(health_summary(cluster.manager.status())), "all have it"
    )


@pytest.mark.cluster
def test_data_node_refuses_to_start_at_the_address_of_the_witness(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.kill(WITNESS)
    flags = [*cluster.node(WITNESS).flags, "--node-id=node2", f"--data-dir={tmp_path / 'new'}"]

    process = Process(tmp_path, *flags)

    assert process.exit_status() == EXIT_CONFIG
    assert "is the witness: start it with --witness" in process.output


@pytest.mark.cluster
def test_witness_can_rejoin_with_its_old_directory_after_starting_with_an_empty_one(
    tmp_path: Path,
) -> None:
    """The empty directory mimics an unmounted disk. Default timers delay the step-down."""
    with Cluster(witness=True) as cluster:
        witness, disk = cluster.node(WITNESS), tmp_path / "disk"
        cluster.kill(next(each for each in FULL if each != cluster.primary()))
        cluster.kill(WITNESS)
        shutil.move(witness.directory, disk)
        # Ignore the log lines from the witness's first start.
        earlier = len(witness.log.read_text())
        cluster.start(WITNESS)
        cluster.eventually(
            lambda: "waiting to join" in witness.log.read_text()[earlier:], "it has asked"
        )
        cluster.kill(WITNESS)
        shutil.rmtree(witness.directory)
        shutil.move(disk, witness.directory)

        cluster.start(WITNESS)

        with cluster.client() as client:
            client.set("k", 1)


@pytest.mark.cluster
@pytest.mark.parametrize("node_id", ["node2", WITNESS])
def test_node_exits_if_a_restart_adds_or_drops_the_witness_flag(
    cluster: Cluster, node_id: str, tmp_path: Path
) -> None:
    cluster.kill(node_id)
    node, before = cluster.node(node_id), cluster.node(node_id).identity()

    process = Process(tmp_path, *node.flags, *([] if node.witness else ["--witness"]))

    assert process.exit_status() == EXIT_CONFIG
    assert f"start it {'with' if node.witness else 'without'} --witness" in process.output
    cluster.heal()
    assert node.identity() == before


def strand_node2(cluster: Cluster) -> None:
    """Kill node1 while node2 is missing entries that the witness has already discarded."""
    with cluster.client() as client:
        client.set("early", 1)
        last_index = cluster.await_in_sync()["last_index"]
        cluster.kill("node2")
        client.set("late", 1)

        def is_dropped() -> bool:
            client.set("filler", "x" * 100_000)
            return bool(cluster.ask(WITNESS, "STATUS")["first_index"] > last_index + 2)

        cluster.eventually(is_dropped, "the witness drops its log")
    cluster.kill("node1")
    cluster.start("node2")
    advice = "node2 lacks writes that the witness no longer has in its log: start node1"
    for node_id in ("node2", WITNESS):
        log = cluster.node(node_id).log
        cluster.eventually(lambda: advice in log.read_text(), "it is logged")  # noqa: B023
        status = cluster.ask(node_id, "STATUS")
        assert status["trouble"] == f"{advice}. See {manual_links.STRANDED}"
        assert (status["serving"], status["primary"]) == (False, None)
    assert str(health_summary(cluster.manager.status())) == f"Not healthy: {advice}."
    assert advice in str(ask(cluster, WITNESS, "SENTINEL", "CKQUORUM", "mymaster"))


@provokes(Code.STRANDED)
@pytest.mark.cluster
def test_health_check_reports_a_secondary_that_cannot_catch_up_from_the_witness(
    cluster: Cluster,
) -> None:
    strand_node2(cluster)
    assert cluster.manager.health().problems[0].code == Code.STRANDED

    cluster.heal()

    with cluster.client() as client:
        assert client.mget(["early", "late"]) == [1, 1]


@pytest.mark.cluster
def test_cluster_can_be_restored_from_a_stale_secondary_after_losing_the_primarys_disk(
    cluster: Cluster, tmp_path: Path
) -> None:
    strand_node2(cluster)
    rescued = tmp_path / "rescued.kv"
    shutil.rmtree(cluster.node("node1").directory)
    cluster.start("node1")
    cluster.eventually(
        lambda: "start node1 with its old data" in cluster.manager.status().stranded_reason,
        "it is said",
    )

    cluster.manager.backup_from_survivor("node2", rescued, silent)
    cluster.manager.stop(silent)
    cluster.manager.restore(rescued, force=True, report=silent)

    with cluster.client() as client:
        assert client.mget(["early", "late"]) == [1, None]
    assert cluster.ask(WITNESS, "STATUS")["role"] == "WITNESS"


@pytest.mark.cluster
def test_membership_changes_with_a_witness_always_keep_a_data_node(cluster: Cluster) -> None:
    manager = cluster.manager
    cluster.kill(WITNESS)
    shutil.rmtree(cluster.node(WITNESS).directory)
    manager.replace(WITNESS, silent)
    assert manager.status().node(WITNESS).witness

    with pytest.raises(ManagerError, match="one node with data and the witness would be left"):
        manager.remove("node1", silent)
    manager.remove("node1", silent, force=True)
    with pytest.raises(ManagerError, match="last voter with data"):
        manager.remove("node2", silent)
    assert "has the data" in cluster.ask("node2", "MEMBER REMOVE node2")["message"]
    manager.remove(WITNESS, silent)
    with pytest.raises(ManagerError, match="first add a second node"):
        manager.add("small", witness=True)
    manager.add("node4", report=silent)
    manager.add("small", report=silent, witness=True)
    manager.restart(silent)

    assert manager.await_ready().failures_tolerated == 1


def test_manager_refuses_a_witness_in_a_cluster_of_two_nodes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--nodes 3 or more"):
        ClusterManager(2, None, tmp_path, witness=True)
