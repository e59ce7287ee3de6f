"""A request does not overtake an earlier one of another connection, and waits for nothing else."""

from collections.abc import Callable, Iterator

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.pipeline import IMMINENT_COMMANDS_MAX
from kvstore.node.overload.arrival_order import WAIT_S_MAX
from kvstore.protocol.resp import encode_request
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.in_process.holding_node import HoldingNode
from tests.support.in_process.prompt_node import RawClient, blocked
from tests.support.processes.cluster import eventually

SUBSCRIBED = "*3 $9 subscribe $1 c :1"
MESSAGE = "*3 $7 message $1 c $1 m"
Send = Callable[..., None]


class SlowCommitNode(HoldingNode):
    """A node that holds only its commits, so that a read could pass them."""

    def read_later(self, on_done, **options):
        super(HoldingNode, self).read_later(on_done, **options)


@pytest.fixture
def node() -> SlowCommitNode:
    return SlowCommitNode()


@pytest.fixture
def clients(server: TCPServer, node: SlowCommitNode) -> Iterator[list[RawClient]]:
    made = [RawClient(server) for _ in range(3)]
    node.holds = True
    yield made
    node.let_go()
    for each in made:
        each.file.close()
        each.sock.close()


@pytest.fixture
def send(server: TCPServer) -> Send:
    """Return a function that sends commands, and returns once the node has looked at them."""

    def count_bytes() -> int:
        return sum(each.activity.received_bytes for each in server.service.clients.values())

    def send(client: RawClient, *lines: str) -> None:
        wanted = count_bytes() + sum(len(encode_request(x.encode().split())) for x in lines)
        client.send_lines(*lines)
        eventually(lambda: count_bytes() == wanted, "the node has received the commands")
        step_loop(server.service.node.loop)

    return send


@pytest.mark.parametrize("ahead", [[], ["INCR own"]], ids=["at once", "behind its own write"])
@pytest.mark.parametrize(
    ("first", "second", "reply"),
    [
        (["SET k v"], "GET k", "$1 v"),
        (["SET k v EX 99"], "MGET x k", "*2 $-1 $1 v"),
        (["MULTI", "SADD k a", "EXEC"], "SCARD k", ":1"),
        (["SET k v", "TIME"], "STRLEN k", ":1"),
        (["SET k 5"], "INCR k", ":6"),
        (["RPUSH k a"], "BLPOP k 0", "*2 $1 k $1 a"),
        (["SET k v"], "EVAL return(redis.call('GET',KEYS[1])) 1 k", "$1 v"),
        (["SET k v"], "KEYS k*", "*1 $1 k"),
        (["SUBSCRIBE c"], "PUBLISH c m", ":1"),
        (["SUBSCRIBE c"], "PUBSUB NUMSUB c", "*2 $1 c :1"),
        (["PSUBSCRIBE *"], "PUBLISH c m", ":1"),
    ],
)
def test_request_sees_what_another_connection_has_sent_before_it(
    clients, send, node, ahead, first, second, reply
):
    one, other, _ = clients
    for line in ahead:
        send(one, line)
    send(one, *first)
    send(other, second)

    node.let_go()

    other.expect(reply)


def test_read_waits_for_a_write_without_keys(clients, send, node):
    one, other, _ = clients
    node.holds = False
    one.send_lines("SET k v")
    one.expect("+OK")
    node.holds = True
    send(one, "FLUSHALL")
    send(other, "GET k")

    node.let_go()

    other.expect("$-1")


def test_plain_set_does_not_pass_another_write_of_its_batch(clients, send, node):
    """Within one proposal, plain SETs come first."""
    one, other, third = clients
    send(third, "INCR holds-the-queue")
    send(one, "DEL k")
    send(other, "SET k v")

    node.let_go()

    one.expect(":0")
    other.expect("+OK")


