"""The interface to the state machine that Raft replicates.

Every node has a state machine and gives it the same commands in the same order, so all of them hold
the same state. Raft never looks into a command, a result or a snapshot.

Rule 1: ``apply`` is deterministic. It depends only on the state and the entries: no clock,
randomness or local setting.
Rule 2: ``apply``, ``begin_save`` and ``SnapshotWriter.install`` are never called at the same time.
All else may be called on any thread at any time, so the machine needs a lock of its own.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry
from raft.core.limits import STEP_S_MAX
from raft.core.membership import Snapshot

# Time budget for one call of ``apply``: the calling thread may be the event loop.
APPLY_S_MAX: Final = STEP_S_MAX


class StateMachine(Protocol):
    """The replicated state machine. Subclasses must implement the methods without a default."""

    # The log position of the state that was loaded at startup. Raft continues from there.
    position: Snapshot

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply the next log entries in order, and return a result for each one's proposer.

        Entries whose kind is not COMMAND change nothing. After APPLY_S_MAX, return the results so
        far, and Raft passes the remaining entries again. It is fine to stop in the middle of an
        entry, because the next call is always an ``apply`` that starts with that entry.

        Raise NewerProgramNeededError if this version does not understand the first entry. The node
        then stops applying entries.
        """
        ...

    def begin_save(self, position: Snapshot) -> Callable[[], None]:
        """Capture the current state quickly, and return a function that saves it.

        The returned function may take as long as it needs, and runs while further entries are
        applied. The state must be durable when it returns, because Raft then compacts the log. If
        it raises OSError or StateError, the previously saved state must be intact. Save
        ``position`` with the state, and load it into ``self.position`` after a restart.
        """
        ...

    def open_snapshot(self) -> SnapshotReader:
        """Open the last saved state, to send it to another node. Raises OSError or StateError."""
        ...

    def receive_snapshot(self) -> SnapshotWriter:
        """Start receiving a snapshot from another node. Raises OSError."""
        ...

    def is_busy(self, wait_s: float) -> bool:
        """Whether readers hold the state for longer than ``wait_s``, so that ``apply`` would block."""
        return False

    def throttle(self, entries: Sequence[Entry]) -> None:
        """Wait briefly before ``entries`` are applied, if a running save has to catch up.

        Only the thread ``raft-applier`` calls this method. To keep the event loop from applying
        entries in the meantime, return True from ``is_busy``.

        Before each batch, that thread also reads ``wants_save`` and ``wants_save_retry``. If either
        is true and the machine is busy, it first calls this method without entries, which gives the
        save time to begin. Other threads may use the machine meanwhile, so this method and both
        properties must be cheap and thread-safe.
        """
        return

    @property
    def wants_save(self) -> bool:
        """Whether unsaved changes take so much memory or disk that a save should come early."""
        return False

    @property
    def wants_save_retry(self) -> bool:
        """Whether a save that has failed should be repeated now, because it may succeed this time.

        After a failed save, Raft reads this property instead of ``wants_save``, at least twice a
        second. If it stays False, Raft still retries within a minute.
        """
        return False

    def hash_at(self, index: int) -> int | None:
        """A hash of the state after the entry at ``index``; None if it is not known (any more).

        Raft compares it between the nodes, and takes one whose state differs out of service.
        """
        return None

    @property
    def last_stamp_ms(self) -> int:
        """The newest timestamp of an applied command, or 0 if commands carry no timestamps.

        See ``raft/apply/cluster_clock.py``.
        """
        return 0

    def stamp(self, now_ms: int) -> bytes | None:
        """A command that only carries a timestamp; None if the state machine needs no time.

        Called with the node's lock held.
        """
        return None

    def stamped(self, command: bytes, now_ms: int) -> bytes:
        """Return ``command`` with its timestamp set to ``now_ms``. See ``RaftNode.propose_later``."""
        return command

    def may_refuse_others(self, command: bytes) -> bool:
        """Whether ``command`` may cause later commands to be refused.

        If so, the results of ``ack_before_apply`` writes are no longer known in advance: see
        ``RaftNode.propose_later``.
        """
        return False

    @property
    def refuses(self) -> bool:
        """Whether an applied command has put the machine in a state that refuses other commands."""
        return False

    def may_refuse(self, command: bytes) -> bool:
        """Whether ``command`` may be refused if it is applied to the present state.

        Called with the node's lock held, for ``ack_before_apply`` writes.
        """
        return self.refuses

    @property
    def clock_offset_ms(self) -> int:
        """The agreed difference between Unix time and cluster time, in milliseconds.

        Adding it to the cluster time (``raft/apply/cluster_clock.py``) gives Unix time.
        """
        return 0

    @property
    def level(self) -> int:
        """The lowest application level that can read the whole state.

        See ``raft.core.messages.PeerVersion``.
        """
        return 1

    @property
    def protocol(self) -> int:
        """The protocol number that all members support, according to the applied entries.

        See ``raft/core/version.py``. From protocol 7 on, long commands are logged in chunks, and
        the machine must save ``parts`` with its state.
        """
        return 1

    @property
    def parts(self) -> ChunkAssembler:
        """The chunks of incomplete long commands. Raft updates them; the machine persists them."""
        return ChunkAssembler()

    def require_program(self) -> None:
        """Raise NewerProgramNeededError if this version can't continue from the loaded state."""
        return None

    @property
    def refused_when_short(self) -> str:
        """A phrase for messages that names the writes refused while a disk is almost full."""
        return ""

    def is_urgent(self, command: bytes) -> bool:
        """Whether ``command`` is appended even when all others are refused for lack of disk space.

        Such commands must be small and rare. Called with the node's lock held.
        """
        return False

    def bytes_free(self) -> int:
        """Return how many bytes the state may still grow, if it has a limit besides the disk.

        For example, its file may have a maximum size, and applied changes need space once they are
        saved.
        """
        return sys.maxsize


class SnapshotReader(Protocol):
    """A snapshot as bytes, unaffected by later saves."""

    @property
    def index(self) -> int:
        """The index of the last entry that the state holds."""

    @property
    def size_bytes(self) -> int:
        """The snapshot's total size."""

    def read(self, offset: int, bytes_max: int) -> bytes:
        """Bytes from ``offset`` on; any thread. Raises OSError, also after ``close``."""

    def close(self) -> None:
        """Release the snapshot's resources."""


class SnapshotWriter(Protocol):
    """An incoming snapshot: ``write`` all of it, ``finish``, ``install``, and always ``abort``."""

    @property
    def received_bytes(self) -> int:
        """How much has been written."""

    def write(self, data: bytes) -> None:
        """Append the next bytes. Raises OSError."""

    def finish(self) -> Snapshot:
        """Verify the complete snapshot, and return its position. Raises OSError or StateError."""

    def install(self) -> None:
        """Replace the present state, in memory and durably on disk.

        A state machine that finds damage only while it loads a snapshot keeps its old state and
        raises SnapshotRefusedError. Any other exception, such as OSError, stops the node.
        """

    def abort(self) -> None:
        """Release resources. Always called at the end, whether the snapshot was installed or not."""
