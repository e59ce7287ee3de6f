"""A secondary that stops still finishes the scripts that it has forwarded to the primary."""

import pytest

from kvstore.node.connections import listener
from tests.support.in_process.local_cluster import local_cluster
from tests.support.processes.cluster import ANSWER_S, eventually

pytestmark = pytest.mark.slow

INCR = ("EVAL", "return redis.call('INCR', KEYS[1])", "1", "n")


@pytest.mark.parametrize(
    ("requests", "last_reply"),
    [([INCR], 1), ([INCR, INCR], 2), ([("MULTI",), INCR, ("EXEC",)], [1])],
    ids=["alone", "pipelined", "in MULTI"],
)
def test_stopping_secondary_resends_a_lost_script_and_answers_its_client(
    tmp_path, monkeypatch, requests, last_reply
):
    monkeypatch.setattr(listener, "SHUTDOWN_DRAIN_S", ANSWER_S / 2)
    with local_cluster(tmp_path) as cluster:
        primary, secondary, _ = cluster.nodes
        forwarder, clients = secondary.server._service.forwarded_scripts, secondary.server._clients
        send, await_clients, lost = forwarder._send, clients.await_clients, []

        def stop_losing_messages_and_await_clients():
            forwarder._send = send
            await_clients()

        forwarder._send = lambda _, message: lost.append(message)
        clients.await_clients = stop_losing_messages_and_await_clients
        client = secondary.connect()
        client.send_all(*requests)
        eventually(lambda: lost, "the script is lost on its way to the primary")

        secondary.stop()

        assert [client.read() for _ in requests][-1] == last_reply
        assert primary.call("GET", "n") == b"%d" % requests.count(INCR)
