"""The disturbance matrix: each row of ``rows.py`` under each column of ``disturbances.py``.

The rows of a class share a cluster for each column, and go through the disturbance together. A new
row is a class there, named in a group here. A new column is a function.

    python -m pytest -n 0 -m "" tests/disturbances -k "Follow and snapshot"

The nodes are those of ``tests/support/local_cluster.py``: a crash saves nothing, but loses no unsynced
data. Messages that are published during a disturbance are not checked, because pub/sub stores none.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import ClassVar

import pytest

from tests.disturbances import rows
from tests.disturbances.disturbances import DISTURBANCES, Scene, create_keys
from tests.disturbances.rows import Row
from tests.support.local_cluster import local_cluster

pytestmark = pytest.mark.proof


@pytest.fixture(scope="class", params=DISTURBANCES)
def disturbed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Mapping[str, Row]]:
    """The rows of the class by their names, after a disturbance."""
    with local_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        primary, secondary, bystander = cluster.nodes
        create_keys(primary)
        by_role = {"primary": primary, "secondary": secondary}
        begun = {name: row(cluster, by_role[at]) for name, (row, at) in request.cls.cells().items()}
        for row in begun.values():
            row.begin()
        cluster.settle()

        def meanwhile() -> None:
            other = next(node for node in cluster.serving if node.raft.is_leader).connect()
            for row in begun.values():
                row.meanwhile(other)

        takes_writes = not any(row.stops_writes for row in begun.values())
        request.param(Scene(cluster, primary, secondary, bystander, takes_writes, meanwhile))
        cluster.settle()
        yield begun


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    metafunc.parametrize("row", metafunc.cls.cells())


class Group:
    members: ClassVar[tuple[type[Row], ...]]

    @classmethod
    def cells(cls) -> dict[str, tuple[type[Row], str]]:
        """Each row at each of its places, by name."""
        return {f"{row.__name__}-{at}": (row, at) for row in cls.members for at in row.places}

    def test_it_holds_or_the_client_sees_an_error(
        self, disturbed: Mapping[str, Row], row: str
    ) -> None:
        """Promise G16."""
        disturbed[row].check()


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
