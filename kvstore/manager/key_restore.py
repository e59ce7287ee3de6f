"""Copies keys of a past time into the running cluster: ``kv-cluster restore --at TIME --keys``.

The keys are first counted, and then written by ordinary client commands.

Rule 1: without ``force``, no key is replaced. The node decides that as it applies the write, so a
key that a client creates after the count is safe too.

Rule 2: a key appears whole or not at all. So an interrupted restore can simply be repeated.
"""

import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final, Literal

from kvstore.client import KVStoreClient
from kvstore.client.value_to_commands import (
    Request,
    is_key_taken,
    requests_to_set,
    without_replacing,
)
from kvstore.errors import BadRequestError, KVError, TooLargeError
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

EXPIRY_TOLERANCE_MS: Final = 1000  # expiries that differ by less count as equal
# A large collection is built under a temporary name. If the tool is killed, that key expires.
TEMPORARY_TTL_S: Final = 3600
_COPY_LOST: Final = "its temporary copy was evicted or deleted; try again"

# A database's number, all databases, or None for the only one that had matching keys.
DatabaseChoice = int | Literal["all"] | None


class KeyRestore:
    """One restore of keys into the cluster of ``client``."""

    def __init__(
        self, client: KVStoreClient, report: Report, progress: Report, *, force: bool
    ) -> None:
        self._client, self._report, self._progress, self._force = client, report, progress, force
        self._counts: Counter[str] = Counter()
        self._refused: list[str] = []

    def run(self, past: KeyValueStore, pattern: str, database: DatabaseChoice) -> None:
        """Restore the keys of ``past`` that match ``pattern``.

        Raises ManagerError, also if a key could not be set.
        """
        try:
            chosen = _choose_keys(past, pattern, database)
            planned = {keys: self._plan(keys, names) for keys, names in chosen.items()}
            self._report(self._describe_plan(planned))
            for keys, names in planned.items():
                with self._client.in_database(keys.number) as client:
                    for page in _split_into_pages(keys, names):
                        self._write_page(client, keys, page)
                        self._progress(f"{_format_keys(self._counts['written'])} put back")
        except (KVError, OSError) as error:
            raise ManagerError(
                f"stopped after {_format_keys(self._counts['written'])}: {str(error).rstrip('.')}. "
                "To continue, run the same command"
            ) from error
        text = f"{_format_keys(self._counts['written'])} put back."
        if late := self._counts["late"]:
            text += f" Skipped {late:,} more that clients created, or that expired, meanwhile."
        self._report(text)
        if self._refused:
            raise ManagerError("not put back: " + "; ".join(self._refused))

    def _plan(self, keys: Keyspace, names: Iterable[bytes]) -> list[bytes]:
        """Return the names that have to be written, and count the others. Raises KVError."""
        planned: list[bytes] = []
        with self._client.in_database(keys.number) as client:
            for page in _split_into_pages(keys, names):
                alive = _without_expired(keys, page)
                wanted = (
                    _find_changed(client, keys, alive)
                    if self._force
                    else _find_missing(client, alive)
                )
                planned += wanted
                self._counts.update(
                    checked=len(page), expired=len(page) - len(alive), kept=len(alive) - len(wanted)
                )
                self._progress(f"{_format_keys(self._counts['checked'])} checked")
        return planned

    def _describe_plan(self, planned: dict[Keyspace, list[bytes]]) -> str:
        count, kept = sum(map(len, planned.values())), self._counts["kept"]
        numbers = ", ".join(str(keys.number) for keys in planned)
        text = (
            f"Writing {_format_keys(count)} to database{'s' if len(planned) > 1 else ''} {numbers}. "
            f"Skipping {kept:,} that {'have not changed' if self._force else 'exist'}, and "
            f"{self._counts['expired']:,} that have expired since."
        )
        if kept and not self._force:
            text += " To give existing keys their old values too, add --force."
        return text

    def _write_page(self, client: KVStoreClient, keys: Keyspace, page: Sequence[bytes]) -> None:
        alive = _without_expired(keys, page)
        self._counts["late"] += len(page) - len(alive)
        small: dict[bytes, Request] = {}
        for key in alive:
            content, expires_ms = export_value(keys, keys.peek(key)), _unix_expiry_ms(keys, key)
            try:
                first, *others = requests_to_set(key, content, expires_ms)
                if others:
                    is_written = self._write_large(client, key, content, expires_ms)
                    self._counts["written" if is_written else "late"] += 1
                else:
                    small[key] = first if self._force else without_replacing(first)
            except BadRequestError as error:
                self._refused.append(f"{key!r:.80}: {error}")
        failure = None
        for key, reply in zip(small, client.execute_many(small.values()), strict=True):
            if is_key_taken(reply):
                self._counts["late"] += 1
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
