"""Saves snapshots, transfers them to followers, and compacts the log.

A follower that needs entries which the log has dropped gets a *snapshot* instead: a copy of the
saved state, in chunks. It acknowledges each chunk, and ``raft/driver/send_window.py`` decides how
many may be on their way at once.

Rule 1: an entry is compacted only when a durable state holds its effect (paper section 7).
Rule 2: a received snapshot is complete, verified and durable before the core learns of it and the
log is emptied. A crash between any two steps leaves a state and a log that can be reconciled
(``raft.driver.bootstrap.reconcile_log``).
Rule 3: a transfer may be interrupted anywhere. A duplicate chunk is answered with the bytes
received so far, and so is a chunk after a gap. When acknowledgements stop, the leader sends again
from the last one. If the follower has lost what it received, both sides start over.
Rule 4: each side gives a transfer up only when the other one is silent. To install a large state
may take minutes, so the follower goes on answering meanwhile.

Entries that the log keeps only because a follower still needs them are called *pinned*.

The driver (``raft/driver/driver.py``) calls this module, and is called back through
``SnapshotHost``.
"""

import logging
import random
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Final, Protocol

from raft.apply import witness
from raft.core.errors import SnapshotRefusedError, StateError
from raft.core.limits import PINNED_FACTOR
from raft.core.membership import MemberId, Membership, Snapshot
from raft.core.messages import Message, SnapshotChunk, SnapshotOutcome, SnapshotReply
from raft.core.state_machine import SnapshotReader, SnapshotWriter, StateMachine
from raft.driver.send_window import SendWindow
from raft.storage.disk import RecoverableDiskError
from raft.storage.disk_health import DISK_WARNING_BYTES
from raft.storage.erasure import ErasureSchedule
from raft.storage.wal import ReplicationLog
from raft.storage.wal_format import DataFilesDeletedError
from raft.util.clock import Clock

log = logging.getLogger(__name__)

CHUNK_BYTES: Final = 256 * 1024
# After this long the state is saved even if the log is short, so that a restart has little to
# apply.
SAVE_INTERVAL_S: Final = 60.0
# On an almost full disk the state is saved this often, because only a save frees the space of
# deleted data.
FULL_DISK_SAVE_INTERVAL_S: Final = 1.0
# The time or log growth that triggers a save is multiplied by a random factor between this value
# and 1. Without that jitter all nodes would save at the same time, and no majority would be free to
# serve clients.
SAVE_SHARE_MIN: Final = 0.5
POLL_S: Final = 0.5
RESEND_S: Final = 3.0
RETRY_S: Final = 5.0
# A transfer is given up after this much silence. The leader then frees its copy of the state and
# the entries kept for the follower, and the follower deletes what it has received.
TRANSFER_TIMEOUT_S: Final = 120.0
# While a follower receives a snapshot, the log is not compacted past that snapshot, or the follower
# would soon need another one. If the disk has room, the log may meanwhile grow to PINNED_FACTOR
# times the largest of:
#
# - the log's usual size limit;
# - the snapshot's size;
# - PINNED_BYTES_MIN.
PINNED_BYTES_MIN: Final = 64 * 1024 * 1024
# After a follower has installed a snapshot, it needs the entries that follow. They are protected
# from compaction for this long.
PINNED_AFTER_S: Final = 10.0
# The most snapshots that are sent at the same time. Each needs a copy of the state on this node's
# disk.
TRANSFERS_MAX: Final = 2
# Compaction keeps at most this many of the newest entries for slow followers, however small they
# are. A follower that is further behind would need seconds to apply the entries, so it may as well
# get a snapshot.
TAIL_ENTRIES_MAX: Final = 200_000
# When the disk runs low on space, the log's size limit becomes max(free space / FREE_SPACE_DIVISOR,
# usual limit / SHORT_LOG_DIVISOR), but never more than the usual limit.
FREE_SPACE_DIVISOR: Final = 4
SHORT_LOG_DIVISOR: Final = 8
# A follower that needs another snapshot right after installing one can't keep up. It is listed in
# ``NodeStatus.left_behind`` for this long.
BEHIND_S: Final = 60.0
# A step of an erasure that has failed, or could not finish, is tried again after this long.
ERASURE_RETRY_S: Final = 600.0


