"""Raft: a state machine replicated across several machines, of which any minority may fail.

``README.md`` in this folder has an example. Write a ``State`` with three methods, and give
it to a ``Replica``, which runs one node. ``raft.testing`` runs a whole cluster within a test.
"""

import sys

if sys.version_info < (3, 15):
    raise ImportError(
        f"Python 3.15 or newer is needed, and {sys.executable} is {sys.version.split()[0]}"
    )

# Programs that only handle errors need not load a whole node. This list stands in for the keyword
# ``lazy``, which would keep an old Python from reaching the check above.
__lazy_modules__ = [
    "raft.apply.file_state",
    "raft.core.config",
    "raft.core.errors",
    "raft.core.membership",
    "raft.core.state_machine",
    "raft.core.version",
    "raft.node",
    "raft.replica",
    "raft.status",
    "raft.storage.wal_format",
    "raft.transport.sockets",
    "raft.transport.tls",
]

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
