"""Tests of nodes that halt because their state hash differs. Such a halt survives a restart.

``test_node.py`` covers the case in which a restart repairs the state.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from raft.apply import halt_file
from raft.apply.halt_file import HaltFile
from raft.apply.hash_check import HashCheck
from raft.core.errors import BusyError, NoLeaderError
from raft.core.messages import HashReport
from raft.driver.cron import Cron
from tests.raft.support.keys import command
from tests.raft.support.trio import ENDLESS, Server, Trio
from tests.raft.support.waits import eventually


def started(directory: Path) -> tuple[HashCheck, HaltFile]:
    check = HashCheck("a")
    return check, HaltFile(directory, check)


def compare(check: HashCheck, own_hash: int, leaders_hash: int) -> None:
    check.request = HashReport("leader", "a", 1, 7, leaders_hash, False)
    check.answer(7, own_hash)


def test_diverged_node_stays_halted_across_restarts_until_it_agrees_with_the_leader(
    tmp_path: Path,
) -> None:
    check, file = started(tmp_path)
    check.halt_reason = "it differs: do this"
    file.update()

    check, file = started(tmp_path)
    compare(check, 1, 2)
    file.update()
    assert check.halt_reason.startswith("it differs: do this")
    assert str(tmp_path / "halted") in check.halt_reason
    assert (tmp_path / "halted").read_text() == "it differs: do this\n"

    compare(check, 2, 2)
    file.update()
    assert not check.halt_reason
    assert not started(tmp_path)[0].halt_reason


def test_halted_node_never_resumes_without_a_restart() -> None:
    """Whatever corrupted the state may still be present in the process."""
    check = HashCheck("a")
    check.halt_reason = "it differs"

    compare(check, 2, 2)

    assert check.halt_reason


@pytest.mark.parametrize("content", [b"", b"\xff\0\r\n" * 10_000], ids=["empty", "damaged"])
def test_node_stays_halted_even_if_the_file_with_the_reason_is_damaged(
    tmp_path: Path, content: bytes
) -> None:
    (tmp_path / "halted").write_bytes(content)

    reason = started(tmp_path)[0].halt_reason

    assert 0 < len(reason) < 2000
    assert "\n" not in reason


def test_node_retries_saving_why_it_halted_if_the_disk_was_full(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    check, file = started(tmp_path)
    check.halt_reason = "it differs"
    with patch.object(halt_file, "write_new_file", side_effect=OSError(errno.ENOSPC, "full")):
        file.update()
        file.update()

    file.update()

    assert caplog.text.count("a restart may not know") == 1
    assert started(tmp_path)[0].halt_reason


def restart(*servers: Server) -> None:
    for server in servers:
        server.stop()
    for server in servers:
        server.start()


@pytest.mark.slow
def test_node_whose_data_has_diverged_refuses_to_serve_even_after_a_restart(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio()
    leader = trio.leader()
    wrong = trio.others(leader)[0]
    with patch.object(Cron, "_run_hash_check"):
        wrong.machine.is_wrong = True
        trio.await_applied(leader.set("k", "right"))
        wrong.node.save_state()
    eventually(lambda: wrong.node.halt_reason, "the difference is found")

    with patch.object(Cron, "_run_hash_check"):
        restart(wrong)

        with pytest.raises(NoLeaderError, match="start it with an empty one"):
            wrong.node.propose([command("SET", "k", "v")])
        assert not wrong.status.is_serving


@pytest.mark.proof
def test_two_nodes_that_disagree_stay_halted_until_the_operator_picks_one(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(count=2)
    leader = trio.leader()
    (wrong,) = trio.others(leader)
    wrong.machine.is_wrong = True
    leader.set("k", "right")
    eventually(lambda: leader.node.halt_reason and wrong.node.halt_reason, "both halt")

    restart(leader, wrong)
    assert all("no majority agrees" in each.node.halt_reason for each in (leader, wrong))

    (leader.disk.directory / "halted").unlink()
    restart(leader, wrong)
    eventually(lambda: wrong.status.is_serving, "the other serves too")
    eventually(lambda: wrong.holds("k") == b"right", "it has applied its log again")


@pytest.mark.slow
def test_leadership_is_not_transferred_to_a_halted_node(
    make_trio: Callable[..., Trio],
) -> None:
    """A halted node would not campaign, so writes would wait for an election timeout."""
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    wrong, right = trio.others(leader)
    wrong.machine.is_wrong = True
    leader.set("k", "right")
    eventually(lambda: "differs" in leader.status.trouble, "the leader knows it")

    with pytest.raises(BusyError):
        leader.node.transfer_leadership(wrong.member.member_id)
    assert leader.node.transfer_leadership().member_id == right.member.member_id


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1])
def test_leadership_transfer_prefers_a_follower_that_has_applied_its_log(
    make_trio: Callable[..., Trio], index: int
) -> None:
    """Both followers have the same log. The leader judges their progress by their hash reports."""
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    lagging, prompt = trio.others(leader)[index], trio.others(leader)[1 - index]

    def lagging_voters() -> set[str]:
        with leader.driver.lock:
            return leader.driver.lagging_voters_locked()

    with patch.object(lagging.driver.hash_check, "answer", return_value=[]):
        eventually(lambda: lagging_voters() == {lagging.member.member_id}, "the leader knows it")

        assert leader.node.transfer_leadership().member_id == prompt.member.member_id
