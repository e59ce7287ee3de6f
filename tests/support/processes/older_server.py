"""Unpacks the servers of earlier releases."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from kvstore.manager.manager import SERVER_SCRIPT
from tests.raft.support.released import older_tree

# 0.4.0 and 0.5.0 need os.memfd_create to run Lua scripts. Some builds of Python, such as
# conda-forge's, lack it, so this patch substitutes a temporary file.
MEMFD_CREATE: Final = """
import os as _os, tempfile as _tempfile

def _memfd_create(name):
    with _tempfile.TemporaryFile() as file:
        return _os.dup(file.fileno())

_os.memfd_create = _memfd_create
"""


def older_program(directory: Path, version: str) -> Path:
    """Unpack an older version into ``directory``, and return the path of its server script."""
    tree = older_tree(directory, version)
    if version in ("0.4.0", "0.5.0") and not hasattr(os, "memfd_create"):
        with (tree / "kvstore/__init__.py").open("a") as file:
            file.write(MEMFD_CREATE)
    return tree / SERVER_SCRIPT.name
