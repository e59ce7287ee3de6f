"""Reports and errors for people."""

from __future__ import annotations

from collections.abc import Callable

# Takes one line of text, as ``print`` does.
Report = Callable[[str], object]


class ManagerError(Exception):
    """The cluster is not as it should be; ``str(error)`` says what is wrong and what to do."""


class ClusterBusyError(ManagerError):
    """Another manager is starting or stopping nodes of the same data directory."""


def silent(_: str) -> None:
    """A ``Report`` that drops its line."""


def counted(count: int, thing: str) -> str:
    """``1 node``, ``3 nodes``."""
    return f"{count} {thing}" if count == 1 else f"{count} {thing}s"
