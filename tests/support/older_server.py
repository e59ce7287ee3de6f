"""The servers of versions that were released."""

from __future__ import annotations

from pathlib import Path

from kvstore.manager.manager import SERVER_SCRIPT
from tests.raft.support.released import older_tree


def older_program(directory: Path, version: str) -> Path:
    """The server of an older version, unpacked there."""
    return older_tree(directory, version) / SERVER_SCRIPT.name
