"""A node that lacks its cluster's password or certificates serves no client, on simulated nodes."""

import time
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.protocol.replies import OK
from tests.kvstore.health.stage import provokes
from tests.simulated.whole_system.cluster import HTTP_PORT, Cluster, Node
from tests.simulated.whole_system.connections import Login
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.support.processes.cluster import RespConnection, eventually

pytestmark = pytest.mark.proof

PASSWORD, OPTIONAL = "--password-file={disk}/password", "--access-optional"
LOGIN = Login("default", "s3cret")
SETTLE_S = 15  # Simulated seconds, in which the primary would have changed its record.


@simulated_fixture
def cluster() -> Cluster:
    """Three nodes with a password, and a key."""
    cluster = Cluster()
    for _ in range(3):
        add_node(cluster, "--bootstrap-expect=3", PASSWORD)
    for node in cluster.nodes:
        node.start()
    cluster.login = LOGIN
    cluster.await_ready()
    assert ask(cluster.nodes[0], "s3cret", "SET k v") == OK
    return cluster


def add_node(cluster: Cluster, *flags: str) -> Node:
    node = cluster.add_node(*flags)
    node.write_file("password", "s3cret\n")
    return node


def ask(node: Node, password: str, line: str = "GET k"):
    """Return the login's error or the reply, or the error of the connection."""
    try:
        with RespConnection(node.address) as client:
            reply = client.ask("AUTH", "default", password) if password else OK
            return reply if isinstance(reply, KVError) else client.ask(*line.split())
    except (OSError, EOFError, StopIteration) as error:
        return error


def restart(node: Node, *flags: str) -> None:
    """Restart with these flags for access, and wait until the node is up again."""
    node.stop()
    node.flags = [*(each for each in node.flags if each not in (PASSWORD, OPTIONAL)), *flags]
    node.start()
    node.await_log("serving clients")
    time.sleep(3)


def is_closed(node: Node) -> bool:
    replies = (ask(node, password) for password in ("", "s3cret"))
    return all("Restart it with --password-file" in str(each) for each in replies)


def get_over_http(node: Node, path: str) -> int:
    with closing(HTTPConnection(node.host, HTTP_PORT)) as http:
        http.request("GET", path)
        return http.getresponse().status


def list_problems(node: Node) -> list[str]:
    return [each["code"] for each in node.status()["problems"]]


@provokes(Code.NODE_CLOSED)
@pytest.mark.parametrize("flags", [[], [OPTIONAL]])
@simulated
def test_learner_without_the_password_never_serves_a_client(cluster: Cluster, flags: list) -> None:
    learner = add_node(cluster, "--learner", f"--http-port={HTTP_PORT}", *flags)
    learner.start()
    deadline_s = time.monotonic() + 30
    while not is_closed(learner):  # Also try in each moment before its state has arrived.
        assert time.monotonic() < deadline_s
        for line in ("SET k stolen", "ACL SETUSER guest on nopass +@all", "SLOWLOG GET"):
            assert isinstance(ask(learner, "", line), Exception)
        time.sleep(0.005)

    assert [get_over_http(learner, path) for path in ("/readyz", "/backup")] == [503, 401]
    eventually(lambda: "NODE_CLOSED" in list_problems(cluster.nodes[0]), "the others name it")

    restart(learner, PASSWORD)
    assert ask(learner, "s3cret") == b"v"
    eventually(lambda: not list_problems(cluster.nodes[0]), "the problem ends")


@simulated
def test_nodes_that_lost_the_flag_stay_closed_while_one_has_it_or_is_down(cluster: Cluster) -> None:
    *forgetful, last = cluster.nodes
    for node in forgetful:
        restart(node)
    time.sleep(SETTLE_S)
    assert all(map(is_closed, forgetful))
    assert ask(last, "s3cret") == b"v"

    last.stop()
    time.sleep(SETTLE_S)
    assert all(map(is_closed, forgetful))

    last.start()
    restart(last)
    eventually(lambda: all(ask(each, "") == b"v" for each in cluster.nodes), "all are open")


