"""The errors that users of this library handle.

Rule: every RaftError but ``OutcomeUnknownError`` is definite: nothing was proposed, so the same
call can be made again, here or on another node.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raft.core.membership import Member


class RaftError(Exception):
    """The base class of errors for requests that the node can't serve."""


class NotLeaderError(RaftError):
    """Another node is the leader: send the request there."""

    def __init__(self, leader: Member) -> None:
        super().__init__(f"this node does not lead; {leader.node_id} does")
        self.leader = leader


class NoLeaderError(RaftError):
    """No leader is known, or it can't serve yet: retry shortly."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "no leader is known")
        self.reason = reason  # why a known leader can't serve; "" if no leader is known


class AskAgainError(NoLeaderError):
    """The request had to wait for a leader, and was definitely not executed.

    The caller may have given up during the wait, so the node does not execute the request unasked.
    A caller that still wants it can retry at once.
    """


class BusyError(RaftError):
    """Too many requests are pending, or a conflicting change is in progress: retry later."""


class OutdatedError(RaftError):
    """The caller's check of a request, such as a permission check, is out of date.

    The state machine has changed since the check. Repeat the check, and retry. The application
    raises this error; the library never does.
    """


class TooLargeError(RaftError):
    """The command exceeds the size limit."""


class NoSpaceError(RaftError):
    """A disk is (almost) full: free some space."""


class FailedError(RaftError):
    """A fatal error, the ``__cause__``, has stopped this node. Other nodes are unaffected."""


class OutcomeUnknownError(RaftError):
    """The command was proposed, and may have been applied or may still be.

    Proposing it again can apply it twice, unless the state machine recognises it.
    Source: thesis 6.3.
    """


class NewerProgramNeededError(Exception):
    """An entry or snapshot requires a newer version of the application, named in the message.

    The node keeps storing and acknowledging entries, because that does not require understanding
    them.
    """


class StateError(Exception):
    """The state machine's files or a received snapshot are corrupt."""


class SnapshotRefusedError(StateError):
    """A received snapshot could not be installed, and the state machine still has its old state."""
