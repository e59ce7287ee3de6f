"""The Raft algorithm as a pure state machine, and its types. No I/O, threads or clocks."""

from raft.util.aliases import OLD_MODULES


def __getattr__(name: str) -> object:
    """Keep ``raft.core.RaftCore`` importable for code written against version 0.6.0 or older."""
    if name != "RaftCore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return OLD_MODULES.attribute(__name__, name)
