"""References to the manual for use in messages, and the layout of ``--help``.

``tests/test_manual.py`` checks that every page and section that a message names is there. Installed
packages have no ``docs/``, so a page is named as the file that it is in the source code.
"""

from __future__ import annotations

import argparse
import os
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

# A clone has requirements.txt beside the package. Its programs are files, unless pip has installed it too.
_RUNS_FROM_CLONE: Final = os.path.exists(
    os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "requirements.txt")
) and os.path.basename(sys.argv[0]) not in ("kv-cluster", "kv-client", "kv-store-server")
CLUSTER: Final = "python cluster_manager.py" if _RUNS_FROM_CLONE else "kv-cluster"
CLIENT: Final = "python example_client.py" if _RUNS_FROM_CLONE else "kv-client"
SERVER: Final = "python kv_store_server.py" if _RUNS_FROM_CLONE else "kv-store-server"

DEAD_NODE: Final = 'docs/TROUBLESHOOTING.md ("A node is dead")'
MESSAGES: Final = 'docs/TROUBLESHOOTING.md ("Messages, and what to do")'
LOST_QUORUM: Final = 'docs/TROUBLESHOOTING.md ("Lost quorum and disaster recovery")'
STRANDED: Final = 'docs/TROUBLESHOOTING.md ("Two of three are not enough")'
SPLIT_BRAIN: Final = 'docs/TROUBLESHOOTING.md ("Split brain: two clusters")'
REBUILD: Final = 'docs/TROUBLESHOOTING.md ("Rebuild a node")'
DISK_FULL: Final = 'docs/TROUBLESHOOTING.md ("Disk or memory is full")'
NEW_ADDRESSES: Final = 'docs/CLUSTERING.md ("New addresses and names")'
OFF_SITE: Final = 'docs/BACKUPS.md ("Off-site backups in an S3 bucket")'
SECURITY: Final = "docs/SECURITY.md"
MISSING: Final = 'docs/FROM_REDIS.md ("What is missing")'
BACK_TO_REDIS: Final = 'docs/FROM_REDIS.md ("Go back to Redis")'

# The last lines of each ``--help``.
MANUAL: Final = """\
The manual is in the folder docs/ of the source code. Begin with docs/QUICKSTART.md. If something is
wrong, see docs/TROUBLESHOOTING.md."""

# What to type for each program in the source code, and where pip has installed it.
_INSTALLED: Final = {
    "python kv_store_server.py": "kv-store-server",
    "python cluster_manager.py": "kv-cluster",
    "python example_client.py": "kv-client",
}

_uses_action_flag = False  # set by the main thread of kv-cluster, before it starts others


@contextmanager
def action_flag_spelling(is_used: bool) -> Iterator[None]:
    """Let hints say ``--action ACTION`` if the user has typed that: scripts may read them."""
    global _uses_action_flag
    _uses_action_flag = is_used
    try:
        yield
    finally:
        _uses_action_flag = False


def cluster_command(name: str, operand: str = "", operand_flag: str = "") -> str:
    """A subcommand of kv-cluster for a hint. After ``--action``, ``operand_flag`` precedes the operand."""
    parts = ("--action", name, operand_flag) if _uses_action_flag else (CLUSTER, name)
    return " ".join(filter(None, (*parts, operand)))


def error_prefix() -> str:
    """The name with which kv-cluster begins its errors."""
    return "cluster_manager" if _uses_action_flag or _RUNS_FROM_CLONE else CLUSTER


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Puts each option's help below it, and shows commands under their installed names."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=6)

    def format_help(self) -> str:
        text = super().format_help()
        if os.path.basename(sys.argv[0]) in _INSTALLED.values():
            for source, installed in _INSTALLED.items():
                text = text.replace(source, installed)
        return text

    def _split_lines(self, text: str, width: int) -> list[str]:
        # No flag is broken at a hyphen: it could not be found any more.
        return textwrap.wrap(" ".join(text.split()), width, break_on_hyphens=False)
