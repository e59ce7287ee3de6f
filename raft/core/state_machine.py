"""The interface to the state machine that Raft replicates.

Every node has a state machine and gives it the same commands in the same order, so all of them hold
the same state. Raft never looks into a command, a result or a snapshot.

Rule 1: ``apply`` is deterministic. It depends only on the state and the entries: no clock,
randomness or local setting.
Rule 2: ``apply``, ``begin_save`` and ``SnapshotWriter.install`` are never called at the same time.
All else may be called on any thread at any time, so the machine needs a lock of its own.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry
from raft.core.limits import STEP_S_MAX
from raft.core.membership import Snapshot

# One call of ``apply`` should return within this time, because it may be blocking the event loop.
APPLY_S_MAX: Final = STEP_S_MAX


class StateMachine(Protocol):
    """The replicated state machine. Subclasses must implement the methods without a default."""

    # The log position of the state that was loaded at startup. Raft continues from there.
    position: Snapshot

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply the next log entries in order, and return a result for each one's proposer.

        Entries whose kind is not COMMAND change nothing. After APPLY_S_MAX, return the results so
        far, and Raft passes the remaining entries again.

        An entry may be left half applied, with no result returned for it. Raft then calls ``apply``
        again with that entry first, before it does anything else with the state, such as a save.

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
        """Whether ``apply`` would have to wait longer than ``wait_s``, as for a reader's lock."""
        return False

    def throttle(self, entries: Sequence[Entry]) -> None:
        """Backpressure: sleep briefly before ``entries`` are applied, if saving has fallen behind.

        Only the thread ``raft-applier`` calls this method. To keep the event loop from applying
        entries in the meantime, return True from ``is_busy``.

        A call without entries asks for a pause in which a save can begin. The thread makes that
        call before a batch if the machine is busy and wants a save (``wants_save`` or
        ``wants_save_retry``).

        Other threads may use the state machine meanwhile. So this method and those two properties
        must be cheap and thread-safe.
        """
        return

    @property
    def wants_save(self) -> bool:
        """Whether unsaved changes take so much memory or disk that a save should come early."""
        return False

    @property
    def wants_save_retry(self) -> bool:
        """Whether a failed save should be tried again now, because it may succeed this time.

        After a failed save, Raft reads this property instead of ``wants_save``, at least twice a
        second. If the property stays False, Raft still retries within a minute.
        """
        return False

    @property
    def erases(self) -> bool:
        """Whether Raft erases deleted data from this node's files: see ``raft/storage/erasure.py``."""
        return False

    def take_has_deleted(self) -> bool:
        """Whether data was deleted or overwritten since the last call. It follows ``begin_save``."""
        return False

    @property
    def should_postpone_erasure(self) -> bool:
        """Whether ``erase`` should wait a little, as while another node does the same."""
        return False

    def erase(self) -> bool:
        """Rewrite the saved state without any deleted data. Raises OSError or StateError.

        Return False if some may be left, so that Raft calls this again in the next round.
        """
        return True

    def erase_if_quick(self) -> None:
        """Rewrite the saved state of a node that stops, unless that would delay the stop."""
        return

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
        """Return a command that does nothing but put the time ``now_ms`` into the log.

        Raft appends this command when a read on a follower finds expired data. With the time in the
        log, a later leader with a slower clock can't revive the data.

        Return None if the state machine does not use time. Called with the node's lock held.
        """
        return None

    def stamped(self, command: bytes, now_ms: int) -> bytes:
        """Return ``command`` with its timestamp set to ``now_ms``. See ``RaftNode.propose_later``."""
        return command

    def may_refuse_others(self, command: bytes) -> bool:
        """Whether ``command`` may cause later commands to be refused, as a permission change can.

        With asynchronous replication, Raft may acknowledge a write before applying it
        (``ack_before_apply`` in ``RaftNode.propose_later``). That is safe only if the write can't
        be refused. So after a command for which this returns True, such acknowledgements are
        suspended until that command is applied.
        """
        return False

    @property
    def refuses(self) -> bool:
        """Whether the present state makes ``apply`` refuse commands that it normally executes.

        By default, ``may_refuse`` returns this value for every command.
        """
        return False

    def may_refuse(self, command: bytes) -> bool:
        """Whether ``apply`` might refuse to execute ``command``, given the current state.

        If so, asynchronous replication waits for the result instead of acknowledging the write
        early. Called with the node's lock held.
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
        """The lowest level that a version of the application must have to read the current state.

        A version's *level* is a number that grows with each release that adds commands. Each node
        announces its own level in ``raft.core.messages.PeerVersion``.
        """
        return 1

    @property
    def protocol(self) -> int:
        """The Raft library's protocol version that all members support, as recorded in the state.

        See ``raft/core/version.py``. From version 7 on, a long command is split across several log
        entries. The state machine must then also save ``parts``, the pieces received so far.
        """
        return 1

    @property
    def parts(self) -> ChunkAssembler:
        """The buffered chunks of long commands that are not complete yet.

        Raft adds and removes the chunks. The state machine must save and load them with its state.
        """
        return ChunkAssembler()

    def require_program(self) -> None:
        """Raise NewerProgramNeededError if the loaded state needs a newer application version."""
        return None

    @property
    def refused_when_short(self) -> str:
        """A phrase for error messages that says which writes an almost full disk blocks.

        An example is "all but deletions". It is "" if this state machine accepts all writes.
        """
        return ""

    def is_urgent(self, command: bytes) -> bool:
        """Whether ``command`` is appended even while a full disk blocks all other commands.

        Such commands must be small and rare. Called with the node's lock held.
        """
        return False

    def bytes_free(self) -> int:
        """Return by how many bytes the state may still grow.

        Override this if the free space on the log's disk is not the only limit. For example, the
        state's file may have a maximum size, or changes that are not saved yet may need some of the
        free space.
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
    """Receives a snapshot. Call ``write`` for each piece, then ``finish``, then ``install``.

    ``abort`` releases the resources. It must be called at the end, even after a successful install.
    """

    @property
    def received_bytes(self) -> int:
        """How much has been written."""

    def write(self, data: bytes) -> None:
        """Append the next bytes. Raises OSError."""

    def finish(self) -> Snapshot:
        """Verify the complete snapshot, and return its last index, term and membership.

        Raises OSError or StateError.
        """

    def install(self) -> None:
        """Replace the present state, in memory and durably on disk.

        A state machine that finds damage only while it loads a snapshot keeps its old state and
        raises SnapshotRefusedError. Any other exception, such as OSError, stops the node.
        """

    def abort(self) -> None:
        """Release resources. Always called at the end, whether the snapshot was installed or not."""
