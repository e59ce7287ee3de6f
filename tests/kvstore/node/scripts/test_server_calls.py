"""INFO and PUBSUB in scripts: the worker asks the server that runs it."""

from collections.abc import Iterator

import pytest

from tests.support.in_process.local_cluster import LocalCluster, Node, local_cluster

pytestmark = pytest.mark.slow

READS = "return redis.call(unpack(ARGV))"
WRITES = f"redis.call('INCR', 'calls') {READS}"  # the INCR makes the script run on the primary


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        for node in cluster.nodes:
            for command in ("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"):
                node.connect().call(command, "room")
        yield cluster


@pytest.fixture(params=[0, 1], ids=["primary", "secondary"])
def node(cluster: LocalCluster, request: pytest.FixtureRequest) -> Node:
    return cluster.nodes[request.param]


@pytest.mark.parametrize("script", [READS, WRITES], ids=["reads", "writes"])
def test_script_can_count_the_subscribers_on_all_nodes(node: Node, script: str) -> None:
    for args, expected in {
        "PUBSUB NUMSUB room hall": [b"room", 3, b"hall", 0],
        "pubsub numsub": [],
        "PUBSUB CHANNELS r*": [b"room"],
        "PUBSUB NUMPAT": 1,
        "PUBSUB SHARDCHANNELS": [b"room"],
        "PUBSUB SHARDNUMSUB room": [b"room", 3],
    }.items():
        assert node.call("EVAL", script, "0", *args.split()) == expected


def test_info_command_in_a_script_describes_the_node_that_runs_the_script(
    cluster: LocalCluster, node: Node
) -> None:
    def describes(script: str, other: Node) -> bool:
        text = node.call("EVAL", script, "0", "INFO", "server")
        return b"tcp_port:%d\r\n" % other.address[1] in text

    assert describes(WRITES, cluster.nodes[0])
    # A secondary forwards all scripts until its worker has started.
    cluster.eventually(lambda: describes(READS, node), "a script that only reads runs there")
    assert b"# Raft" in node.call("EVAL_RO", READS, "0", "INFO")


def test_function_in_a_transaction_can_call_pubsub_and_info(node: Node) -> None:
    body = "return redis.call('PUBSUB', 'NUMPAT') + #redis.call('INFO', 'nothing')"
    library = f"#!lua name=calls\nredis.register_function('f', function() {body} end)"
    node.call("FUNCTION", "LOAD", "REPLACE", library)

    replies = node.connect().ask_all(("MULTI",), ("SET", "k", "v"), ("FCALL", "f", "0"), ("EXEC",))

    assert replies[-1] == ["OK", 1]


@pytest.mark.parametrize("line", ["PUBSUB", "PUBSUB NO", "PUBSUB NUMPAT 1", "PUBSUB CHANNELS a b"])
def test_script_can_catch_the_error_of_an_invalid_pubsub_call(node: Node, line: str) -> None:
    script = "return redis.pcall(unpack(ARGV)).err"

    assert node.call("EVAL", script, "0", *line.split()).startswith(b"ERR ")


@pytest.mark.parametrize("line", ["PUBSUB NUMPAT", "INFO"])
def test_pubsub_and_info_in_a_script_need_acl_permission(node: Node, line: str) -> None:
    client = node.connect()
    client.call("ACL", "SETUSER", "ann", "on", ">password", "+eval")
    client.call("AUTH", "ann", "password")

    assert "No permissions to run" in str(client.ask("EVAL", READS, "0", *line.split()))
