"""The data directories that ``make_data.py`` has recorded, one for each release."""

import tarfile
from pathlib import Path
from typing import Final

from tests.raft.support.released import RELEASED

COMMITS: Final = tuple(release.commit for release in RELEASED.values())
OF_LEVEL_12: Final = tuple(each.commit for each in RELEASED.values() if each.level >= 12)


def unpack(commit: str, directory: Path) -> float:
    """Unpack a release's recorded data directory, and return when its node was killed."""
    with tarfile.open(Path(__file__).with_name(f"{commit}.tar.xz")) as packed:
        packed.extractall(directory)
        return max(member.mtime for member in packed)
