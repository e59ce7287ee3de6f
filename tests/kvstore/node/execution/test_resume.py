"""The ONCE protocol: a batch of requests takes effect once, however and wherever it is retried."""

import itertools
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from kvstore.errors import KVError
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.store.state.batch_sessions import BATCH_REPLIES_BYTES_MAX
from kvstore.testing import Cluster
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import STEADY_TIMERS

pytestmark = pytest.mark.cluster

INCR_SCRIPT = ["EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"]
GET_SCRIPT = ["EVAL", "return redis.call('GET', KEYS[1])", "1", "n"]
_session_ids = itertools.count(1)

Line = str | list[str]


class Wire:
    """A raw connection in session mode. An error reply becomes its code, such as ``-RESUME``."""

    def __init__(self, port: int, *first: Line, host: str = "127.0.0.1") -> None:
        self.sock = socket.create_connection((host, port), timeout=30)
        self._parser, self._replies = ReplyParser(), []
        self.ask(*first)
        (self.lowest_batch,) = self.ask("ONCE HELLO")

    def send(self, *lines: Line) -> None:
        argvs = [line.split() if isinstance(line, str) else line for line in lines]
        self.sock.sendall(b"".join(encode_request([a.encode() for a in argv]) for argv in argvs))

    def read(self, count: int) -> list[Any]:
        """Return the next ``count`` replies, or fewer if the connection ends."""
        while len(self._replies) < count and (data := self.sock.recv(1 << 20)):
            self._parser.feed(data)
            self._replies += self._parser.take()
        found, self._replies = self._replies[:count], self._replies[count:]
        return [*map(simplified, found)]

    def ask(self, *lines: Line) -> list[Any]:
        self.send(*lines)
        return self.read(len(lines))


def simplified(reply: Any) -> Any:
    if isinstance(reply, KVError):
        code = "-" + (reply.resp_code or str(reply).split()[0])
        return f"{code} executed" if "was executed once" in str(reply) else code
    if isinstance(reply, list):
        return [*map(simplified, reply)]
    if isinstance(reply, bytes):
        return reply.decode()
    return None if type(reply).__name__ == "NullArray" else reply


class Batch:
    """One batch of requests. It opens a new session, unless it follows the batch ``after``."""

    def __init__(self, wire: Wire, *lines: Line, after: Batch | None = None) -> None:
        self.session = after.session if after else next(_session_ids)
        self.number = after.number + 1 if after else wire.lowest_batch
        self.lines, self._attempts = lines, itertools.count(1)

    def send(self, wire: Wire) -> None:
        wire.send(f"ONCE BATCH {self.session} {self.number} {len(self.lines)}", *self.lines)

    def run(self, wire: Wire) -> list[Any]:
        self.send(wire)
        return wire.read(len(self.lines))

    def resume(self, wire: Wire, position: int = 0) -> list[Any]:
        rest = self.lines[position:]
        numbers = f"{self.session} {self.number} {next(self._attempts)} {position} {len(rest)}"
        accepted, *replies = wire.ask(f"ONCE RESUME {numbers}", *rest)
        assert accepted == "OK"
        return replies

    def ack(self, wire: Wire) -> int:
        return Batch(wire, f"ONCE ACK {self.session} {self.number}", after=self).run(wire)[0]

    def nack(self, wire: Wire) -> int:
        return Batch(wire, f"ONCE NACK {self.session} {self.number}").run(wire)[0]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, args=STEADY_TIMERS) as running:
        yield running


@pytest.fixture(params=["primary first", "secondary first"])
def connect(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Callable[..., Wire]]:
    """Yield a function that opens a connection, each time to the next node of the cluster."""
    cluster.reset()
    primary = cluster.primary()
    is_reversed = request.param == "primary first"
    ports = itertools.cycle(
        [n.port for n in sorted(cluster.nodes, key=lambda n: n is primary, reverse=is_reversed)]
    )
    wires: list[Wire] = []

    def connect(*first: Line) -> Wire:
        wires.append(Wire(next(ports), *first))
        return wires[-1]

    yield connect
    for wire in wires:
        wire.sock.close()


