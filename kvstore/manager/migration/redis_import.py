"""Imports the keys of a running Redis. Later runs copy only what has changed.

The *import record* is a local file that says which keys were imported, and with which values
(``kvstore/manager/migration/import_record.py``).

Rule 1: an import never undoes a write or a deletion that was made in this cluster. A key that was
imported before is overwritten only if it is still as that import left it, or has expired. For a
string this is checked by its version, and for a collection by its content and expiry. Any other key
is written only if it does not exist in this cluster.

Rule 2: a key that can't be imported is reported, and does not stop the import of the others.

Rule 3: an import may be interrupted at any time. The import record tells the next run which writes
were completed, and which may or may not have happened.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from hashlib import sha1
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, cast

from rich.markup import escape
from rich.progress import Progress

from kvstore.client import KVStoreClient
from kvstore.client.loader import LARGE_VALUE_TIMEOUT_S, database_count
from kvstore.client.login import Login
from kvstore.client.terminal_output import escaped_line, safe_console, safe_printer
from kvstore.client.value_to_commands import Request, split_restore_payload
from kvstore.errors import (
    AccessError,
    BadRequestError,
    KVError,
    MismatchError,
    TooLargeError,
)
from kvstore.manager.migration.import_record import ImportedKey, ImportRecord
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.redis_connection import SourceKey, read_dump, value_digest
from kvstore.protocol.arguments import DATABASES_MAX
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.rdb.serialization import (
    ListValue,
    RdbValue,
    StreamValue,
)
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError, Report, pluralize
from raft.core.entries import DATA_BYTES_MAX
from raft.storage.disk import create_owner_only_file

# The most bytes of values to read and write in one batch. A larger value gets a batch of its own.
IMPORT_BATCH_BYTES_MAX: Final = 1 << 20
NAMED_MAX: Final = 5  # the most skipped keys to name on the screen for each reason
SHOWN_CHARACTERS: Final = 60
# We compute a key's expiry time from its remaining TTL, so the result varies a little from one read
# to the next. Expiry times that differ by no more than this count as equal.
EXPIRY_TOLERANCE_MS: Final = 5000
# A guard against copying a flush. If all imported keys have vanished from a Redis database, and
# there were at least this many, the import does not delete them in this cluster.
EMPTIED_KEYS: Final = 100


def import_keys(
    source: str, nodes: Sequence[Address], login: Login, report: Report, *, force: bool = False
) -> None:
    """Copy the keys of a running Redis into the cluster. A repeated call copies only the changes.

    ``source`` is a URL such as ``redis://host:port``. If it has no password, REDISCLI_AUTH is used,
    as in redis-cli. A file in the current directory records what has been imported.

    Without that file, the import is refused if the cluster already has some of the keys, or has too
    few databases. ``force`` overrides both checks. Raises ManagerError on failure, and also if any
    key was skipped.
    """
    report = safe_printer(report)
    with ExitStack() as to_close:
        redis = to_close.enter_context(closing(_connect_source(source, report)))
        address = redis.address
        addresses = [str(node) for node in nodes]
        client = to_close.enter_context(
            KVStoreClient(addresses, timeout_s=LARGE_VALUE_TIMEOUT_S, login=login)
        )
        done: Counter[str] = Counter()
        try:
            status = client.status()
            cluster_id = status["cluster_id"]
            databases = database_count(status)
            if redis.cluster_id == cluster_id:
                raise ManagerError(f"{address} is not a Redis server, but a node of this cluster")
            path = _record_path(redis, cluster_id)
            if not path.exists() and not force:
                _check_databases(redis, databases)
                _check_first_import(redis, client, path, databases)
            record = to_close.enter_context(closing(ImportRecord(path, redis.run_ids_text())))
            left = to_close.enter_context(closing(SkippedKeys(path.with_suffix(".left-out.jsonl"))))
            _check_imported_keys_remain(client, record, path)
            if not record.has_imported_keys():
                _import_functions(redis, client, report)
            evicted = redis.evicted_count()
            for number in sorted(redis.databases().keys() | record.databases()):
                # Redis may use a database number that this cluster lacks. The keys of such a
                # database are only reported as skipped, and never written. Our connection to this
                # cluster still needs a valid database, so it uses database 0.
                there = number if number < databases else 0
                its_client = to_close.enter_context(client.in_database(there))
                why = "" if number < databases else f"there are {databases} databases here"
                _DatabaseImporter(number, redis, its_client, record, left, done, why).sync()
            record.mark_complete()
            evicted = redis.evicted_count() - evicted
        except (OSError, KVError, sqlite3.Error) as error:
            raise ManagerError(
                f"stopped after {pluralize(done['came'], 'key')}: {str(error).rstrip('.')}. To continue, "
                "run the same command"
            ) from error
    report(f"{pluralize(done['came'], 'key')} came from {address}.")
    if done["deleted"]:
        report(
            f"{pluralize(done['deleted'], 'key')} had been deleted there, and were deleted here too."
        )
    for sentence in sorted(left.warnings):
        report(sentence)
    if evicted > 0:
        report(
            f"Redis evicted {pluralize(evicted, 'key')} during the import, because its memory is full."
        )
    if left_out := str(left):
        raise ManagerError(left_out)


def _connect_source(url: str, report: Report) -> ImportSource:
    try:
        return ImportSource(url, report)
    except (OSError, KVError) as error:
        raise ManagerError(f"the source does not answer: {error}") from error


def _record_path(redis: ImportSource, cluster_id: object) -> Path:
    """Return the path of the file that records what was imported from this Redis.

    The file's name contains the source's address. An earlier import may have connected to another
    node of the same Redis Cluster, so look for an existing file under each node's address.
    """
    paths = [
        Path(f"redis-{address.host}-{address.port}-to-{cluster_id}.imported")
        for address in redis.addresses
    ]
    return next((path for path in paths if path.exists()), paths[0])


def _check_databases(redis: ImportSource, count: int) -> None:
    """Raise ManagerError if Redis has keys in a database that this cluster lacks.

    There is no error if even the largest --databases would not help.
    """
    last = max(redis.databases(), default=0)
    if count <= last < DATABASES_MAX:
        raise ManagerError(
            f"there are keys in database {last}, but only {count} databases here. Give all nodes "
            f"--databases {last + 1} ({cluster_command('restart')} -- --databases {last + 1}), "
            "or leave those keys out with --force"
        )


def _check_first_import(
    redis: ImportSource, client: KVStoreClient, record: Path, databases: int
) -> None:
    """Raise ManagerError if a sample of Redis' keys shows that some are in this cluster already.

    Probably an earlier import ran in another directory, and left its record of imported keys there.
    Without that record, a key that clients have since deleted in this cluster looks like one that
    was never imported. This import would bring it back.
    """
    for number in redis.databases():
        if number >= databases:
            continue
        redis.select(number)
        some = [key for key in redis.sample_keys() if len(key) <= KEY_BYTES_MAX]
        with client.in_database(number) as its_client:
            local = its_client.execute("EXISTS", *some) if some else 0
        if local:
            raise ManagerError(
                f"{local} of {pluralize(len(some), 'key')} exist here already. If an earlier import has "
                f"copied them, run this command where its file {record} is. Otherwise add --force: keys "
                "that exist here keep their values, and all others are copied, even if they were deleted "
                "here"
            )


def _import_functions(redis: ImportSource, client: KVStoreClient, report: Report) -> None:
    """Copy Redis' function libraries. A failure, such as a name conflict, is only reported."""
    for dump in redis.function_dumps():
        if isinstance(dump, BadRequestError):
            continue  # Redis before 7.0 has no functions.
        try:
            if isinstance(dump, KVError):
                raise dump
            client.execute("FUNCTION", "RESTORE", cast(bytes, dump))
        except (AccessError, BadRequestError) as error:
            report(f"The functions of Redis were not copied: {error}")


