"""Raft: a state machine replicated across several machines, of which any minority may fail.

``README.md`` in this folder has an example. Write a ``State`` with three methods, and give
it to a ``Replica``, which runs one node. ``raft.testing`` runs a whole cluster within a test.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raft.apply.file_state import State
    from raft.core.config import NodeConfig
    from raft.core.errors import (
        AskAgainError,
        BusyError,
        FailedError,
        NewerProgramNeededError,
        NoLeaderError,
        NoSpaceError,
        NotLeaderError,
        OutcomeUnknownError,
        OutdatedError,
        RaftError,
        StateError,
        TooLargeError,
    )
    from raft.core.membership import Member
    from raft.core.state_machine import StateMachine
    from raft.core.version import PROTOCOL, VERSION
    from raft.node import RaftNode
    from raft.replica import Replica, end_process
    from raft.status import NodeStatus
    from raft.storage.wal_format import DataDirError
    from raft.transport.sockets import AddressError
    from raft.transport.tls import CertificateError, TlsFiles

__all__ = [
    "PROTOCOL",
    "VERSION",
    "AddressError",
    "AskAgainError",
    "BusyError",
    "CertificateError",
    "DataDirError",
    "FailedError",
    "Member",
    "NewerProgramNeededError",
    "NoLeaderError",
    "NoSpaceError",
    "NodeConfig",
    "NodeStatus",
    "NotLeaderError",
    "OutcomeUnknownError",
    "OutdatedError",
    "RaftError",
    "RaftNode",
    "Replica",
    "State",
    "StateError",
    "StateMachine",
    "TlsFiles",
    "TooLargeError",
    "end_process",
]

# The modules in which ``__getattr__`` looks for a public name. Those that are cheapest to import
# come first.
_MODULES = (
    *("core.version", "core.errors", "core.membership", "core.config", "storage.wal_format"),
    *("transport.tls", "transport.sockets", "core.state_machine", "apply.file_state", "status"),
    *("node", "replica"),
)


def __getattr__(name: str) -> object:
    """Import a public name when it is first used.

    Programs that only handle errors need not load a whole node for them.
    """
    if name in __all__:
        for module in _MODULES:
            found = import_module(f"raft.{module}")
            if getattr(found, name, None) is not None:
                return getattr(found, name)
    raise AttributeError(f"module 'raft' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
