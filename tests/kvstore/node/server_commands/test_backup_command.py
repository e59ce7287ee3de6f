"""Backups that a client requests from a node."""

import json
from threading import Semaphore
from unittest.mock import Mock, call

import pytest

from kvstore.errors import NoPrimaryError
from kvstore.node.server_commands.admin_commands import open_backup, stream_backup
from raft.core.errors import NoLeaderError


def test_secondary_catches_up_with_the_primary_before_taking_a_backup() -> None:
    """A secondary may lack writes that the primary has already acknowledged."""
    node, machine = Mock(), Mock()
    node.attach_mock(machine, "machine")

    open_backup(node, machine)

    read = call.read_barrier(forward_to_leader=True)
    assert node.mock_calls == [read, call.save_state(), call.machine.open_backup()]


def test_backup_without_a_quorum_requires_the_from_node_flag() -> None:
    """Such a backup may lack the latest writes, and nothing in the file would show that."""
    node = Mock(read_barrier=Mock(side_effect=NoLeaderError()))
    machine = Mock()

    with pytest.raises(NoPrimaryError, match="--from-node"):
        open_backup(node, machine)
    (line,) = stream_backup(node, machine, Semaphore())
    assert json.loads(line)["code"] == "NO_PRIMARY"

    assert open_backup(node, machine, whole=True) is machine.open_backup()
