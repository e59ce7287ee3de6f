"""Tests of pipelining: while a follower's reply is late, the leader sends further appends."""

import pytest

from raft.core import leadership
from raft.core.consensus import RaftCore
from raft.core.messages import AppendEntries, AppendReply
from tests.raft.support.raft_servers import acknowledge, elect, flush, lead, server


def sends(core: RaftCore, data: bytes = b"x", *, is_late: bool = True) -> list[int]:
    """Propose an entry, and return the indexes of the entries that the leader then sends to b."""
    core.propose([data])
    flush(core)
    due = core.leadership.next_append_for_follower("b", send_commit=False, is_late=is_late)
    return [entry.index for entry in due.entries] if isinstance(due, AppendEntries) else []


def test_leader_sends_more_entries_without_waiting_if_a_follower_replies_late() -> None:
    core = lead()

    assert sends(core, is_late=False) == [2]
    assert not core.leadership.progress["b"].may_pipeline_entries(core.log.last_index)
    assert sends(core, is_late=False) == []
    assert core.leadership.progress["b"].may_pipeline_entries(core.log.last_index)
    assert sends(core) == [3, 4]
    assert sends(core) == [5]


@pytest.mark.parametrize(
    ("limit", "value"), [("PIPELINED_MESSAGES_MAX", 3), ("PIPELINED_BYTES_MAX", 2500)]
)
def test_leader_limits_how_many_appends_are_unacknowledged(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit bounds a follower's memory, where entries wait until its disk has them."""
    monkeypatch.setattr(leadership, limit, value)
    core, data = lead(), bytes(1000)

    assert [sends(core, data) for _ in range(4)] == [[2], [3], [4], []]
    acknowledge(core, "b", index=2)
    assert [sends(core, data) for _ in range(2)] == [[5, 6], []]


def test_leader_resumes_pipelining_entries_after_a_message_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "PIPELINED_BYTES_MAX", 2500)
    core, data = lead(), bytes(1000)
    assert [sends(core, data) for _ in range(3)] == [[2], [3], [4]]

    core.step(AppendReply("b", "a", core.term, False, 0, 0, 2, 1, core.term))

    assert [sends(core) for _ in range(2)] == [[2, 3, 4, 5], []]
    acknowledge(core, "b", index=5)
    assert [sends(core) for _ in range(2)] == [[6, 7], [8]]


def test_follower_whose_log_is_not_known_to_match_gets_one_append_at_a_time() -> None:
    core = elect(server())

    assert [sends(core) for _ in range(2)] == [[1, 2], []]