BATCHES = {
    "write": (["INCR n"], [1]),
    "fast-path SETs": (["SET a 1", "SET n 1"], ["OK", "OK"]),
    "error": (["INCR n", "LPUSH n x", "GET n"], [1, "-WRONGTYPE", "1"]),
    "reads before writes": (
        ["GET n", "PING", "DBSIZE", "INCR n", "EXISTS n"],
        [None, "PONG", 0, 1, 1],
    ),
    "many reads before a write": (["GET n"] * 50 + ["INCR n"], [None] * 50 + [1]),
    "databases": (["SELECT 3", "INCR n", "SELECT 0", "INCR n"], ["OK", 1, "OK", 1]),
    "transaction": (["MULTI", "INCR n", "EXEC"], ["OK", "QUEUED", [1]]),
    "transaction with local commands": (
        ["MULTI", "GET n", "ECHO x", "INCR n", "EXEC"],
        ["OK", "QUEUED", "QUEUED", "QUEUED", [None, "x", 1]],
    ),
    "reading transaction before a write": (
        ["MULTI", "GET n", "EXEC", "INCR n"],
        ["OK", "QUEUED", [None], 1],
    ),
    "aborted transaction before a write": (
        ["MULTI", "INCR n", "NONSENSE", "EXEC", "INCR n"],
        ["OK", "QUEUED", "-ERR", "-EXECABORT", 1],
    ),
    "ACK within a transaction": (
        ["MULTI", "ONCE ACK 1 1", "INCR n", "EXEC"],
        ["OK", 0, "QUEUED", [1]],
    ),
    "script": ([INCR_SCRIPT], [1]),
    "reading script before a write": ([GET_SCRIPT, "SET x 1 KEEPTTL", "INCR n"], [None, "OK", 1]),
    "reading script apart from the write": (
        [GET_SCRIPT, "BLPOP none 0.01", "INCR n"],
        [None, None, 1],
    ),
    "script in a transaction": (
        ["MULTI", "GET n", INCR_SCRIPT, "EXEC"],
        ["OK", "QUEUED", "QUEUED", [None, 1]],
    ),
    "timed-out pop before a push": (["BLPOP q 0.01", "RPUSH q x", "INCR n"], [None, 1, 1]),
    "consumer group": (
        [
            "XGROUP CREATE s g 0 MKSTREAM",
            "XADD s 1-1 f v",
            "INCR n",
            "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        ],
        ["OK", "1-1", 1, [["s", [["1-1", ["f", "v"]]]]]],
    ),
}


@pytest.mark.parametrize("name", BATCHES)
def test_retry_of_an_executed_batch_returns_the_original_replies(connect, name):
    lines, replies = BATCHES[name]
    first = connect()
    batch = Batch(first, *lines)

    assert batch.run(first) == replies
    assert batch.resume(connect()) == replies
    assert batch.resume(connect()) == replies
    assert first.ask("GET n") == ["1"]


@pytest.mark.parametrize("name", BATCHES)
def test_delayed_request_is_not_executed_if_its_retry_arrived_first(connect, name):
    lines, replies = BATCHES[name]
    late, other = connect(), connect()
    batch = Batch(late, *lines)
    assert batch.resume(other) == replies
    Batch(other, "SET n 7 KEEPTTL").run(other)

    assert "-RESUME" in batch.run(late)
    assert other.ask("GET n") == ["7"]


def test_delayed_script_is_not_executed_after_its_retry_ran_without_writing(connect):
    late, other = connect(), connect()
    batch = Batch(late, ["EVAL", "return redis.call('GET','go') and redis.call('INCR','n')", "0"])
    assert batch.resume(other) == [None]
    Batch(other, "SET go 1").run(other)

    assert batch.run(late) == ["-RESUME"]
    assert other.ask("GET n") == [None]


def test_resent_pipeline_returns_only_the_replies_that_the_client_missed(connect):
    wire = connect()
    batch = Batch(wire, "INCR n", "INCR n", "INCR n")
    batch.run(wire)

    assert batch.resume(connect(), position=1) == [2, 3]


def test_retried_batch_returns_the_original_resp3_replies(connect):
    wire = connect("HELLO 3")
    Batch(wire, "HSET h f v").run(wire)
    batch = Batch(wire, "HGETALL h", "DEL h")

    assert batch.run(wire) == batch.resume(connect("HELLO 3")) == [{b"f": b"v"}, 1]


def test_retry_returns_an_error_if_the_original_reply_was_too_large_to_keep(connect):
    wire = connect()
    Batch(wire, "SETRANGE big 1100000 x").run(wire)
    batch = Batch(wire, "GETDEL big", "INCR n")
    assert len(batch.run(wire)[0]) == 1100001

    assert batch.resume(connect()) == ["-REPLYLOST executed", 1]


@pytest.mark.parametrize(
    ("write", "is_read_again"),
    [("INCR n", True), ("APPEND big y", False), ("DEL big", False), ("SWAPDB 0 1", False)],
)
def test_retry_repeats_a_large_read_only_if_its_keys_are_unchanged(connect, write, is_read_again):
    wire = connect()
    fill = "SELECT 1", "SET big other", "SELECT 0", "SETRANGE big 1100000 x"
    Batch(wire, "MULTI", *fill, "EXEC").run(wire)
    batch = Batch(wire, "MGET big missing", write)
    first = batch.run(wire)

    again = batch.resume(connect())

    assert again == [first[0] if is_read_again else "-REPLYLOST executed", first[1]]


@pytest.mark.parametrize("write", ["INCR n", INCR_SCRIPT], ids=["in the log", "a script"])
def test_batch_cannot_run_after_the_client_has_cancelled_it(connect, write):
    wire = connect()
    batches = [Batch(wire, write) for _ in range(2)]
    fence = "ONCE FENCE " + " ".join(f"{each.session} {each.number}" for each in batches)
    fencer = connect("MULTI")

    assert fencer.ask(fence, fence) == ["OK 0 0", "OK 0 0"]

    assert batches[0].run(connect()) == ["-RESUME"]
    numbers = f"{batches[1].session} {batches[1].number} 999 0 1"
    assert connect().ask(f"ONCE RESUME {numbers}", write) == ["-RESUME"]
    assert Batch(fencer, "GET n", "EXEC").run(fencer) == ["QUEUED", [None]]


def test_fence_tells_how_much_of_a_batch_was_executed(connect):
    wire = connect()
    batch = Batch(wire, "INCR n", "INCR n", "GET n")
    batch.run(wire)

    assert connect().ask(f"ONCE FENCE {batch.session} {batch.number} {batch.session} 1") == [
        "OK 2 ?"
    ]


def test_malformed_request_to_cancel_a_write_is_rejected(connect):
    lines = ["ONCE FENCE 1", "ONCE FENCE 1 1 1", "ONCE FENCE 0 1", f"ONCE FENCE {2**62} 1"]

    assert connect().ask(*lines, "ONCE FENCE 1 x") == ["-ERR"] * 5


def test_user_who_may_only_run_evalsha_cannot_upload_a_script_for_a_retry(connect):
    admin = connect("ACL SETUSER caller reset on nopass ~* +evalsha")
    sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
    Batch(admin, "SCRIPT FLUSH").run(admin)
    requests = ["ONCE", "SCRIPT", "return 1"], f"ONCE SCRIPTS {sha}"

    assert connect("AUTH caller x").ask(*requests) == ["-NOPERM", [0]]
    assert admin.ask(*requests) == [sha, [1]]
    assert Batch(admin, f"EVALSHA {sha} 0").run(admin) == [1]


@pytest.mark.parametrize("last", ["INCR n", INCR_SCRIPT], ids=["in the log", "beside a script"])
def test_resent_pipeline_gets_its_original_error_even_after_very_large_replies(connect, last):
    wire = connect()
    Batch(wire, f"SETRANGE big {BATCH_REPLIES_BYTES_MAX - 150} x", "SET s " + "x" * 100).run(wire)
    batch = Batch(wire, "GETDEL big", "GETSET s x", "LPUSH s a", last)
    assert batch.run(wire)[2:] == ["-WRONGTYPE", 1]

    assert batch.resume(connect(), position=2) == ["-WRONGTYPE", 1]


def test_retry_returns_an_error_if_the_original_reply_was_dropped_to_save_memory():
    with Cluster(1, args=["--max-memory=32MiB"]) as cluster, ExitStack() as stack:
        wire, other = (Wire(cluster.primary().port) for _ in range(2))
        stack.enter_context(wire.sock), stack.enter_context(other.sock)
        Batch(wire, "SETRANGE big 900000 x", "RPUSH q a").run(wire)
        pop = Batch(wire, "BLPOP q 0")
        pop.run(wire)
        ack = Batch(wire, f"ONCE ACK {pop.session} {pop.number}", after=pop)
        batch = Batch(wire, "SET k v EX 0", "MULTI", "NOSUCH", "EXEC", "INCR n")
        assert ack.run(wire) == [1]
        assert batch.run(wire) == ["-ERR", "OK", "-ERR", "-EXECABORT", 1]
        for _ in range(3):  # These large replies evict the replies that were kept for retries.
            Batch(other, "GET big", "DEL nothing").run(other)

        assert batch.resume(other) == ["-REPLYLOST", "OK", "-ERR", "-REPLYLOST", "-REPLYLOST"]
        assert ack.resume(other) == [1]
        assert pop.nack(other) == 1
        assert ack.resume(other) == [0]


def test_write_denied_by_the_acl_is_not_executed_on_retry(connect):
    admin = connect("ACL SETUSER writer reset on nopass ~n +@write +get")
    wire = connect("AUTH writer x")
    batch = Batch(wire, "SET other 1", "INCR n")
    assert batch.run(wire) == ["-NOPERM", 1]

    assert batch.resume(connect()) == ["-ERR", 1]
    assert admin.ask("GET other") == [None]


def test_node_stores_nothing_to_deduplicate_a_read_only_batch(connect, cluster):
    wire = connect()
    batch = Batch(wire, "GET n", "MULTI", "GET n", "EXEC", ["EVAL_RO", "return 1", "0"])
    before = sessions_count(cluster)

    assert batch.run(wire) == batch.resume(connect()) == [None, "OK", "QUEUED", [None], 1]
    assert sessions_count(cluster) == before


def sessions_count(cluster: Cluster) -> int:
    with socket.create_connection(("127.0.0.1", cluster.primary().port), timeout=30) as sock:
        sock.sendall(b"STATUS\n")
        return int(sock.makefile().readline().partition('"sessions":')[2].split(",")[0])


def test_reconnected_client_can_tell_whether_a_watched_key_has_changed(connect):
    wire = connect()
    before = wire.ask("WATCH n")
    assert connect().ask("WATCH n") == before

    Batch(wire, "INCR n").run(wire)
    assert connect().ask("WATCH n") != before


def test_retried_transaction_with_watched_keys_aborts_unless_it_has_already_run(connect):
    wire = connect("WATCH n")
    done, never_sent = (Batch(wire, "MULTI", "INCR n", "EXEC") for _ in range(2))
    assert done.run(wire)[-1] == [1]

    assert done.resume(connect("WATCH n", "ONCE FAILWATCH"))[-1] == [1]
    assert never_sent.resume(connect("WATCH n", "ONCE FAILWATCH"))[-1] is None


def test_transaction_aborts_if_its_keys_were_watched_before_a_reconnect(connect):
    wire, other = connect(), connect()
    batch = Batch(wire, "WATCH n", "GET n", "SET x 1")
    batch.run(wire)
    Batch(wire, "INCR n").run(wire)

    assert batch.resume(other)[1] is None
    assert Batch(other, "MULTI", "SET n 1", "EXEC", after=batch).run(other)[-1] is None


def test_retried_transaction_without_keys_gets_the_same_replies(connect):
    wire = connect("WATCH w")
    batch = Batch(wire, "MULTI", "ECHO x", "EXEC", "INCR n")

    assert batch.run(wire) == batch.resume(connect("WATCH w")) == ["OK", "QUEUED", ["x"], 1]


def test_undelivered_blmove_is_not_undone_if_another_client_took_the_element(connect):
    wire, other = connect(), connect()
    Batch(wire, "RPUSH q a b", "RPUSH marker x").run(wire)
    move = Batch(wire, "BLMOVE q taken LEFT RIGHT 0")
    assert move.run(wire) == Batch(other, "LPOP taken").run(other) == ["a"]

    # This element is requeued no earlier than the moved one, so the test can wait for it.
    Batch(wire, "BLPOP marker 0").run(wire)
    wire.sock.close()
    eventually(lambda: other.ask("LLEN marker") == [1] or None, "the requeue")
    assert move.ack(other) == 1


def test_popped_element_is_requeued_if_the_client_disconnects_while_confirming_receipt(connect):
    wire, other = connect(), connect()
    Batch(wire, "RPUSH q a b").run(wire)
    pop = Batch(wire, "BLPOP q 0")
    pop.run(wire)
    ack = Batch(wire, f"ONCE ACK {pop.session} {pop.number}", after=pop)
    # TCP_CORK makes the ACK request and the FIN arrive together.
    wire.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)

    ack.send(wire)
    wire.sock.shutdown(socket.SHUT_WR)
    assert wire.read(1) == ["-RESUME"]
    eventually(lambda: other.ask("LRANGE q 0 -1") == [["a", "b"]] or None, "the requeue")
    assert ack.resume(other) == [0]


