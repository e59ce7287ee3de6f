"""A popped element that a connection keeps, in case its client dies, counts against the limit."""

from __future__ import annotations

import pytest

from kvstore.server.listener import TCPServer
from kvstore.version import PROGRAM
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import eventually
from tests.support.prompt_node import PromptNode, agree_on, client_of

ELEMENT_BYTES = 200_000


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["ping", "close"])
def test_popped_element_counts_until_its_client_goes_on(
    clock: SteppedClock, node: PromptNode, server: TCPServer, ending: str
) -> None:
    agree_on(node.store, PROGRAM.level)
    memory = server.service.memory
    with client_of(server) as client:
        client.rpush("tasks", "x" * ELEMENT_BYTES)
        client.blpop(["tasks"])
        clock.advance_until(lambda: not node.store.deliveries, "the element has left the state")
        eventually(lambda: ELEMENT_BYTES < memory.used_bytes < 2 * ELEMENT_BYTES, "it counts")

        getattr(client, ending)()

        eventually(lambda: memory.used_bytes < ELEMENT_BYTES, "it no longer counts")
