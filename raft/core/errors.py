"""The errors that users of this library handle.

Rule: every RaftError but ``OutcomeUnknownError`` is definite: nothing was proposed, so the same
call can be made again, here or on another node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raft.core.membership import Member


class RaftError(Exception):
    """The node can't do what was asked; the text says why, for a person."""


class NotLeaderError(RaftError):
    """Another node leads: ask that one."""

    def __init__(self, leader: Member) -> None:
        super().__init__(f"this node does not lead; {leader.node_id} does")
        self.leader = leader


class NoLeaderError(RaftError):
    """No leader is known, or it can't serve yet: try again in a moment."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "no leader is known")
        self.reason = reason  # "" if no leader is known


class AskAgainError(NoLeaderError):
    """It had to wait for a leader, and was certainly not done. Ask again now, if it is still wanted."""


class BusyError(RaftError):
    """Too much is waiting, or a change that excludes this one is under way: try again later."""


class OutdatedError(RaftError):
    """What the caller knew when it asked is no longer so: see ``RaftNode.outdate``."""


class TooLargeError(RaftError):
    """The command is longer than any may be."""


class NoSpaceError(RaftError):
    """A disk is (almost) full: free some space."""


class FailedError(RaftError):
    """A fault has ended this node; it is the ``__cause__``. The others go on."""


class OutcomeUnknownError(RaftError):
    """The command was proposed, and may have been applied or may still be.

    Proposing it again can apply it twice, unless the state machine recognises it.
    Source: thesis 6.3.
    """


class NewerProgramNeededError(Exception):
    """An entry, or a state, that this version of the program does not know; the text names another.

    The node goes on to store and acknowledge entries, which needs no understanding of them.
    """


class StateError(Exception):
    """The state machine's files are not what was saved, or not what a peer sent."""
