"""A stopping node gradually disconnects the clients that can resume at another node."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from kvstore.node.client_state.client_states import OPEN
from kvstore.node.connections.client_mover import ACTIVE_S, MOVE_S_MAX, STEP_S, ClientMover
from kvstore.node.connections.listener import TCPServer
from kvstore.node.peers.stopping_nodes import StoppingNodes
from kvstore.node.service.service import Service
from raft.status import Availability
from tests.kvstore.node.execution.test_resume import Batch, Wire
from tests.raft.support.raft_servers import membership
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import (
    PromptInternalApi,
    PromptNode,
    blocked,
    connect,
)
from tests.support.processes.cluster import WAIT_TIMEOUT_S

Dial = Callable[..., Wire]


@pytest.fixture
def dial(server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dial]:
    """Yield a function that opens a session connection. Other nodes appear able to serve."""
    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: True)
    port = server.socket.getsockname()[1]
    with ExitStack() as stack:

        def dial(*first: str) -> Wire:
            wire = Wire(port, *first)
            stack.enter_context(wire.sock)
            eventually(lambda: not is_executing(server.service) or None, "the end of the request")
            return wire

        yield dial


def is_executing(service: Service) -> bool:
    clients = [*service.clients.values()]
    return any(each.activity.is_executing() and not each.is_blocked for each in clients)


def mover_of(server: TCPServer) -> ClientMover:
    return ClientMover(server.service, server._list_connections)


def await_end(mover: ClientMover) -> None:
    eventually(lambda: not mover.step() or None, "the end of the move")


def is_open(wire: Wire) -> bool:
    try:
        return wire.ask("PING") != []
    except ConnectionError:
        return False


def staying_count(server: TCPServer) -> int:
    return sum(each.client.state is OPEN for each in server._list_connections())


def test_stopping_node_tells_a_new_subscriber_to_continue_at_another_node(server, dial):
    wire = dial()
    (connection,) = server._list_connections()
    connection.client.drain()  # as a shutdown does before it stops reading the socket

    assert wire.ask("SUBSCRIBE news") == ["-RESUME"]
    assert not connection.client.is_subscribed


def test_shutdown_does_not_disconnect_a_client_that_is_just_subscribing(server, dial):
    dial()
    (connection,) = server._list_connections()
    connection.client.open_output_buffer()
    mover = mover_of(server)

    assert mover.step()
    assert staying_count(server) == 1
    connection.client.update_output_buffer()  # as if its SUBSCRIBE had been refused
    await_end(mover)
    assert staying_count(server) == 0


def test_shutdown_first_disconnects_active_clients_that_can_fail_over(server, dial, clock):
    idle, waiting = dial(), dial()
    Batch(waiting, "BLPOP q 0").send(waiting)
    eventually(lambda: blocked(server) or None, "the pop to block")
    clock.skip(ACTIVE_S + 1)
    active, prober, monitor = dial(), dial("ONCE PROBE STATE"), dial()
    monitor.ask("MONITOR")

    with connect(server) as plain:
        await_end(mover_of(server))

        assert active.read(1) == []
        assert waiting.read(2) in ([], ["-RESUME"])
        assert staying_count(server) == 4
        assert all(map(is_open, (idle, prober, monitor)))
        plain.sendall(b"*1\r\n$4\r\nPING\r\n")
        assert plain.recv(100) == b"+PONG\r\n"


def test_shutdown_closes_connections_gradually_starting_with_the_newest(server, dial, clock):
    wires = []
    for _ in range(3):
        clock.skip(0.01)
        wires.append(dial())
    mover = mover_of(server)

    assert mover.step()
    assert wires[-1].read(1) == []
    assert all(map(is_open, wires[:-1]))
    assert mover.step()
    assert staying_count(server) == 1
    await_end(mover)
    assert staying_count(server) == 0


def test_shutdown_waits_for_the_reply_to_a_pending_write(server, dial, node):
    wire, mover = dial(), mover_of(server)
    node.disk_hangs = True
    Batch(wire, "SET k v").send(wire)
    assert node.hangs.wait(WAIT_TIMEOUT_S)

    assert mover.step() and mover.step()
    assert staying_count(server) == 0
    node.may_go_on.set()

    await_end(mover)


def test_stopping_node_drains_connections_faster_to_meet_its_deadline(server, dial, clock):
    for _ in range(20):
        dial()
    mover = mover_of(server)
    clock.skip(MOVE_S_MAX - 2.5 * STEP_S)

    assert mover.step()
    assert staying_count(server) == 10
    clock.skip(3 * STEP_S)
    assert not mover.step()


def test_proxy_does_not_mistake_a_node_shutdown_for_a_client_kill_command(server, dial):
    wire, prober = dial("ONCE PROXY"), dial("ONCE PROBE STATE")
    (token,) = wire.ask("ONCE ID")

    mover_of(server).step()

    assert wire.read(1) == []
    line = f"ONCE PROBE STATE {token}"
    eventually(lambda: prober.ask(line) == [[[], "SERVING"]] or None, "the end of the connection")


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_shutdown_does_not_redirect_clients_if_no_other_node_can_serve_them(
    server, dial, is_cut_off, monkeypatch
):
    wire = dial()
    if is_cut_off:
        monkeypatch.setattr(PromptInternalApi, "availability", lambda _: Availability.UNAVAILABLE)
    else:
        monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: False)

    assert not server.move_clients()

    assert is_open(wire)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(wire.sock.getpeername(), WAIT_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("voters", "running", "stopping", "can_serve"),
    [
        ("m", {}, {}, False),
        ("mab", {"a": "1", "b": "1"}, {}, True),
        ("mab", {"a": "1"}, {}, False),
        ("mab", {"a": "1", "b": "1"}, {"b": "1"}, False),
        ("mab", {"a": "1", "b": "2"}, {"b": "1"}, True),
        ("mabcd", dict.fromkeys("abcd", "1"), {"b": "1"}, True),
        ("abc", {"a": "1", "b": "1"}, {}, True),
    ],
)
def test_stopping_node_knows_whether_a_majority_will_remain_without_it(
    server, node, monkeypatch, voters, running, stopping, can_serve
):
    monkeypatch.setattr(PromptNode, "membership", membership(voters))
    node.driver.links.connected.update(running)
    monkeypatch.setattr(node.peers, "broadcast", lambda data: messages.append(data))
    messages: list[bytes] = []
    for member_id, boot_id in stopping.items():
        with monkeypatch.context() as other:
            other.setattr(node, "identity", node.identity._replace(member_id=member_id))
            other.setattr(node, "boot_id", boot_id)
            server.service.stopping_nodes.announce()
    for message in messages:
        server.service.on_app_message(message)

    assert server.service.stopping_nodes.can_others_serve() == can_serve
