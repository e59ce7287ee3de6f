"""Copies keys of a past time into the running cluster: ``kv-cluster restore --at TIME --keys``.

The keys are first counted, and then written by ordinary client commands.

Rule 1: without ``force``, no key is replaced. The node decides that as it applies the write, so a
key that a client creates after the count is safe too.

Rule 2: a key appears whole or not at all. So an interrupted restore can simply be repeated.

Rule 3: every key that is skipped is named, unless ``force`` finds that it has its old value.
"""

import json
import secrets
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Literal

from kvstore.client import KVStoreClient
from kvstore.client.loader import database_count
from kvstore.client.terminal_output import escaped_line
from kvstore.client.value_to_commands import (
    Request,
    is_key_taken,
    requests_to_set,
    without_replacing,
)
from kvstore.errors import BadRequestError, ForbiddenError, KVError, TooLargeError
from kvstore.manager.import_export import encode_bytes_field
from kvstore.manager.migration.copying import batch_by_size
from kvstore.manager.timestamps import to_unix_ms
from kvstore.protocol.glob_patterns import compile_glob
from kvstore.protocol.replies import Reply
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.rdb.serialization import RdbValue, canonical_form
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.store import KeyValueStore
from kvstore.text.progress_reports import ManagerError, Report
from raft.storage.disk import create_owner_only_file

EXPIRY_TOLERANCE_MS: Final = 1000  # expiries that differ by less count as equal
# A large collection is built under a temporary name. If the tool is killed, that key expires.
TEMPORARY_TTL_S: Final = 3600
_COPY_LOST: Final = "its temporary copy was evicted or deleted; try again"
NAMED_MAX: Final = 10  # If more keys are skipped for one reason, a file lists all skipped keys.

# The reasons for which a key is skipped.
_CHANGED: Final = "exists with another value or expiry"
_UNCHANGED: Final = "exists unchanged"
_NOT_COMPARED: Final = "exists"
_EXPIRED: Final = "has expired since"
_LATE: Final = "was created, or expired, during the restore"

# A database's number, all databases, or None for the only one that had matching keys.
DatabaseChoice = int | Literal["all"] | None


