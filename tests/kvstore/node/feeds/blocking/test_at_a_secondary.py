"""Blocked clients at a secondary node, in an in-process cluster."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from kvstore.node.persistence.state_machine import commands_in
from raft.core.messages import Message, Proposal
from tests.support.in_process.local_cluster import local_cluster
from tests.support.in_process.prompt_node import blocked
from tests.support.processes.cluster import eventually


@pytest.mark.slow
def test_secondary_forwards_lpush_and_a_waiting_brpop_in_one_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In one message, the push and the pop need only one Raft commit."""
    with local_cluster(tmp_path, nodes=2) as cluster:
        primary, secondary = cluster.nodes
        inbox, forwarded = primary.server.inbox._handler, list[list[bytes]]()
        on_messages = inbox.on_messages

        def record(messages: Sequence[Message]) -> None:
            for each in messages:
                if isinstance(each, Proposal):
                    forwarded.append(
                        [argv[0] for data in each.commands for argv in commands_in(data)]
                    )
            on_messages(messages)

        monkeypatch.setattr(inbox, "on_messages", record)
        waiter = secondary.connect()
        waiter.send("BRPOP", "q", "0")
        eventually(lambda: blocked(secondary.server._clients), "it waits")

        secondary.call("LPUSH", "q", "job")

        assert waiter.read() == [b"q", b"job"]
        assert [b"LPUSH", b"DELIVER"] in forwarded
