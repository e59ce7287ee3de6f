"""Writes imported keys to this cluster, without ever undoing a write that was made here.

Rule 1: a key is replaced or deleted only if it still has the version that the import gave it, or if
nothing but an expiry has changed it since. Any other key is written only if it does not exist.

Rule 2: a key changes in one step. A large value is built under another name, and then renamed.

Rule 3: each batch is one transaction, which first and last writes a helper key, the *receipt*. The
versions of the keys that it has written lie between those of the two receipts. So an import that
was killed before it got the reply can tell later which keys are its own. MRESTORE sets all its keys
or none, so there the first receipt is one of those keys.
"""

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, compress, filterfalse, islice
from typing import Final, NamedTuple, cast

from kvstore.client import KVStoreClient
from kvstore.client.value_to_commands import (
    BULK_REFUSALS,
    Request,
    request_to_set_all,
    requests_to_set,
)
from kvstore.errors import BadRequestError, KVError, MismatchError
from kvstore.manager.migration.copying import BATCH_BYTES_MAX
from kvstore.manager.migration.import_record import ImportedKey, ImportRecord
from kvstore.manager.migration.key_value_record import NO_KEY, KeyCopy, is_expiring, read_dump
from kvstore.manager.migration.redis_connection import PAGE_KEYS
from kvstore.protocol.replies import Reply
from kvstore.store.data.dump import DUMP_BYTES_MAX
from kvstore.store.data.packed_values import pack_value
from kvstore.store.data.rdb.serialization import RdbError

# No key ever has this version. In the record, it marks a key that the import must not change. A CAS
# that expects it writes nothing, and its error has the key's version. Unlike GETS, that is cheap
# for a large value.
NOT_OURS: Final = 2**62
# A hash gets a new version whenever a field expires, which can happen again before the next attempt.
ATTEMPTS_MAX: Final = 20
# A larger dump is restored outside the script, because a script would parse it once more.
INLINE_DUMP_BYTES_MAX: Final = 32 * 1024
HELPER_KEY_PREFIX: Final = b"kv-store:import:"
_NOT_IMPORTED: Final = ImportedKey()

# KEYS: the key, the last receipt, and the key in which large values are built.
# ARGV: the expected version and hash of the groups, the new expiry or 0, and the command.
# Returns whether the command was executed, and the key's version and hash of the groups after that.
_GUARDED_WRITE_SCRIPT: Final = f"""
local key = KEYS[1]
local function read_version()
  local reply = redis.pcall('CAS', key, '{NOT_OURS}', '')
  return string.match(reply.err, '^MISMATCH (%d+)') or error(reply)
end
local function hash_groups()
  local stream = redis.call('XINFO', 'STREAM', key)
  local parts = {{stream[8], stream[10], stream[12]}}
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
    table.insert(parts, table.concat({{group[2], group[4], group[8], tostring(group[10])}}, ' '))
    for _, entry in ipairs(redis.call('XPENDING', key, group[2], '-', '+', group[6])) do
      table.insert(parts, table.concat({{entry[1], entry[2], entry[4]}}, ' '))
    end
  end
  return redis.sha1hex(table.concat(parts, ' '))
end
local version = read_version()
if version ~= ARGV[1] or (ARGV[2] ~= '' and ARGV[2] ~= hash_groups()) then
  return {{0, version, ''}}
end
redis.call(unpack(ARGV, 4))
if ARGV[3] ~= '0' then redis.call('PEXPIREAT', key, ARGV[3]) end
local groups = ''
if redis.call('TYPE', key).ok == 'stream' then
  groups = hash_groups()
  redis.call('HSET', KEYS[2], 'groups of ' .. key, groups)
end
return {{1, read_version(), groups}}
"""


class Write(NamedTuple):
    """A key to write or to delete."""

    copy: KeyCopy
    last: ImportedKey  # what the key must still be here
    is_stream: bool = False

    def to_record(self) -> ImportedKey:
        """Return the key's record after the write, without what only the reply can tell."""
        copy = self.copy
        if copy == NO_KEY:
            return _NOT_IMPORTED
        return ImportedKey(
            copy.digest, copy.expires_ms, 0, b"", copy.dump if copy.has_expiring_fields else b""
        )


