"""Tests each kind of client state (``rows.py``) under each disturbance (``disturbances.py``).

Each test class is a group of rows that go through a disturbance together, on one simulated cluster.
To add a row, write a class in ``rows.py`` and name it in a group here. Each group also runs with its
clients behind kv-proxy, except for the rows in ``NOT_THROUGH_PROXY``. A simulated crash skips the
final save, but loses no unsynced data.

    python -m pytest -n 0 -m "" tests/cluster/interrupted_clients -k "Follow and snapshot"
"""

import zlib
from collections.abc import Mapping
from typing import ClassVar

import pytest

from tests.cluster.interrupted_clients import rows
from tests.cluster.interrupted_clients.disturbances import DISTURBANCES, Scene, create_keys
from tests.cluster.interrupted_clients.rows import NOT_THROUGH_PROXY, Row
from tests.cluster.interrupted_clients.stage import Proxy, simulated_cluster
from tests.simulated.whole_system.simulated import Simulator, simulator  # noqa: F401
from tests.support.sampling import sample
from tests.support.simulated_cells import failure_of, report

pytestmark = pytest.mark.proof


def run_column(group_name: str, column_name: str) -> dict[str, str]:
    """Run one disturbance on a group of rows, and return each row's failure text by name."""
    group: type[Group] = globals()[group_name]
    disturb = next(each for each in DISTURBANCES if each.__name__ == column_name)
    with simulated_cluster() as cluster:
        primary, secondary, bystander = cluster.nodes
        create_keys(primary)
        by_role = {"primary": primary, "secondary": secondary}
        cells = group.cells()
        places = {at for _, at in cells.values() if group.is_through_proxy}
        proxies = {at: Proxy(by_role[at]) for at in places}
        begun = {
            name: row(cluster, by_role[at], proxies.get(at)) for name, (row, at) in cells.items()
        }
        for row in begun.values():
            row.begin()
        cluster.settle()

        def meanwhile() -> None:
            other = next(node for node in cluster.serving if node.raft.is_leader).connect()
            for row in begun.values():
                row.meanwhile(other)

        takes_writes = not any(row.stops_writes for row in begun.values())
        disturb(Scene(cluster, primary, secondary, bystander, takes_writes, meanwhile))
        cluster.settle()
        return {name: failure_of(row.check) for name, row in begun.items()}


@pytest.fixture(scope="class")
def disturbed(request: pytest.FixtureRequest, simulator: Simulator) -> Mapping[str, str]:  # noqa: F811
    """Simulate one disturbance for the test class, and return the failures by row name."""
    return simulator.run(run_column, request.cls.__name__, request.param.__name__)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.cls is None:
        return
    metafunc.parametrize("row", metafunc.cls.cells())
    # Derive the offset from the class name, so that groups sample different disturbances.
    offset = zlib.crc32(metafunc.cls.__name__.encode())
    columns = sample(DISTURBANCES, metafunc.cls.sample_every, offset)
    metafunc.parametrize("disturbed", columns, indirect=True, scope="class")


class Group:
    members: ClassVar[tuple[type[Row], ...]]
    is_through_proxy: ClassVar = False
    sample_every: ClassVar = 4  # CI runs every n-th disturbance.

    @classmethod
    def cells(cls) -> dict[str, tuple[type[Row], str]]:
        """Map each test id to its row class and the role of the node that the row connects to."""
        return {
            f"{row.__name__}-{at}": (row, at)
            for row in cls.members
            if not (cls.is_through_proxy and row in NOT_THROUGH_PROXY)
            for at in row.places
        }

    def test_client_never_silently_loses_its_connection_state_during_a_fault(
        self, disturbed: Mapping[str, str], row: str
    ) -> None:
        report(disturbed[row])


class TestSideBySide(Group):
    members = (
        *(rows.UsersAndPermissions, rows.RevokedRead, rows.RevokedWrite, rows.RevokedScript),
        *(rows.ConfigSet, rows.Functions, rows.CachedScripts, rows.Session, rows.BatchSession),
        *(rows.LoginAndDatabase, rows.Watch, rows.OpenMulti),
        *(rows.BlockedPop, rows.BlockedStreamRead),
        *(rows.Subscriptions, rows.KeyspaceNotifications),
        *(rows.ClientSideCaching, rows.BroadcastCaching, rows.RedirectedCaching),
        *(rows.Follow, rows.RedisReplica, rows.MigrationCopy),
    )
    sample_every = 1


class TestPause(Group):
    members = (rows.ClientPause,)


class TestPauseMeanwhile(Group):
    members = (rows.ClientPauseMeanwhile,)


@pytest.mark.exhaustive
class TestMigrationStop(Group):
    members = (rows.MigrationStop,)


class TestFinishedMigration(Group):
    members = (rows.FinishedMigration,)


class TestHalt(Group):
    """MONITOR runs apart from most rows, because it would disable their fast paths."""

    members = (rows.Monitor, rows.HashCheckHalt)


# ---- Through kv-proxy ----


class TestSideBySideThroughProxy(TestSideBySide):
    members = (*TestSideBySide.members, rows.WatchOfExistingKey)
    is_through_proxy = True
    sample_every = 5


@pytest.mark.exhaustive
class TestPauseThroughProxy(TestPause):
    is_through_proxy = True


@pytest.mark.exhaustive
class TestMonitorThroughProxy(TestHalt):
    is_through_proxy = True


def test_connection_failure_tests_also_cover_the_proxy_unless_exempted() -> None:
    direct = Group.__subclasses__()
    proxied = [each for group in direct for each in group.__subclasses__() if each.is_through_proxy]
    covered = {row for group in proxied for row, _ in group.cells().values()}

    assert {row for group in direct for row in group.members} - covered == {*NOT_THROUGH_PROXY}
