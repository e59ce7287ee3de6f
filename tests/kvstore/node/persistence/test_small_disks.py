"""A node never runs out of disk space that it could have freed, and says what it gave up.

These run on the simulator, whose disks are small file systems.
"""

import re
import time
from random import Random

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.connections import Error, encode
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

MIB = 1 << 20
VALUE = Random(0).randbytes(30_000)


def found(disk_mib: int, *flags: str, count: int = 1) -> Cluster:
    cluster = Cluster(disk_bytes=disk_mib * MIB)
    for _ in range(count):
        cluster.add_node(f"--bootstrap-expect={count}", "--max-log=1MiB", *flags)
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()
    return cluster


def fill(node: Node, size_mib: float, first: int = 0) -> int:
    """Write this much data, assert that no write is refused, and return the number of keys."""
    count = int(size_mib * MIB) // len(VALUE)
    with node.connect() as client:
        assert {client.call("SET", first + number, VALUE) for number in range(count)} == {"OK"}
    return count


def backups(node: Node) -> list[str]:
    return sorted(path.name for path in node.disk.path.glob("backups/*.backup"))


def problems(node: Node) -> dict[str, str]:
    return {each["code"]: each["text"] for each in node.status()["problems"]}


def size_that_is_enough(text: str) -> int:
    number, unit = re.search(r"A disk with ([\d.]+) ([MG])iB", text).groups()
    return int(float(number) * (MIB if unit == "M" else 1024 * MIB))


@pytest.mark.parametrize(
    "count",
    [8, pytest.param(300, marks=pytest.mark.exhaustive)],
)
@simulated
def test_scheduled_backups_continue_on_small_disks_across_failovers(count) -> None:
    cluster, made = found(12, "--backup-every=5s", count=3), set()
    keys_count = fill(cluster.primary(), 1.5)

    for number in range(10 * count):
        made.update(*map(backups, cluster.nodes))
        if len(made) >= count:
            break
        assert cluster.primary().call("SET", number % keys_count, VALUE) == "OK"
        time.sleep(1.5)
        if number % 20 == 19:
            (node := cluster.nodes[number // 20 % 3]).kill()
            time.sleep(6)
            node.start()
            cluster.await_ready()

    assert len(made) >= count
    assert [each for each in history.events if "deleted an old backup" in each.text]
    assert not [
        each for each in history.events if re.search("could be made|almost full", each.text)
    ]


@simulated
def test_warning_about_too_few_backups_suggests_a_sufficient_disk_size() -> None:
    (node,) = found(24, "--backup-every=5s", "--backup-keep=6", "--backup-log=no").nodes
    own = node.disk.path / "backups" / "kv-by-hand.backup"
    fill(node, 3)
    eventually(lambda: backups(node), "the first backup is made")
    own.write_bytes((own.parent / backups(node)[0]).read_bytes())

    text = eventually(lambda: problems(node).get("BACKUPS_FEW"), "it is named", 60)
    node.disk.resize(size_that_is_enough(text))

    eventually(lambda: "BACKUPS_FEW" not in problems(node), "it ends")
    time.sleep(60)
    assert len(backups(node)) == 6 + 1
    assert own.exists()


@simulated
def test_full_disk_stops_new_backups_without_deleting_old_ones() -> None:
    (node,) = found(32, "--backup-every=5s", "--backup-keep=6").nodes
    fill(node, 2)
    eventually(lambda: len(backups(node)) == 6, "all backups are there", 60)

    fill_up(node)

    text = eventually(lambda: problems(node).get("BACKUP_FAILS"), "no backup is begun")
    assert "too little free space" in text
    assert len(backups(node)) == 6


@simulated
def test_truncated_log_archive_is_reported_before_and_after_a_restart() -> None:
    (node,) = found(24, "--backup-every=30s", "--backup-keep=2").nodes
    eventually(lambda: backups(node), "the first backup is made")
    for _ in range(40):
        fill(node, 0.3)
    eventually(lambda: "LOG_ARCHIVE_SHORT" in problems(node), "it is named")
    node.restart()
    text = eventually(lambda: problems(node).get("LOG_ARCHIVE_SHORT"), "it is named again")

    node.disk.resize(size_that_is_enough(text))

    eventually(lambda: not problems(node), "no restore needs what was cut", 120)


@simulated
def test_former_primary_eventually_deletes_its_backups_after_a_failover() -> None:
    cluster = found(1024, "--backup-every=5s", "--backup-keep=2", count=3)
    former = eventually(lambda: next(filter(backups, cluster.nodes), None), "a backup is made")
    assert cluster.run_tool("failover", former.name).status == 0

    for _ in range(16):
        fill(cluster.primary(), 0.5)
        time.sleep(3)

    assert not backups(former)
    assert sum(len(backups(node)) for node in cluster.nodes) == 2
    sizes = [sum(p.stat().st_size for p in n.data_dir.glob("*.kept")) for n in cluster.nodes]
    assert max(sizes) < 4 * MIB


def fill_up(node: Node) -> int:
    """Write values until the disk stays full, and return the number of keys written."""
    count = 0
    with node.connect() as client:
        for _ in range(3):
            while client.call("SET", count, VALUE) == "OK":
                count += 1
            time.sleep(2)
    return count


def assert_deletion_cures(node: Node, count: int) -> None:
    eventually(lambda: node.call("DEL", *range(count // 3)) == count // 3, "keys are deleted")
    eventually(lambda: node.call("SET", "probe", 1) == "OK", "writes work again")
    assert not [each for each in history.events if "can't be saved" in each.text]


@simulated
def test_deleting_keys_frees_a_full_disk_even_after_their_ttls_were_changed() -> None:
    (node,) = found(16).nodes
    count = fill_up(node)

    with node.connect() as client:
        client.sock.sendall(b"".join(encode(("EXPIRE", key, 9999)) for key in range(count)))
        assert [client.read() for _ in range(count)] == [1] * count

    assert_deletion_cures(node, count)


EXPIRE_ALL = "for key = 0, ARGV[1] - 1 do redis.call('EXPIRE', key, 9999) end"


@pytest.mark.parametrize("way", ["SWAPDB", "pipelined SWAPDB", "MULTI", "queued MULTI", "EVAL"])
@simulated
def test_transaction_is_refused_if_its_changes_would_not_fit_on_disk(way) -> None:
    """The disk is not full, but has less free space than data."""
    (node,) = found(16).nodes
    count = fill(node, 7)
    time.sleep(2)
    transaction = [("MULTI",), *(("EXPIRE", key, 9999) for key in range(count)), ("EXEC",)]
    commands = {
        "SWAPDB": [("SWAPDB", 0, 1)],
        "pipelined SWAPDB": [("SET", "k", 1), ("SWAPDB", 0, 1)],
        "EVAL": [("EVAL", EXPIRE_ALL, 0, count)],
    }.get(way, transaction)

    with node.connect() as client:
        if way == "queued MULTI":
            *_, reply = (client.call(*each) for each in commands)
        else:
            client.sock.sendall(b"".join(encode(each) for each in commands))
            *_, reply = (client.read() for _ in commands)

        assert isinstance(reply, Error)
        assert "too little free space to save" in str(reply)
        assert client.call("TTL", 0) == -1
        assert client.call("EVAL", EXPIRE_ALL, 0, 10) is None
        assert client.call("SWAPDB", 2, 3) == "OK"
