"""Keeps other users of the machine from reading our files, whatever the umask is."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO


def make_private(path: Path, *, keeps_group: bool = False) -> None:
    """If every user can read this file, let only its owner do so, and its group if asked.

    A file that only its group can read stays as it is, because an operator has arranged that. So do
    links, devices and the files of other users.
    """
    with suppress(OSError):  # The file may be missing, or its disk may have no modes.
        status = path.lstat()
        is_ours = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
        if is_ours and status.st_mode & stat.S_IROTH:
            path.chmod(status.st_mode & (0o770 if keeps_group else 0o700))


def open_to_append(path: Path) -> BinaryIO:
    """Open a private file for appending, and create it if it is missing. Raises OSError."""
    make_private(path)
    return open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600))
