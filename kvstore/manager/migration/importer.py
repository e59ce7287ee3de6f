"""Compares keys in Redis with the import record, and copies those that differ."""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from itertools import batched, chain
from typing import Final

from kvstore.client import KVStoreClient
from kvstore.client.loader import read_ahead
from kvstore.manager.migration.copying import progress_bar
from kvstore.manager.migration.import_record import ImportedKey, ImportRecord
from kvstore.manager.migration.import_source import ImportSource, SourceBatch, parse_libraries
from kvstore.manager.migration.import_writer import ImportWriter, Write, is_large
from kvstore.manager.migration.key_value_record import (
    EXPIRY_TOLERANCE_MS,
    NO_KEY,
    KeyCopy,
    format_key_names,
    is_expiring,
)
from kvstore.manager.migration.redis_connection import PAGE_KEYS
from kvstore.manager.migration.skipped_keys import SkippedKeys
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.store.data.rdb.serialization import RdbError, RdbReader, read_value
from kvstore.text.progress_reports import ManagerError, pluralize

# Redis counts as emptied, for example by a restart, only if at least this many keys are gone.
EMPTIED_KEYS: Final = 100
_NOT_IMPORTED: Final = ImportedKey()


class Importer:
    """Copies keys and functions from one source. Its methods raise OSError and KVError."""

    def __init__(
        self,
        redis: ImportSource,
        client: KVStoreClient,
        databases_count: int,
        record: ImportRecord,
        skipped: SkippedKeys,
        *,
        is_following: bool,
    ) -> None:
        self._redis = redis
        self._client = client
        self._databases_count = databases_count  # of this cluster
        self._record = record
        self._skipped = skipped
        self._is_following = is_following
        self._writers: dict[int, ImportWriter] = {}
        self._databases = record.databases()  # those that have or had keys in Redis
        # For each database, the hash of each stream's groups at its last copy, or b"" if unknown.
        self._stream_states: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        # For each database, the keys that were large at their last copy, and the changed ones among
        # them that wait for a later round.
        self._large_keys: defaultdict[int, set[bytes]] = defaultdict(set)
        self._postponed: defaultdict[int, set[bytes]] = defaultdict(set)
        self._libraries: dict[bytes, bytes] | None = None  # Redis' functions at their last copy
        self.counts: Counter[str] = Counter()  # of the keys that "came", and that were "deleted"

    @property
    def postponed_count(self) -> int:
        """How many changed keys the last ``copy_changed`` has left for the next."""
        return sum(map(len, self._postponed.values()))

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()

    def delete_helper_keys(self) -> None:
        for writer in self._writers.values():
            writer.delete_helper_keys()

    def _list_databases(self) -> list[int]:
        self._databases |= self._redis.databases().keys()
        for number in self._databases - self._writers.keys():
            if number < self._databases_count:
                self._writers[number] = ImportWriter(self._client.in_database(number), self._record)
        return sorted(self._databases)

    def copy_functions(self, *, checks_here: bool = False) -> bool:
        """Copy the changes of Redis' function libraries, and return whether there were any.

        With ``checks_here``, this cluster's libraries are compared even if Redis' have not changed.
        Raises ManagerError if a library was changed on both sides, after copying the others.
        """
        theirs = self._redis.libraries()
        if theirs == self._libraries and not checks_here:
            return False
        last, conflicts = self._record.libraries(), []
        ours = parse_libraries(self._client.execute("FUNCTION", "LIST", "WITHCODE"))
        for name in theirs.keys() | last.keys():
            code = theirs.get(name)
            if ours.get(name) not in (code, last.get(name)):
                if self._is_following or code != last.get(name):
                    conflicts.append(name)
                continue
            if code != ours.get(name):
                change = ("DELETE", name) if code is None else ("LOAD", "REPLACE", code)
                self._client.execute("FUNCTION", *change)
            self._record.record_library(name, code)
        if conflicts:
            raise ManagerError(
                f"the function library {format_key_names(conflicts)} was changed here. Give it the same code on both sides"
            )
        self._libraries = theirs
        return theirs != last

    # ---- All keys ----

    def compare_all(self, on_page: Callable[[], None] = lambda: None) -> None:
        """Copy the keys that are new or changed in Redis, and delete those that are gone there.

        ``on_page`` is called often, while nothing else uses the source, but by different threads.
        """
        numbers = self._list_databases()
        for writer in self._writers.values():
            writer.recover()
        self._record.begin_run()
        self._stream_states.clear()
        self._postponed.clear()
        process = self._redis.run_ids_text()
        for number in numbers:
            self._redis.select(number)
            known_count = 0
            for scan in self._redis.scans():
                batches = self._read_pages(scan.pages, on_page)
                with (
                    progress_bar(scan.title, scan.keys_count) as show,
                    read_ahead(batches) as ahead,
                ):
                    count = 0
                    for batch in ahead:
                        rows = self._record.load(number, {*batch.copies, *batch.problems})
                        self._record.mark_seen(number, rows)
                        self._copy_batch(number, batch, rows)
                        known_count += len(rows)
                        count += len(batch.copies)
                        show(count)
            self._delete_unseen(number, known_count, on_page)
        self._record.mark_complete(process)

    def _read_pages(
        self, pages: Iterable[list[bytes]], on_page: Callable[[], None]
    ) -> Iterator[SourceBatch]:
        for page in pages:
            on_page()
            for batch in self._redis.read(page):
                yield batch
                # A page of large values has many batches, and takes long to copy.
                on_page()

    def _delete_unseen(self, number: int, known_count: int, on_page: Callable[[], None]) -> None:
        """Delete the imported keys that the scan has not found, unless Redis seems to have lost them.

        ``known_count`` is how many of the imported keys the scan did find.
        """
        is_restarted = not self._record.is_same_source(self._redis.run_ids_text())
        gone_count = self._record.count_unseen(number)
        if self._is_following and is_restarted and gone_count >= max(EMPTIED_KEYS, known_count):
            raise ManagerError(
                f"Redis was restarted or replaced, and has lost {pluralize(gone_count, 'key')} of "
                f"database {number}. They stay here. To accept the loss, empty this cluster, delete "
                "the file redis-*.imported, and start again"
            )
        is_emptied = not known_count and gone_count >= EMPTIED_KEYS
        keeps_keys = not self._is_following and (is_restarted or is_emptied)
        pages = self._record.pages(number, only_unseen=True)
        if self._is_following:
            # A key that an earlier run has skipped is not in the record, and may be gone too.
            pages = chain(pages, self._skipped.pages(number))
        # The keys are read again, because SCAN may miss one that was deleted and set meanwhile.
        for batch in self._read_pages(pages, on_page):
            rows = self._record.load(number, batch.copies)
            if keeps_keys:
                gone = [key for key, copy in batch.copies.items() if copy == NO_KEY]
                for key in gone:
                    del batch.copies[key]
                    if not is_expiring(rows[key].expires_ms):
                        batch.problems[key] = (
                            "Redis was restarted or emptied, and has it no more; it stays here"
                        )
                self._record.record_imported(number, dict.fromkeys(gone, _NOT_IMPORTED))
            self._copy_batch(number, batch, rows)

    def find_changed_here(self, on_page: Callable[[], None]) -> set[bytes]:
        """Return the keys that are not here as the record says, also those that it does not have."""
        found: set[bytes] = set()
        for number, writer in self._writers.items():
            for page in writer.scan_pages():
                on_page()
                found |= self._filter_unrecorded(number, page, self._record.load(number, page))
            for page in self._record.pages(number):
                on_page()
                found |= self._filter_changed_here(number, page)
        return found

    def _filter_changed_here(self, number: int, keys: Collection[bytes]) -> set[bytes]:
        rows = self._record.load(number, keys)
        versions = self._writers[number].read_versions([*rows]) if rows else []
        return self._filter_unrecorded(number, keys, rows) | {
            key for key, found in zip(rows, versions, strict=True) if found != rows[key].version
        }

    def _filter_unrecorded(
        self, number: int, keys: Collection[bytes], rows: Mapping[bytes, ImportedKey]
    ) -> set[bytes]:
        """Return those of these keys that exist here although no import has written them."""
        writer = self._writers.get(number)
        return writer.filter_existing([key for key in keys if key not in rows]) if writer else set()

    # ---- Some keys ----

    def copy_changed(
        self,
        names: Set[bytes],
        names_here: Set[bytes],
        on_page: Callable[[], None],
        *,
        checks_streams: bool,
        postpones_large: bool,
    ) -> list[bytes]:
        """Copy the keys with these names in all databases, and return those that Redis' clients wrote.

        ``names`` may have changed in Redis, and ``names_here`` in this cluster. ``checks_streams``
        says that the groups of any stream may have changed. ``on_page`` is called as in
        ``compare_all``.

        With ``postpones_large``, a large key waits for the first call that does not name it. Copying
        a busy queue or stream again and again would take most of the time of each round, and every
        such copy but the last is wasted.
        """
        written: list[bytes] = []
        for number in self._list_databases():
            self._redis.select(number)
            suspects: set[bytes] = set()
            for page in _split_into_pages(names_here):
                on_page()
                suspects |= self._filter_changed_here(number, page) | self._skipped.find(
                    number, page
                )
            postponed = self._large_keys[number] & names if postpones_large else set()
            due = {*names, *self._postponed[number]} - postponed
            self._postponed[number] = {*postponed}
            states = self._stream_states[number]
            unsure = [
                key
                for key, state in states.items()
                if (checks_streams or not state or key in due) and key not in postponed
            ]
            before = self._hash_stream_states(unsure, on_page)
            streams = {key for key in unsure if before[key] != states[key]}
            pages = _split_into_pages(due | suspects | streams)
            # No batch is read ahead. The later a key is read, the likelier the applications have
            # stopped by then, so that the next round need not copy it again.
            for batch in self._read_pages(pages, on_page):
                rows = self._record.load(number, batch.copies)
                written += self._copy_batch(number, batch, rows, suspects)
            # A state describes the copy only if it was the same before and after the stream was read.
            copied = [key for key in unsure if states.get(key) == b""]
            for key, after in self._hash_stream_states(copied, on_page).items():
                states[key] = after if after == before[key] else b""
        return written

    def _hash_stream_states(
        self, keys: Iterable[bytes], on_page: Callable[[], None]
    ) -> dict[bytes, bytes]:
        states: dict[bytes, bytes] = {}
        for page in _split_into_pages(keys):
            on_page()
            states |= self._redis.hash_stream_states(page)
        return states

    def _copy_batch(
        self,
        number: int,
        batch: SourceBatch,
        rows: Mapping[bytes, ImportedKey],
        suspects: Set[bytes] = frozenset(),
    ) -> list[bytes]:
        """Write the keys that differ from ``rows``, and return those that no expiry explains.

        ``suspects`` may differ here although Redis has what ``rows`` says, so they are tried too.
        """
        retried = self._skipped.find(number, batch.copies)
        self._skipped.discard(number, retried)
        problems, writes, changed = dict(batch.problems), {}, []
        for key, copy in batch.copies.items():
            row = rows.get(key, _NOT_IMPORTED)
            is_changed = self._is_changed(copy, row)
            if why := self._explain_no_place(number, key):
                if is_changed:
                    problems[key] = why
            elif is_changed or key in suspects or key in retried:
                writes[key] = Write(copy, row, key in batch.streams)
                if is_changed and self._is_following and not _is_explained_by_expiry(copy, row):
                    changed.append(key)
                if key in batch.streams and not row.digest:
                    self._skipped.warnings |= _find_losses(copy.dump)
        if self._is_following and number in self._writers:
            states = self._stream_states[number]
            for key in states.keys() & batch.copies.keys():
                del states[key]
            states |= dict.fromkeys(batch.streams, b"")
            large = self._large_keys[number]
            large.difference_update(batch.copies)
            large.update(key for key, copy in batch.copies.items() if is_large(copy))
        if writes:
            problems = self._write(number, writes) | problems
        for key, why in problems.items():
            self._skipped.add(number, key, why)
        return [key for key in changed if key not in problems]

    def _explain_no_place(self, number: int, key: bytes) -> str:
        """Return why this cluster can't have such a key, or "" if it can."""
        if number not in self._writers:
            return f"there are {self._databases_count} databases here"
        return f"a key may have {KEY_BYTES_MAX} bytes at most" if len(key) > KEY_BYTES_MAX else ""

    def _write(self, number: int, writes: Mapping[bytes, Write]) -> dict[bytes, str]:
        """Write and count these keys, and return why some were refused."""
        done, refused = self._writers[number].write(writes)
        for key in done:
            if writes[key].copy != NO_KEY:
                self.counts["came"] += 1
            elif not is_expiring(writes[key].last.expires_ms):
                self.counts["deleted"] += 1
        return refused

    def _is_changed(self, copy: KeyCopy, row: ImportedKey) -> bool:
        """Return whether a key in Redis differs from what was imported."""
        if copy == NO_KEY or not row.digest:
            return copy != NO_KEY or bool(row.digest)
        # An expiry that is computed from PTTL varies a little from one read to the next.
        tolerance_ms = 0 if self._redis.has_exact_expiries else EXPIRY_TOLERANCE_MS
        return copy.digest != row.digest or abs(copy.expires_ms - row.expires_ms) > tolerance_ms


def _is_explained_by_expiry(copy: KeyCopy, row: ImportedKey) -> bool:
    """Return whether the imported key has become ``copy`` because it, or some of its fields, expired."""
    if copy == NO_KEY and is_expiring(row.expires_ms):
        return True
    return bool(row.dump) and copy.is_equivalent(KeyCopy(None, row.dump, row.expires_ms))


def _find_losses(dump: bytes) -> set[str]:
    """Return a warning for each part of a value that this store can't hold."""
    reader = RdbReader(dump, sys.maxsize)
    reader.keeps_elements = False
    with suppress(RdbError):  # The write fails too, and that is reported.
        read_value(reader)
    return reader.dropped


def _split_into_pages(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    return map(list, batched(keys, PAGE_KEYS))
