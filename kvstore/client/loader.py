"""Loads a JSONL file or a Redis RDB dump into the cluster, and resumes after an interruption.

After each batch of keys, the loader saves a checkpoint beside the file. The next load of that file
resumes at the checkpoint's offset. The checkpoint also has a hash of all bytes before that offset,
so the load starts over if the file has changed. A batch that was interrupted is stored again, which
is harmless.

The small keys of a batch are stored by one MRESTORE, which writes all of them or none. If it writes
none, for example because one of them exists, each key is stored by its own request. Meanwhile, a
thread parses the next batch.

Rule: without ``force``, a load replaces nothing. It is refused if the cluster has any of the file's
keys with another value, and it leaves out a key that somebody else creates while it runs or is
interrupted.
"""

import codecs
import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from hashlib import blake2b
from itertools import groupby
from mmap import ACCESS_READ, mmap
from operator import attrgetter
from pathlib import Path
from typing import BinaryIO, Final, cast

lazy from rich.progress import (
    BarColumn,
    Progress,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
)

from kvstore.client import KVStoreClient
from kvstore.client.aof_detection import find_aof
from kvstore.client.existing_keys import RepeatedKeys, digest_of, read_digests
from kvstore.client.jsonl_record_parser import parse_entry
from kvstore.client.load_input import LoadError as LoadError
from kvstore.client.load_input import open_input, read_lines
from kvstore.client.terminal_output import escaped_line, safe_console, safe_printer
from kvstore.client.value_to_commands import (
    BULK_REFUSALS,
    Request,
    is_key_taken,
    request_to_set_all,
    requests_to_set,
    without_replacing,
)
from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.arguments import printable
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Reply
from kvstore.store.data.packed_values import pack_value
from kvstore.store.data.rdb import rdb_file_reader
from kvstore.store.data.rdb.file_format import MAGIC, has_rdb_magic
from kvstore.store.data.rdb.serialization import RdbError, RdbValue
from kvstore.system.private_files import open_to_append

LOAD_BATCH_LINES_MAX: Final = 1000
LOAD_BATCH_BYTES_MAX: Final = 1024 * 1024
REPORT_EVERY_S: Final = 2.0
ERRORS_SHOWN_MAX: Final = 5
NOTES_SHOWN_MAX: Final = 20
LARGE_VALUE_TIMEOUT_S: Final = 600.0  # a value of 64 MiB may take this long on a slow link

_EXISTS: Final = "it exists here with another value. To replace it, add --force"

Printer = Callable[[str], object]


@dataclass
class LoadPosition:
    """A load's checkpoint. All lines before ``offset`` are stored, or counted as bad."""

    cluster_id: str
    offset: int = 0  # how many bytes of the input file have been processed
    lines: int = 0
    stored: int = 0
    bad: int = 0
    digest: str = ""  # digest of the file's bytes up to ``offset``
    # For an RDB dump: the database of the keys at ``offset``, as set by the last SELECTDB before
    # it.
    database: int = 0
    is_begun: bool = False  # whether the check for existing keys is over, and keys may be stored

    def advance(self, batch: Sequence[_LoadItem], errors: Mapping[int, str]) -> None:
        """Move past a batch. ``errors`` has an entry for the index of each rejected item."""
        self.offset += sum([len(line.raw) for line in batch])
        self.database = batch[-1].database
        self.lines += len(batch) - sum([line.is_library for line in batch])
        self.stored += sum([line.is_key and at not in errors for at, line in enumerate(batch)])
        self.bad += len(errors)

    def save(self, path: Path) -> None:
        """Write the checkpoint. Raises LoadError."""
        fresh = path.with_name(path.name + ".tmp")
        try:
            fresh.unlink(missing_ok=True)
            with open_to_append(fresh) as file:
                file.write(json.dumps(asdict(self)).encode())
            fresh.replace(path)
        except OSError as error:
            raise LoadError(
                f"{path} can't be written ({error.strerror}). It stores how far the load has come: put "
                "the file that you load into a directory that you can write to."
            ) from error

    @classmethod
    def resume(cls, path: Path, cluster_id: str, report: Printer) -> LoadPosition:
        """Load the checkpoint. Start over if there is none, or if it is for another cluster."""
        try:
            found = cls(**json.loads(path.read_text()))
        except FileNotFoundError:
            return cls(cluster_id)
        except (ValueError, TypeError) as error:
            raise LoadError(f"{path} is damaged: delete it to load from the beginning.") from error
        if found.cluster_id != cluster_id:
            report(f"{path} belongs to another cluster: loading from the beginning.")
            return cls(cluster_id)
        return found


