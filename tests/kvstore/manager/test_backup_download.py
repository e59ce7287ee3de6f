"""``kv-cluster backup`` waits while a node copies a large state, but not for one that hangs."""

import socket
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.manager import backups
from kvstore.manager.backups import receive_backup
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError
from tests.raft.support.clock import SteppedClock
from tests.support.states import open_db, snapshot

SOURCE = Address("127.0.0.1", 1)  # never connected to


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Yield the node's end of a fake connection, on which the tool's waits time out at once."""
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(backups, "COPY_POLL_S", 0.001)
    monkeypatch.setattr(backups, "connect_node", lambda *_: ours)
    with ours, theirs:
        yield theirs


def test_backup_download_waits_for_hours_while_the_node_makes_progress(
    node: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_db(tmp_path) as db:
        state = snapshot(db)
    lines: list[str] = []
    clock, shares = SteppedClock(), [0.2, 0.4, None, 0.6, 0.8]

    def answer_status(*_: object) -> dict[str, object]:
        if (share := shares.pop(0)) is None:
            raise TimeoutError("timed out")
        clock.skip(1200)
        if not shares:
            node.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * len(state))
            node.sendall(b'{"status": "OK"}\n' + len(state).to_bytes(4, "big") + state + bytes(4))
        return {"progress": {"step": "preparing", "share": share}}

    monkeypatch.setattr(backups, "query_node", answer_status)

    receive_backup(SOURCE, tmp_path / "backup", lines.append, whole=False, clock=clock.now_s)

    assert (tmp_path / "backup").read_bytes() == state
    assert f"{SOURCE} is preparing a copy of its data: 80%, about 20 min left" in lines


@pytest.mark.parametrize("is_damaged", [False, True])
def test_large_backup_is_verified_in_a_child_process_that_detects_damage(
    node: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    with open_db(tmp_path) as db:
        state = snapshot(db)
    if is_damaged:
        state = bytes(len(state))
    node.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * len(state))
    node.sendall(b'{"status": "OK"}\n' + len(state).to_bytes(4, "big") + state + bytes(4))
    monkeypatch.setattr(backups, "BACKGROUND_BYTES_MIN", 0)
    monkeypatch.setattr(backups, "verify", verify_here := Mock(wraps=backups.verify))

    with pytest.raises(ManagerError, match="backup") if is_damaged else nullcontext():
        receive_backup(SOURCE, tmp_path / "backup", print, whole=False)

    assert verify_here.called == is_damaged
    assert (tmp_path / "backup").exists() != is_damaged


@pytest.mark.parametrize(
    ("status", "queries_count", "why"),
    [(TimeoutError("timed out"), 2, "timed out"), (None, 32, "its disk")],
    ids=["the node hangs", "its disk hangs"],
)
def test_backup_download_gives_up_on_a_node_that_never_sends(
    node: socket.socket,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: Exception | None,
    queries_count: int,
    why: str,
) -> None:
    monkeypatch.setattr(backups, "query_node", query := Mock(side_effect=status, return_value={}))

    with pytest.raises(ManagerError, match=f"no backup was made: .*{why}"):
        receive_backup(
            SOURCE, tmp_path / "backup", print, whole=False, clock=lambda: 60 * query.call_count
        )

    assert query.call_count == queries_count
    assert not [*tmp_path.iterdir()]
