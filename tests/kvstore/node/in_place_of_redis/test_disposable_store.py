"""A lone node with ``save ""`` and ``appendonly no`` forgets its writes. Simulated nodes."""

import json
import os

import pytest

from kvstore.protocol.replies import OK
from tests.kvstore.node.access.test_credential_sources import ask, restart_with_conf
from tests.simulated.whole_system.cluster import Cluster, Node
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof

NOTHING = 'save ""', "appendonly no"


@simulated_fixture
def node() -> Node:
    return Cluster().add_node()


def find_cluster_id(node: Node) -> str:
    return json.loads(ask(node, "", "STATUS"))["cluster_id"]


@pytest.mark.parametrize("how", ["stop", "kill"])
@simulated
def test_node_starts_empty_in_the_same_cluster(node: Node, how: str) -> None:
    restart_with_conf(node, *NOTHING)
    assert ask(node, "", "SET token s3cret") == OK
    cluster_id = find_cluster_id(node)

    getattr(node, how)()
    if how == "stop":
        files = (each for each in node.data_dir.rglob("*") if each.is_file())
        assert not any(b"s3cret" in each.read_bytes() for each in files)
    restart_with_conf(node, *NOTHING)

    assert ask(node, "", "DBSIZE") == 0
    assert find_cluster_id(node) == cluster_id


@simulated
def test_each_start_loads_what_was_saved_or_stored_before(node: Node) -> None:
    restart_with_conf(node, "appendonly yes")
    assert ask(node, "", "SET stored 1") == OK

    for _ in range(2):
        restart_with_conf(node, *NOTHING)
        assert ask(node, "", "KEYS *") == [b"stored"]
        assert ask(node, "", "SET later 1") == OK
    assert ask(node, "", "SAVE") == OK
    assert ask(node, "", "SET unsaved 1") == OK
    node.stop()
    restart_with_conf(node, *NOTHING)

    assert sorted(ask(node, "", "KEYS *")) == [b"later", b"stored"]


@simulated
def test_node_that_another_has_joined_keeps_its_store(node: Node) -> None:
    restart_with_conf(node, *NOTHING)
    assert ask(node, "", "SET k v") == OK
    other = node.cluster.add_node()
    restart_with_conf(other, flags=["--node-id=other", f"--join={node.host}:{node.port}"])

    for _ in range(2):
        restart_with_conf(node, *NOTHING)

    assert ask(node, "", "GET k") == b"v"


@simulated
def test_store_is_kept_if_the_next_start_asks_for_that(node: Node) -> None:
    restart_with_conf(node, *NOTHING)
    assert ask(node, "", "SET k v") == OK

    for lines in (["appendonly yes"], NOTHING):
        restart_with_conf(node, *lines)
        assert ask(node, "", "GET k") == b"v"


@pytest.mark.parametrize("lines", [("save 60", "appendonly no"), ('save ""', "appendonly true")])
@simulated
def test_directive_with_a_typo_never_deletes_the_store(node: Node, lines: tuple[str, ...]) -> None:
    restart_with_conf(node, *lines)
    assert ask(node, "", "SET k v") == OK

    restart_with_conf(node, *lines)

    assert ask(node, "", "GET k") == b"v"


@pytest.mark.parametrize("change", ["ACL SETUSER app on >pw", "CONFIG SET timeout 77"])
@simulated
def test_store_with_changes_that_no_dump_holds_is_kept(node: Node, change: str) -> None:
    restart_with_conf(node, "appendonly yes")
    assert ask(node, "", change) == OK
    before = ask(node, "", "ACL USERS"), ask(node, "", "CONFIG GET timeout")

    for _ in range(2):
        restart_with_conf(node, *NOTHING)

    assert (ask(node, "", "ACL USERS"), ask(node, "", "CONFIG GET timeout")) == before


@simulated
def test_store_that_an_older_release_has_opened_keeps_its_keys(node: Node) -> None:
    restart_with_conf(node, *NOTHING)
    assert ask(node, "", "SET k v") == OK
    node.kill()
    (lock,) = node.data_dir.rglob("lock")
    os.utime(lock, (1, 1))  # Each release writes its pid into this file.

    restart_with_conf(node, *NOTHING)

    assert ask(node, "", "GET k") == b"v"


@simulated
def test_node_that_keeps_nothing_promises_no_durability(node: Node) -> None:
    restart_with_conf(node, *NOTHING)

    assert "aof_enabled:0" in str(ask(node, "", "INFO persistence"))
    assert "started with" in str(ask(node, "", "CONFIG SET appendonly yes"))