def database_count(status: Mapping[str, object]) -> int:
    """Return the number of databases in a STATUS reply. Raises KVError."""
    if "databases" not in status:
        raise KVError("the cluster is too old: stop all nodes, and start them with this release")
    return int(str(status["databases"]))


def load(
    client: KVStoreClient,
    path: Path,
    key_field: str | None,
    report: Printer = print,
    *,
    force: bool = False,
) -> bool:
    """Load a JSONL file or an RDB dump into the cluster. Return True if nothing was rejected.

    Each JSONL line is ``{"key": ..., "value": ...}``, or a line that ``kv-cluster export`` wrote.
    With ``key_field``, a line can be any object. It is stored whole, and the value of that field is
    its key. Existing keys and function libraries are replaced only with ``force``.

    Raises LoadError, or KVError if the cluster fails to store the keys. Calling again resumes the
    load.
    """
    report = safe_printer(report)
    progress_path = path.with_name(path.name + ".progress")
    status = client.status()
    saved = LoadPosition.resume(progress_path, str(status["cluster_id"]), report)
    databases = database_count(status)
    with ExitStack() as to_close:
        file = to_close.enter_context(open_input(path))
        is_dump = has_rdb_magic(file.read(len(MAGIC)))
        file.seek(0)
        if is_dump and (log := find_aof(path)):
            report(
                f"Warning: {path} may lack writes that only the append-only file {log.path} has. If Redis ran "
                f"with appendonly yes, {rdb_file_reader.AOF_IMPORT_ADVICE}."
            )
        position, digest = _seek_to_checkpoint(file, path, saved, report, is_dump=is_dump)
        is_resumed = position is saved and (saved.is_begun or saved.offset > 0)
        read_keys = partial(_keys_of_file, path, key_field, client.database)
        # A dump has each key only once.
        repeated = RepeatedKeys(
            lambda: () if is_dump else (((e.database, e.key), e.content) for e in read_keys())
        )
        if not (force or is_resumed) and status.get("keys"):
            keys = (each for each in read_keys() if each.database < databases)
            _check_keys_are_new(client, path, keys, repeated)
        guard = None if force else _Guard(repeated, is_resumed)
        position.is_begun = True
        started_s, stored_before = time.monotonic(), position.stored
        advance = to_close.enter_context(
            _progress_meter(os.fstat(file.fileno()).st_size, position, report)
        )
        # Save a checkpoint now, so that a read-only directory fails the load before any key is
        # stored.
        position.save(progress_path)
        left_out = path.with_name(path.name + ".left-out.jsonl")
        if not position.bad:
            left_out.unlink(missing_ok=True)
        to_close.enter_context(_translate_rdb_errors(path, position))
        clients = {(client.database, False): client}
        noted: set[str] = set()
        lines = (
            _rdb_items(file, position)
            if is_dump
            else (_parse_json_line(line, key_field, client.database) for line in read_lines(file))
        )
        batches = _batches(_reject_if_database_missing(line, databases) for line in lines)
        for batch in to_close.enter_context(read_ahead(batches)):
            there = batch[0].database or (client.database if is_dump else 0)
            # If the cluster lacks this database, all items of the batch are marked as rejected, and
            # ``_store_batch`` only reports them. It still takes a client, so use the one for
            # database 0.
            number = there if there < databases else 0
            is_long = len(batch[0].raw) > LOAD_BATCH_BYTES_MAX
            which = number, is_long
            if which not in clients:
                timeout_s = LARGE_VALUE_TIMEOUT_S if is_long else None
                clients[which] = to_close.enter_context(
                    client.in_database(number, timeout_s=timeout_s)
                )
            _print_new_warnings(batch, noted, report)
            errors = _store_batch(clients[which], batch, guard)
            _report_rejects(
                _name_rejects(batch, errors, position, is_dump), position, left_out, report
            )
            position.advance(batch, errors)
            digest.update(b"".join([line.raw for line in batch]))
            position.digest = digest.hexdigest()
            position.save(progress_path)
            advance()
    progress_path.unlink(missing_ok=True)
    elapsed_s, unit = time.monotonic() - started_s, "keys" if is_dump else "lines"
    report(
        f"Stored {position.stored:,} of {position.lines:,} {unit} of {path}, {position.bad:,} bad"
        f" ({(position.stored - stored_before) / max(elapsed_s, 1e-9):,.0f} {unit}/s)."
    )
    return position.bad == 0


