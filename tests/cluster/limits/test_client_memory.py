"""Whatever clients can make a node hold is counted at its real size, and is limited.

Each function in KINDS makes clients hold one kind of memory on a real node.
"""

import ast
import inspect
import socket
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import batched, islice
from typing import Final

import pytest

from kvstore.errors import KVError
from kvstore.node.client_state.client import Client
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from tests.support.processes.cluster import NO_ELECTIONS, Cluster, RespConnection, eventually

MIB: Final = 1 << 20
type Request = Sequence[bytes]


class Node:
    """A node's process, and the clients that a test has connected to it."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self._cluster, self._stack = cluster, stack
        self.admin = self.connect()
        self._before = self._measure()

    def connect(self, *requests: Request) -> RespConnection:
        """Connect a client that has read the replies to these requests."""
        client = self._stack.enter_context(self._cluster.resp("node1"))
        client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        ask_all(client, requests)
        return client

    def info(self, name: str) -> int:
        return int(bytes(self.admin.ask("INFO")).partition(f"\n{name}:".encode())[2].split()[0])

    def _measure(self) -> tuple[int, int]:
        counted_bytes = self.info("mem_clients_normal") + self.info("used_memory_dataset")
        return counted_bytes, self.info("used_memory_rss")

    def begin_measuring(self) -> None:
        self._before = self._measure()

    def measure_growth(self) -> tuple[int, int]:
        """Return by how much the node's estimate and its resident memory have grown."""
        counted_bytes, resident_bytes = self._measure()
        return counted_bytes - self._before[0], resident_bytes - self._before[1]

    def fill_log_cache(self) -> None:
        """Keep the log's cache, which has its own share of the limit, out of the measurement."""
        self.publish([b"nobody"], 50_000, 200)
        self.begin_measuring()

    @property
    def peak_bytes(self) -> int:
        with open(f"/proc/{self.info('process_id')}/status") as file:
            return int(file.read().partition("VmHWM:")[2].split()[0]) << 10

    def publish(self, channels: Sequence[bytes], size_bytes: int, count: int) -> None:
        requests = [[b"PUBLISH", each, bytes(size_bytes)] for each in channels]
        ask_all(self.admin, requests * count)


@contextmanager
def running_node(limit: str) -> Iterator[Node]:
    flags = "--max-memory", limit, "--fsync", "no", *NO_ELECTIONS
    with Cluster(*flags, nodes=1) as cluster, ExitStack() as stack:
        yield Node(cluster, stack)


