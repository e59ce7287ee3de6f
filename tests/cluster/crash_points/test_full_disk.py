"""Deleting data frees a full disk, whichever commands wrote and deleted the data.

The nodes run on small tmpfs mounts, which need root: see ``test_disk_faults.py``.
"""

import itertools
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from kvstore.errors import KVError, NoSpaceError
from raft.driver.snapshots import FULL_DISK_SAVE_INTERVAL_S
from raft.util.clock import RealDeadline
from tests.cluster.crash_points.test_disk_faults import MIB, alarm, small_disk
from tests.support.processes.cluster import ENDLESS_TIMERS, SHORT_TIMERS, Cluster, RespConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

DISK_BYTES: Final = 16 * MIB
LARGE: Final = "x" * 50_000
SMALL: Final = "x" * 200
GROUP: Final = 250  # The number of small values per request.
OWN_DISK_FULL: Final = "the disk is almost full"

Request = Sequence[str]


def names(number: int) -> list[str]:
    """Return the keys for request ``number``. They are hashed, so their sort order is random."""
    return [f"{n * 2654435761 % 2**32:x}" for n in range(number * GROUP, (number + 1) * GROUP)]


def large_string(number: int) -> Request:
    return "SET", f"k{number}", LARGE


def small_strings(number: int) -> Request:
    return "MSET", *(arg for name in names(number) for arg in (name, SMALL))


def list_elements(_: int) -> Request:
    return "RPUSH", "list", *[SMALL] * GROUP


class Case(NamedTuple):
    """``fill(n)`` gives the n-th write, and ``delete(count)`` the deletions after so many writes."""

    fill: Callable[[int], Request]
    delete: Callable[[int], Sequence[Request]]


