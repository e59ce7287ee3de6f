"""A connection's state changes, and how its commands wait for the node to catch up."""

import socket

import pytest

from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import CLOSING, DRAINING, ON_THREAD, WAIT_TIMED_OUT
from kvstore.node.service.barriers import Barrier, BarrierNeededError
from kvstore.protocol.would_block import WouldBlockError
from raft.core.errors import NoLeaderError


@pytest.fixture
def client(server):
    with socket.socket() as unused:
        yield Client(server.service, unused, "a test")


def test_connection_that_is_already_closing_ignores_a_request_to_drain(client):
    client.drain()
    assert client.state is DRAINING

    client.close_after_reply()
    client.drain()

    assert client.state is CLOSING


def test_only_a_blocked_client_can_be_unblocked(client):
    assert not client.transition("time_out_wait")
    client.transition("wait")
    assert client.is_blocked

    assert client.transition("time_out_wait")
    assert not client.transition("fail_wait")
    assert client.command_state is WAIT_TIMED_OUT

    client.transition("finish")
    assert client.command_state is ON_THREAD
    assert not client.is_blocked


def test_waiting_for_a_node_to_catch_up_fails_if_there_is_no_leader(client):
    client.pass_barrier(Barrier(lambda on_passed: on_passed(None)))
    client.pass_barrier(Barrier(lambda _: None, timeout_s=0))
    with pytest.raises(NoLeaderError):
        client.pass_barrier(Barrier(lambda on_passed: on_passed(NoLeaderError())))


def test_waiting_for_a_node_to_catch_up_never_blocks_the_event_loop(client):
    login, watch = Barrier(pytest.fail, 0.1), Barrier(pytest.fail)
    client.transition("run_on_loop")
    client.passed_barrier = login

    client.pass_barrier(login)
    with pytest.raises(BarrierNeededError) as raised:
        client.pass_barrier(watch)

    assert raised.value.barrier is watch
    with pytest.raises(WouldBlockError):
        client.require_thread()
