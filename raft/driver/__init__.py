"""The threads around the core: log writes, replication, timers and snapshots."""

from raft.util.aliases import OLD_MODULES


def __getattr__(name: str) -> object:
    """Keep ``raft.driver.Driver`` importable for code written against version 0.6.0 or older."""
    if name != "Driver":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return OLD_MODULES.attribute(__name__, name)
