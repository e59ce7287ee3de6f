"""The interface to the state machine that Raft replicates.

Every node has a state machine and gives it the same commands in the same order, so all of them hold
the same state. Raft never looks into a command, a result or a snapshot.

Rule 1: ``apply`` depends on the state and the entries alone: no clock, no chance, no local setting.
Rule 2: ``apply``, ``begin_save`` and ``SnapshotWriter.install`` are never called at the same time.
All else may be called on any thread at any time, so the machine needs a lock of its own.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raft.core.chunks import Parts
from raft.core.entries import Entry
from raft.core.membership import Snapshot

# How long the entries of one call may take to apply: the thread may have peers to listen to.
APPLY_S_MAX: Final = 0.05


class StateMachine(Protocol):
    """Derive from it: only the methods without a default have to be written."""

    # Where in the log the state stood when it was loaded. Raft goes on from there.
    position: Snapshot

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply the next entries of the log in order; a result for each, which its proposer gets.

        Entries whose kind is not COMMAND change nothing. After APPLY_S_MAX return the results that
        there are; the rest of the entries comes again. The first one of the rest may be applied in
        part: the next call is another ``apply`` that begins with it.

        Raises NewerProgramNeededError if it does not know the first entry: the node then applies no
        more.
        """
        ...

    def begin_save(self, position: Snapshot) -> Callable[[], None]:
        """Note the state as it is now, quickly; the function that is returned then saves it.

        That one runs while further entries are applied, for as long as it takes. What it saves must
        be durable when it returns: Raft drops the log behind it. Raises OSError or StateError, and
        what was saved before must then still be there. ``position`` is to be saved too, and to be
        found again in ``position`` after a restart.
        """
        ...

    def open_snapshot(self) -> SnapshotReader:
        """The state that was saved last, for another node. Raises OSError or StateError."""
        ...

    def receive_snapshot(self) -> SnapshotWriter:
        """A place for a state that another node sends. Raises OSError."""
        ...

    def is_busy(self, wait_s: float) -> bool:
        """Whether those who read it keep it for longer than this, so that ``apply`` would have to wait."""
        return False

    def hash_at(self, index: int) -> int | None:
        """A hash of the state after the entry at ``index``; None if it is not known (any more).

        Raft compares it between the nodes, and takes one whose state differs out of service.
        """
        return None

    @property
    def last_stamp_ms(self) -> int:
        """The latest time that a command carried, if commands do (see ``raft/apply/cluster_clock.py``)."""
        return 0

    def stamp(self, now_ms: int) -> bytes | None:
        """A command that only says what time it is; None if the state machine needs no time.

        Called with the node's lock held.
        """
        return None

    def stamped(self, command: bytes, now_ms: int) -> bytes:
        """The same command, which says that it is this time now. See ``RaftNode.propose_later``."""
        return command

    def may_refuse_others(self, command: bytes) -> bool:
        """Whether commands that come after this one may be refused because of it.

        Then the results of ``blind`` ones are not known beforehand any more: see ``RaftNode.propose_later``.
        """
        return False

    @property
    def refuses(self) -> bool:
        """Whether the state is such that commands are refused because of an earlier one."""
        return False

    @property
    def clock_offset_ms(self) -> int:
        """How far Unix time was agreed to be ahead of cluster time."""
        return 0

    @property
    def level(self) -> int:
        """The least level of program (``raft.core.messages.Program``) that knows all of the state."""
        return 1

    @property
    def protocol(self) -> int:
        """The protocol (``raft/core/version.py``) that all members speak, by an entry that was applied.

        From 7 on, long commands travel in parts: then the machine must keep ``parts``.
        """
        return 1

    @property
    def parts(self) -> Parts:
        """The long commands that have begun. Raft changes them; the machine saves and loads them."""
        return Parts()

    def require_program(self) -> None:
        """Raise NewerProgramNeededError if this program can't go on from the loaded state."""
        return None

    @property
    def refused_when_short(self) -> str:
        """Which writes the program refuses by itself while a disk is almost full, for a person."""
        return ""

    def bytes_free(self) -> int:
        """How much the saved state may grow before it reaches a limit other than the disk's."""
        return sys.maxsize


class SnapshotReader(Protocol):
    """A state as bytes, which stay the same whatever is saved meanwhile."""

    @property
    def index(self) -> int:
        """The index of the last entry that the state holds."""

    @property
    def size_bytes(self) -> int:
        """How long it is."""

    def read(self, offset: int, bytes_max: int) -> bytes:
        """Bytes from ``offset`` on; any thread. Raises OSError, also after ``close``."""

    def close(self) -> None:
        """Free what it takes."""


class SnapshotWriter(Protocol):
    """A state that arrives: ``write`` all of it, ``finish``, ``install``, and always ``abort``."""

    @property
    def received_bytes(self) -> int:
        """How much has been written."""

    def write(self, data: bytes) -> None:
        """The next bytes. Raises OSError."""

    def finish(self) -> Snapshot:
        """All has arrived: check it, and return its position. Raises OSError or StateError."""

    def install(self) -> None:
        """Replace the present state, in memory and durably on disk. Raises OSError."""

    def abort(self) -> None:
        """Free what it takes. Called at the end, whether it was installed or not."""
