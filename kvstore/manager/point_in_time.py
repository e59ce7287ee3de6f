"""Point-in-time recovery: ``kv-cluster restore --at``.

``kvstore/node/backups/point_in_time.py`` rebuilds the data as it was at the requested time. This module
then either writes that data as a backup for a new cluster, or gives it to
``kvstore/manager/key_restore.py``, which copies selected keys into a running cluster.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.manager.backups import check_may_replace
from kvstore.manager.recovery_queries import nodes_able_to_restore, reread_confirmed_history
from kvstore.manager.status_table import format_duration
from kvstore.manager.timestamps import format_time, local_datetime, parse_time, to_unix_ms
from kvstore.node.backups.log_replay import transform_backup
from kvstore.node.backups.mass_deletions import PAUSE_MS_MAX, Deletion
from kvstore.node.backups.point_in_time import (
    BaseBackup,
    ClusterHistory,
    CommitUnconfirmedError,
    LogGapError,
    Replay,
    find_histories,
    find_manual_backups,
    last_backups,
)
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.store.state.store import KeyValueStore
from kvstore.text import manual_links
from kvstore.text.progress_reports import ManagerError, Report, silent
from raft.core.errors import NewerProgramNeededError
from raft.storage.disk import sync_directory
from raft.storage.wal_format import CorruptLogError, DataDirError

DELETIONS_SHOWN: Final = 10
MINOR_SHARE: Final = 0.1  # a deletion is minor if it has less than this share of the largest one


class PointInTimeRestore:
    """A planned restore: the backup and the log for a point in time, found but not replayed yet."""

    def __init__(
        self,
        directories: Sequence[Path],
        at: str,
        report: Report,
        progress: Report,
        endpoints: Sequence[Address] = (),
    ) -> None:
        """Find the backup and the log from which the state at time ``at`` can be rebuilt.

        Both are searched for in ``directories``. These may hold the logs of only a minority of the
        nodes, which can't prove which writes are committed. Then the running cluster is asked, at
        ``endpoints`` or else at the addresses in the log.

        Raises ManagerError if the files don't cover that time, and ConfigError if ``at`` is
        invalid.
        """
        now = datetime.now(UTC).astimezone()
        try:
            self.unix_ms = to_unix_ms(parse_time(at, now))
        except ValueError as error:
            raise ConfigError(f"--at: {error}, not {at!r}") from None
        now_ms = to_unix_ms(now)
        ago = (
            f", {format_duration((now_ms - self.unix_ms) // 1000)} ago"
            if now_ms >= self.unix_ms
            else ""
        )
        report(f"The moment is {format_time(self.unix_ms)}{ago}.")
        if not ago:
            raise ManagerError("that moment is in the future. For another day, give the date too")
        progress("looking for backups and logs")
        self._progress = progress
        self._replayed, self._base = _find_history(
            directories, endpoints, self.unix_ms, now_ms, report
        )
        # The replay fails if it reaches a write that is not known to be committed. This text is
        # then added to the error message. If the query to the cluster below fails, the reason for
        # that replaces the text.
        self._unconfirmed = "Try again in a minute"

        def reread() -> ClusterHistory:
            self._replayed, self._base = _find_history(
                directories, endpoints, self.unix_ms, now_ms, silent
            )
            return self._replayed

        try:
            if self._replayed.needs_confirmation(self.unix_ms):
                progress("asking the cluster which writes are committed")
                self._replayed = reread_confirmed_history(self._replayed, endpoints, reread)
        except ManagerError as error:
            self._unconfirmed = f"The cluster can't confirm the log here: {error}"
        except _ERRORS as error:
            raise self._to_manager_error(error) from error

    def write_backup(self, path: Path, report: Report) -> None:
        """Replay the log, and write the state as a backup. Raises ManagerError."""
        replay = self._replay(self._base)
        partial = path.with_name(f"{path.name}.partial")
        try:
            transform_backup(self._base.path, partial, replay)
            check_may_replace(path, partial, may_go_back=True)
            partial.replace(path)
            sync_directory(path.parent)
        except _ERRORS as error:
            raise self._to_manager_error(error, replay) from error
        finally:
            partial.unlink(missing_ok=True)
        deletions = self._find_whole_deletions(replay, report)
        if self._base.path and not deletions:
            report(
                "There was no large deletion between the last backup and that moment. To look before "
                f"that backup: --at '{format_time(self._base.unix_ms - 1)}'"
            )
        _report_deletions(deletions, report)
        _report_first_excluded(replay, report)

    @contextmanager
    def open_store(self, report: Report) -> Iterator[KeyValueStore]:
        """Replay the log into a store in memory, whose clock stands at the requested time.

        Raises ManagerError.
        """
        replay = self._replay(self._base)
        try:
            header, store = self._base.load()
            replay(header, store)
        except _ERRORS as error:
            raise self._to_manager_error(error, replay) from error
        _report_deletions(self._find_whole_deletions(replay, report), report)
        _report_first_excluded(replay, report)
        with store.viewed_at(self.unix_ms - store.cluster_level.clock_offset_ms):
            yield store

    def _find_whole_deletions(self, replay: Replay, report: Report) -> Sequence[Deletion]:
        """Return the large deletions that ``replay`` has met, each from its very beginning.

        The backup may have been made during a deletion. Then replay again from an earlier backup.
        """
        base, deletions = self._base, replay.large_deletions
        while base.path and any(
            each.first_ms - base.unix_ms <= PAUSE_MS_MAX and not each.is_flush for each in deletions
        ):
            earlier = self._replayed.base_backup_for_time(base.unix_ms - 1)
            try:
                if earlier is None:
                    raise LogGapError("no earlier backup with its log is here")
                replay = self._replay(earlier)
                replay(*earlier.load())
            except _ERRORS as error:
                report(
                    f"A deletion may have begun before the backup of {format_time(base.unix_ms)}. "
                    f"That can't be checked: {error}."
                )
                break
            base = earlier
            deletions = [
                each for each in replay.large_deletions if each.last_ms >= self._base.unix_ms
            ]
        return deletions

    def _replay(self, base: BaseBackup) -> Replay:
        def on_progress(reached_ms: int) -> None:
            self._progress(f"the log is read up to {local_datetime(reached_ms):%Y-%m-%d %H:%M:%S}")

        return Replay(self._replayed, base, self.unix_ms, on_progress)

    def _to_manager_error(self, error: Exception, replay: Replay | None = None) -> ManagerError:
        if isinstance(error, CommitUnconfirmedError) and replay is not None:
            latest = "These files alone confirm no write since the last backup before that moment"
            with suppress(OSError):
                if self._replayed.base_backup_for_time(replay.certain_ms):
                    latest = _describe_certain_time(replay)
            return ManagerError(
                f"{error}.\n{self._unconfirmed}.\nOr name the data directories of more nodes too: "
                f"--from DIR,DIR\n{latest}.\nIf the other nodes are permanently gone, save all that this "
                f"disk has: see {manual_links.LOST_QUORUM}"
            )
        if isinstance(error, LogGapError):
            return ManagerError(str(error))
        reason = error.reason if isinstance(error, CorruptLogError) else error
        where = f"{error.path}: " if isinstance(error, CorruptLogError) else ""
        return ManagerError(f"the state of that moment can't be made: {where}{reason}")


_ERRORS: Final = (
    *(LogGapError, StateDbError, DataDirError, NewerProgramNeededError),
    *(OSError, ValueError),
)


def _describe_certain_time(replay: Replay) -> str:
    text = f"The latest moment that these files alone can restore: --at '{format_time(replay.certain_ms)}'"
    if write := replay.first_uncertain_write:
        text += (
            f".\nThat leaves out writes that may have been acknowledged. The first is {write.commands} "
            f"at {format_time(write.unix_ms)}"
        )
    return text


def _find_history(
    directories: Sequence[Path],
    endpoints: Sequence[Address],
    unix_ms: int,
    now_ms: int,
    report: Report,
) -> tuple[ClusterHistory, BaseBackup]:
    pasts = find_histories(directories, now_ms, report)
    found = [(past, base) for past in pasts if (base := past.base_backup_for_time(unix_ms))]
    if len(found) == 1:
        return found[0]
    if found:
        names = " and ".join(past.cluster_id for past, _ in found)
        raise ManagerError(
            f"the clusters {names} both existed at that moment: name the directory of one with --from"
        )
    hint = _older_backup_hint(directories, pasts, unix_ms)
    if damaged := find_manual_backups(directories).damaged:
        hint += (
            f"\nLeft out, as they can't be read or are not whole: {', '.join(map(str, damaged))}"
        )
    if not pasts:
        where = f"in {' or '.join(map(str, directories))}" if directories else "here"
        raise ManagerError(
            f"there is no node's data {where}, or this user may not read it. Name the data directory "
            f"of a node, and the directory of its backups: --from DIR,DIR{hint}"
        )
    with suppress(*_ERRORS):
        if nodes := nodes_able_to_restore(pasts[-1], endpoints, unix_ms):
            raise ManagerError(
                f"that moment is not covered by the files here, but by those of {' and '.join(nodes)}. "
                "Run the command on that machine, or copy its backups here and name their directory "
                "too: --from DIR,DIR"
            )
    raise ManagerError(f"that moment is not covered. {_describe_coverage(pasts, unix_ms)}{hint}")


def _older_backup_hint(
    directories: Sequence[Path], pasts: Iterable[ClusterHistory], unix_ms: int
) -> str:
    """Return advice that points to backups made before ``unix_ms``, or "" if there are none."""
    ours = [base for past in pasts for base in past.bases if base.path and base.unix_ms <= unix_ms]
    if ours:
        path = max(ours, key=lambda base: base.unix_ms).path
        return f"\nThe last backup before it is {path}: {manual_links.cluster_command('restore', str(path))}"
    # This cluster has no known backup from before ``unix_ms``. List any other backups that are old
    # enough, and warn that they may belong to another cluster.
    others = "".join(f"\n  {path}" for path in last_backups(directories, unix_ms))
    return others and (
        "\nOther clusters, or one that was here before, have left backups from before it. If one of "
        f"these is yours: {manual_links.cluster_command('restore', 'FILE')}{others}"
    )


def _describe_coverage(pasts: Iterable[ClusterHistory], unix_ms: int) -> str:
    spans = [span for past in pasts for span in past.spans()]
    if not spans:
        return (
            "No point in time can be restored: there is no backup here from before the nodes' logs "
            "begin. If there is one elsewhere, name its directory too: --from DIR,DIR. A restored "
            "cluster needs a backup that was made after the restore. Nodes with --backup-every make backups"
        )
    text = "These periods can be restored:" + "".join(
        f"\n  {format_time(begin)} to {format_time(end)}" for begin, end in sorted(spans)
    )
    # The requested time is after the last restorable period. For example, a newly restored cluster
    # has no restorable period of its own until its first backup.
    if unix_ms > max(end for _, end in spans):
        text += "\nMoments after the next backup will be covered. Nodes with --backup-every make backups"
    return text


def _report_first_excluded(replay: Replay, report: Report) -> None:
    if (write := replay.first_excluded_write) is not None:
        report(f"The first write after it was at {format_time(write.unix_ms)}: {write.commands}.")


def _report_deletions(deletions: Sequence[Deletion], report: Report) -> None:
    """Report the latest of ``deletions``. Those that are far smaller than the largest come last."""
    minor_keys = max((each.keys for each in deletions), default=0) * MINOR_SHARE
    major = [each for each in deletions if each.keys >= minor_keys]
    minor = [each for each in deletions if each.keys < minor_keys]
    for each in (*major, *minor)[:DELETIONS_SHOWN]:
        # Keys may be created while a deletion runs, so it can exceed what was there before.
        text = f"{each.command} deleted {each.keys:,} of {max(each.keys, each.keys_before):,} keys"
        if each.database:
            text += f" in database {each.database}"
        if each.prefix:
            text += f", with the prefix {repr(each.prefix[:80])[1:]}"
        if seconds := (each.last_ms - each.first_ms) // 1000:
            text += f", over {format_duration(seconds)}"
        report(
            f"Before it, {text}. To go back to before that: --at '{format_time(each.first_ms - 1)}'"
        )
    if len(deletions) > DELETIONS_SHOWN:
        report(f"Not listed: {len(deletions) - DELETIONS_SHOWN:,} earlier or smaller deletions.")