def test_subscription_keeps_its_place_between_two_messages(clients, send, node):
    early, subscriber, late = clients
    send(late, "INCR holds-the-queue")
    send(early, "PUBLISH c early")
    send(subscriber, "SUBSCRIBE c")
    send(late, "PUBLISH c m")

    node.let_go()

    early.expect(":0")
    subscriber.expect(f"{SUBSCRIBED} {MESSAGE}")


def test_message_does_not_pass_a_subscription_that_waits_behind_its_own_connection(
    clients, send, node
):
    subscriber, publisher, _ = clients
    send(subscriber, "SUBSCRIBE b")
    send(subscriber, "UNSUBSCRIBE b")
    send(subscriber, "SUBSCRIBE c")
    send(publisher, "PUBLISH c m")

    node.let_go()

    subscriber.expect("*3 $9 subscribe $1 b :1 *3 $11 unsubscribe $1 b :0")
    subscriber.expect(f"{SUBSCRIBED} {MESSAGE}")


def test_write_does_not_pass_client_tracking(server, clients, send, node):
    _, writer, _ = clients
    cache = RawClient(server, protocol=3)
    send(cache, "INCR own")
    send(cache, "CLIENT TRACKING ON BCAST PREFIX k")
    send(writer, "SET k v")

    node.let_go()

    cache.expect(":1 +OK >2 $10 invalidate *1 $1 k")


def test_client_that_blocks_behind_its_own_write_is_served_first(server, clients, send, node):
    first, second, pusher = clients
    send(first, "INCR own")
    send(first, "BLPOP q 0")
    send(second, "BLPOP q 0")
    node.let_go()
    eventually(lambda: blocked(server) == 2, "both are blocked")

    pusher.send_lines("RPUSH q a b")

    first.expect(":1 *2 $1 q $1 a")


def test_connections_that_send_ahead_on_one_key_do_not_wait_for_each_other(clients, send, node):
    """The clock stands still, so a cycle of tickets would never end."""
    for _ in range(3):
        for client in clients:
            send(client, "INCR n")

    node.let_go()

    replies = [int(client.file.readline()[1:]) for client in clients for _ in range(3)]
    assert sorted(replies) == [*range(1, 10)]


@pytest.mark.parametrize(
    "first",
    [
        ["SET other v"],
        ["SUBSCRIBE k"],
        ["BLPOP q 0", "SET k v"],
        ["INCR other", "READWRITE", *["SET k v"] * (IMMINENT_COMMANDS_MAX + 1)],
    ],
    ids=["another key", "a subscription", "behind a blocked command", "a long pipeline"],
)
def test_read_does_not_wait_for_what_it_need_not_see(clients, send, first):
    one, other, _ = clients
    send(one, *first)

    other.send_lines("GET k")

    other.expect("$-1")


def test_read_gives_up_waiting_for_a_write_that_hangs(clients, send, clock: SteppedClock):
    one, other, _ = clients
    send(one, "SET k v")
    send(other, "GET k")
    assert not other.has_reply()

    clock.advance(WAIT_S_MAX)

    other.expect("$-1")


def test_blocking_command_ends_if_its_client_has_left_while_it_waited(server, clients, send, node):
    one, leaving, _ = clients
    send(one, "INCR own")
    send(one, "DEL q")
    send(leaving, "BLPOP q 0")
    leaving.file.close()
    leaving.sock.close()
    step_loop(server.service.node.loop)

    node.let_go()

    eventually(lambda: len(server.service.clients) == 2, "its connection is closed")


def test_no_ticket_outlives_its_commands(server, clients, send, node):
    one, other, leaving = clients
    for client in clients:
        send(client, "INCR n")
    send(one, "MULTI", "SET k v")
    send(other, "DEL q", "BLPOP q 0")
    send(leaving, "SET k v")
    leaving.file.close()
    leaving.sock.close()

    node.let_go()

    eventually(lambda: server.service.blocked, "the last command has begun")
    eventually(lambda: not server.service.batch._order.tickets, "all tickets are gone")
