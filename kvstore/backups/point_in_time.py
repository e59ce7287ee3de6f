"""Point-in-time recovery: rebuilds a past state from a backup and the archived log.

Points in time are in Unix milliseconds. Log entries have a timestamp in cluster time, and the state
says how far Unix time was ahead of that. The state at a given time has exactly the writes whose
timestamps are not later.

The manager uses this on its own machine. Nodes may keep running, and are not affected.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.backups.log_replay import apply_entry
from kvstore.commands.registry import INTERNAL
from kvstore.persistence.snapshots import load_state_from_db_file, read_backup_header, read_header
from kvstore.persistence.state_schema import StateDbError, StateHeader
from kvstore.state.entry_payload import decode_payload, payload_timestamp, with_timestamp
from kvstore.state.forwarded_script_entries import decode_script_result
from kvstore.state.store import KeyValueStore
from kvstore.state.transactions import decode_exec
from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry, EntryKind
from raft.core.membership import MemberId, Membership
from raft.storage.log_archive import (
    MemberLog,
    committed_prefix,
    ranges_after,
    read_range,
    scan_member_log,
    term_at,
)
from raft.storage.wal_format import IDENTITY_NAME, DataDirError, decode_identity

# A deletion is reported if it removed at least this share of all keys, and this many; or if
# it was a flush that left no key.
_LARGE_SHARE: Final = 0.1
_LARGE_KEYS: Final = 10
MANUAL_BACKUPS_SHOWN: Final = 3
_SCHEDULED: Final = "kv-*.backup"
# Begins the names of a cluster's backups until it has keys, and sorts before every date. So a
# cluster that was started empty by mistake does not put the newest backup into a bucket.
EMPTY_PREFIX: Final = "kv-0_empty_"
_NON_CLIENT_COMMANDS: Final = {*INTERNAL, b"SESSION", b"ONCE"}


class BaseBackup(NamedTuple):
    """A state from which a restore can start."""

    applied_index: int  # of its last entry
    unix_ms: int  # when that was written
    path: Path | None = None  # of the backup; None: the state before the first entry

    @classmethod
    def of(cls, path: Path, header: StateHeader) -> BaseBackup:
        """The base for the backup at ``path`` with this header."""
        unix_ms = header.last_stamp_ms + header.cluster_level.clock_offset_ms
        return cls(header.applied_index, unix_ms, path)

    def load(self) -> tuple[StateHeader, KeyValueStore]:
        """Load the state into memory. Raises StateDbError or OSError."""
        return load_state_from_db_file(self.path) if self.path else (StateHeader(), KeyValueStore())


class RestorableTimeRange(NamedTuple):
    """A range of restorable times, both ends included."""

    begin_ms: int
    end_ms: int


class LogGapError(Exception):
    """Writes before the target time are missing, or may be. The message says what to do."""


class CommitUnconfirmedError(LogGapError):
    """The available logs are a minority's, and can't show which writes were committed."""


class WriteSummary(NamedTuple):
    """A logged write, summarized for an operator who is choosing a restore time."""

    unix_ms: int
    commands: str
    keys: int = 0  # that it deleted
    keys_before: int = 0


class ClusterHistory(NamedTuple):
    """The logs and backups that were found for one cluster."""

    cluster_id: str
    logs: Sequence[MemberLog]  # the best first
    bases: Sequence[BaseBackup]  # the oldest first
    end_ms: int  # the latest time that the end of the log covers
    members: Collection[MemberId]  # that have these logs
    committed_index: int  # what the best log has up to there was committed for sure
    saved: StateHeader  # of the state that the member with the best log has saved
    # The running cluster has confirmed that no committed write is missing.
    is_confirmed: bool = False

    def last_membership(self) -> Membership:
        """The members at the end of the log. Raises DataDirError, ValueError or OSError."""
        for segment_range in reversed([*ranges_after(self.logs, self.saved.applied_index)]):
            for entry in reversed(read_range(segment_range)):
                if entry.kind is EntryKind.MEMBERSHIP:
                    return Membership.decode(entry.data)
        return Membership.decode(self.saved.membership) if self.saved.membership else Membership()

    def needs_confirmation(self, unix_ms: int) -> bool:
        """Whether only the running cluster can tell which writes up to this time were committed."""
        saved_ms = self.saved.last_stamp_ms + self.saved.cluster_level.clock_offset_ms
        return saved_ms <= unix_ms and not self.last_membership().has_quorum(self.members)

    def has_entry(self, term: int, index: int) -> bool:
        """Whether the log has this committed entry. Raises DataDirError or OSError."""
        return index <= self.committed_index or term_at(self.logs, index) == term

    def spans(self) -> list[RestorableTimeRange]:
        """The time ranges that can be restored. Raises OSError."""
        spans: list[RestorableTimeRange] = []
        reached = -1
        last_index = self.logs[0].last[1]
        for index, unix_ms, _ in self.bases:
            if index <= reached:
                continue  # it is within the last span
            reached, segment_range = index, None
            for segment_range in ranges_after(self.logs, index):
                reached = segment_range.end - 1
            if reached == last_index:
                spans.append(RestorableTimeRange(unix_ms, self.end_ms))
            elif segment_range is not None:
                spans.append(RestorableTimeRange(unix_ms, segment_range.written_ms()))
        return spans

    def base_backup_for_time(self, unix_ms: int) -> BaseBackup | None:
        """The base from which a restore to this time starts; None if the time is not covered."""
        if not any(begin <= unix_ms <= end for begin, end in self.spans()):
            return None
        return [base for base in self.bases if base.unix_ms <= unix_ms][-1]


class Replay:
    """Replays the log on a base up to a target time, and records notable writes on the way."""

    def __init__(
        self,
        history: ClusterHistory,
        base: BaseBackup,
        unix_ms: int,
        progress: Callable[[int], object],
    ) -> None:
        """``progress`` is called periodically with the time reached."""
        self._history, self._base, self._unix_ms = history, base, unix_ms
        self._progress = progress
        self.last_large_deletion: WriteSummary | None = None  # that the restored state includes
        self.first_excluded_write: WriteSummary | None = None
        self.certain_ms = 0  # the latest time seen that needs no confirmation; 0: none
        self.first_uncertain_write: WriteSummary | None = None  # that this time leaves out

    def __call__(self, header: StateHeader, store: KeyValueStore) -> StateHeader:
        """Apply the log to the base. Raises LogGapError, ValueError, NewerProgramNeededError, OSError."""
        for segment_range in ranges_after(self._history.logs, self._base.applied_index):
            entries = read_range(segment_range)
            for at, entry in enumerate(entries):
                joined = store.parts.reassemble(entry, with_timestamp)
                entry_ms = _entry_unix_ms(joined, store)
                if store.applied_index <= self._history.committed_index:
                    self.certain_ms = max(_last_unix_ms(store), entry_ms - 1)
                if entry_ms > self._unix_ms or self._ends_at_last_committed(header, store):
                    self._check_committed(header, store.applied_index)
                    self._record_first_excluded(entries[at:], store)
                    return header
                if store.applied_index >= self._history.committed_index:
                    self._record_first_uncertain(joined, entry_ms)
                keys_before = len(store)
                header = apply_entry(header, store, entry)
                gone = keys_before - len(store)
                if gone >= _LARGE_KEYS or gone == keys_before > 0:
                    self._record_mass_deletion(joined, entry_ms, gone, keys_before)
            self._progress(entry_ms)
        if store.applied_index < self._history.logs[0].last[1]:
            raise LogGapError("a part of the log before that moment is missing")
        if store.applied_index <= self._history.committed_index:
            self.certain_ms = _last_unix_ms(store)
        is_complete = self._history.is_confirmed or self._has_quorum(header)
        if not (is_complete or self._ends_at_last_committed(header, store)):
            raise CommitUnconfirmedError(
                "other nodes may have later writes from before that moment"
            )
        self._check_committed(header, store.applied_index)
        return header

    def _ends_at_last_committed(self, header: StateHeader, store: KeyValueStore) -> bool:
        """Whether a minority's logs confirm no more than ``store`` has, and that has the target time.

        Later writes of the same millisecond may be missing then. No time can name a point between
        them, and to refuse this one would cost a committed write.
        """
        is_last = store.applied_index == self._history.committed_index
        return is_last and _last_unix_ms(store) == self._unix_ms and not self._has_quorum(header)

    def _record_first_uncertain(self, entry: Entry, entry_ms: int) -> None:
        if self.first_uncertain_write is None and (commands := _client_command_names(entry)):
            self.first_uncertain_write = WriteSummary(entry_ms, commands)

    def _has_quorum(self, header: StateHeader) -> bool:
        """Whether nothing was committed that is not in one of the logs."""
        return Membership.decode(header.membership).has_quorum(self._history.members)

    def _check_committed(self, header: StateHeader, index: int) -> None:
        # One node alone may have entries that the others have replaced. It knows only when it has
        # saved its state, or the cluster has confirmed them.
        if index > self._history.committed_index and not self._has_quorum(header):
            raise CommitUnconfirmedError(
                "it is not sure yet that the last writes before that moment were committed"
            )

    def _record_first_excluded(self, entries: Sequence[Entry], store: KeyValueStore) -> None:
        chunks = ChunkAssembler(store.parts.saved())  # a copy, which goes on
        for entry in entries:
            joined = chunks.reassemble(entry, with_timestamp)
            if commands := _client_command_names(joined):
                self.first_excluded_write = WriteSummary(_entry_unix_ms(joined, store), commands)
                return
            chunks.apply([entry], lambda _: [None], with_timestamp)

    def _record_mass_deletion(
        self, entry: Entry, entry_ms: int, gone: int, keys_before: int
    ) -> None:
        commands = _client_command_names(entry) if gone >= _LARGE_SHARE * keys_before else ""
        if commands and (gone >= _LARGE_KEYS or "FLUSH" in commands):
            self.last_large_deletion = WriteSummary(entry_ms, commands, gone, keys_before)


def _last_unix_ms(store: KeyValueStore) -> int:
    """The Unix time of the last entry that ``store`` has applied."""
    return store.last_stamp_ms + store.cluster_level.clock_offset_ms


def _entry_unix_ms(entry: Entry, store: KeyValueStore) -> int:
    """The Unix time of ``entry``, which must be the next one for ``store``."""
    timestamp_ms = payload_timestamp(entry.data) if entry.kind is EntryKind.COMMAND else 0
    return max(timestamp_ms, store.last_stamp_ms) + store.cluster_level.clock_offset_ms


def _client_command_names(entry: Entry) -> str:
    """The names of the client commands in ``entry``; "" if it has none."""
    if entry.kind is not EntryKind.COMMAND:
        return ""
    names: dict[bytes, None] = {}
    for _, argv in decode_payload(entry.data)[1]:
        if argv[0] == b"ANSWER":
            _, argv = decode_script_result(argv)
        elif argv[0] == b"DELIVER":
            argv = argv[2:]
        commands = [argv]
        if argv and argv[0] == b"EXEC":
            commands = [command for _, command in decode_exec(argv).commands]
        names |= dict.fromkeys(command[0].upper() for command in commands if command)
    return ", ".join(name.decode() for name in names if name not in _NON_CLIENT_COMMANDS)


# ---- Finding logs and backups----------------------------------------------------------------------


def _find_files_named(directories: Iterable[Path], pattern: str) -> Iterator[Path]:
    """The files of this name in these directories, and in those up to two levels below."""
    found = (
        path.resolve()
        for directory in directories
        for above in ("", "*/", "*/*/")
        for path in directory.glob(above + pattern)
    )
    yield from dict.fromkeys(found)


def find_histories(
    directories: Sequence[Path], now_ms: int, warn: Callable[[str], object]
) -> list[ClusterHistory]:
    """The histories of all clusters with node data in these directories, oldest first.

    ``warn`` is called for each directory that can't be used.
    """
    members: defaultdict[str, dict[MemberId, MemberLog]] = defaultdict(dict)
    written_ms: defaultdict[str, int] = defaultdict(int)
    saved: dict[MemberId, StateHeader] = {}
    for path in _find_files_named(directories, IDENTITY_NAME):
        try:
            identity = decode_identity(path, path.read_bytes())
            log = scan_member_log(path.parent)
            if log is None or not identity.cluster_id:
                continue
            its_end_ms = max(
                (segment_range.written_ms() for segment_range in log.ranges[-1:]), default=0
            )
        except (DataDirError, OSError) as error:
            warn(f"{path.parent} is left out: {getattr(error, 'reason', None) or error}")
            continue
        cluster_id = identity.cluster_id
        written_ms[cluster_id] = max(written_ms[cluster_id], its_end_ms)
        copy = members[cluster_id].get(identity.member_id)
        if copy is None or copy.last < log.last:
            members[cluster_id][identity.member_id] = log
            saved[identity.member_id] = _saved_header(path.with_name("state.db"))
    bases = _scheduled_backups(directories, members)
    manual = [
        (_owning_cluster(header, members), BaseBackup.of(path, header), header)
        for path, header in find_manual_backups(directories).headers.items()
    ]
    saved_index = {member_id: header.applied_index for member_id, header in saved.items()}
    in_order = sorted(members, key=lambda cluster_id: written_ms[cluster_id])
    histories = []
    for cluster_id in in_order:
        its = members[cluster_id]
        best_first = sorted(its, key=lambda member_id: its[member_id].last, reverse=True)
        best, *others = best_first
        logs = [its[best], *(committed_prefix(its[other], saved_index[other]) for other in others)]
        more = (
            b for owner, b, h in manual if owner == cluster_id and _is_committed_prefix(h, logs)
        )
        its_bases = sorted(
            [*_empty_base_backup(logs), *more, *bases[cluster_id]],
            key=lambda base: base.applied_index,
        )
        histories.append(
            ClusterHistory(
                cluster_id,
                logs,
                its_bases,
                # The others were followed by this one.
                now_ms if cluster_id == in_order[-1] else written_ms[cluster_id],
                best_first,
                saved_index[best],
                saved[best],
            )
        )
    return histories


def _saved_header(path: Path) -> StateHeader:
    """The header of a node's saved state; an empty one if it can't be read just now."""
    try:
        return read_header(path)
    except (StateDbError, OSError):
        return StateHeader()


def _scheduled_backups(
    directories: Sequence[Path], members: Mapping[str, Mapping[MemberId, MemberLog]]
) -> defaultdict[str, list[BaseBackup]]:
    """The scheduled backups by cluster."""
    found: defaultdict[str, list[BaseBackup]] = defaultdict(list)
    for path in _find_files_named(directories, _SCHEDULED):
        owner = path.stem.removeprefix("kv-").partition("-")[2]
        if owner and owner not in members:
            continue
        try:
            header = read_header(path)
        except (StateDbError, OSError):
            continue  # another user's, or it was removed just now
        # An older version wrote it if it has no owner.
        found[owner or _owning_cluster(header, members)].append(BaseBackup.of(path, header))
    return found


def _owning_cluster(
    header: StateHeader, members: Mapping[str, Mapping[MemberId, MemberLog]]
) -> str:
    """The cluster of a backup, by its members; "" if it is none of these."""
    with suppress(ValueError):
        theirs = {member.member_id for member in Membership.decode(header.membership).members}
        return next((cluster_id for cluster_id, its in members.items() if theirs & its.keys()), "")
    return ""


class ManualBackups(NamedTuple):
    """The backups that were made manually, under any name."""

    headers: Mapping[Path, StateHeader]
    damaged: Sequence[Path]  # and those that can't be read


def find_manual_backups(directories: Sequence[Path]) -> ManualBackups:
    """Find the manual backups in these directories, and up to two levels below."""
    of_nodes = {path.parent for path in _find_files_named(directories, IDENTITY_NAME)}
    headers: dict[Path, StateHeader] = {}
    damaged: list[Path] = []
    for path in _find_files_named(directories, "*"):
        if path.parent in of_nodes or path.match(_SCHEDULED):
            continue
        try:
            if (header := read_backup_header(path)) is not None:
                headers[path] = header
        except (StateDbError, OSError):
            damaged.append(path)
    return ManualBackups(headers, damaged)


def _is_committed_prefix(header: StateHeader, logs: Sequence[MemberLog]) -> bool:
    """Whether all that a backup has was committed, as far as the logs know.

    One that was saved from a single node may have entries that the others have replaced.
    """
    if header.applied_index > logs[0].last[1]:
        return False
    try:
        return term_at(logs, header.applied_index) in (None, header.applied_term)
    except (DataDirError, OSError):
        return False


def last_backups(directories: Sequence[Path], unix_ms: int) -> list[Path]:
    """The last backups before ``unix_ms``. Scheduled ones are chosen by their names alone."""
    target = datetime.fromtimestamp(unix_ms / 1000, UTC)
    end = f"kv-{target:%Y%m%dT%H%M%SZ}"
    found = sorted(_find_files_named(directories, _SCHEDULED), key=lambda path: path.name)
    dated = ((path.name.replace(EMPTY_PREFIX, "kv-"), path) for path in found)
    scheduled = {name[len(end) :]: path for name, path in dated if name < end}
    bases = [
        BaseBackup.of(path, header)
        for path, header in find_manual_backups(directories).headers.items()
    ]
    before = [base for base in bases if base.unix_ms <= unix_ms and base.path]
    newest = sorted(before, key=lambda base: base.unix_ms)[-MANUAL_BACKUPS_SHOWN:]
    return [*scheduled.values(), *(base.path for base in newest if base.path)]


def _empty_base_backup(logs: Sequence[MemberLog]) -> Iterator[BaseBackup]:
    """The state before the first entry, if some log still begins there."""
    for segment_range in ranges_after(logs, 0):
        for entry in read_range(segment_range):
            if entry.kind is EntryKind.COMMAND:
                yield BaseBackup(0, payload_timestamp(entry.data))
                return