@simulated
def test_password_is_removed_and_introduced_in_steps_without_refusing_a_client(
    cluster: Cluster,
) -> None:
    def roll(password: str, *flags: str) -> None:
        for node in cluster.nodes:
            restart(node, *flags)
            assert [ask(each, password) for each in cluster.nodes] == [b"v"] * 3

    roll("s3cret", PASSWORD, OPTIONAL)
    roll("")
    roll("", PASSWORD, OPTIONAL)
    roll("s3cret", PASSWORD)

    assert all("Authentication required" in str(ask(each, "")) for each in cluster.nodes)


@simulated
def test_access_optional_on_one_node_opens_nothing(cluster: Cluster) -> None:
    restart(node := cluster.nodes[0], PASSWORD, OPTIONAL)
    time.sleep(SETTLE_S)

    assert "Authentication required" in str(ask(node, ""))
    assert ask(node, "s3cret") == b"v"


@simulated
def test_access_optional_on_one_node_does_not_suspend_a_stored_password() -> None:
    cluster = Cluster.found()
    node = cluster.nodes[0]
    assert ask(node, "", "ACL SETUSER default >stored") == OK
    time.sleep(SETTLE_S)

    restart(node, OPTIONAL)

    assert "Authentication required" in str(ask(node, ""))


@simulated
def test_node_that_is_alone_after_a_crash_knows_of_a_new_password() -> None:
    cluster = Cluster.found()
    for node in cluster.nodes:
        node.write_file("password", "s3cret\n")
    for node in cluster.nodes[:2]:
        restart(node, PASSWORD)
    eventually(lambda: is_closed(cluster.nodes[2]), "the password is required")
    time.sleep(1)
    for node in cluster.nodes:
        node.kill()

    restart(cluster.nodes[2])

    assert is_closed(cluster.nodes[2])


@simulated
def test_closed_node_does_not_stay_the_primary(cluster: Cluster) -> None:
    closed, other, _ = cluster.nodes
    restart(closed)
    other.call("FAILOVER", "TO", closed.name)

    eventually(lambda: other.status()["primary"]["node_id"] != closed.name, "it has handed over")


@simulated
def test_password_on_one_node_does_not_close_an_open_cluster() -> None:
    cluster = Cluster.found()
    (node := cluster.nodes[0]).write_file("password", "s3cret\n")
    restart(node, PASSWORD)
    cluster.nodes[1].call("FAILOVER", "TO", node.name)
    time.sleep(SETTLE_S)

    assert [ask(each, "") for each in cluster.others(node)] == [None, None]


@simulated
def test_node_that_has_missed_the_introduction_closes_and_passes_no_write_on() -> None:
    cluster = Cluster.found()
    *others, missed = cluster.nodes
    with RespConnection(missed.address) as client:
        assert client.ask("SET", "k", "v") == OK
        for node in others:
            node.write_file("password", "s3cret\n")
        restart(others[0], PASSWORD)
        others[1].stop()
        with missed.cut_off():
            others[1].start()
            restart(others[1], PASSWORD)
            time.sleep(SETTLE_S)
            client.send("SET", "k", "stolen")
        with suppress(OSError, StopIteration):
            assert isinstance(next(client.replies()), KVError)

    eventually(lambda: is_closed(missed), "it has learned of the password")
    assert ask(others[0], "s3cret") == b"v"


@simulated
def test_node_without_the_password_serves_if_the_user_default_has_its_own(cluster: Cluster) -> None:
    assert ask(cluster.nodes[0], "s3cret", "ACL SETUSER default >stored") == OK

    restart(node := cluster.nodes[0])

    assert ask(node, "stored") == b"v"
    assert "Authentication required" in str(ask(node, ""))


@pytest.mark.parametrize("rules", ["resetpass >new", "nopass", "reset on >new +@all"])
@simulated
def test_command_that_cannot_revoke_the_nodes_password_says_so(
    cluster: Cluster, rules: str
) -> None:
    node = cluster.nodes[0]

    assert "would stay valid" in str(ask(node, "s3cret", f"ACL SETUSER default {rules}"))
    assert ask(node, "s3cret", "ACL SETUSER default resetpass >s3cret >new") == OK