class KeyRestore:
    """One restore of keys into the cluster of ``client``.

    A key goes into the database ``to_database``, or if that is None, into the one where it was.
    """

    def __init__(
        self,
        client: KVStoreClient,
        report: Report,
        progress: Report,
        *,
        force: bool,
        to_database: int | None = None,
    ) -> None:
        self._client, self._report, self._progress, self._force = client, report, progress, force
        self._counts: Counter[str] = Counter()
        self._to_database = to_database
        self._refused: list[str] = []
        # For each reason, the skipped keys with the numbers of the databases where they were.
        self._skipped: defaultdict[str, list[tuple[int, bytes]]] = defaultdict(list)

    def run(self, past: KeyValueStore, pattern: str, database: DatabaseChoice) -> None:
        """Restore the keys of ``past`` that match ``pattern``.

        Raises ManagerError, also if a key could not be set.
        """
        try:
            chosen = _choose_keys(past, pattern, database)
            self._check_target(len(chosen))
            planned = {keys: self._plan(keys, names) for keys, names in chosen.items()}
            self._report(self._describe_plan(planned))
            for keys, names in planned.items():
                with self._client.in_database(self._target_of(keys)) as client:
                    for page in _split_into_pages(keys, names):
                        self._write_page(client, keys, page)
                        self._progress(f"{_format_keys(self._counts['written'])} put back")
        except (KVError, OSError) as error:
            raise ManagerError(
                f"stopped after {_format_keys(self._counts['written'])}: {str(error).rstrip('.')}. "
                "To continue, run the same command"
            ) from error
        text = f"{_format_keys(self._counts['written'])} put back."
        if late := len(self._skipped[_LATE]):
            text += f" Skipped {late:,} more that clients created, or that expired, meanwhile."
        self._report(text)
        self._name_skipped()
        if self._refused:
            raise ManagerError("not put back: " + "; ".join(self._refused))

    def _target_of(self, keys: Keyspace) -> int:
        return keys.number if self._to_database is None else self._to_database

    def _check_target(self, sources_count: int) -> None:
        """Raise ManagerError if the keys can't go into ``to_database``."""
        if self._to_database is None:
            return
        if sources_count > 1:
            raise ManagerError(
                "keys of several databases matched, and --to-db would mix them. Nothing was "
                "written. Choose one with --db NUMBER"
            )
        if self._to_database >= (count := database_count(self._client.status())):
            raise ManagerError(
                f"there is no database {self._to_database}. Give --to-db a number below {count}"
            )

    def _skip(self, keys: Keyspace, names: Iterable[bytes], why: str) -> None:
        self._skipped[why] += ((keys.number, key) for key in names)

    def _skip_existing(self, client: KVStoreClient, keys: Keyspace, names: Sequence[bytes]) -> None:
        """Skip these keys, and tell those that may need a merge from the unchanged ones."""
        try:
            changed = _find_changed(client, keys, names)
        except ForbiddenError:
            self._skip(keys, names, _NOT_COMPARED)
        else:
            self._skip(keys, changed, _CHANGED)
            self._skip(keys, _without(names, changed), _UNCHANGED)

    def _name_skipped(self) -> None:
        """Report the first skipped keys for each reason, and write all to a file if there are more."""
        for why, rows in self._skipped.items():
            if rows:
                names = ", ".join(_quote(key) for _, key in rows[:NAMED_MAX])
                more = f" and {len(rows) - NAMED_MAX:,} more" if len(rows) > NAMED_MAX else ""
                self._report(f"Skipped, because the key {why}: {names}{more}")
        if any(len(rows) > NAMED_MAX for rows in self._skipped.values()):
            self._write_skipped(Path(f"restore-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.skipped.jsonl"))
        if self._skipped[_CHANGED] and self._to_database is None:
            self._report(
                "To merge old and new values, restore the old ones into an unused database: "
                "add --to-db NUMBER."
            )

    def _write_skipped(self, path: Path) -> None:
        try:
            with create_owner_only_file(path) as file:
                for why, rows in self._skipped.items():
                    file.writelines(_json_line(number, key, why) for number, key in rows)
        except OSError as error:
            # The keys are restored, so this is no reason to fail.
            self._report(
                f"The list of skipped keys was not written: {error}. To get it, run the same "
                "command in another directory."
            )
        else:
            self._report(f"{path} lists all skipped keys.")

    def _plan(self, keys: Keyspace, names: Iterable[bytes]) -> list[bytes]:
        """Return the names that have to be written, and skip the others. Raises KVError."""
        planned: list[bytes] = []
        with self._client.in_database(self._target_of(keys)) as client:
            for page in _split_into_pages(keys, names):
                alive = _without_expired(keys, page)
                wanted = (
                    _find_changed(client, keys, alive)
                    if self._force
                    else _find_missing(client, alive)
                )
                planned += wanted
                self._skip(keys, _without(page, alive), _EXPIRED)
                if not self._force:
                    self._skip_existing(client, keys, _without(alive, wanted))
                self._counts.update(checked=len(page), kept=len(alive) - len(wanted))
                self._progress(f"{_format_keys(self._counts['checked'])} checked")
        return planned

    def _describe_plan(self, planned: dict[Keyspace, list[bytes]]) -> str:
        count, kept = sum(map(len, planned.values())), self._counts["kept"]
        numbers = ", ".join(str(self._target_of(keys)) for keys in planned)
        text = (
            f"Writing {_format_keys(count)} to database{'s' if len(planned) > 1 else ''} {numbers}. "
            f"Skipping {kept:,} that {'have not changed' if self._force else 'exist'}, and "
            f"{len(self._skipped[_EXPIRED]):,} that have expired since."
        )
        if kept and not self._force:
            text += " To give existing keys their old values too, add --force."
        return text

    def _write_page(self, client: KVStoreClient, keys: Keyspace, page: Sequence[bytes]) -> None:
        alive = _without_expired(keys, page)
        self._skip(keys, _without(page, alive), _LATE)
        small: dict[bytes, Request] = {}
        for key in alive:
            content, expires_ms = export_value(keys, keys.peek(key)), _unix_expiry_ms(keys, key)
            try:
                first, *others = requests_to_set(key, content, expires_ms)
                if not others:
                    small[key] = first if self._force else without_replacing(first)
                elif self._write_large(client, key, content, expires_ms):
                    self._counts["written"] += 1
                else:
                    self._skip(keys, [key], _LATE)
            except BadRequestError as error:
                self._refused.append(f"{key!r:.80}: {error}")
        failure = None
        for key, reply in zip(small, client.execute_many(small.values()), strict=True):
            if is_key_taken(reply):
                self._skip(keys, [key], _LATE)
            elif isinstance(reply, BadRequestError):
                self._refused.append(f"{key!r:.80}: {reply}")
            elif isinstance(reply, KVError):
                failure = reply
            else:
                self._counts["written"] += 1
        if failure:
            raise failure

    def _write_large(
        self, client: KVStoreClient, key: bytes, content: RdbValue, expires_ms: int
    ) -> bool:
        """Write a collection that takes several requests. Return False if it is skipped.

        Raises KVError.
        """
        # The name begins like the key, so that the user's ACL patterns match it too.
        temporary = key + b":restoring:" + secrets.token_hex(8).encode()
        first, *others = requests_to_set(temporary, content)
        try:
            _execute_all(client, first, ("EXPIRE", temporary, TEMPORARY_TTL_S))
            for request in others:
                _execute_all(client, request)
            # If the key was evicted or deleted, a later chunk has recreated it without a TTL.
            if client.execute("TTL", temporary) == -1:
                raise BadRequestError(_COPY_LOST)
            # The temporary key loses its TTL and its name in one step, so it can't stay forever.
            existed, renamed, _ = client.execute_transaction(
                ("PEXPIREAT", temporary, expires_ms) if expires_ms else ("PERSIST", temporary),
                ("RENAME" if self._force else "RENAMENX", temporary, key),
                ("UNLINK", temporary),
            )
            if not existed:
                raise BadRequestError(_COPY_LOST)
            # The rename fails if the key has just expired.
            if isinstance(renamed, KVError) and "no such key" not in str(renamed):
                raise renamed
            return renamed in ("OK", 1)
        finally:
            client.execute_many([("UNLINK", temporary)])