def test_popped_element_is_not_put_back_once_the_client_has_confirmed_receipt(connect):
    wire, other = connect(), connect()
    Batch(wire, "RPUSH q a").run(wire)
    pop = Batch(wire, "BLPOP q 0")
    assert pop.run(wire) == pop.resume(other) == [["q", "a"]]

    assert pop.ack(other) == 1
    # The requeue of this second element shows that the node has seen the connection end.
    Batch(wire, "RPUSH q b").run(wire)
    Batch(wire, "BLPOP q 0").run(wire)
    wire.sock.close()
    eventually(lambda: other.ask("LRANGE q 0 -1") == [["b"]] or None, "the requeue")


def test_reconnected_client_learns_that_its_popped_element_was_requeued(connect):
    wire, other = connect(), connect()
    Batch(wire, "RPUSH q a b").run(wire)
    pop = Batch(wire, "BLPOP q 0")
    assert pop.run(wire) == [["q", "a"]]

    wire.sock.close()
    eventually(lambda: other.ask("LRANGE q 0 -1") == [["a", "b"]] or None, "the requeue")
    assert pop.resume(other) == [["q", "a"]]
    assert pop.ack(other) == 0


def test_popped_element_is_requeued_only_once_even_if_the_client_asks_twice(connect):
    wire, other, blocked = connect("SELECT 3"), connect(), connect("SELECT 3")
    Batch(wire, "RPUSH q a").run(wire)
    pop = Batch(wire, "BLPOP q 0")
    pop.run(wire)
    assert pop.ack(wire) == 1
    Batch(blocked, "BLPOP q 0").send(blocked)

    nack = Batch(other, f"ONCE NACK {pop.session} {pop.number}")
    assert nack.run(other) == nack.resume(connect()) == [1]
    assert blocked.read(1) == [["q", "a"]]
    assert pop.nack(other) == 0