CASES: Final = {
    "flushall-large": Case(large_string, lambda _: [("FLUSHALL",)]),
    "flushall-small": Case(small_strings, lambda _: [("FLUSHALL",)]),
    "flushdb-small": Case(small_strings, lambda _: [("FLUSHDB",)]),
    "del-large": Case(large_string, lambda count: [("DEL", f"k{n}") for n in range(count)]),
    "del-older-half": Case(
        large_string, lambda count: [("DEL", f"k{n}") for n in range(count // 2)]
    ),
    "unlink-small": Case(
        small_strings, lambda count: [("UNLINK", *names(n)) for n in range(count)]
    ),
    "unlink-every-second": Case(
        small_strings, lambda count: [("UNLINK", *names(n)[::2]) for n in range(count)]
    ),
    "expiry": Case(
        lambda number: (*large_string(number), "EX", "1000"),
        lambda count: [("PEXPIRE", f"k{n}", "100") for n in range(count)],
    ),
    "del-list": Case(list_elements, lambda _: [("DEL", "list")]),
    "pop": Case(list_elements, lambda count: [("LPOP", "list", str(GROUP))] * count),
    "ltrim": Case(list_elements, lambda _: [("LTRIM", "list", "0", "9")]),
    "xtrim": Case(
        lambda _: ("XADD", "stream", "*", "f", LARGE),
        lambda _: [("XTRIM", "stream", "MAXLEN", "1")],
    ),
    "hdel": Case(
        lambda number: ("HSET", "hash", *small_strings(number)[1:]),
        lambda count: [("HDEL", "hash", *names(n)) for n in range(count)],
    ),
    "hdel-every-second": Case(
        lambda number: ("HSET", "hash", *small_strings(number)[1:]),
        lambda count: [("HDEL", "hash", *names(n)[::2]) for n in range(count)],
    ),
    "script": Case(large_string, lambda _: [("EVAL", "return redis.call('FLUSHDB')", "0")]),
}
IN_CI: Final = {("flushall-large", 1), ("del-older-half", 3)}


@contextmanager
def cluster_on_small_disks(nodes: int, timers: Sequence[str] = SHORT_TIMERS) -> Iterator[Cluster]:
    with Cluster(*timers, nodes=nodes) as cluster, ExitStack() as stack:
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
            stack.enter_context(small_disk(cluster.node(node_id).directory, DISK_BYTES))
            stack.callback(cluster.kill_if_running, node_id)
            cluster.start(node_id)
        cluster.await_in_sync()
        try:
            yield cluster
        except ConnectionError as error:
            raise AssertionError(cluster.describe()) from error


def fill_until_refused(connection: RespConnection, request: Callable[[int], Request]) -> int:
    """Write until the disk is full, and return the number of accepted requests.

    Refusals must last for two save intervals, because a save frees the space reserved for it.
    """
    count, deadline = 0, RealDeadline(2 * FULL_DISK_SAVE_INTERVAL_S)
    while deadline.left_s:
        if isinstance(reply := connection.ask(*request(count)), KVError):
            assert isinstance(reply, NoSpaceError), reply
            time.sleep(0.05)
        else:
            count, deadline = count + 1, RealDeadline(2 * FULL_DISK_SAVE_INTERVAL_S)
    return count


def refill(
    cluster: Cluster, connection: RespConnection, source: str = "", prefix: str = "new"
) -> None:
    """Fill a tenth of the disk, retrying refused writes. If ``source`` is set, COPY that key."""
    for number in range(DISK_BYTES // 10 // len(LARGE)):
        key = f"{prefix}{number}"
        request = ("COPY", source, key) if source else ("SET", key, LARGE)
        cluster.eventually(
            lambda request=request: connection.ask(*request) in ("OK", 1),
            f"write {number} is accepted",
        )


def unnamed_bytes(directory: Path) -> int:
    """Return the disk space used by files that are deleted but still open."""
    used_bytes = shutil.disk_usage(directory).used
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            used_bytes -= path.stat().st_size
    return used_bytes


def await_recovery(cluster: Cluster) -> object:
    """Wait until all nodes have the same state, and no disk is full. Returns the state's hash."""
    state_hash = cluster.await_in_sync()["state_hash"]
    cluster.eventually(
        lambda: not any("full" in alarm(cluster, each) for each in cluster.node_ids),
        "no disk is full",
    )
    directories = [cluster.node(each).directory for each in cluster.node_ids]
    cluster.eventually(
        lambda: max(map(unnamed_bytes, directories)) < MIB // 4, "no temporary file holds space"
    )
    return state_hash


@pytest.mark.parametrize(
    ("name", "nodes"),
    [
        pytest.param(*cell, marks=() if cell in IN_CI else pytest.mark.exhaustive)
        for cell in itertools.product(CASES, (1, 3))
    ],
)
def test_deleting_keys_frees_a_full_disk(name: str, nodes: int) -> None:
    case = CASES[name]
    with cluster_on_small_disks(nodes) as cluster, cluster.resp(cluster.node_ids[-1]) as connection:
        count = fill_until_refused(connection, case.fill)

        for request in case.delete(count):
            assert not isinstance(reply := connection.ask(*request), KVError), reply

        refill(cluster, connection)
        state_hash = await_recovery(cluster)
        cluster.kill(*cluster.node_ids)
        cluster.start(*cluster.node_ids)
        cluster.primary()
        assert cluster.await_in_sync()["state_hash"] == state_hash


@pytest.mark.parametrize("source", ["", "k0"], ids=["SET", "COPY"])
def test_secondary_with_a_full_disk_catches_up_after_old_keys_are_deleted(
    source: str,
) -> None:
    """The secondary gets the deletion and the new writes together, with no space to save both."""
    with cluster_on_small_disks(3, ENDLESS_TIMERS) as cluster:
        with cluster.resp(cluster.node_ids[-1]) as connection:
            count = fill_until_refused(connection, large_string)
        cluster.await_in_sync()
        late, *_ = cluster.eventually(
            lambda: [
                each for each in cluster.secondaries() if OWN_DISK_FULL in alarm(cluster, each)
            ],
            "a secondary's disk is almost full",
        )

        cluster.suspend(late)
        with cluster.resp(cluster.others(late)[0]) as connection:
            assert connection.ask("DEL", *(f"k{n + 1}" for n in range(count // 2))) == count // 2
            refill(cluster, connection, source)
            if source:  # COPY entries are tiny in the Raft log, so this case needs more writes.
                refill(cluster, connection, source, "more")
        cluster.resume(late)

        await_recovery(cluster)
