"""Point-in-time recovery: rebuilds a past state from a backup and the archived log.

Points in time are in Unix milliseconds. Log entries have their timestamps in *cluster time*, a
clock that nobody can set, and the state records the offset from that clock to Unix time. The state
at a given time includes exactly the writes whose timestamps are not later than that time.

The cluster manager runs this on its own machine. Nodes may keep running, and are not affected.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.node.backups.log_replay import apply_entry
from kvstore.node.backups.mass_deletions import Deletion, DeletionFinder
from kvstore.node.persistence.snapshots import (
    load_state_from_db_file,
    read_backup_header,
    read_header,
)
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.store.commands.registry import INTERNAL
from kvstore.store.state.entry_payload import decode_payload, payload_timestamp, with_timestamp
from kvstore.store.state.forwarded_script_entries import decode_script_result
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import decode_exec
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

MANUAL_BACKUPS_SHOWN: Final = 3
_SCHEDULED: Final = "kv-*.backup"
# The name prefix for backups of a cluster whose backups have all been empty so far. It sorts before
# every dated name. So if a cluster is started empty by mistake, its backups don't look like the
# newest ones in the bucket that backups are copied to.
EMPTY_PREFIX: Final = "kv-0_empty_"
_NON_CLIENT_COMMANDS: Final = {*INTERNAL, b"SESSION", b"ONCE"}


class BaseBackup(NamedTuple):
    """A state from which a restore can start to replay the log: a backup, or the empty state."""

    applied_index: int  # the index of the last log entry that the state includes
    unix_ms: int  # the Unix time of the last log entry that the state includes
    path: Path | None = None  # the backup's file; None for the empty state before the first entry

    @classmethod
    def of(cls, path: Path, header: StateHeader) -> BaseBackup:
        """Describe the backup at ``path``, whose header is ``header``."""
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
    """Too few nodes' logs are available to tell which writes were committed."""


class WriteSummary(NamedTuple):
    """A logged write, summarized for an operator who is choosing a restore time."""

    unix_ms: int
    commands: str


class ClusterHistory(NamedTuple):
    """The logs and backups that were found for one cluster."""

    cluster_id: str
    logs: Sequence[MemberLog]  # one for each member, the most up-to-date log first
    bases: Sequence[BaseBackup]  # the states from which a restore can start, the oldest first
    # The latest time that can be restored. For the current cluster that is now. For a cluster that
    # has since been replaced, it is the time of its last write.
    end_ms: int
    members: Collection[MemberId]  # the members whose logs were found
    # The most up-to-date log, ``logs[0]``, is known to be committed up to this index.
    committed_index: int
    saved: StateHeader  # the header of the state file that belongs to ``logs[0]``
    # True if the running cluster has confirmed that ``logs`` contain every committed write.
    is_confirmed: bool = False

    def last_membership(self) -> Membership:
        """Return the log's final membership. Raises DataDirError, ValueError or OSError."""
        for segment_range in reversed([*ranges_after(self.logs, self.saved.applied_index)]):
            for entry in reversed(read_range(segment_range)):
                if entry.kind is EntryKind.MEMBERSHIP:
                    return Membership.decode(entry.data)
        return Membership.decode(self.saved.membership) if self.saved.membership else Membership()

    def needs_confirmation(self, unix_ms: int) -> bool:
        """Whether a restore to ``unix_ms`` has to ask the running cluster what was committed.

        It need not ask in two cases:

        - We have the logs of a majority of the members.
        - The saved state, which holds only committed writes, is newer than ``unix_ms``.
        """
        saved_ms = self.saved.last_stamp_ms + self.saved.cluster_level.clock_offset_ms
        return saved_ms <= unix_ms and not self.last_membership().has_quorum(self.members)

    def has_entry(self, term: int, index: int) -> bool:
        """Whether the logs contain the committed entry with this term and index.

        Raises DataDirError or OSError.
        """
        return index <= self.committed_index or term_at(self.logs, index) == term

    def spans(self) -> list[RestorableTimeRange]:
        """The time ranges that can be restored. Raises OSError."""
        spans: list[RestorableTimeRange] = []
        reached = -1
        last_index = self.logs[0].last[1]
        for index, unix_ms, _ in self.bases:
            if index <= reached:
                # This backup belongs to the previous range, but is dated before it if the clock
                # was set back in between.
                if spans and unix_ms < spans[-1].begin_ms:
                    spans[-1] = spans[-1]._replace(begin_ms=unix_ms)
                continue
            reached, segment_range = index, None
            for segment_range in ranges_after(self.logs, index):
                reached = segment_range.end - 1
            if reached == last_index:
                spans.append(RestorableTimeRange(unix_ms, self.end_ms))
            elif segment_range is not None:
                spans.append(RestorableTimeRange(unix_ms, segment_range.written_ms()))
        return spans

    def base_backup_for_time(self, unix_ms: int) -> BaseBackup | None:
        """Return the backup from which a restore to ``unix_ms`` starts; None if none can."""
        if not any(begin <= unix_ms <= end for begin, end in self.spans()):
            return None
        return [base for base in self.bases if base.unix_ms <= unix_ms][-1]


