"""Unpacks the servers of earlier releases."""

import os
from pathlib import Path
from typing import Final

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.version import OLDEST_PEER, PROGRAM
from tests.raft.support.released import RELEASED, older_tree

# The releases beside which a node serves, and those whose nodes must all be stopped for an upgrade.
PEERS: Final = [version for version, each in RELEASED.items() if each.level >= OLDEST_PEER.level]
TOO_OLD: Final = [version for version in RELEASED if version not in PEERS]
# The newest release whose upgrade raises the cluster level.
LAST_OF_THE_LEVEL_BEFORE: Final = [each for each in PEERS if RELEASED[each].level < PROGRAM.level][
    -1
]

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