def test_client_can_undo_a_pop_after_a_failover(cluster):
    cluster.reset()
    wire = Wire(cluster.primary().port)
    with wire.sock:
        Batch(wire, "RPUSH q a b").run(wire)
        pop = Batch(wire, "BLPOP q 0")
        pop.run(wire)
        assert pop.ack(wire) == 1
        cluster.kill_primary()

    other = Wire(cluster.primary().port)
    with other.sock:
        assert pop.nack(other) == 1
        assert other.ask("LRANGE q 0 -1") == [["a", "b"]]


def test_retried_blpop_delivers_the_element_only_to_the_new_connection(connect):
    blocked, other, pusher = connect(), connect(), connect()
    pop = Batch(blocked, "BLPOP q 0")
    pop.send(blocked)
    other.send(f"ONCE RESUME {pop.session} {pop.number} 1 0 1", "BLPOP q 0")
    assert other.read(1) == ["OK"]

    Batch(pusher, "RPUSH q a b").run(pusher)
    assert other.read(1) == [["q", "a"]]
    assert blocked.read(2) == ["-RESUME"]
    assert pop.ack(other) == 1
    assert pusher.ask("LRANGE q 0 -1") == [["b"]]


def test_client_that_enables_deduplication_cannot_write_without_a_request_id(connect):
    assert connect().ask("INCR n", "SET n 1", "GET n") == ["-ERR", "-ERR", None]


def test_commands_that_control_deduplication_are_never_replicated(connect):
    wire = connect()
    lines = ["SESSION DO 1 1 1 ONCE HELLO", "MULTI", "ONCE FAILWATCH", "INCR n", "EXEC"]

    assert Batch(wire, *lines).run(wire) == ["-ERR", "OK", "OK", "QUEUED", [1]]


@pytest.mark.parametrize(
    "header",
    ["BATCH 0 1 1", "BATCH 1 1 1001", "BATCH 1 x 1", "RESUME 1 1 0 0 1", "RESUME 1 1 1 1000 1"],
)
def test_malformed_request_id_closes_the_connection(connect, header):
    wire = connect()

    assert wire.ask(f"ONCE {header}", "GET n") == ["-ERR"]


def test_partly_received_batch_is_not_executed_until_it_is_complete(connect):
    wire, other = connect(), connect()
    wire.send(f"ONCE BATCH {next(_session_ids)} {wire.lowest_batch} 2", "INCR n")
    assert other.ask("GET n") == [None]

    wire.send("INCR n")
    assert wire.read(2) == [1, 2]