class Replay:
    """Replays the log on top of a backup, up to a target time.

    On the way it records the writes that help an operator to check the choice of that time.
    """

    def __init__(
        self,
        history: ClusterHistory,
        base: BaseBackup,
        unix_ms: int,
        progress: Callable[[int], object],
    ) -> None:
        """``progress`` is called after each log segment, with the Unix time reached so far."""
        self._history, self._base, self._unix_ms = history, base, unix_ms
        self._progress = progress
        self.large_deletions: Sequence[Deletion] = ()  # among the replayed writes, latest first
        self.first_excluded_write: WriteSummary | None = None
        # All writes up to this Unix time are known to be committed. It rises during the replay, and
        # starts at 0.
        self.certain_ms = 0
        # The first client write that is not known to be committed. A restore that stops at the last
        # write known to be committed would lose it.
        self.first_uncertain_write: WriteSummary | None = None

    def __call__(self, header: StateHeader, store: KeyValueStore) -> StateHeader:
        """Apply the log to ``store`` up to the target time, and return the updated header.

        Raises LogGapError, ValueError, NewerProgramNeededError or OSError.
        """
        with closing(DeletionFinder(store)) as finder:
            header = self._apply_log(header, store)
        self.large_deletions = finder.list_large_deletions()
        return header

    def _apply_log(self, header: StateHeader, store: KeyValueStore) -> StateHeader:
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
                header = apply_entry(header, store, entry)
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
        """Whether the replay should end now, at the last entry that is known to be committed.

        It should if we have the logs of only a minority, and this entry has exactly the target
        time. Later writes of the same millisecond are then omitted, because they may be
        uncommitted.

        Refusing the restore would be worse. The operator would have to choose an earlier
        millisecond, and would lose this committed entry too.
        """
        is_last = store.applied_index == self._history.committed_index
        return is_last and _last_unix_ms(store) == self._unix_ms and not self._has_quorum(header)

    def _record_first_uncertain(self, entry: Entry, entry_ms: int) -> None:
        if self.first_uncertain_write is None and (commands := _client_command_names(entry)):
            self.first_uncertain_write = WriteSummary(entry_ms, commands)

    def _has_quorum(self, header: StateHeader) -> bool:
        """Whether we have the logs of a majority, which together hold every committed entry."""
        return Membership.decode(header.membership).has_quorum(self._history.members)

    def _check_committed(self, header: StateHeader, index: int) -> None:
        # Entries after ``committed_index`` may never have been committed. Trust them only if we
        # have the logs of a majority of the members.
        if index > self._history.committed_index and not self._has_quorum(header):
            raise CommitUnconfirmedError(
                "it is not sure yet that the last writes before that moment were committed"
            )

    def _record_first_excluded(self, entries: Sequence[Entry], store: KeyValueStore) -> None:
        # A long command is split over several log entries, and its first pieces may already be in
        # the store. ``entries`` lie after the target time and must not change the store, so
        # reassemble the command in a copy.
        chunks = ChunkAssembler(store.parts.saved())
        for entry in entries:
            joined = chunks.reassemble(entry, with_timestamp)
            if commands := _client_command_names(joined):
                self.first_excluded_write = WriteSummary(_entry_unix_ms(joined, store), commands)
                return
            chunks.apply([entry], lambda _: [None], with_timestamp)