class _Outcome(NamedTuple):
    """What became of a write."""

    is_done: bool
    version: int  # the key's version afterwards
    groups: bytes = b""


class ImportWriter:
    """Writes to one database, and keeps the import record up to date."""

    def __init__(self, client: KVStoreClient, record: ImportRecord) -> None:
        self._client = client
        self._record = record
        self._database = client.database
        self._first_receipt, self._last_receipt, self._staged = (
            HELPER_KEY_PREFIX + f"{record.id}:{name}".encode()
            for name in ("first", "last", "value")
        )

    def close(self) -> None:
        self._client.close()

    def delete_helper_keys(self) -> None:
        self._client.execute("DEL", self._first_receipt, self._last_receipt, self._staged)

    def recover(self) -> None:
        """Record the outcome of a transaction whose reply was lost. Raises KVError."""
        batch, pending = self._record.load_pending(self._database)
        found: dict[bytes, ImportedKey] = {}
        if pending and self._client.execute("GET", self._first_receipt) == batch:
            first, last, *versions = self.read_versions(
                [self._first_receipt, self._last_receipt, *pending]
            )
            fields = cast("list[bytes]", self._client.execute("HGETALL", self._last_receipt))
            groups = dict(zip(fields[::2], fields[1::2], strict=True))
            for (key, row), version in zip(pending.items(), versions, strict=True):
                if first <= version < last:
                    found[key] = row._replace(
                        version=version, groups=groups.get(b"groups of " + key, b"")
                    )
                elif (version > last and row.digest) or not (version or self._has_expired(key)):
                    found[key] = row._replace(version=NOT_OURS)
        self._record.record_imported(self._database, found)

    def _has_expired(self, key: bytes) -> bool:
        """Return whether the key's last imported value has expired, which fails a write to it."""
        last = self._record.load(self._database, [key]).get(key, _NOT_IMPORTED)
        return is_expiring(last.expires_ms)

    def read_versions(self, keys: Sequence[bytes]) -> list[int]:
        """Return each key's version here, or 0 if it is missing. Raises KVError."""
        with suppress(*BULK_REFUSALS):
            return cast("list[int]", self._client.execute("VERSIONS", *keys))
        return [*map(_parse_version, self._client.execute_many([*map(_version_request, keys)]))]

    def scan_pages(self) -> Iterator[list[bytes]]:
        """Yield the names of all keys here, at most PAGE_KEYS at a time. Raises KVError."""
        cursor = None
        while cursor != b"0":
            reply = self._client.execute("SCAN", cursor or 0, "COUNT", PAGE_KEYS)
            cursor, keys = cast("tuple[bytes, list[bytes]]", reply)
            for start in range(0, len(keys), PAGE_KEYS):
                yield keys[start : start + PAGE_KEYS]

    def filter_existing(self, keys: Sequence[bytes]) -> set[bytes]:
        """Return those of these keys that exist here, apart from helper keys. Raises KVError."""
        keys = [key for key in keys if not key.startswith(HELPER_KEY_PREFIX)]
        if not keys or not self._client.execute("EXISTS", *keys):
            return set()
        return set(compress(keys, self.read_versions(keys)))

    def write(self, writes: Mapping[bytes, Write]) -> tuple[list[bytes], dict[bytes, str]]:
        """Return the keys that were written, and why others differ. Raises KVError."""
        done, problems = self._write_together(writes), dict[bytes, str]()
        writes = {key: writes[key] for key in filterfalse({*done}.__contains__, writes)}
        for attempt in range(1, ATTEMPTS_MAX + 1):
            again = {}
            for key, outcome in self._attempt(writes).items():
                write = writes[key]
                if isinstance(outcome, str):
                    problems[key] = outcome
                elif outcome.is_done:
                    done.append(key)
                elif attempt < ATTEMPTS_MAX and self._has_only_expired(key, write, outcome.version):
                    last = write.last._replace(version=outcome.version, groups=b"")
                    again[key] = write._replace(last=last)
                elif self._is_equal_here(key, write.copy):
                    row = write.to_record()._replace(version=NOT_OURS, dump=b"")
                    self._record.record_imported(self._database, {key: row})
                else:
                    problems[key] = _describe_conflict(write)
            if not (writes := again):
                break
        return done, problems

    def _has_only_expired(self, key: bytes, write: Write, version: int) -> bool:
        """Return whether an expiry explains that a key has this version, and not the recorded one."""
        last = write.last
        if not version and is_expiring(last.expires_ms):
            return True
        return bool(last.dump) and self._is_equal_here(
            key, KeyCopy(None, last.dump, last.expires_ms)
        )

    def _is_equal_here(self, key: bytes, copy: KeyCopy) -> bool:
        if copy == NO_KEY:
            return not self._client.execute("EXISTS", key)
        value, ends_ms = self._client.execute_many(
            [("DUMP" if copy.dump else "GET", key), ("PEXPIRETIME", key)]
        )
        for reply in value, ends_ms:
            if isinstance(reply, BadRequestError):  # It has another type, or is too large for DUMP.
                return False
            if isinstance(reply, KVError):
                raise reply
        found = [value] if copy.dump and value is not None else value
        return copy.is_equivalent(KeyCopy.from_reply(found, cast(int, ends_ms)))

    # ---- Transactions ----

    def _attempt(self, writes: Mapping[bytes, Write]) -> dict[bytes, _Outcome | str]:
        """Try each write once, and return its outcome, or why this store can't hold the value."""
        large = [key for key, write in writes.items() if is_large(write.copy)]
        small = {key: write for key, write in writes.items() if key not in large}
        outcomes: dict[bytes, _Outcome | str] = {}
        try:
            replies = self._commit(small)
        except BadRequestError as error:
            # One invalid value makes the node refuse the whole transaction.
            replies = dict.fromkeys(small, error)
        for key in chain(large, replies):
            outcome = replies.get(key)
            outcomes[key] = (
                outcome if isinstance(outcome, _Outcome) else self._write_alone(key, writes[key])
            )
        return outcomes

    def _write_together(self, writes: Mapping[bytes, Write]) -> list[bytes]:
        """Write the small keys with one command, and return them. If one has changed, write none."""
        packed = {key: data for key, write in writes.items() if (data := _pack_if_simple(write))}
        if len(packed) < 2:
            return []
        rows = {key: writes[key].to_record() for key in packed}
        versions = [writes[key].last.version for key in packed]
        options: Sequence[str | int] = ("VERSIONS", 0, *versions) if any(versions) else ()
        receipt = {self._first_receipt: pack_value(self._record_pending(rows), 0)}
        try:
            (version,) = self._execute(request_to_set_all(receipt | packed, *options))
        except BULK_REFUSALS:
            return []
        if not (version and isinstance(version, int)):
            self._record.record_imported(self._database, {})
            return []
        self._record.confirm_pending(self._database, rows, version)
        return [*packed]

    def _write_alone(self, key: bytes, write: Write) -> _Outcome | str:
        is_staged = bool(write.copy.dump) or is_large(write.copy)
        try:
            if is_staged:
                self._stage(write.copy)
            outcome = self._commit({key: write}, is_staged=is_staged)[key]
        except (BadRequestError, RdbError) as error:
            return str(error)
        return outcome if isinstance(outcome, _Outcome) else str(outcome)

    def _stage(self, copy: KeyCopy) -> None:
        """Build a value under the name of a helper key. Raises KVError or RdbError."""
        if 0 < len(copy.dump) <= DUMP_BYTES_MAX:
            # RESTORE still refuses a compressed dump that unpacks to more than its limit.
            with suppress(BadRequestError):
                self._client.execute("RESTORE", self._staged, 0, copy.dump, "REPLACE")
                return
        for request in requests_to_set(self._staged, copy.string or read_dump(copy.dump)):
            self._client.execute(*request)

    def _commit(
        self, writes: Mapping[bytes, Write], *, is_staged: bool = False
    ) -> dict[bytes, _Outcome | BadRequestError]:
        """Execute the writes in one transaction, and record their outcomes. Raises KVError."""
        if not writes:
            return {}
        rows = {key: write.to_record() for key, write in writes.items()}
        requests = {
            key: self._build_requests(key, write, is_staged) for key, write in writes.items()
        }
        receipt = "SET", self._first_receipt, self._record_pending(rows)
        replies = iter(self._execute(receipt, *chain.from_iterable(requests.values()))[1:])
        outcomes = {
            key: _parse_outcome(*islice(replies, len(own))) for key, own in requests.items()
        }
        self._record_outcomes(rows, outcomes)
        return outcomes

    def _build_requests(self, key: bytes, write: Write, is_staged: bool) -> list[Request]:
        (string, dump, expires_ms), last = write.copy, write.last
        command: Request
        if is_staged:
            command = "RENAME", self._staged, key
        elif dump:
            if not last.version and not write.is_stream:
                return [("RESTORE", key, expires_ms, dump, "ABSTTL"), _version_request(key)]
            command = "RESTORE", key, 0, dump, "REPLACE"
        elif string is None:
            command = "DEL", key
        elif not expires_ms and not last.groups:
            return [("CAS", key, last.version, string)]
        elif not last.version:
            return [("SET", key, string, "NX", "PXAT", expires_ms), _version_request(key)]
        else:
            command = "SET", key, string
        keys = key, self._last_receipt, self._staged
        return [
            (
                "EVAL",
                _GUARDED_WRITE_SCRIPT,
                3,
                *keys,
                last.version,
                last.groups,
                expires_ms,
                *command,
            )
        ]

    def _record_pending(self, rows: Mapping[bytes, ImportedKey]) -> bytes:
        """Record ``rows`` as pending, and return the value of their first receipt."""
        batch = secrets.token_hex(8).encode()
        self._record.record_pending(self._database, batch, rows)
        return batch

    def _execute(self, *requests: Request) -> list[Reply]:
        """Execute the requests as a transaction. The first of them must write the first receipt."""
        try:
            return self._client.execute_transaction(
                ("DEL", self._first_receipt, self._last_receipt),
                *requests,
                ("HSET", self._last_receipt, "done", ""),
            )[1:-1]
        except BULK_REFUSALS:
            self._record.record_imported(self._database, {})
            raise

    def _record_outcomes(
        self, rows: Mapping[bytes, ImportedKey], outcomes: Mapping[bytes, _Outcome | KVError]
    ) -> None:
        done = {}
        for key, outcome in outcomes.items():
            if isinstance(outcome, _Outcome) and outcome.is_done:
                digest, expires_ms, _, _, dump = rows[key]
                done[key] = ImportedKey(digest, expires_ms, outcome.version, outcome.groups, dump)
        self._record.record_imported(self._database, done)