def ask_all(client: RespConnection, requests: Sequence[Request]) -> list[Reply]:
    """Send the requests in short pipelines, and return their replies, of which none is an error."""
    replies: list[Reply] = []
    size_bytes = len(encode_request(requests[-1])) if requests else 1
    for group in batched(requests, 1 + 200_000 // size_bytes):
        client.sock.sendall(b"".join(map(encode_request, group)))
        replies += islice(client.replies(), len(group))
    assert not [each for each in replies if isinstance(each, KVError)]
    return replies


def names(client: int, count: int, size_bytes: int = 20) -> list[bytes]:
    return [(b"%d:%d:" % (client, n)).ljust(size_bytes, b"x") for n in range(count)]


# ---- The kinds of memory -------------------------------------------------------------------------


def connections(node: Node) -> None:
    for number in range(400):
        node.connect([b"CLIENT", b"SETNAME", b"n%d" % number], [b"GET", b"key"])


def messages(node: Node) -> None:
    node.fill_log_cache()
    for channel in names(0, 4):
        node.connect([b"SUBSCRIBE", channel])
    node.publish(names(0, 4), 50_000, 200)


def shared_messages(node: Node) -> None:
    node.fill_log_cache()
    for _ in range(30):
        node.connect([b"SUBSCRIBE", b"all"])
    node.publish([b"all"], 50_000, 500)


def monitors(node: Node) -> None:
    for _ in range(5):
        node.connect([b"MONITOR"])
    ask_all(node.admin, [[b"ECHO", bytes(5000)]] * 1000)


def unread_replies(node: Node) -> None:
    ask_all(node.admin, [[b"RPUSH", b"list", *names(0, 1000, 200)]] * 40)
    node.begin_measuring()
    for _ in range(3):
        node.connect().send("LRANGE", "list", "0", "-1")


def unread_pipelines(node: Node) -> None:
    for _ in range(20):
        node.connect().sock.sendall(encode_request([b"GETRANGE", b"long", b"0", b"9000"]) * 1000)


def partial_values(node: Node) -> None:
    for _ in range(3):
        node.connect().sock.sendall(encode_request([b"SET", b"key", bytes(4 * MIB)])[:-9])


def partial_arguments(node: Node) -> None:
    for number in range(3):
        node.connect().sock.sendall(encode_request([b"DEL", *names(number, 100_000)])[:-9])


def transactions(node: Node) -> None:
    for number in range(8):
        node.connect([b"MULTI"], *([b"SET", key, b"value"] for key in names(number, 5000)))


def long_transactions(node: Node) -> None:
    for _ in range(8):
        node.connect([b"MULTI"], *[[b"SET", b"key", bytes(20_000)]] * 100)


def partial_batches(node: Node) -> None:
    writes = encode_request([b"SET", b"key", bytes(2000)]) * 900
    for _ in range(8):
        client = node.connect([b"ONCE", b"HELLO"])
        client.send("ONCE", "BATCH", "1", "1", "1000")
        client.sock.sendall(writes)


def watched_keys(node: Node) -> None:
    for number in range(20):
        node.connect([b"WATCH", *names(number, 3000)])


def blocked_clients(node: Node) -> None:
    for number in range(20):
        node.connect().send("BLPOP", *names(number, 1500), "0")
    eventually(lambda: node.info("blocked_clients") == 20, "all clients are blocked")


def subscriptions(node: Node) -> None:
    for number in range(20):
        client = node.connect()
        client.send("SUBSCRIBE", *names(number, 1000))
        assert len([*islice(client.replies(), 1000)]) == 1000


def patterns(node: Node) -> None:
    for number in range(20):
        client = node.connect()
        client.send("PSUBSCRIBE", *(b"*" + name + b"*" for name in names(number, 700)))
        assert len([*islice(client.replies(), 700)]) == 700


def followed_patterns(node: Node) -> None:
    for number in range(25):
        node.connect([b"FOLLOW", *(name + b"*" for name in names(number, 1000))])


def tracked_keys(node: Node) -> None:
    for number in range(10):
        reads = ([b"MGET", *keys] for keys in batched(names(number, 10_000), 1000))
        node.connect([b"CLIENT", b"TRACKING", b"ON"], *reads)


def tracked_prefixes(node: Node) -> None:
    for number in range(40):
        prefixes = (arg for name in names(number, 100, 5000) for arg in (b"PREFIX", name))
        node.connect([b"HELLO", b"3"], [b"CLIENT", b"TRACKING", b"ON", b"BCAST", *prefixes])


def scripts(node: Node) -> None:
    ask_all(node.admin, [[b"EVAL", b"--" + name, b"0"] for name in names(0, 300, 50_000)])


# Each kind comes with the fields of ``Client`` that hold it.
KINDS: Final[dict[Callable[[Node], None], str]] = {
    connections: "name library_name library_version socket",
    messages: "output_buffer",
    shared_messages: "output_buffer",
    monitors: "output_buffer",
    unread_replies: "reply_socket",
    unread_pipelines: "pipeline",
    partial_values: "parser",
    partial_arguments: "parser",
    transactions: "queue",
    long_transactions: "queue",
    partial_batches: "session_mode",
    watched_keys: "watched",
    blocked_clients: "blocked",
    subscriptions: "",
    patterns: "",
    followed_patterns: "watcher",
    tracked_keys: "cache",
    tracked_prefixes: "cache",
    scripts: "",
}
# The fields of ``Client`` whose size is fixed, or counts elsewhere: popped elements count as data.
SMALL_FIELDS: Final = """
    service id user acl_revision began_s wire_protocol may_half_close protocol is_cluster_aware
    is_probing is_proxied is_readonly is_recorded touches_keys database wants_positions state
    is_killed command_state _state_lock passed_barrier shared_barrier ticket writes replies_to_skip
    last_request flow activity delivery unacked_pops reserve_claim replication receives_pushes
    wake_for_pushes
"""


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("hold", KINDS, ids=lambda hold: hold.__name__)
def test_memory_that_clients_hold_is_counted_at_its_real_size(hold: Callable[[Node], None]) -> None:
    with running_node("400mb") as node:
        node.admin.ask("SETRANGE", "long", "10000", "x")
        node.begin_measuring()

        hold(node)

        def fits() -> bool:
            counted_bytes, resident_bytes = node.measure_growth()
            return counted_bytes > 6 * MIB and 0.6 < counted_bytes / resident_bytes < 1.5

        eventually(
            fits,
            "the estimate fits the growth of the process",
            explain=lambda: str(node.measure_growth()),
        )


def test_each_field_of_a_client_has_a_kind_or_can_not_grow() -> None:
    """A new field that a client can make grow needs a kind here, and ``measure_held_bytes``."""
    source = ast.parse(textwrap.dedent(inspect.getsource(Client.__init__)))
    stored = (each for each in ast.walk(source) if isinstance(each, ast.Attribute))
    fields = {each.attr for each in stored if isinstance(each.ctx, ast.Store)}

    assert fields == {*" ".join([*KINDS.values(), SMALL_FIELDS]).split()}


@pytest.mark.cluster
@pytest.mark.proof
def test_node_closes_stalled_subscribers_and_serves_one_that_reads() -> None:
    with running_node("160mb") as node:
        reader = node.connect([b"SUBSCRIBE", b"read"])
        for channel in names(0, 8):
            node.connect([b"SUBSCRIBE", channel])

        for _ in range(22):
            node.publish([*names(0, 8), b"read"], 1_000_000, 1)
            assert next(reader.replies()) == [b"message", b"read", bytes(1_000_000)]

        assert node.info("evicted_clients")
        assert node.peak_bytes < 1.5 * 160 * MIB


@pytest.mark.cluster
@pytest.mark.proof
def test_lower_limit_closes_only_as_many_idle_clients_as_it_must() -> None:
    with running_node("400mb") as node:
        watched_keys(node)
        watched_keys(node)

        node.admin.ask("CONFIG", "SET", "maxmemory", "10mb")

        eventually(lambda: node.info("connected_clients") < 40, "clients are closed")
        assert node.info("mem_clients_normal") > 35 * MIB


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("hold", [tracked_keys, scripts], ids=lambda hold: hold.__name__)
def test_table_that_clients_fill_stays_within_its_share(hold: Callable[[Node], None]) -> None:
    with running_node("32mb") as node:
        hold(node)

        assert node.measure_growth()[0] < 4 * MIB
        assert node.info("evicted_clients") == 0