def _choose_keys(
    past: KeyValueStore, pattern: str, database: DatabaseChoice
) -> dict[Keyspace, list[bytes]]:
    """Return the matching names of each chosen database. Raises ManagerError."""
    # A pattern that is not UTF-8 arrives from the command line with surrogates.
    matches = compile_glob(pattern.encode(errors="surrogateescape"))
    found = {
        keys: names
        for keys in past.databases
        if (names := [key for key in keys if matches(key) and keys.is_alive(key)])
    }
    if not found:
        raise ManagerError(
            f"no key matched {pattern!r} at that moment. Check the pattern, or try an earlier time"
        )
    chosen = {keys: found[keys] for keys in found if database in (None, "all", keys.number)}
    counts = ", ".join(f"{len(found[keys]):,} in database {keys.number}" for keys in found)
    if not chosen:
        raise ManagerError(
            f"no key of database {database} matched {pattern!r} at that moment, but {counts}"
        )
    if database is None and len(chosen) > 1:
        raise ManagerError(
            f"keys of several databases matched {pattern!r} at that moment: {counts}. Nothing was "
            "written. Add --db NUMBER, or --db all"
        )
    return chosen


def _without(names: Iterable[bytes], others: Iterable[bytes]) -> list[bytes]:
    excluded = set(others)
    return [key for key in names if key not in excluded]


def _quote(key: bytes) -> str:
    """Return a key's name for the terminal: in quotes, on one line, and shortened."""
    name = key.decode(errors="backslashreplace")
    return f'"{escaped_line(name[:80])}{"..." if len(name) > 80 else ""}"'


def _json_line(database: int, key: bytes, why: str) -> bytes:
    """Return a line of the list of skipped keys. It names the key as an export does."""
    fields = encode_bytes_field("key", key) | {"database": database, "why": why}
    return escaped_line(json.dumps(fields, ensure_ascii=False)).encode() + b"\n"


def _split_into_pages(keys: Keyspace, names: Iterable[bytes]) -> Iterator[list[bytes]]:
    return batch_by_size((key, keys.memory_usage(key)) for key in names)


def _unix_expiry_ms(keys: Keyspace, key: bytes) -> int:
    """Return when a key expires, in Unix time, or 0 if it does not."""
    expires_ms = keys.expiry_ms(key)
    return 0 if expires_ms is None else expires_ms + keys.context.clock_offset_ms


def _without_expired(keys: Keyspace, names: Iterable[bytes]) -> list[bytes]:
    now_ms = to_unix_ms(datetime.now(UTC))
    return [key for key in names if not 0 < _unix_expiry_ms(keys, key) <= now_ms]


def _find_missing(client: KVStoreClient, names: Sequence[bytes]) -> list[bytes]:
    replies = _execute_all(client, *(("EXISTS", key) for key in names))
    return [key for key, exists in zip(names, replies, strict=True) if not exists]


def _find_changed(client: KVStoreClient, keys: Keyspace, names: Sequence[bytes]) -> list[bytes]:
    """Return the names whose value or expiry in the cluster differs from that in ``keys``."""
    asked = [(command, key) for key in names for command in ("DUMP", "PEXPIRETIME")]
    replies = iter(client.execute_many(asked))
    return [
        key
        for key, dump, expiry in zip(names, replies, replies, strict=True)
        if not _is_same_value(export_value(keys, keys.peek(key)), dump)
        or not _is_same_expiry(_unix_expiry_ms(keys, key), expiry)
    ]


def _execute_all(client: KVStoreClient, *requests: Request) -> list[Reply]:
    """Pipeline the requests, and raise the first error among their replies."""
    replies = client.execute_many(requests)
    for reply in replies:
        if isinstance(reply, KVError):
            raise reply
    return replies


def _format_keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count:,} keys"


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
