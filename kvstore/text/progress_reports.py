"""The manager's progress callbacks, errors and message helpers."""

from collections.abc import Callable

# Takes one line of text, as ``print`` does.
Report = Callable[[str], object]


class ManagerError(Exception):
    """A manager action failed; ``str(error)`` says what is wrong and what to do."""


class ClusterBusyError(ManagerError):
    """Another manager is starting or stopping nodes of the same data directory."""


def silent(_: str) -> None:
    """A ``Report`` that drops its line."""


def pluralize(count: int, thing: str) -> str:
    """A count with its noun: ``1 node``, ``3 nodes``."""
    return f"{count} {thing}" if count == 1 else f"{count} {thing}s"