def _last_unix_ms(store: KeyValueStore) -> int:
    """The Unix time of the last entry that ``store`` has applied."""
    return store.last_stamp_ms + store.cluster_level.clock_offset_ms


def _entry_unix_ms(entry: Entry, store: KeyValueStore) -> int:
    """Return the Unix time of ``entry``, which must be the next entry for ``store`` to apply."""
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
    """Yield the paths that match ``pattern`` in these directories, or up to two levels below."""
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
    """Find the logs and backups of each cluster that has node data in these directories.

    The cluster that was written to last comes last. ``warn`` is called for each data directory that
    can't be used.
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
                # The current cluster can be restored up to now. A cluster that has since been
                # replaced can be restored only up to its last write.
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
    except StateDbError, OSError:
        return StateHeader()


def _scheduled_backups(
    directories: Sequence[Path], members: Mapping[str, Mapping[MemberId, MemberLog]]
) -> defaultdict[str, list[BaseBackup]]:
    """Return the scheduled backups in these directories, by cluster id."""
    found: defaultdict[str, list[BaseBackup]] = defaultdict(list)
    for path in _find_files_named(directories, _SCHEDULED):
        owner = path.stem.removeprefix("kv-").partition("-")[2]
        if owner and owner not in members:
            continue
        try:
            header = read_header(path)
        except StateDbError, OSError:
            continue  # the file belongs to another user, or was just deleted
        # The old format of the file name has no cluster id. For such a backup, identify the
        # cluster by the member ids in the header.
        found[owner or _owning_cluster(header, members)].append(BaseBackup.of(path, header))
    return found


def _owning_cluster(
    header: StateHeader, members: Mapping[str, Mapping[MemberId, MemberLog]]
) -> str:
    """Return the id of the cluster that made the backup with this header; "" if it is unknown.

    ``members`` has the members of each candidate cluster. The result is the first cluster that
    shares a member with the backup.
    """
    with suppress(ValueError):
        theirs = {member.member_id for member in Membership.decode(header.membership).members}
        return next((cluster_id for cluster_id, its in members.items() if theirs & its.keys()), "")
    return ""


class ManualBackups(NamedTuple):
    """The backups that were made by hand rather than on schedule. They may have any name."""

    headers: Mapping[Path, StateHeader]
    damaged: Sequence[Path]  # files that are damaged backups, or can't be read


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
        except StateDbError, OSError:
            damaged.append(path)
    return ManualBackups(headers, damaged)


def _is_committed_prefix(header: StateHeader, logs: Sequence[MemberLog]) -> bool:
    """Whether a backup contains only committed entries, as far as the logs can tell.

    A backup that was taken from a lone surviving node may include uncommitted entries, which the
    other nodes have replaced since.
    """
    if header.applied_index > logs[0].last[1]:
        return False
    try:
        return term_at(logs, header.applied_index) in (None, header.applied_term)
    except DataDirError, OSError:
        return False


def last_backups(directories: Sequence[Path], unix_ms: int) -> list[Path]:
    """Return the newest backups that were made before ``unix_ms``.

    The result has one scheduled backup for each cluster id, and up to MANUAL_BACKUPS_SHOWN manual
    backups. Scheduled backups are chosen by the date in their names, without reading them.
    """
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
    """If the log is complete from entry 1, yield an empty state that stands in for a backup.

    A restore can then replay the whole log, and needs no backup file.
    """
    for segment_range in ranges_after(logs, 0):
        for entry in read_range(segment_range):
            if entry.kind is EntryKind.COMMAND:
                yield BaseBackup(0, payload_timestamp(entry.data))
                return
