"""Live migration of all keys to another store, such as a Redis Cluster, and its rollback.

Rule 1: values are copied, not commands. A key that changes during the migration is copied again. So
copying is idempotent, and the migration may be interrupted and restarted at any time.

Rule 2: after the first copy, every key is compared between the two stores. A key that changes after
its comparison is copied again, but not compared again, because that would take too long while
writes are paused.

Rule 3: each attempt at the cutover pauses writes for a second at most, and the pause expires by
itself. The cutover is an entry in the Raft log (``kvstore/store/state/migration.py``), and succeeds only
if writes have not resumed since the pause began.

Rule 4: after the cutover, no failure or retry makes this tool copy keys to the target again,
because applications are writing there by then.
"""

import json
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from itertools import chain
from typing import Final, cast

from kvstore.client.terminal_output import safe_printer
from kvstore.errors import KVError, MismatchError
from kvstore.manager.migration.copying import StaleComparisonError, progress_bar
from kvstore.manager.migration.key_value_record import KeyCopy, format_key_names
from kvstore.manager.migration.preflight import other_databases_problem, run_preflight
from kvstore.manager.migration.source_cluster import SourceCluster
from kvstore.manager.migration.target_store import MARKER_KEY, TargetStore
from kvstore.text.progress_reports import ManagerError, Report, pluralize

WRITE_PAUSE_MS: Final = 1000
# Writes are paused for the cutover only after a round of copying changed keys took less than this.
# The last round, which runs during the pause, is then likely to be short too.
CATCH_UP_ROUND_S_MAX: Final = 0.25
ROUNDS_MAX: Final = 100
CUTOVER_ATTEMPTS_MAX: Final = 10
_TOO_MANY_WRITES: Final = (
    "there are too many writes to finish the move within a second: try again when there are fewer"
)


def migrate_keys(url: str, source: SourceCluster, report: Report, *, dry_run: bool = False) -> None:
    """Copy all keys to the store that the URL names, and cut over to it.

    With ``dry_run``, only run the preflight checks. Raises ManagerError if a check or the migration
    fails.
    """
    report = safe_printer(report)
    with ExitStack() as to_close:
        to_close.enter_context(closing(source))
        target = to_close.enter_context(closing(TargetStore(url)))
        try:
            if not dry_run:
                target.claim()
            info = source.migration_info()
            if info["shards"]:
                raise ManagerError("all keys have already moved. To undo that: --back")
            found = run_preflight(source, target, info)
            for note in found.notes:
                report(f"{note}.")
            if found.problems:
                raise ManagerError("\n  ".join(["the keys can't move yet:", *found.problems]))
            if dry_run:
                report(f"{pluralize(info['keys'], 'key')} can move. Nothing was written.")
                return
            if target.read_marker():
                report("An earlier move has begun this: all keys are copied and compared again.")
            target.set_marker(info["cluster_id"])
            _Migration(source, target, info["keys"], report).run()
        except (OSError, KVError) as error:
            raise _interrupted_error(error) from error


def roll_back_migration(url: str, source: SourceCluster, report: Report) -> None:
    """Undo a migration, so that this cluster serves its keys again.

    Raises ManagerError if the target was written to since the cutover. To find that out, all keys
    are compared, and the target's write counters must not change during the comparison.
    """
    report = safe_printer(report)
    with ExitStack() as to_close:
        to_close.enter_context(closing(source))
        target = to_close.enter_context(closing(TargetStore(url)))
        try:
            info = source.migration_info()
            if not info["shards"]:
                raise ManagerError("there is nothing to undo: no keys have moved")
            if not target.node_ids & {node[2] for shard in info["shards"] for node in shard[2]}:
                raise ManagerError("the keys have moved to another store, not to this one")
            source.start_tracking_changes()
            writes = target.writes_count()
            comparison = _Migration(source, target, info["keys"], report)
            comparison.compare_all()
            if comparison.differing_keys:
                raise ManagerError(
                    f"the target has been written to since, such as {format_key_names(comparison.differing_keys)}, so the keys "
                    "stay there"
                )
            if target.writes_count() != writes:
                raise ManagerError("the target is being written to, so the keys stay there")
            source.ask("HANDOVER", "RETURN")
        except (OSError, KVError, StaleComparisonError) as error:
            raise _interrupted_error(error) from error
    report("This cluster serves its keys again. Nobody may write to the target any more.")


def _interrupted_error(error: Exception) -> ManagerError:
    return ManagerError(f"{str(error).rstrip('.')}. To start again, run the same command")