class SnapshotHost(Protocol):
    """The driver's methods that ``Snapshotter`` calls. Each takes the locks that it needs."""

    @property
    def is_state_corrupt(self) -> bool:
        """Whether the state may be corrupt, and so must not be saved.

        That is so if its hash differs from the other nodes', or after a fatal error.
        """

    @property
    def is_disk_almost_full(self) -> bool:
        """Whether this node's disk is so full that writes which need space may be refused."""

    @property
    def applied_index(self) -> int:
        """The last entry that the state machine has applied."""

    def begin_save(self) -> tuple[int, Callable[[], None]]:
        """Capture the state. Return its applied index, and a function that saves it."""

    def position_for(self, member_id: MemberId, index: int) -> Snapshot | None:
        """If the follower is a witness, return the snapshot metadata to send it; otherwise None.

        A witness stores no state, so it gets only the index, term and membership. ``index`` is the
        last entry that this node's saved state includes.
        """

    def live_match_indexes(self) -> list[int]:
        """Return the match index of each follower that is connected and answers.

        The list is empty unless this node leads.
        """

    def has_absent_voter(self) -> bool:
        """Whether some other voter is not known to run."""

    def seal_log(self, index: int) -> int:
        """End the log segment that has the entry ``index``. Return the next one's first index."""

    def compact_log(self, index: int) -> None:
        """Drop the entries before ``index``, on disk and in the core."""

    def snapshot_ended(self, member_id: MemberId, index: int | None) -> None:
        """Tell the Raft core that the follower ``member_id`` has installed a snapshot.

        ``index`` is the snapshot's last index, or None if the transfer failed.
        """

    def post(self, message: Message) -> None:
        """Send this message. It may be lost."""

    def reply_to_snapshot_chunk(
        self, chunk: SnapshotChunk, received_bytes: int, outcome: SnapshotOutcome
    ) -> None:
        """Tell the leader, in reply to ``chunk``, how much of the snapshot has arrived."""

    def install(self, snapshot: Snapshot, replace_state: Callable[[], None]) -> bool:
        """Call ``replace_state``, which replaces this node's state with a received snapshot.

        If this node has already applied the snapshot's index, do nothing and return False.
        """


@dataclass
class _OutgoingTransfer:
    """A snapshot being sent to one follower."""

    member_id: MemberId
    reader: SnapshotReader
    snapshot_id: int
    began_s: float
    sent_s: float
    window: SendWindow  # The snapshotter's lock guards it.
    # The number of resends since the follower last answered. The transfer times out by this count
    # and not by elapsed time. A follower only ever replies to chunks, so it is also silent while we
    # are too busy to send any.
    resends_count: int = 0


@dataclass
class _IncomingTransfer:
    """A snapshot being received by this node."""

    last_chunk: SnapshotChunk
    writer: SnapshotWriter
    heard_s: float = 0.0  # when the last chunk came
    is_complete: bool = False


