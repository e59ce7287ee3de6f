"""A restart or ACL LOAD applies an edited ACL file, but never an outdated copy. Simulated nodes."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node
from tests.simulated.whole_system.connections import Error, Login
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.simulated.whole_system.users import ask_who_am_i
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.proof

CHECK_S = 2  # Simulated seconds, in which every node has read its file.
FIRST = {"bob": "leaked", "ann": "old"}
EDITED = {"ann": "new", "eve": "added"}


def write_users(nodes: list[Node], users: dict[str, str]) -> None:
    lines = (f"user {name} on >{word} ~* &* +@all\n" for name, word in users.items())
    text = "user default on >admin ~* &* +@all\n" + "".join(lines)
    for node in nodes:
        node.write_file("users.acl", text)


@simulated_fixture
def cluster() -> Cluster:
    cluster = Cluster()
    for _ in range(3):
        cluster.add_node("--bootstrap-expect=3", "--acl-file={disk}/users.acl")
    write_users(cluster.nodes, FIRST)
    for node in cluster.nodes:
        node.start()
    cluster.login = Login("default", "admin")
    cluster.await_ready()
    return cluster


def find_logins(node: Node) -> dict[str, str]:
    """Return the users of either file that the node accepts, with their passwords."""
    tried = (*FIRST.items(), *EDITED.items())
    return dict(each for each in tried if not isinstance(ask_who_am_i(node, Login(*each)), Error))


def list_problems(node: Node) -> list[str]:
    time.sleep(2 * CHECK_S)
    return sorted({each["code"] for each in node.status()["problems"]})


@simulated
def test_acl_load_replaces_the_users_of_all_nodes_and_closes_their_connections(
    cluster: Cluster,
) -> None:
    secondary = cluster.secondaries()[0]
    assert secondary.call("ACL", "SETUSER", "own", "on", "nopass") == "OK"
    write_users(cluster.nodes, EDITED)
    with cluster.primary().connect() as connection:
        assert connection.call("AUTH", "bob", "leaked") == "OK"

        assert secondary.call("ACL", "LOAD") == "OK"

        with pytest.raises(ConnectionError):
            connection.call("GET", "k")
    assert [find_logins(each) for each in cluster.nodes] == [EDITED] * 3
    assert secondary.call("ACL", "USERS") == [b"ann", b"default", b"eve"]
    assert list_problems(secondary) == []


@pytest.mark.parametrize("how", ["stop", "kill"])
@simulated
def test_restart_of_all_nodes_applies_an_edit(cluster: Cluster, how: str) -> None:
    assert cluster.nodes[0].call("ACL", "SETUSER", "own", "on", "nopass") == "OK"
    for node in cluster.nodes:
        getattr(node, how)()
    write_users(cluster.nodes, EDITED)
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()

    eventually(lambda: find_logins(cluster.nodes[0]) == EDITED, "the edit is applied")
    assert b"own" in cluster.nodes[0].call("ACL", "USERS")
    assert list_problems(cluster.nodes[0]) == []


@pytest.mark.parametrize("how", ["restart", "load", "import"])
@simulated
def test_copy_that_has_missed_an_edit_changes_no_user(cluster: Cluster, how: str) -> None:
    edited, stale, third = cluster.nodes
    write_users([edited], EDITED)
    if how == "restart":
        edited.restart()
        assert find_logins(edited) == {"ann": "old"}  # One copy can only delete.
        assert "has missed a change" in stale.call("ACL", "LOAD")
        write_users([third], EDITED)
        time.sleep(CHECK_S)
    elif how == "load":
        assert edited.call("ACL", "LOAD") == "OK"
    else:
        assert cluster.run_tool("import", edited.disk.path / "users.acl").status == 0
        edited.call("ACL", "DELUSER", "bob")  # The primary may know the file by another path.
        time.sleep(CHECK_S)
    assert find_logins(edited) == EDITED

    assert "has missed a change" in stale.call("ACL", "LOAD")
    stale.restart()
    assert list_problems(stale) == ["ACL_FILE"]
    assert find_logins(stale) == EDITED

    write_users(cluster.nodes, EDITED)
    assert list_problems(stale) == []


@simulated
def test_copy_that_was_replaced_by_an_old_one_brings_no_user_back(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    write_users(cluster.nodes, {"ann": "old"})
    assert node.call("ACL", "LOAD") == "OK"
    time.sleep(CHECK_S)

    write_users(cluster.nodes, FIRST)
    node.restart()
    assert list_problems(node) == ["ACL_FILE"]
    assert find_logins(node) == {"ann": "old"}

    assert node.call("ACL", "LOAD") == "OK"  # This is how an operator takes the removal back.
    assert find_logins(node) == FIRST


@simulated
def test_edit_that_restores_an_earlier_version_needs_most_nodes(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    write_users(cluster.nodes, FIRST | {"eve": "added"})
    assert first.call("ACL", "LOAD") == "OK"
    time.sleep(CHECK_S)

    write_users([second], FIRST)
    second.restart()
    time.sleep(CHECK_S)
    assert "eve" in find_logins(second)  # That may have been an old image of one machine.

    write_users([third], FIRST)
    eventually(lambda: find_logins(second) == FIRST, "the edit has reached most nodes")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no users"),
        ("user bob on leaked\n", "line 1"),
        ("user default off\n", "no administrator"),
    ],
)
@simulated
def test_unusable_file_changes_no_user(cluster: Cluster, text: str, words: str) -> None:
    (node := cluster.nodes[0]).write_file("users.acl", text)

    assert words in node.call("ACL", "LOAD")
    node.restart()

    assert find_logins(cluster.nodes[1]) == FIRST
