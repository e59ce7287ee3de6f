"""The path of the directory that contains ``raft/`` and ``tests/``."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
