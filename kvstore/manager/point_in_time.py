"""Point-in-time recovery: ``kv-cluster restore --at``.

``kvstore/node/backups/point_in_time.py`` rebuilds the data as it was at the requested time. This module
then either writes that data as a backup for a new cluster, or copies selected keys into a running
cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.client import KVStoreClient
from kvstore.client.loader import LARGE_VALUE_TIMEOUT_S
from kvstore.client.login import Login
from kvstore.client.node_connection import expect_type
from kvstore.client.value_to_commands import Request, requests_to_set
from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.manager.backups import check_may_replace
from kvstore.manager.migration.redis_import import batch_by_size
from kvstore.manager.recovery_queries import nodes_able_to_restore, reread_confirmed_history
from kvstore.manager.status_table import format_duration
from kvstore.manager.timestamps import format_time, local_datetime, parse_time, to_unix_ms
from kvstore.node.backups.log_replay import transform_backup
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
from kvstore.protocol.glob_patterns import compile_glob
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.rdb.serialization import RdbValue, canonical_form
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.store import KeyValueStore
from kvstore.text import manual_links
from kvstore.text.progress_reports import ManagerError, Report, pluralize, silent
from raft.core.errors import NewerProgramNeededError
from raft.storage.disk import sync_directory
from raft.storage.wal_format import CorruptLogError, DataDirError

SCAN_KEYS: Final = 1000
EXPIRY_TOLERANCE_MS: Final = 1000  # expiries that differ by less count as equal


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
        replay = self._replay()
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
        if self._base.path and replay.last_large_deletion is None:
            report(
                "There was no large deletion between the last backup and that moment. To look before "
                f"that backup: --at '{format_time(self._base.unix_ms - 1)}'"
            )
        _report_nearby_writes(replay, report)

    def load_store(self, report: Report) -> KeyValueStore:
        """Replay the log into a store in memory. Raises ManagerError."""
        replay = self._replay()
        try:
            header, store = self._base.load()
            replay(header, store)
        except _ERRORS as error:
            raise self._to_manager_error(error, replay) from error
        _report_nearby_writes(replay, report)
        return store

    def _replay(self) -> Replay:
        def on_progress(reached_ms: int) -> None:
            self._progress(f"the log is read up to {local_datetime(reached_ms):%Y-%m-%d %H:%M:%S}")

        return Replay(self._replayed, self._base, self.unix_ms, on_progress)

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
            "begin. If there is one elsewhere, name its directory too: --from DIR,DIR. Nodes with "
            "--backup-every make backups"
        )
    text = "These periods can be restored:" + "".join(
        f"\n  {format_time(begin)} to {format_time(end)}" for begin, end in sorted(spans)
    )
    # The requested time is after the last restorable period. For example, a newly restored cluster
    # has no restorable period of its own until its first backup.
    if unix_ms > max(end for _, end in spans):
        text += "\nMoments after the next backup will be covered. Nodes with --backup-every make backups"
    return text


def _report_nearby_writes(replay: Replay, report: Report) -> None:
    """Report the writes around the restore point, so that the operator can check it."""
    if (write := replay.last_large_deletion) is not None:
        report(
            f"Before it, {write.commands} deleted {write.keys:,} of {write.keys_before:,} keys. To go back to "
            f"before that: --at '{format_time(write.unix_ms - 1)}'"
        )
    if (write := replay.first_excluded_write) is not None:
        report(f"The first write after it was at {format_time(write.unix_ms)}: {write.commands}.")


# ---- Single keys -----------------------------------------------------------------------------------


def restore_matching_keys(
    past: PointInTimeRestore,
    pattern: str,
    nodes: Sequence[Address],
    login: Login,
    report: Report,
    progress: Report,
) -> None:
    """Restore the matching keys to their past values, through ordinary client writes.

    Raises ManagerError, also if a key could not be set.
    """
    store = past.load_store(report)
    done: Counter[str] = Counter()
    refused: list[str] = []
    addresses = [str(node) for node in nodes]
    matches = compile_glob(pattern.encode())
    cluster_ms = past.unix_ms - store.cluster_level.clock_offset_ms
    try:
        with (
            KVStoreClient(addresses, timeout_s=LARGE_VALUE_TIMEOUT_S, login=login) as client,
            store.viewed_at(cluster_ms),
        ):
            for keys in store.databases:
                with client.in_database(keys.number) as its_client:
                    names = (key for key in keys if matches(key) and keys.is_alive(key))
                    for page in batch_by_size((key, keys.memory_usage(key)) for key in names):
                        _restore_page(keys, page, its_client, done, refused)
                        progress(f"{done['same'] + done['set']:,} keys are as they were")
                    done["newer"] += _count_keys_created_since(keys, pattern, its_client)
    except (KVError, OSError) as error:
        raise ManagerError(
            f"stopped after {pluralize(done['set'], 'key')}: {str(error).rstrip('.')}. To continue, run "
            "the same command"
        ) from error
    if not (done.total() or refused):
        raise ManagerError(f"no key matches {pattern!r}, neither then nor now")
    report(
        f"{done['set']:,} {'key' if done['set'] == 1 else 'keys'} put back; {done['same']:,} had not changed. Left as they are: "
        f"{done['expired']:,} that have expired since, {done['newer']:,} that were not there then."
    )
    if refused:
        raise ManagerError("not put back: " + "; ".join(refused))


def _restore_page(
    keys: Keyspace,
    page: Sequence[bytes],
    client: KVStoreClient,
    done: Counter[str],
    refused: list[str],
) -> None:
    """Set each key in ``page`` back to its past value and expiry, if either has changed.

    ``keys`` is the database as it was at the time to restore. The outcomes are counted in ``done``,
    and keys that the cluster rejects are added to ``refused``. Raises KVError.
    """
    asked = [(command, key) for key in page for command in ("DUMP", "PEXPIRETIME")]
    replies = iter(client.execute_many(asked))
    now_ms = to_unix_ms(datetime.now(UTC))
    requests: list[Sequence[Request]] = []
    for key, dump, expires_now_ms in zip(page, replies, replies, strict=True):
        expires_at_ms = keys.expiry_ms(key)
        expires_ms = 0 if expires_at_ms is None else expires_at_ms + keys.context.clock_offset_ms
        if 0 < expires_ms <= now_ms:
            done["expired"] += 1
            continue
        content = export_value(keys, keys.peek(key))
        if _is_same_value(content, dump) and _is_same_expiry(expires_ms, expires_now_ms):
            done["same"] += 1
            continue
        try:
            requests.append(requests_to_set(key, content, expires_ms))
        except BadRequestError as error:
            refused.append(f"{key!r:.80}: {error}")
    firsts = client.execute_many([first for first, *_ in requests])
    for (first, *others), reply in zip(requests, firsts, strict=True):
        for request in others:
            if not isinstance(reply, KVError):
                reply = client.execute_many([request])[0]
        if isinstance(reply, BadRequestError):
            refused.append(f"{first[1]!r:.80}: {reply}")
        elif isinstance(reply, KVError):
            raise reply
        else:
            done["set"] += 1


def _is_same_value(content: RdbValue, dump: Reply) -> bool:
    """Return whether ``dump``, a reply to DUMP, holds the value ``content``. Raises KVError."""
    if isinstance(dump, KVError) and not isinstance(dump, TooLargeError):
        raise dump
    return isinstance(dump, bytes) and canonical_form(decode_dump(dump)) == canonical_form(content)


def _is_same_expiry(expires_ms: int, now: Reply) -> bool:
    """Return whether a key's current expiry is about equal to ``expires_ms`` (0: no expiry).

    ``now`` is the reply to PEXPIRETIME for the key.
    """
    if not isinstance(now, int) or (now > 0) != (expires_ms > 0):
        return False
    return now < 0 or abs(now - expires_ms) < EXPIRY_TOLERANCE_MS


def _count_keys_created_since(keys: Keyspace, pattern: str, client: KVStoreClient) -> int:
    """Count the keys that match ``pattern`` and did not exist at the time to restore.

    ``keys`` is the database as it was at that time.
    """
    newer: set[bytes] = set()  # a set, because SCAN may return a key twice
    cursor: Reply = b"0"
    while True:
        found = client.execute(
            "SCAN", expect_type(bytes, cursor), "MATCH", pattern, "COUNT", SCAN_KEYS
        )
        cursor, names = expect_type(list, found)
        newer.update(key for key in expect_type(list, names) if not keys.is_alive(key))
        if cursor == b"0":
            return len(newer)
