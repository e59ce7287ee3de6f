"""A popped element that is kept in case its client dies counts against the memory limit."""

from kvstore.node.connections.listener import TCPServer
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of

ELEMENT_BYTES = 200_000


def test_element_delivered_by_blpop_is_freed_from_memory(
    clock: SteppedClock, node: PromptNode, server: TCPServer
) -> None:
    with client_of(server) as client:
        client.rpush("tasks", "x" * ELEMENT_BYTES)
        client.blpop(["tasks"])

        clock.advance_until(lambda: not node.store.deliveries, "the element has left the state")

        assert server.service.memory.used_bytes < ELEMENT_BYTES


def test_popped_element_kept_for_a_retry_counts_as_used_memory(server: TCPServer) -> None:
    held = server.service.memory.popped_bytes
    client_of(server).rpush("tasks", "x" * ELEMENT_BYTES)
    client = RawClient(server)
    client.send_lines("ONCE HELLO")
    batch = int(client.file.readline()[1:])

    client.send_lines(f"ONCE BATCH 1 {batch} 1", "BLPOP tasks 0")
    client.expect(f"*2 $5 tasks ${ELEMENT_BYTES} {'x' * ELEMENT_BYTES}")
    eventually(lambda: sum(held.values()) > ELEMENT_BYTES, "it counts")

    client.file.close()
    client.sock.close()
    eventually(lambda: not held, "it no longer counts")