def _keys_of_file(path: Path, key_field: str | None, database: int) -> Iterator[_LoadItem]:
    """Yield a file's keys with their values, and skip what is bad. ``database`` is the default."""
    with open_input(path) as file:
        is_dump = has_rdb_magic(file.read(len(MAGIC)))
        file.seek(0)
        if not is_dump:
            for line in read_lines(file):
                with suppress(BadRequestError):
                    entry = parse_entry(line, key_field, time.time_ns() // 1_000_000)
                    number = database if entry.database is None else entry.database
                    yield _LoadItem(line, number, entry.key, entry.content)
            return
        with mmap(file.fileno(), 0, access=ACCESS_READ) as data, suppress(RdbError):
            start = 0
            for record in rdb_file_reader.read_records(data, 0, 0):
                if not isinstance(record.content, str | rdb_file_reader.LibraryCode):
                    raw, number = data[start : record.end], record.database or database
                    yield _LoadItem(raw, number, record.key, record.content)
                start = record.end


def _check_keys_are_new(
    client: KVStoreClient, path: Path, keys: Iterable[_LoadItem], repeated: RepeatedKeys
) -> None:
    """Raise LoadError if the cluster has one of these keys with another value. May raise KVError."""
    for number, group in groupby(keys, attrgetter("database")):
        with client.in_database(number, timeout_s=LARGE_VALUE_TIMEOUT_S) as its_client:
            for page in _batches(each for each in group if len(each.key) <= KEY_BYTES_MAX):
                if not its_client.execute("EXISTS", *(each.key for each in page)):
                    continue
                replies = its_client.execute_many([("EXISTS", each.key) for each in page])
                found = [each for each, reply in zip(page, replies, strict=True) if reply == 1]
                digests = read_digests(its_client, [(each.key, each.content) for each in found])
                for item, digest in zip(found, digests, strict=True):
                    is_equal = digest == digest_of(item.content)
                    if not (is_equal or repeated.has_value((number, item.key), digest)):
                        raise LoadError(
                            f"nothing was stored, because keys of {path} exist here with other "
                            f"values, such as {json.dumps(printable(item.key))}. To replace them, "
                            "add --force"
                        )


def _print_new_warnings(batch: Iterable[_LoadItem], noted: set[str], report: Printer) -> None:
    """Print each warning of this batch once. ``noted`` collects those already printed."""
    for note in sorted({note for line in batch for note in line.notes} - noted):
        if len(noted) > NOTES_SHOWN_MAX:
            return
        report(
            note if len(noted) < NOTES_SHOWN_MAX else "(and more such notes, which are not shown)"
        )
        noted.add(note)


@contextmanager
def _translate_rdb_errors(path: Path, position: LoadPosition) -> Iterator[None]:
    """Turn an RdbError into a LoadError that says how many keys were stored."""
    try:
        yield
    except RdbError as error:
        raise LoadError(
            f"{path} is a dump of Redis, but {error}. Keys stored so far: {position.stored:,}."
        ) from error


def _seek_to_checkpoint(
    file: BinaryIO, path: Path, saved: LoadPosition, report: Printer, *, is_dump: bool
) -> tuple[LoadPosition, blake2b]:
    """Seek to the checkpoint if the file is unchanged up to there, or else to the beginning.

    Returns the position, and the digest of the bytes before it.
    """
    digest = blake2b(digest_size=16)
    while data := file.read(min(LOAD_BATCH_BYTES_MAX, saved.offset - file.tell())):
        digest.update(data)
    if not saved.offset or digest.hexdigest() == saved.digest:
        if saved.lines:
            report(f"Resuming after {'key' if is_dump else 'line'} {saved.lines:,} of {path}.")
        return saved, digest
    report(f"{path} has changed since it was loaded in part: loading from the beginning.")
    file.seek(0)
    return LoadPosition(saved.cluster_id), blake2b(digest_size=16)


# ---- One line ------------------------------------------------------------------------------------


@dataclass(slots=True)
class _LoadItem:
    """One line of a JSONL file or one key of an RDB dump, ready to be stored or rejected."""

    raw: bytes
    # The database to store the item in. When loading an RDB dump, 0 stands for the database that
    # the client has selected.
    database: int
    key: bytes = b""
    content: RdbValue = b""  # the key's value, or the library's code
    expires_ms: int = 0
    notes: frozenset[str] = frozenset()  # warnings for the user, each shown once
    is_key: bool = True  # False for a blank or unreadable line, and for a function library
    is_library: bool = False
    error_text: str = ""

    def build_requests(self) -> list[Request]:
        """Return the requests that store this item alone, in order. Raises TooLargeError."""
        if self.is_library:
            return [("FUNCTION", "LOAD", "REPLACE", cast(bytes, self.content))]
        return requests_to_set(self.key, self.content, self.expires_ms)


def _rdb_items(file: BinaryIO, position: LoadPosition) -> Iterator[_LoadItem]:
    """The remaining keys of an RDB file. Raises RdbError if it can't be read to its end."""
    start = file.tell()
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        rdb_file_reader.verify_checksum(data)
        for record in rdb_file_reader.read_records(data, start, position.database):
            yield _item_from_record(record, data[start : record.end])
            start = record.end


def _item_from_record(record: rdb_file_reader.Record, raw: bytes) -> _LoadItem:
    _, database, key, content, expires_ms, notes = record
    if isinstance(content, str):
        return _LoadItem(raw, database, key, notes=notes, is_key=False, error_text=content)
    if isinstance(content, rdb_file_reader.LibraryCode):
        return _LoadItem(raw, database, content=content.code, is_key=False, is_library=True)
    return _LoadItem(raw, database, key, content, expires_ms, notes)


def _reject_if_database_missing(line: _LoadItem, databases: int) -> _LoadItem:
    """Return the item, marked as bad if the cluster does not have its database."""
    if line.database >= databases and not line.error_text:
        line.error_text = (
            f"it is in database {line.database}, and there are {databases} here (--databases)"
        )
    return line


def _parse_json_line(raw: bytes, key_field: str | None, database: int) -> _LoadItem:
    """Parse a line of JSONL. Its key goes into ``database`` unless the line names another."""
    try:
        key, content, expires_ms, named, notes = parse_entry(
            raw, key_field, time.time_ns() // 1_000_000
        )
    except BadRequestError as error:
        is_blank = not raw.removeprefix(codecs.BOM_UTF8).strip()
        return _LoadItem(raw, database, is_key=False, error_text="" if is_blank else str(error))
    return _LoadItem(raw, database if named is None else named, key, content, expires_ms, notes)


# ---- Batches -------------------------------------------------------------------------------------


@contextmanager
def read_ahead[T](pages: Iterator[T]) -> Iterator[Iterator[T]]:
    """Give the pages, none of which is None. A thread reads the next while the caller has one."""
    with ThreadPoolExecutor(1, thread_name_prefix="import-reader") as reader:

        def take_pages() -> Iterator[T]:
            coming = reader.submit(next, pages, None)
            while (page := coming.result()) is not None:
                coming = reader.submit(next, pages, None)
                yield page

        yield take_pages()


def _batches(lines: Iterable[_LoadItem]) -> Iterator[list[_LoadItem]]:
    """Group the items into batches, each of which is stored together.

    A key never occurs twice in a batch. Retries after a failover may reorder a pipeline, so the
    earlier value could overwrite the later one.

    If an RDB file is damaged, all readable items are yielded before RdbError is raised.
    """
    batch: list[_LoadItem] = []
    keys: set[bytes] = set()
    size = 0
    damage: RdbError | None = None
    try:
        for line in lines:
            is_full = (
                len(batch) >= LOAD_BATCH_LINES_MAX or size + len(line.raw) > LOAD_BATCH_BYTES_MAX
            )
            if batch and (is_full or line.key in keys or line.database != batch[-1].database):
                yield batch
                batch, keys, size = [], set(), 0
            batch.append(line)
            size += len(line.raw)
            if line.is_key:
                keys.add(line.key)
    except RdbError as error:
        damage = error
    if batch:
        yield batch
    if damage:
        raise damage


@dataclass
class _Guard:
    """Keeps a load from replacing what it has not written itself."""

    repeated: RepeatedKeys
    is_repeating_batch: bool  # whether an interrupted load may have stored a part of the next batch

    def store_if_missing(
        self, client: KVStoreClient, items: Sequence[_LoadItem], requests: Sequence[list[Request]]
    ) -> list[Reply]:
        """Send the first of each item's requests, and return the replies. Raises KVError."""
        replies = client.execute_many(
            [
                without_replacing(first) if item.is_key else ("FUNCTION", "LOAD", first[-1])
                for item, (first, *_) in zip(items, requests, strict=True)
            ]
        )
        taken = [at for at, each in enumerate(items) if each.is_key and is_key_taken(replies[at])]
        digests = read_digests(client, [(items[at].key, items[at].content) for at in taken])
        for at, digest in zip(taken, digests, strict=True):
            item = items[at]
            # A large value takes several requests, so an interruption may have left a part of it.
            is_chunked = len(requests[at]) > 1
            is_equal = digest == digest_of(item.content)
            if (is_chunked and (is_equal or self.is_repeating_batch)) or self.repeated.has_value(
                (item.database, item.key), digest
            ):
                (replies[at],) = client.execute_many(requests[at][:1])
            else:
                replies[at] = None if is_equal else BadRequestError(_EXISTS)
        for at, item in enumerate(items):
            if item.is_library and "already exists" in str(replies[at]):
                replies[at] = None if _has_library(client, item) else BadRequestError(_EXISTS)
        return replies


def _has_library(client: KVStoreClient, library: _LoadItem) -> bool:
    listed = cast("list[list[Reply]]", client.execute("FUNCTION", "LIST", "WITHCODE"))
    return any(library.content in fields for fields in listed)


def _store_batch(
    client: KVStoreClient, batch: Sequence[_LoadItem], guard: _Guard | None
) -> dict[int, str]:
    """Store one batch, and return why items were rejected, by their index. Raises KVError."""
    errors, small, others = dict[int, str](), dict[bytes, bytes](), dict[int, _LoadItem]()
    for at, item in enumerate(batch):
        if item.error_text:
            errors[at] = item.error_text
        elif item.is_key and (packed := pack_value(item.content, item.expires_ms)):
            small[item.key] = packed
        elif item.is_key or item.is_library:
            others[at] = item
    if small and not _store_together(client, small, replace=guard is None):
        others |= {at: item for at, item in enumerate(batch) if item.is_key and at not in errors}
    errors |= _store_each(client, others, guard)
    if guard:
        guard.is_repeating_batch = False
    return errors


def _store_together(client: KVStoreClient, packed: Mapping[bytes, bytes], *, replace: bool) -> bool:
    """Store all these keys or none of them, and return which. Raises KVError."""
    options = ["REPLACE"] if replace else []
    try:
        return len(packed) > 1 and bool(client.execute(*request_to_set_all(packed, *options)))
    except BULK_REFUSALS:
        return False


def _store_each(
    client: KVStoreClient, items: Mapping[int, _LoadItem], guard: _Guard | None
) -> dict[int, str]:
    """Store each item with its own requests, and return why some were rejected. Raises KVError."""
    errors, requests = dict[int, str](), dict[int, list[Request]]()
    for at, item in items.items():
        try:
            requests[at] = item.build_requests()
        except BadRequestError as error:
            errors[at] = str(error)
    replies = (
        guard.store_if_missing(client, [items[at] for at in requests], [*requests.values()])
        if guard
        else client.execute_many([first for first, *_ in requests.values()])
    )
    for (at, (_, *rest)), first_reply in zip(requests.items(), replies, strict=True):
        reply = first_reply
        for request in rest:
            if not isinstance(reply, KVError):
                (reply,) = client.execute_many([request])
        if isinstance(reply, BadRequestError):
            errors[at] = str(reply)
        elif isinstance(reply, KVError):
            raise reply
    return errors


# ---- Rejected items ------------------------------------------------------------------------------


def _name_rejects(
    batch: Sequence[_LoadItem], errors: Mapping[int, str], position: LoadPosition, is_dump: bool
) -> list[tuple[str, str]]:
    """Return the name of each rejected item of the batch at ``position``, with the reason."""

    def name(at: int) -> str:
        if batch[at].is_library:
            return "a library of functions"
        return (is_dump and printable(batch[at].key)) or f"line {position.lines + 1 + at}"

    return [(name(at), why) for at, why in sorted(errors.items())]


def _report_rejects(
    failures: Sequence[tuple[str, str]], position: LoadPosition, left_out: Path, report: Printer
) -> None:
    """List the rejected items in the file ``left_out``, and show the first few. Raises OSError."""
    if failures:
        _append_rejects(left_out, failures)
        if not position.bad:
            report(f"{left_out} names all that is left out. It begins with:")
    for name, why in failures[: max(ERRORS_SHOWN_MAX - position.bad, 0)]:
        report(escaped_line(f"{name}: {why}"))
    if position.bad <= ERRORS_SHOWN_MAX < position.bad + len(failures):
        report("(and more, which that file names)")


def _append_rejects(left_out: Path, failures: Iterable[tuple[str, str]]) -> None:
    """Append each rejected item, with the reason, to the file ``left_out``.

    If a load is interrupted and resumed, an item may be listed twice.
    """
    with open_to_append(left_out) as file:
        for name, why in failures:
            row = json.dumps({"name": name, "why": why}, ensure_ascii=False)
            file.write(escaped_line(row).encode() + b"\n")


# ---- Progress ------------------------------------------------------------------------------------


@contextmanager
def _progress_meter(
    size: int, position: LoadPosition, report: Printer
) -> Iterator[Callable[[], None]]:
    """Yields a function that shows the position: a bar on a terminal, else a line now and then."""
    if not sys.stdout.isatty():
        yield _text_progress_meter(size, position, report)
        return
    columns = (
        TextColumn("Loading"),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[stored]:,} stored, {task.fields[bad]:,} bad"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=safe_console(sys.stdout)) as progress:
        task = progress.add_task("", total=size, stored=position.stored, bad=position.bad)
        yield lambda: progress.update(
            task, completed=position.offset, stored=position.stored, bad=position.bad
        )


def _text_progress_meter(size: int, position: LoadPosition, report: Printer) -> Callable[[], None]:
    due_s = time.monotonic() + REPORT_EVERY_S

    def advance() -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + REPORT_EVERY_S
            done = f"{position.offset / max(size, 1):.0%}"
            report(f"{done}: {position.stored:,} stored, {position.bad:,} bad")

    return advance
