"""Which waiting clients make their node subscribe to commits, and for how long."""

from unittest.mock import Mock

import pytest

from kvstore.node.connections.listener import TCPServer
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient
from tests.support.processes.cluster import eventually


@pytest.fixture
def expect_commits(server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(node.peers, "expect_commits", mock := Mock())
    return mock


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_line",
    [
        "BLPOP q 0",
        "XREAD BLOCK 0 STREAMS s $",
        "SUBSCRIBE news",
        "PSUBSCRIBE *",
        "CLIENT TRACKING ON",
        "FOLLOW k",
    ],
)
def test_node_asks_to_hear_of_commits_immediately_while_a_client_waits_for_changes(
    server: TCPServer, clock: SteppedClock, expect_commits: Mock, request_line: str
) -> None:
    def is_renewed() -> bool:
        expect_commits.reset_mock()
        clock.advance(0.1)
        return expect_commits.called

    client = RawClient(server)
    client.send_lines(request_line)

    eventually(lambda: expect_commits.called, "the node subscribes before any cron")
    assert is_renewed()
    client.file.close()
    client.sock.close()
    eventually(lambda: not is_renewed(), "the renewals end")


@pytest.mark.slow
@pytest.mark.parametrize("request_line", ["SUBSCRIBE +switch-master", "MONITOR"])
def test_other_listeners_do_not_make_a_node_ask_for_immediate_news_of_commits(
    server: TCPServer, clock: SteppedClock, expect_commits: Mock, request_line: str
) -> None:
    client = RawClient(server)

    client.send_lines(request_line)
    client.file.readline()
    clock.advance(0.1)

    assert not expect_commits.called
