"""What INFO and STATUS report while a node cannot serve, or is applying a log entry."""

import json
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.server_commands import info
from kvstore.node.server_commands.admin_commands import cluster_fields
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch
from tests.support.in_process.local_cluster import local_cluster
from tests.support.in_process.prompt_node import PromptNode, client_of


@pytest.mark.slow
def test_info_reports_loading_while_a_node_is_cut_off_from_the_cluster(tmp_path: Path) -> None:
    with local_cluster(tmp_path) as cluster:
        assert {node.info("persistence")["loading"] for node in cluster.nodes} == {"0"}
        for node in cluster.nodes[:2]:
            with cluster.partition(node):
                node.time_out()

                assert node.info("persistence")["loading"] == "1"
                assert node.call("PING") == "PONG"
                assert b'"ready": true' not in node.call("STATUS")
            cluster.settle()
            assert node.info("persistence")["loading"] == "0"
            assert b'"ready": true' in node.call("STATUS")


@pytest.mark.parametrize(
    ("settings", "halt_reason", "loading"),
    [
        ({}, "", 1),
        ({"witness": True}, "", 0),
        ({"replica_reads": "stale"}, "", 0),
        ({"replica_reads": "stale"}, "it differs", 1),
    ],
)
def test_info_does_not_report_loading_on_a_witness_or_with_stale_reads_allowed(
    server: TCPServer,
    node: PromptNode,
    settings: dict[str, object],
    halt_reason: str,
    loading: int,
) -> None:
    node.has_caught_up = False
    node.driver.hash_check.halt_reason = halt_reason
    server.service.settings = replace(server.service.settings, **settings)

    assert info._persistence_section(server.service, node.status())["loading"] == loading


def test_reported_state_hash_excludes_a_half_applied_entry(
    server: TCPServer, node: PromptNode
) -> None:
    store = node.store
    before = store.applied_index, f"{store.state_hash:016x}"
    writes = [(NO_ENVELOPE, [b"INCR", key]) for key in (b"a", b"b")]
    next(store.apply_steps(store.applied_index + 1, encode_batch(1, writes)))
    assert f"{store.state_hash:016x}" != before[1]

    with client_of(server) as client:
        client.set_response_callback("INFO", lambda text, **_: text)
        text = client.execute_command("INFO", "raft")
        status = json.loads(client.execute_command("STATUS"))

    assert "raft_applied_index:{}\r\nraft_state_hash:{}\r\n".format(*before) in text
    for fields in (status, cluster_fields(server.service)):
        assert (fields["applied_index"], fields["state_hash"]) == before


@pytest.mark.parametrize(("section", "count"), [(b"everything", 1), (b"server", 0)])
def test_info_command_collects_the_raft_status_at_most_once(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch, section: bytes, count: int
) -> None:
    callers, status = [], PromptNode.status

    def spy(node: PromptNode) -> object:
        callers.append(threading.current_thread())
        return status(node)

    monkeypatch.setattr(PromptNode, "status", spy)

    info.info_text(server.service, [b"INFO", section])

    assert callers.count(threading.current_thread()) == count
