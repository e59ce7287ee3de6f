"""The disturbance matrix: each row of ``rows.py`` under each column of ``disturbances.py``.

The rows of a class share a cluster for each column, and go through the disturbance together. A new
row is a class there, named in a group here. A new column is a function. Each group runs a second time
with its clients behind kv-proxy, except for the rows in ``NOT_THROUGH_PROXY``.

    python -m pytest -n 0 -m "" tests/cluster/interrupted_clients -k "Follow and snapshot"

Each column of a group is one simulation: see ``stage.py``. A crash saves nothing, but loses no unsynced
data. Messages that are published during a disturbance are not checked, because pub/sub stores none.
"""

from __future__ import annotations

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
    """In the simulation: disturb the rows of a group, and return the failure of each by its name."""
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
    """The failures of the rows of the class by their names, after a disturbance."""
    return simulator.run(run_column, request.cls.__name__, request.param.__name__)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.cls is None:
        return
    metafunc.parametrize("row", metafunc.cls.cells())
    # The name spreads the groups over the columns.
    offset = zlib.crc32(metafunc.cls.__name__.encode())
    columns = sample(DISTURBANCES, metafunc.cls.sample_every, offset)
    metafunc.parametrize("disturbed", columns, indirect=True, scope="class")


class Group:
    members: ClassVar[tuple[type[Row], ...]]
    is_through_proxy: ClassVar = False
    sample_every: ClassVar = 4  # CI runs one column in so many

    @classmethod
    def cells(cls) -> dict[str, tuple[type[Row], str]]:
        """Each row at each of its places, by name."""
        return {
            f"{row.__name__}-{at}": (row, at)
            for row in cls.members
            if not (cls.is_through_proxy and row in NOT_THROUGH_PROXY)
            for at in row.places
        }

    def test_client_never_silently_loses_its_connection_state_during_a_fault(
        self, disturbed: Mapping[str, str], row: str
    ) -> None:
        """Promise G16."""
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
    """MONITOR is here because it would take the requests of other rows off the fast paths."""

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