class Snapshotter:
    """Saves this node's state, and sends and receives snapshots.

    The thread ``state-flusher`` saves the state, opens snapshots for sending, and installs received
    ones. The thread ``snapshot-transfer`` reads outgoing chunks and writes incoming ones.
    """

    def __init__(
        self,
        member_id: MemberId,
        disk: ReplicationLog,
        machine: StateMachine,
        host: SnapshotHost,
        log_bytes_max: int,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._member_id = member_id
        self._disk = disk
        self._machine = machine
        self._host = host
        self._log_bytes_max = log_bytes_max
        # Guards the following fields. Hold it for work in memory only. It may be taken while the
        # node's lock is held.
        self._lock = threading.Lock()
        self._due = threading.Condition(self._lock)
        self._term = 0  # the term that this node leads; 0 if it does not lead
        self._wanted: set[MemberId] = set()  # followers whose transfer has not begun
        self._begun_s: dict[MemberId, float] = {}  # when each follower's last transfer began
        self._outgoing: dict[MemberId, _OutgoingTransfer] = {}
        # Transfers that have ended. The thread state-flusher still has to close their snapshots.
        self._finished: list[_OutgoingTransfer] = []
        # For each follower that has installed a snapshot: the snapshot's index, and when that was.
        self._installed: dict[MemberId, tuple[int, float]] = {}
        self._snapshot_bytes = 0  # the size of the last snapshot that was sent
        # Follower -> the last time that it needed two snapshots in a row, which shows that it can't
        # keep up.
        self._behind_s: dict[MemberId, float] = {}
        self._incoming: _IncomingTransfer | None = None
        # Set by ``wake``, to make the thread ``state-flusher`` skip its next sleep.
        self._is_woken = False
        self._stopping = False
        # The work queue of the thread ``snapshot-transfer``. None makes the thread exit.
        self.transfer_tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        # Held while the state is saved or replaced. Guards the following fields. Taken before any
        # other lock.
        self._saving = threading.Lock()
        self._saved_index = machine.position.index
        self._saved_s = self._clock.now_s()
        self._saved_log_bytes = 0  # the size of the log after the last save
        self._save_share = random.uniform(SAVE_SHARE_MIN, 1)
        # True if the log keeps entries that could be compacted, because a follower still needs
        # them.
        self._is_log_pinned = False
        self._erasure = ErasureSchedule(
            disk.directory, clock, is_new=not self._saved_index, fsync=disk.is_synced
        )
        self._erasure_retry_s = 0.0
        # The entries before this index may hold deleted data, so the log's tail excludes them.
        self._erase_before = 0
        self._is_state_erased = False  # True while a due erasure waits only for the log
        self.alarm = ""  # why the state can't be saved; "" if it can
        self.install_alarm = ""  # why the last snapshot was not installed; "" if it was

    # ---- Any thread, any lock held -------------------------------------------------------------

    def set_leader_term(self, term: int) -> None:
        """Set the term that this node leads, or 0 if it does not lead.

        A change cancels all outgoing transfers.
        """
        with self._lock:
            if term != self._term:
                self._term = term
                self._wanted.clear()
                self._installed.clear()
                self._behind_s.clear()
                self._finished += self._outgoing.values()
                self._outgoing.clear()
                self._due.notify()

    def wake(self) -> None:
        """Wake the thread that saves the state, so that it checks whether a save is due."""
        with self._lock:
            self._is_woken = True
            self._due.notify()

    def request_snapshot(self, member_id: MemberId, match_index: int) -> None:
        """Schedule a snapshot for this follower, whose log matches up to ``match_index``."""
        with self._lock:
            installed_index, _ = self._installed.get(member_id, (0, 0.0))
            if self._is_pinned_locked(member_id) and match_index <= installed_index:
                self._behind_s[member_id] = self._clock.now_s()
                log.warning(
                    "member=%s can't keep up: while it copied the state, the log entries that it needs "
                    "next were deleted, so it copies the state again. Let all nodes keep a longer log",
                    member_id,
                )
            self._wanted.add(member_id)
            self._due.notify()

    def _is_pinned_locked(self, member_id: MemberId) -> bool:
        if member_id not in self._installed:
            return False
        _, installed_s = self._installed[member_id]
        return self._clock.now_s() - installed_s < PINNED_AFTER_S

    def progress(self) -> dict[MemberId, float]:
        """For each follower that is being sent a snapshot: the fraction received, from 0 to 1."""
        with self._lock:
            waiting = dict.fromkeys(self._wanted, 0.0)
            sent = {
                member_id: outgoing.window.acknowledged_bytes / outgoing.reader.size_bytes
                for member_id, outgoing in self._outgoing.items()
            }
            return waiting | sent

    def resend(self, member_id: MemberId) -> None:
        """Resend the unacknowledged snapshot chunks to this follower, which may have lost them."""
        self.transfer_tasks.put(partial(self._resend, member_id))

    # ---- Thread snapshot-transfer ----------------------------------------------------------------

    def run_transfer_tasks(self) -> None:
        """The thread snapshot-transfer: run the queued tasks until ``stop``."""
        while (task := self.transfer_tasks.get()) is not None:
            task()

    def _resend(self, member_id: MemberId) -> None:
        with self._lock:
            outgoing = self._outgoing.get(member_id)
            term = self._term
            if outgoing is None:
                return
            outgoing.window.rewind()
            # If the follower already has all bytes, this sends an empty chunk. The follower's reply
            # then shows that it is still alive while it installs the snapshot.
            span = self._take_next_chunk_locked(outgoing)
        self._send_chunk(outgoing, term, span)

    def _fill_window(self, outgoing: _OutgoingTransfer, term: int) -> None:
        """Send as many of the next chunks as the window allows."""
        window, spans = outgoing.window, []
        with self._lock:
            while window.is_open and window.next_offset < outgoing.reader.size_bytes:
                spans.append(self._take_next_chunk_locked(outgoing))
        for span in spans:
            self._send_chunk(outgoing, term, span)

    def _take_next_chunk_locked(self, outgoing: _OutgoingTransfer) -> range:
        """Count the next chunk as sent, and return the offsets of its bytes."""
        offset = outgoing.window.next_offset
        outgoing.sent_s = self._clock.now_s()
        size_bytes = min(outgoing.window.chunk_bytes, outgoing.reader.size_bytes - offset)
        outgoing.window.on_sent(size_bytes, outgoing.sent_s)
        return range(offset, offset + size_bytes)

    def _send_chunk(self, outgoing: _OutgoingTransfer, term: int, span: range) -> None:
        try:
            data = outgoing.reader.read(span.start, len(span))
        except OSError as error:  # for example, the transfer has ended and closed the file
            log.debug("snapshot not sent: %s", error)
            return
        self._host.post(
            SnapshotChunk(
                sender=self._member_id,
                to=outgoing.member_id,
                term=term,
                snapshot_id=outgoing.snapshot_id,
                offset=span.start,
                data=data,
                is_last=span.start + len(data) == outgoing.reader.size_bytes,
            )
        )

    def on_reply(self, reply: SnapshotReply) -> None:
        """Handle a follower's reply to a snapshot chunk, and send the next chunks.

        The reply must be from the current term.
        """
        with self._lock:
            outgoing = self._outgoing.get(reply.sender)
            if outgoing is None or outgoing.snapshot_id != reply.snapshot_id:
                return
            outgoing.resends_count = 0
            index, size_bytes = None, outgoing.reader.size_bytes
            if reply.outcome is SnapshotOutcome.INSTALLED:
                # The follower now needs the log entries that follow the snapshot. They are safe
                # from compaction only while the follower is in _outgoing or _installed. So add it
                # to _installed before removing it from _outgoing.
                index = outgoing.reader.index
                self._installed[reply.sender] = (index, self._clock.now_s())
            if reply.outcome is not SnapshotOutcome.MORE:
                self._finished.append(self._outgoing.pop(reply.sender))
                self._due.notify()
            elif outgoing.window.acknowledged_bytes < reply.received_bytes <= size_bytes:
                outgoing.window.on_acknowledged(reply.received_bytes, self._clock.now_s())
        if reply.outcome is SnapshotOutcome.MORE:
            self._fill_window(outgoing, reply.term)
            return
        if index is not None:
            took_s = self._clock.now_s() - outgoing.began_s
            log.info("snapshot installed by member=%s seconds=%.1f", reply.sender, took_s)
        self._host.snapshot_ended(reply.sender, index)

    @property
    def is_receiving(self) -> bool:
        return self._incoming is not None

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot has arrived, and is being verified or loaded."""
        incoming = self._incoming
        return incoming is not None and incoming.is_complete

    def left_behind(self, membership: Membership) -> tuple[str, ...]:
        """Return the names of members that needed another snapshot soon after installing one.

        The log is compacted faster than those members can catch up. This may be called with or
        without the node's lock.
        """
        latest_s = self._clock.now_s() - BEHIND_S
        with self._lock:
            behind = [m for m, seen_s in self._behind_s.items() if seen_s > latest_s]
        return tuple(m.node_id for m in membership.members if m.member_id in behind)

    def on_chunk(self, chunk: SnapshotChunk) -> None:
        """Handle a snapshot chunk from the leader of the current term."""
        with self._lock:
            incoming = self._incoming
            is_installing = incoming is not None and incoming.is_complete
        if incoming is not None and is_installing:
            # A snapshot is being installed. Acknowledge resent chunks of that snapshot, and ignore
            # chunks of any other. The leader will resend those later.
            if incoming.last_chunk.snapshot_id == chunk.snapshot_id:
                self._host.reply_to_snapshot_chunk(
                    chunk, incoming.writer.received_bytes, SnapshotOutcome.MORE
                )
            return
        if incoming is None or incoming.last_chunk.snapshot_id != chunk.snapshot_id:
            if chunk.offset:
                self._host.reply_to_snapshot_chunk(chunk, 0, SnapshotOutcome.REFUSED)
                return
            if incoming is not None:
                incoming.writer.abort()
            log.info("receiving a snapshot from=%s", chunk.sender)
            try:
                incoming = _IncomingTransfer(chunk, self._machine.receive_snapshot())
            except OSError as error:
                self.install_alarm = f"a snapshot can't be received: {error}"
                log.error("%s", self.install_alarm)
                with self._lock:
                    self._incoming = None
                self._host.reply_to_snapshot_chunk(chunk, 0, SnapshotOutcome.REFUSED)
                return
        incoming.last_chunk, incoming.heard_s = chunk, self._clock.now_s()
        is_whole = False
        if chunk.offset == incoming.writer.received_bytes:
            try:
                incoming.writer.write(chunk.data)
            except OSError as error:
                self._reject_snapshot(incoming, error)
                return
            is_whole = chunk.is_last
        with self._lock:
            self._incoming = incoming
            # Set ``is_complete`` only here, together with ``_incoming``. If it were set earlier,
            # the thread state-flusher could install the snapshot and clear ``_incoming`` first. The
            # assignment above would then restore ``_incoming``, and the snapshot would be installed
            # twice.
            incoming.is_complete = is_whole
            if is_whole:
                self._due.notify()
                return
        received_bytes = incoming.writer.received_bytes
        self._host.reply_to_snapshot_chunk(chunk, received_bytes, SnapshotOutcome.MORE)

    def _abort_stalled_incoming(self) -> None:
        """Drop a partial snapshot whose leader went silent. The next leader may not send one."""
        with self._lock:
            incoming = self._incoming
            if (
                not incoming
                or incoming.is_complete
                or self._clock.now_s() < incoming.heard_s + TRANSFER_TIMEOUT_S
            ):
                return
            self._incoming = None
        log.warning(
            "snapshot transfer timed out: no chunk from member=%s", incoming.last_chunk.sender
        )
        incoming.writer.abort()

    def _reject_snapshot(self, incoming: _IncomingTransfer, error: Exception) -> None:
        self.install_alarm = f"a snapshot can't be installed: {error}"
        log.error("%s", self.install_alarm)
        incoming.writer.abort()
        with self._lock:
            self._incoming = None
        self._host.reply_to_snapshot_chunk(incoming.last_chunk, 0, SnapshotOutcome.REFUSED)

    # ---- Thread state-flusher ------------------------------------------------------------------

    def run(self) -> None:
        """Run the thread state-flusher: save the state, and send and install snapshots.

        After ``stop``, save the state once more and return.
        """
        while not self._stopping:
            self._check_log_files_exist()
            with self._lock:
                has_work = self._is_woken or self._finished or self.is_installing
                if not (has_work or self._startable_transfers_locked()):
                    self._due.wait(POLL_S)
                self._is_woken = False
                over, self._finished = self._finished, []
                wanted = self._startable_transfers_locked()
            for outgoing in over:
                outgoing.reader.close()
            self._install_received()
            if self._is_save_due():
                self.save()
            elif self._is_log_pinned:
                self._compact_unpinned_entries()
            self.erase_if_due()
            for member_id in wanted:
                self._begin_sending(member_id)
            self._check_transfer_timeouts()
            if self.is_receiving:
                self.transfer_tasks.put(self._abort_stalled_incoming)
        self.save()
        if self._machine.erases and self._erasure.is_pending and not self._host.is_state_corrupt:
            with self._saving, suppress(OSError, StateError):
                self._machine.erase_if_quick()

    def _check_log_files_exist(self) -> None:
        """Raise DataFilesDeletedError if a file of the log was deleted, as writes would be lost."""
        if path := self._disk.missing_file():
            raise DataFilesDeletedError(path)

    def _startable_transfers_locked(self) -> list[MemberId]:
        # Start at most one transfer to each follower in RETRY_S. A follower may keep refusing
        # snapshots, for example because its disk is full, and each attempt makes a copy of the
        # state.
        latest_s = self._clock.now_s() - RETRY_S
        ready = [m for m in self._wanted if self._begun_s.get(m, latest_s) <= latest_s]
        return ready[: TRANSFERS_MAX - len(self._outgoing)]

    def stop(self) -> None:
        """Make ``run`` and ``run_transfer_tasks`` return."""
        with self._lock:
            self._stopping = True
            self._due.notify()
        self.transfer_tasks.put(None)

    def _is_save_due(self) -> bool:
        if self._machine.wants_save_retry if self.alarm else self._machine.wants_save:
            return True
        if (growth_bytes := self._disk.size_bytes - self._saved_log_bytes) > 0:
            log_bytes = self._save_share * self._affordable_log_bytes() / 2
            # Save when the log has grown enough. A long command is logged in chunks; don't count
            # those of an incomplete command. A save would have to copy them into the state file,
            # and so free nothing.
            if growth_bytes > log_bytes + sum(self._machine.parts.progress().values()):
                return True
        interval_s = self._save_share * SAVE_INTERVAL_S
        if self._host.is_disk_almost_full:
            interval_s = RETRY_S if self.alarm else FULL_DISK_SAVE_INTERVAL_S
        return self._clock.now_s() - self._saved_s > interval_s

    def _affordable_log_bytes(self) -> int:
        """Return the log's size limit, which is lower than configured while disk space is short.

        The log must not take the last free space, because the deletions that would free space have
        to be logged too.
        """
        free_bytes = self._disk.bytes_free()
        # The log keeps its configured size limit while there is enough free space. A witness keeps
        # that limit even if space is short. It saves no state, so the entries that it drops are
        # lost to it.
        if free_bytes >= DISK_WARNING_BYTES or self._disk.is_witness:
            return self._log_bytes_max
        shortest_bytes = self._log_bytes_max // SHORT_LOG_DIVISOR
        return min(self._log_bytes_max, max(shortest_bytes, free_bytes // FREE_SPACE_DIVISOR))

    def save(self) -> None:
        """Save the state and compact the log. Any thread. A failure sets ``alarm``."""
        with self._saving:
            if not self._host.is_state_corrupt:
                self._save()

    def _save(self) -> None:
        try:
            if self._host.applied_index > self._saved_index:
                index, save = self._host.begin_save()
                self._update_erasure(has_deleted=self._machine.take_has_deleted())
                save()
                self._saved_index = index
        except (OSError, StateError) as error:
            if not self.alarm:
                log.error("the state can't be saved, so the log grows: %s", error)
            self.alarm = f"the state can't be saved: {error}"
        else:
            self.alarm = ""
            self._compact_log()
        self._saved_s = self._clock.now_s()
        self._saved_log_bytes = self._disk.size_bytes
        self._save_share = random.uniform(SAVE_SHARE_MIN, 1)

    def _update_erasure(self, *, has_deleted: bool = False) -> None:
        if self._machine.erases:
            if has_deleted:
                self._erasure.on_deleted()
            self._erasure.write()

    def erase_if_due(self) -> None:
        """Take the next step to erase deleted data, if one is due: see ``ErasureSchedule``."""
        schedule = self._erasure
        if not self._machine.erases or self._host.is_state_corrupt:
            return
        with self._saving:
            if self._clock.now_s() >= self._erasure_retry_s:
                try:
                    if schedule.is_seal_due:
                        self._seal()
                    elif schedule.is_erasure_due and (
                        schedule.is_erasure_overdue or not self._machine.should_postpone_erasure
                    ):
                        self._erase()
                except RecoverableDiskError as error:
                    self._retry_erasure_later(error)
            self._update_erasure()

    def _seal(self) -> None:
        index = self._host.applied_index
        sealed_index = min(index, self._host.seal_log(index) - 1)
        self._erasure.on_sealed(sealed_index)
        # Entries can be applied before this node has written them. They wait for the next round.
        self._update_erasure(has_deleted=sealed_index < index)

    def _erase(self) -> None:
        if self._disk.is_witness and self._host.has_absent_voter():
            self._retry_erasure_later("a voter is down, and this witness has the second copy")
            return
        index = self._erasure.sealed_index
        # The log is sealed already, unless a new leader has replaced the entries after ``index``.
        self._erase_before = self._host.seal_log(index)
        self._save()  # This also compacts the log.
        if self._saved_index >= index and not self._is_state_erased:
            try:
                self._update_erasure(has_deleted=not self._machine.erase())
            except (OSError, StateError) as error:
                self._retry_erasure_later(error)
                return
            self._is_state_erased = True
        if self._is_state_erased and self._disk.first_index > index:
            log.info("erased the data that was deleted up to index=%d", index)
            self._erasure.on_erased()
            self._is_state_erased = False
        else:
            self._retry_erasure_later(self.alarm or "the log's entries are still needed")

    def _retry_erasure_later(self, reason: object) -> None:
        log.warning("deleted data can't be erased yet, and will be tried again: %s", reason)
        self._erasure_retry_s = self._clock.now_s() + ERASURE_RETRY_S

    def _compact_unpinned_entries(self) -> None:
        """Compact the log again, to drop entries that no follower needs any more."""
        with self._saving:
            size_bytes = self._disk.size_bytes
            self._compact_log()
            self._saved_log_bytes -= max(0, size_bytes - self._disk.size_bytes)

    def _compact_log(self) -> None:
        tail = self._disk.tail_start(self._affordable_log_bytes() // 2)
        entries_max = witness.WITNESS_ENTRIES_MAX if self._disk.is_witness else TAIL_ENTRIES_MAX
        tail = max(tail, self._disk.last_index - entries_max + 1, self._erase_before)
        keep = min(self._saved_index + 1, tail)
        with self._lock:
            pins = [o.reader.index + 1 for o in self._outgoing.values()]
            pins += [i + 1 for m, (i, _) in self._installed.items() if self._is_pinned_locked(m)]
        first_index = self._disk.first_index
        pins += [match + 1 for match in self._host.live_match_indexes() if match + 1 >= first_index]
        self._is_log_pinned = min(pins, default=keep) < keep and self._may_retain_log()
        if self._is_log_pinned:
            keep = min(pins)
        if keep > first_index:
            self._host.compact_log(keep)

    def _may_retain_log(self) -> bool:
        """Whether the log is small enough that it may keep old entries for a lagging follower."""
        size_bytes = self._disk.size_bytes
        if size_bytes < PINNED_FACTOR * self._affordable_log_bytes():
            return True
        wanted_bytes = PINNED_FACTOR * max(self._snapshot_bytes, PINNED_BYTES_MIN)
        return size_bytes < min(wanted_bytes, self._disk.bytes_free() // 2)

    def _begin_sending(self, member_id: MemberId) -> None:
        with self._lock:
            term = self._term
            if not term:
                self._wanted.discard(member_id)
                return
        now_s = self._clock.now_s()
        try:
            position = self._host.position_for(member_id, self._saved_index)
            reader = (
                witness.witness_snapshot_reader(position)
                if position
                else self._machine.open_snapshot()
            )
        except (OSError, StateError) as error:
            log.error("a snapshot can't be sent to=%s: %s", member_id, error)
            with self._lock:
                self._begun_s[member_id] = now_s
            return
        window = SendWindow(CHUNK_BYTES)
        outgoing = _OutgoingTransfer(member_id, reader, secrets.randbits(63), now_s, now_s, window)
        with self._lock:
            if self._term == term:
                self._wanted.discard(member_id)
            if self._term != term or member_id in self._outgoing:
                self._finished.append(outgoing)
                return
            self._outgoing[member_id] = outgoing
            self._begun_s[member_id] = now_s
            self._snapshot_bytes = reader.size_bytes
        index = reader.index
        log.info("sending a snapshot to=%s index=%d bytes=%d", member_id, index, reader.size_bytes)
        self._fill_window(outgoing, term)

    def _check_transfer_timeouts(self) -> None:
        now_s = self._clock.now_s()
        with self._lock:
            late = [o for o in self._outgoing.values() if o.sent_s < now_s - RESEND_S]
            for outgoing in late:
                outgoing.sent_s = now_s
                outgoing.resends_count += 1
            silent = [o.member_id for o in late if o.resends_count * RESEND_S > TRANSFER_TIMEOUT_S]
            self._finished += [self._outgoing.pop(member_id) for member_id in silent]
        for member_id in silent:
            log.warning("snapshot transfer timed out: no reply from member=%s", member_id)
            self._host.snapshot_ended(member_id, None)
        for outgoing in late:
            self.resend(outgoing.member_id)

    def _install_received(self) -> None:
        with self._lock:
            incoming = self._incoming
            if incoming is None or not incoming.is_complete:
                return
        try:
            snapshot = incoming.writer.finish()
        except (OSError, StateError) as error:
            self._reject_snapshot(incoming, error)
            return
        # Save the current state first. The snapshot may turn out to be damaged halfway through
        # loading, and the state machine must then be able to reload the old state.
        self.save()
        try:
            with self._saving:
                self._update_erasure(has_deleted=True)  # The snapshot may stand for deletions.
                installed = self._host.install(snapshot, incoming.writer.install)
                if installed:
                    self._saved_index, self.alarm = snapshot.index, ""
        except SnapshotRefusedError as error:
            self._reject_snapshot(incoming, error)
            return
        self.install_alarm = ""
        if installed:
            log.info("installed a snapshot index=%d", snapshot.index)
        incoming.writer.abort()
        with self._lock:
            self._incoming = None
        self._host.reply_to_snapshot_chunk(
            incoming.last_chunk, incoming.writer.received_bytes, SnapshotOutcome.INSTALLED
        )