def is_large(copy: KeyCopy) -> bool:
    """Return whether a value needs requests of its own."""
    return len(copy.dump) > INLINE_DUMP_BYTES_MAX or len(copy.string or b"") > BATCH_BYTES_MAX


def _pack_if_simple(write: Write) -> bytes:
    """Return the value for MRESTORE, or b"" if the key needs a request of its own."""
    copy, last, is_stream = write
    if is_stream or last.groups or copy == NO_KEY or is_large(copy):
        return b""
    # A key that may have another version by now would keep all others from being written.
    if last.version and (last.version == NOT_OURS or last.dump or is_expiring(last.expires_ms)):
        return b""
    try:
        return pack_value(
            read_dump(copy.dump) if copy.string is None else copy.string, copy.expires_ms
        )
    except RdbError:
        return b""


def _describe_conflict(write: Write) -> str:
    if not write.last.digest:
        return "it exists only here" if write.copy == NO_KEY else "it has another value here"
    if write.to_record()[:2] == write.last[:2]:
        return "it was changed here since its import"
    return "it was changed in Redis and here since the last import"


def _version_request(key: bytes) -> Request:
    return "CAS", key, NOT_OURS, b""


def _parse_version(reply: Reply) -> int:
    if not isinstance(reply, MismatchError):
        raise cast(KVError, reply)
    return reply.version


def _parse_outcome(reply: Reply, version: Reply = None) -> _Outcome | BadRequestError:
    """Interpret the replies to the requests of one write. Raises KVError."""
    if isinstance(reply, MismatchError):
        return _Outcome(False, reply.version)
    if isinstance(reply, KVError) and not str(reply).startswith("BUSYKEY"):
        if not isinstance(reply, BadRequestError):
            raise reply
        return reply
    if version is not None:
        return _Outcome(reply == "OK", _parse_version(version))
    if isinstance(reply, int):
        return _Outcome(True, reply)
    is_done, number, groups = cast("tuple[int, bytes, bytes]", reply)
    return _Outcome(bool(is_done), int(number), groups)
