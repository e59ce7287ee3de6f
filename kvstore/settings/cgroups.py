"""The control groups of this process, through which containers and systemd limit it on Linux."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

MEMBERSHIP: Final = Path("/proc/self/cgroup")
MOUNT_POINT: Final = Path("/sys/fs/cgroup")


def cgroup_directories(controller: str, membership: Path, mount_point: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors, for cgroup v1 and v2.

    Some may not exist. In a container, /proc/self/cgroup may give the path on the host, while only
    the container's own cgroup is mounted, at the root.
    """
    try:
        lines = membership.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        if line.count(":") < 2:
            continue
        _, controllers, name = line.split(":", 2)
        if controllers == "":  # v2
            root = mount_point
        elif controller in controllers.split(","):
            root = mount_point / controller
        else:
            continue
        group = Path(name.strip("/"))
        for folder in (group, *group.parents):
            yield root / folder


def read_cgroup_number(path: Path) -> int | None:
    """The number in a cgroup file; None if the file says ``max`` or can't be read."""
    try:
        return int(path.read_bytes())
    except OSError, ValueError:
        return None
