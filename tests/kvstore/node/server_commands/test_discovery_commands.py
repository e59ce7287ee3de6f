"""The notifications that Sentinel clients get when the leader changes."""

from dataclasses import replace
from pathlib import Path

import pytest
import redis

from raft.core.membership import Member
from raft.core.ready import Role
from raft.status import NodeStatus
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, serving


class FollowingNode(PromptNode):
    """A node whose leader the test sets."""

    leader: Member | None = None

    def status(self) -> NodeStatus:
        return replace(super().status(), role=Role.FOLLOWER, leader=self.leader)

    def set_leader(self, number: int) -> None:
        """Make node ``number`` the leader."""
        self.leader = Member(str(number), "", f"10.0.0.{number}", 6379, 16379, voter=True)
        self.driver.leader_changes += 1


@pytest.mark.slow
def test_leader_change_is_published_as_a_sentinel_failover_event(
    clock: SteppedClock, tmp_path: Path
) -> None:
    node = FollowingNode()
    flags = "--service-name=accounts", "--secondaries=refuse"
    with serving(node, tmp_path, *flags, clock=clock) as server:
        by_name, by_pattern = RawClient(server), RawClient(server)
        by_name.send_lines("SUBSCRIBE +switch-master")
        by_name.expect("*3 $9 subscribe $14 +switch-master :1")
        by_pattern.send_lines("PSUBSCRIBE *")
        by_pattern.expect("*3 $10 psubscribe $1 * :1")

        def expect(message: str) -> None:
            clock.advance(0)
            by_name.expect(f"*3 $7 message $14 +switch-master ${len(message)}")
            by_pattern.expect(f"*4 $8 pmessage $1 * $14 +switch-master ${len(message)}")
            for client in (by_name, by_pattern):
                assert client.file.readline() == f"{message}\r\n".encode()

        node.set_leader(1)
        expect("accounts 10.0.0.1 6379 10.0.0.1 6379")
        node.leader = None  # an election is in progress
        clock.advance(0)
        node.set_leader(2)
        expect("accounts 10.0.0.1 6379 10.0.0.2 6379")
        node.set_leader(2)  # the same leader in a new term causes no event
        clock.advance(0)
        node.set_leader(3)
        expect("accounts 10.0.0.2 6379 10.0.0.3 6379")
        # Another node was the leader, but too briefly for the server to see it.
        node.driver.leader_changes += 1
        node.set_leader(3)
        expect("accounts 10.0.0.3 6379 10.0.0.3 6379")


def test_client_cannot_publish_a_fake_sentinel_failover_event(tmp_path: Path) -> None:
    """A fake event could send all Sentinel clients to another server."""
    claim = ("+switch-master", "mymaster 10.0.0.1 6379 10.0.0.9 6379")
    with (
        serving(PromptNode(), tmp_path) as server,
        client_of(server) as client,
        pytest.raises(redis.ResponseError, match="reserved for failover announcements"),
    ):
        client.publish(*claim)


def test_unsupported_sentinel_or_cluster_subcommand_names_the_alternative(tmp_path: Path) -> None:
    advice = {
        "SENTINEL failover mymaster": "use FAILOVER",
        "CLUSTER FAILOVER": "use FAILOVER",
        "CLUSTER MEET 127.0.0.1 1": "--join",
        "CLUSTER FORGET id": "MEMBER REMOVE",
        "SENTINEL nonsense": "Try SENTINEL HELP",
    }
    with serving(PromptNode(), tmp_path) as server, client_of(server) as client:
        for line, expected in advice.items():
            with pytest.raises(redis.ResponseError, match=f"^unknown subcommand .*{expected}"):
                client.execute_command(*line.split())