def _check_imported_keys_remain(client: KVStoreClient, record: ImportRecord, path: Path) -> None:
    """Raise ManagerError if keys were imported before, but their databases are now empty here.

    If an imported key is missing in this cluster, the import assumes that a client has deleted it
    on purpose, and does not copy it again. Without this check, the import would silently skip all
    the earlier keys.
    """
    if not record.has_imported_keys():
        return
    sizes = []
    for number in record.databases():
        with client.in_database(number) as its_client:
            sizes.append(its_client.dbsize())
    if not any(sizes):
        raise ManagerError(
            f"all keys of an earlier import are gone here. To copy them again, delete {path}"
        )


class SkippedKeys:
    """Collects the keys that were not imported, with the reasons, and lists them in a file."""

    def __init__(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        self._path = path
        self._file: BinaryIO | None = None
        self._some: dict[str, list[str]] = {}  # the first few key names for each reason
        self._counts: Counter[str] = Counter()
        self._seen: set[int] = set()  # hashes instead of names, to save memory
        # Warnings about keys that were imported, but lost some data that this store can't hold.
        self.warnings: set[str] = set()

    def close(self) -> None:
        if self._file:
            self._file.close()

    def add(self, database: int, key: bytes, why: str) -> None:
        """Record a skipped key and the reason, ignoring repeats. Raises OSError."""
        if (name_hash := hash((database, key))) in self._seen:
            return
        self._seen.add(name_hash)
        name = key.decode(errors="backslashreplace")
        self._file = self._file or create_owner_only_file(self._path)
        row = {"key": name, "database": database, "why": why}
        self._file.write(escaped_line(json.dumps(row, ensure_ascii=False)).encode() + b"\n")
        self._counts[why] += 1
        if self._counts[why] <= NAMED_MAX:
            # Replace control characters, which could affect the terminal. Quote the name, because
            # it may be empty or contain a comma.
            short = "".join(c if c.isprintable() else "?" for c in name[:SHOWN_CHARACTERS])
            more = "..." if len(name) > SHOWN_CHARACTERS else ""
            self._some.setdefault(why, []).append(f'"{short}{more}"')

    def __str__(self) -> str:
        """A summary with counts and some names; "" if no key was skipped."""
        if not self._counts:
            return ""
        lines = [
            f"{pluralize(self._counts.total(), 'key')} could not be copied. {self._path} lists them:"
        ]
        for why, some in self._some.items():
            more = self._counts[why] - len(some)
            lines.append(f"  {why}: {', '.join(some)}{f' and {more:,} more' if more else ''}")
        return "\n".join(lines)


# ---- One database --------------------------------------------------------------------------------


@contextmanager
def progress_bar(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if stderr is a terminal. Yield a function that sets the count done."""
    if not sys.stderr.isatty():
        yield lambda done: None
        return
    with Progress(*Progress.get_default_columns(), console=safe_console(sys.stderr)) as progress:
        task = progress.add_task(escape(escaped_line(title)), total=total)
        yield lambda done: progress.update(task, completed=done)


def is_unchanged_in_source(found: SourceKey, row: ImportedKey) -> bool:
    """Whether a key is unchanged in Redis since it was imported."""
    if (
        found.digest != row.digest
        or row.pending_digest
        or bool(found.expires_at_ms) != bool(row.expires_at_ms)
    ):
        return False
    return abs(found.expires_at_ms - row.expires_at_ms) <= EXPIRY_TOLERANCE_MS


class LocalKey(NamedTuple):
    """A key as it is in this cluster."""

    content: RdbValue = b""
    # The revision of a string's last change. 0 if the key does not exist, and the placeholder
    # _COLLECTION if it is not a string.
    version: int = 0
    # These two fields are set only for a collection, to detect whether it has changed. Its version
    # is not used, because reading that (with GETS) would fetch the whole value as well.
    expires_at_ms: int = 0
    dump: bytes = b""

    @property
    def digest(self) -> bytes:
        return value_digest(self.content)

    def matches_record(self, row: ImportedKey) -> bool:
        """Return whether no client has changed this key in this cluster since its last import.

        ``row`` is the record of that import. A missing key counts as unchanged in two cases:

        - The import stopped before writing the key.
        - The imported expiry has passed. Redis may have extended the TTL meanwhile, so the key may
          have to be imported again.
        """
        if not self.version:
            return not row.version or 0 < row.expires_at_ms <= time.time() * 1000
        if self.version == _COLLECTION:
            found = SourceKey(self.content, self.digest, self.expires_at_ms)
            return found.digest == row.pending_digest or is_unchanged_in_source(found, row)
        return self.version == row.version or self.digest == row.pending_digest


def _is_partial_import(local: RdbValue, found: RdbValue) -> bool:
    """Return whether ``local`` could be an interrupted import of the Redis value ``found``.

    A large collection is written in several requests. An interruption leaves a prefix of a list or
    stream, or a subset of any other type. Even if another client wrote ``local``, overwriting it
    with ``found`` loses no element.
    """
    if isinstance(local, bytes) or type(local) is not type(found):
        return False
    if isinstance(local, StreamValue) and isinstance(found, StreamValue):
        return local.entries == found.entries[: len(local.entries)]
    if isinstance(local, ListValue) and isinstance(found, ListValue):
        return local == found[: len(local)]
    return set(cast("Iterable[object]", local)) <= set(cast("Iterable[object]", found))


class _DatabaseImporter:
    """Imports one database into the cluster."""

    def __init__(
        self,
        number: int,
        redis: ImportSource,
        client: KVStoreClient,
        record: ImportRecord,
        left: SkippedKeys,
        done: Counter[str],
        why_not: str,
    ) -> None:
        """``why_not`` says why no key of this database can be imported, or is "" if they can."""
        self._why_not = why_not
        self._number = number
        self._redis = redis
        self._client = client
        self._record = record
        self._skipped = left
        self._done = done
        self._has_seen_imported_key = False

    def sync(self) -> None:
        """Import the keys that are new or changed in Redis, and delete those gone from Redis."""
        self._redis.select(self._number)
        for scan in self._redis.scans():
            with progress_bar(scan.title, scan.keys_count) as show:
                seen = 0
                for page in scan.pages:
                    self._import_page(page)
                    seen += len(page)
                    show(seen)
        self._delete_removed_keys()

    def _import_page(self, keys: Sequence[bytes]) -> None:
        """Import those of these keys that are new in Redis, or have changed there."""
        rows = self._record.load_and_mark_seen(self._number, keys)
        self._has_seen_imported_key = self._has_seen_imported_key or bool(rows)
        possible = []
        for key in keys:
            if self._why_not:
                self._skip_key(key, self._why_not)
            elif len(key) > KEY_BYTES_MAX:
                self._skip_key(key, f"a key may have {KEY_BYTES_MAX} bytes at most")
            else:
                possible.append(key)
        strings, others, collections, unknown = [], [], [], []
        lengths = self._redis.pipeline([(b"STRLEN", key) for key in possible])
        for key, length in zip(possible, lengths, strict=True):
            if not isinstance(length, int):
                others.append((key, length))
            elif length > DATA_BYTES_MAX:
                self._skip_key(key, "its value is too large")
            else:
                strings.append((key, length))
        types = self._redis.pipeline([(b"TYPE", key) for key, _ in others])
        for (key, error), kind in zip(others, types, strict=True):
            if not str(error).startswith("WRONGTYPE"):
                # STRLEN failed for another reason, such as a missing ACL permission.
                self._skip_key(key, str(error))
            elif kind in _COLLECTIONS:
                collections.append(key)
            else:
                self._skip_key(key, f"its type is {kind}, which can't be stored here")
                unknown.append(key)
        # An earlier import may have copied these keys while they had a supported type. Delete those
        # stale copies.
        self._delete([key for key in unknown if key in rows], rows)
        for batch in batch_by_size(strings):
            self._import_batch(self._redis.read(batch), rows)
        sizes = self._redis.pipeline([(b"MEMORY", b"USAGE", key) for key in collections])
        # If MEMORY USAGE is not permitted, assume the maximum size, so each key is read on its own.
        known = [size if isinstance(size, int) else IMPORT_BATCH_BYTES_MAX for size in sizes]
        for batch in batch_by_size(zip(collections, known, strict=True)):
            self._import_batch(self._redis.read(batch, b"DUMP"), rows)

    def _skip_key(self, key: bytes, why: str) -> None:
        self._skipped.add(self._number, key, why)

    def _import_batch(
        self, batch: Mapping[bytes, SourceKey | KVError], rows: Mapping[bytes, ImportedKey]
    ) -> None:
        changed: dict[bytes, SourceKey] = {}
        for key, found in batch.items():
            if isinstance(found, KVError):
                self._skip_key(key, str(found))
            elif key not in rows or not is_unchanged_in_source(found, rows[key]):
                changed[key] = found
                self._skipped.warnings |= found.dropped
        local = self._read_local([key for key in changed if key in rows])
        for key, its in local.items():
            is_begun = bool(rows[key].pending_digest) and _is_partial_import(
                its.content, changed[key].content
            )
            if not is_begun and not its.matches_record(rows[key]):
                found = changed.pop(key)
                if found.digest not in (rows[key].digest, its.digest):
                    self._skip_key(key, "it was changed in Redis and here since the last import")
        if changed:
            self._write(changed, local)

    def _read_local(self, keys: Sequence[bytes]) -> dict[bytes, LocalKey]:
        """Read these keys from this cluster."""
        found = dict.fromkeys(keys, LocalKey())
        collections = []
        for key, reply in zip(
            keys, self._execute_local([("GETS", key) for key in keys]), strict=True
        ):
            if isinstance(reply, list) and isinstance(reply[0], bytes):
                found[key] = LocalKey(*cast("tuple[bytes, int]", reply))
            elif reply:
                collections.append(key)
        asked = [(command, key) for key in collections for command in ("DUMP", "PEXPIRETIME")]
        replies = self._execute_local(asked)
        for key, dump, expires_at_ms in zip(collections, replies[::2], replies[1::2], strict=True):
            if isinstance(dump, bytes) and isinstance(expires_at_ms, int):
                found[key] = LocalKey(read_dump(dump), _COLLECTION, max(expires_at_ms, 0), dump)
        return found

    def _execute_local(self, requests: Sequence[Request]) -> list[Reply]:
        """Send requests to this cluster, and return the replies. Raises the first error reply."""
        replies = self._client.execute_many(requests)
        for reply in replies:
            if isinstance(reply, KVError):
                raise reply
        return replies

    def _write(self, changed: Mapping[bytes, SourceKey], local: Mapping[bytes, LocalKey]) -> None:
        """Write ``changed``, the keys that are new or modified in Redis, to this cluster.

        ``local`` has what was read earlier from this cluster. A key is written only if it still
        matches ``local``, so that a client's concurrent write is not overwritten.
        """
        self._record.record_pending(self._number, {key: its.digest for key, its in changed.items()})
        requests: dict[bytes, list[Request]] = {}
        for key, found in changed.items():
            try:
                requests[key] = _conditional_writes(key, found, local.get(key, LocalKey()))
            except TooLargeError as error:
                self._skip_key(key, str(error))
        replies = self._client.execute_many([first for first, *_ in requests.values()])
        versions: dict[bytes, int] = {}
        # For some writes, the reply does not tell what the key holds now, so the key is read back
        # below. This maps each such key to whether its write succeeded.
        unclear: dict[bytes, bool] = {}
        for (key, (_, *others)), reply in zip(requests.items(), replies, strict=True):
            if isinstance(reply, int):
                versions[key] = reply
            elif reply == "OK" and not isinstance(changed[key].content, bytes):
                for request in others:
                    self._execute_local([request])
                versions[key] = _COLLECTION
            elif isinstance(reply, BadRequestError) and not str(reply).startswith(_BUSY):
                self._skip_key(key, str(reply))
            elif isinstance(reply, KVError) and not isinstance(
                reply, BadRequestError | MismatchError
            ):
                raise reply
            else:
                # The reply does not say enough, so read the key back after this loop. A successful
                # SET replies "OK", without the version that we must record. A refusal does not say
                # whether the key already has the value that we wanted to write.
                unclear[key] = reply == "OK"
        for key, its in self._read_local([*unclear]).items():
            is_equal = its.digest == changed[key].digest
            if unclear[key]:
                versions[key] = its.version if is_equal else _NOT_OURS
            elif not is_equal:
                self._skip_key(key, "it has another value here")
        self._done["came"] += len(versions)
        self._record.record_imported(
            self._number,
            {
                key: ImportedKey(changed[key].digest, changed[key].expires_at_ms, version)
                for key, version in versions.items()
            },
        )

    def _delete_removed_keys(self) -> None:
        """Delete imported keys that are gone from Redis, unless a client has changed them here.

        If Redis seems to have been restarted or flushed, delete nothing, and report the keys
        instead.
        """
        is_emptied = None
        for rows in self._record.unseen_keys(self._number):
            if is_emptied is None:
                # Redis seems to have been flushed if the scan found none of the imported keys, and
                # at least EMPTIED_KEYS are missing. The missing keys come in batches. Only the
                # first batch is compared with EMPTIED_KEYS, because the last batch may be small
                # even after a flush.
                is_emptied = not self._has_seen_imported_key and len(rows) >= EMPTIED_KEYS
            replies = self._redis.pipeline([(b"EXISTS", key) for key in rows])
            there = [key for key, reply in zip(list(rows), replies, strict=True) if reply]
            # These keys still exist in Redis. SCAN missed them because they were deleted and set
            # again during the scan.
            self._import_page(there)
            now_ms = time.time() * 1000
            gone = [
                key
                for key, row in rows.items()
                if key not in there and not 0 < row.expires_at_ms <= now_ms
            ]
            if is_emptied or not self._record.is_same_source(self._redis.run_ids_text()):
                for key in gone:
                    self._skip_key(
                        key, "Redis was restarted or emptied, and has it no more; it stays here"
                    )
            else:
                self._delete(gone, rows)
            self._record.drop(self._number, rows.keys() - set(there))

    def _delete(self, keys: Sequence[bytes], rows: Mapping[bytes, ImportedKey]) -> None:
        """Delete those of these keys that nobody has changed in this cluster since their import.

        All the keys are dropped from the import record, whether they were deleted or not.
        """
        sizes = self._execute_local([("MEMORY", "USAGE", key) for key in keys])
        for batch in batch_by_size(
            zip(keys, [cast(int, size or 0) for size in sizes], strict=True)
        ):
            found = [(k, its) for k, its in self._read_local(batch).items() if its.version]
            requests = [
                _request_to_delete(k, its) for k, its in found if its.matches_record(rows[k])
            ]
            self._done["deleted"] += self._execute_local(requests).count(1)
        self._record.drop(self._number, keys)


def batch_by_size(lengths: Iterable[tuple[bytes, int]]) -> Iterator[list[bytes]]:
    """Group (key, size) pairs into lists of keys of about IMPORT_BATCH_BYTES_MAX bytes at most."""
    batch: list[bytes] = []
    size = 0
    for key, length in lengths:
        if batch and size + length > IMPORT_BATCH_BYTES_MAX:
            yield batch
            batch, size = [], 0
        batch.append(key)
        size += length
    if batch:
        yield batch


# Special values for a key's version. Real versions are never negative.
# - _NOT_OURS: another client overwrote the key right after its import.
# - _COLLECTION: the key is a collection. Changes to it are detected by comparing its content.
_NOT_OURS: Final = -1
_COLLECTION: Final = -2

_COLLECTIONS: Final = {"list", "set", "hash", "zset", "stream"}
_BUSY: Final = "BUSYKEY"  # the error of RESTORE if the key already exists

# Compare-and-set scripts. Each acts only if the SHA-1 of the key's DUMP still equals ARGV[1].
_REPLACE_IF_UNCHANGED_SCRIPT: Final = """
if redis.sha1hex(redis.call('DUMP', KEYS[1]) or '') ~= ARGV[1] then return false end
return redis.call('RESTORE', KEYS[1], ARGV[2], ARGV[3], 'REPLACE', 'ABSTTL')
"""
_DELETE_IF_UNCHANGED_SCRIPT: Final = """
if redis.sha1hex(redis.call('DUMP', KEYS[1]) or '') ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
"""


def _conditional_writes(key: bytes, found: SourceKey, local: LocalKey) -> list[Request]:
    """Return requests that set ``key`` to Redis' value ``found``, unless the key has changed here.

    ``local`` is the key as it was last read from this cluster. The first request writes only if the
    key is still the same. A large collection needs further requests for its remaining elements.
    Raises TooLargeError.
    """
    # A string is normally written with CAS, which fails if the key's version has changed. CAS can't
    # set an expiry, so a string with a TTL uses SET IFEQ, which compares values. That is nearly as
    # safe: it only fails to notice a client that has just rewritten the same value.
    content, expires_at_ms = found.content, found.expires_at_ms
    if not isinstance(content, bytes) or not isinstance(local.content, bytes):
        data, others = split_restore_payload(key, content, expires_at_ms)
        if local.version:
            return [
                (
                    "EVAL",
                    _REPLACE_IF_UNCHANGED_SCRIPT,
                    1,
                    key,
                    _dump_sha1(local),
                    expires_at_ms,
                    data,
                ),
                *others,
            ]
        return [("RESTORE", key, expires_at_ms, data, "ABSTTL"), *others]
    if not expires_at_ms:
        return [("CAS", key, local.version, content)]
    left_ms = max(expires_at_ms - int(time.time() * 1000), 1)
    condition: Request = ("IFEQ", local.content) if local.version else ("NX",)
    return [("SET", key, content, "PX", left_ms, *condition)]


def _request_to_delete(key: bytes, local: LocalKey) -> Request:
    if isinstance(local.content, bytes):
        return "DELEX", key, "IFEQ", local.content
    return "EVAL", _DELETE_IF_UNCHANGED_SCRIPT, 1, key, _dump_sha1(local)


def _dump_sha1(local: LocalKey) -> str:
    return sha1(local.dump or encode_dump(local.content), usedforsecurity=False).hexdigest()
