"""The threads around the core: log writes, replication, timers and snapshots."""

from raft.util.aliases import OLD_MODULES


def __getattr__(name: str) -> object:
    """Up to 0.6.0 this package was the module that defined ``Driver``."""
    if name != "Driver":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return OLD_MODULES.attribute(__name__, name)