class _Migration:
    """The steps of a migration: copy, compare, catch up, cut over."""

    def __init__(
        self, source: SourceCluster, target: TargetStore, keys_count: int, report: Report
    ) -> None:
        self._source = source
        self._target = target
        self._keys_count = keys_count
        self._report = report
        self.differing_keys: set[bytes] = set()

    def run(self) -> None:
        self._process_pages("copied", self._source.scan_pages(), self._target.write)
        while True:
            self._source.start_tracking_changes()
            try:
                processes = self._target.run_ids()
                self.compare_all()
                self._recopy_differing()
                stopped_s = self._cut_over(processes)
                break
            except (StaleComparisonError, OSError) as error:
                # An OSError can only be from the target. Requests to the source are retried instead
                # of raising it.
                why = f"the target fails: {error}" if isinstance(error, OSError) else error
                self._report(f"All keys are compared again, as {why}.")
        self._report(
            f"Writes stopped for {stopped_s * 1000:.0f} ms. All keys are in the target now, and the "
            "nodes here redirect clients to it. To undo this before anything is written there: "
            "--back."
        )
        try:
            self._target.delete_marker()
        except (OSError, KVError, ManagerError) as error:
            self._report(
                f"The key {format_key_names([MARKER_KEY])} is left in the target, and may be deleted: {error}."
            )

    def compare_all(self) -> None:
        """Compare all keys of both stores, and add those that differ to ``differing_keys``."""
        self._process_pages(
            "compared", chain(self._source.scan_pages(), self._target_only_keys()), self._compare
        )

    def _target_only_keys(self) -> Iterator[Mapping[bytes, KeyCopy]]:
        """Yield batches of the keys that the target has but the source lacks.

        Each key maps to an empty ``KeyCopy``, so writing the batch deletes the keys in the target.
        """
        for names in self._target.scan_pages():
            yield from self._source.read(self._source.missing_keys(names))

    def _process_pages(
        self,
        done: str,
        pages: Iterable[Mapping[bytes, KeyCopy]],
        process: Callable[[Mapping[bytes, KeyCopy]], None],
    ) -> None:
        began_s, count = time.monotonic(), 0
        with progress_bar(done, self._keys_count) as show:
            for keys in pages:
                process(keys)
                count += len(keys)
                show(count)
        self._report(f"{pluralize(count, 'key')} {done} in {time.monotonic() - began_s:.1f} s.")

    def _compare(self, source_keys: Mapping[bytes, KeyCopy]) -> None:
        self.differing_keys |= self._target.differing_keys(source_keys)

    def _recopy_differing(self) -> None:
        """Copy the differing keys again, and raise ManagerError if one still differs.

        Most of them differ only because a client changed them after the first copy.
        """
        keys, self.differing_keys = self.differing_keys, set()
        for source_keys in self._source.read(keys):
            self._target.write(source_keys)
            self._compare(source_keys)
        if self.differing_keys:
            raise ManagerError(
                f"the target has other values of {format_key_names(self.differing_keys)}"
            )

    def _copy(self, keys: Iterable[bytes]) -> None:
        """Copy the current values of these keys to the target."""
        for source_keys in self._source.read(keys):
            self._target.write(source_keys)

    def _catch_up(self) -> None:
        """Copy changed keys in rounds until a round is quick. Raises ManagerError if none is."""
        for _ in range(ROUNDS_MAX):
            began_s = time.monotonic()
            self._copy(self._source.take_changed_keys())
            if time.monotonic() - began_s < CATCH_UP_ROUND_S_MAX:
                return
        raise ManagerError(_TOO_MANY_WRITES)

    def _cut_over(self, processes: Collection[str]) -> float:
        """Pause writes, copy the last changes, and switch to the target.

        Returns the length of the pause in seconds.

        ``processes`` holds the ``run_id`` that each of the target's masters had before the keys
        were compared. A master with another id may lack keys, so it causes StaleComparisonError.
        """
        for _ in range(CUTOVER_ATTEMPTS_MAX):
            self._target.await_replicas()
            self._catch_up()
            began_s = time.monotonic()
            try:
                stop = cast(bytes, self._source.ask("HANDOVER", "STOP", WRITE_PAUSE_MS))
                self._copy(self._source.take_changed_keys())
                self._target.restore_functions(cast(bytes, self._source.ask("FUNCTION", "DUMP")))
                # Only database 0 is migrated. Check again that no client has used another one.
                if others := other_databases_problem(self._source.migration_info()):
                    raise ManagerError(others)
                if self._target.run_ids() != processes:
                    raise StaleComparisonError("a shard has another master, which may lack some")
                if self._target.is_replicated(WRITE_PAUSE_MS):
                    shards = json.dumps(self._target.shards)
                    self._source.ask("HANDOVER", "FINISH", stop, shards)
                    return time.monotonic() - began_s
            except MismatchError:
                # We were too slow: the pause has expired, and the source accepts writes again.
                # Retry.
                continue
            except BaseException:
                self._source.ask("HANDOVER", "END")
                raise
            self._source.ask("HANDOVER", "END")
        raise ManagerError(_TOO_MANY_WRITES)
