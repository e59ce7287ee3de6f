"""Gives a new file the owner of another one, as far as this process may."""

import os
from pathlib import Path


def copy_owner(model: Path, path: Path) -> None:
    """Give ``path`` the group of ``model``, and as root its user too. Raises OSError.

    Debian's systemd unit for Redis kills a process that calls chown, so this makes that call only
    if it is both needed and permitted.
    """
    wanted, found, is_root = model.stat(), path.stat(), os.geteuid() == 0
    uid = wanted.st_uid if is_root else found.st_uid
    gid = wanted.st_gid if is_root or wanted.st_gid in os.getgroups() else found.st_gid
    if (uid, gid) != (found.st_uid, found.st_gid):
        os.chown(path, uid, gid)
