"""Builds a store in memory from Redis' dump or append-only files (AOF), as Redis loads them.

Rule 1: while an AOF is replayed, no key or hash field expires. A key whose expiry has passed by now
may have been alive for a later command in the file, such as PERSIST. Wherever a key really expired,
Redis has logged its deletion. Expired keys are removed after the last file.
Rule 2: a key or command that this store can't handle makes the load fail. No key is skipped for
that reason, and none is evicted.

``kvstore/node/in_place_of_redis/redis_data.py`` chooses the files, and saves the result as the state of
a new cluster.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.node.scripts.library_process import load_libraries
from kvstore.protocol.arguments import Expiry, parse_int, printable
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Argv
from kvstore.store.commands.dispatch import find_handler, validate
from kvstore.store.commands.registry import keys_of, lookup
from kvstore.store.data.dump import parse_restore, without_trailer
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.rdb.aof_reader import AofError, CommandReader
from kvstore.store.data.rdb.file_format import CHECKSUM_BYTES, HEADER_BYTES, has_rdb_magic
from kvstore.store.data.rdb.rdb_file_reader import (
    EMPTY,
    LibraryCode,
    RdbParser,
    Record,
    verify_checksum,
)
from kvstore.store.data.rdb.serialization import (
    NO_PRODUCER_IDS,
    RdbError,
    RdbReader,
    RdbValue,
    UnknownTypeError,
    read_value,
)
from kvstore.store.data.rdb_value_conversion import import_value
from kvstore.store.state import function_libraries
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.internal_entries import empty_state_payloads
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.version import REDIS_VERSION

log = logging.getLogger(__name__)

_STEP_BYTES: Final = 64 * 1024  # progress is reported each time that this much has been read
_START_REDIS: Final = "Start Redis on this directory again"
_DELETE_KEY: Final = f"{_START_REDIS}, delete that key, send SAVE (and BGREWRITEAOF), and stop it"
_REWRITE: Final = (
    f"{_START_REDIS}, delete any key that needs this command, send BGREWRITEAOF, and stop it once "
    "that has finished"
)
# Redis writes these commands to the AOF to save the deduplication state of XADD IDMP. This store
# does not import that state, from an AOF or from a dump. So the commands are skipped with a
# warning.
_PRODUCER_COMMANDS: Final = (b"XCFGSET", b"XIDMPRECORD")
_XADD_OPTION_ARGS: Final = {
    **dict.fromkeys((b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED"), 0),
    **dict.fromkeys((b"MAXLEN", b"MINID", b"LIMIT", b"IDMPAUTO"), 1),
    b"IDMP": 2,
}


class ReplayError(Exception):
    """A file can't be loaded. The message says why, and what to do."""


class Replay:
    """Loads Redis' data files, one after the other, into a new store."""

    def __init__(self, now_ns: int, databases: int, on_progress: Callable[[int], None]) -> None:
        """``on_progress`` is called often with the offset in the current file, and may raise."""
        self.store = KeyValueStore()
        for payload in empty_state_payloads(now_ns, databases):
            self._apply(payload)
        self._now_ms = now_ns // 1_000_000
        self._on_progress = on_progress
        self._reported_at = 0
        self._keys = self.store.keys  # the database of the AOF's last SELECT
        self._libraries: dict[bytes, bytes] = {}  # each function library's source code, by name
        self._warned: set[str] = set()

    def load_dump(self, path: Path) -> None:
        """Load the keys of an RDB file. Raises ReplayError or OSError."""
        with self._opened(path) as data:
            if not isinstance(data, mmap) or not has_rdb_magic(data[:HEADER_BYTES]):
                raise RdbError("it is no dump of Redis" if data else "it is empty")
            verify_checksum(data, on_chunk=lambda: self._on_progress(HEADER_BYTES))
            self._load_snapshot(data, expired_ms=self._now_ms)

    def load_aof(self, path: Path, *, may_be_cut_off: bool) -> None:
        """Replay an append-only file, which may begin with an RDB snapshot.

        With ``may_be_cut_off``, an incomplete last command causes only a warning. Raises
        ReplayError or OSError.
        """
        with self._opened(path) as data:
            start = 0
            if isinstance(data, mmap) and has_rdb_magic(data[:HEADER_BYTES]):
                start = self._load_snapshot(data, expired_ms=0)
                verify_checksum(data, start, lambda: self._on_progress(start))
            self._keys = self.store.keys
            commands = CommandReader(data, start)
            for argv in commands:
                self._replay(argv)
                self._report(commands.end)
            if commands.end == len(data):
                return
            cut = f"it ends in the middle of a command or transaction, after byte {commands.end:,}"
            if not may_be_cut_off:
                raise AofError(cut)
            log.warning("%s: %s. That part is left out, as Redis would", path, cut)

    def finish(self) -> KeyValueStore:
        """Delete the expired keys, add the function libraries, and return the store.

        Raises ReplayError or OSError.
        """
        self._set_time(self._now_ms, unix_ms=self._now_ms)
        self.store.creations.settle()
        for keys in self.store.databases:
            keys.purge_unix_expiries()
        if self._libraries:
            try:
                libraries = load_libraries([*self._libraries.values()], REDIS_VERSION)
                text = function_libraries.encode_libraries(libraries)
            except KVError as error:
                raise ReplayError(
                    f"its functions can't be loaded: {error}. If a library is the cause, start Redis "
                    "on this directory again, and remove it with FUNCTION DELETE"
                ) from None
            self._apply(encode_payload(self._now_ms, [b"SYSTEM", LIBRARIES, b"0", text]))
        return self.store

    def _apply(self, payload: bytes) -> None:
        self.store.apply(self.store.applied_index + 1, payload)

    @contextmanager
    def _opened(self, path: Path) -> Iterator[mmap | bytes]:
        """Map a file into memory for the ``with`` block.

        A parsing error in the block becomes a ReplayError that names the file and says what to do.
        """
        self._reported_at = 0
        try:
            with path.open("rb") as file:
                if not path.stat().st_size:  # an empty file can't be memory-mapped
                    yield b""
                    return
                with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
                    yield data
        except RdbError as error:
            # A file with an unknown type is intact, and the error says what to do.
            is_intact = isinstance(error.__cause__, UnknownTypeError)
            advice = "" if is_intact else ". Replace it with a good copy"
            raise ReplayError(f"{path}: {error}{advice}") from None
        except AofError as error:
            raise ReplayError(
                f"{path}: {error}. Copy it, and cut it off there with redis-check-aof --fix"
            ) from None
        except ReplayError as error:
            raise ReplayError(f"{path}: {error}") from None

    def _report(self, offset: int) -> None:
        if offset >= self._reported_at + _STEP_BYTES:
            # The writes bypass the log, so no end of an entry keeps the list of new keys short.
            self.store.creations.settle()
            self._reported_at = offset
            self._on_progress(offset)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    def _set_time(self, now_ms: int, *, unix_ms: int) -> None:
        """Set the cluster time and Unix time that the next write sees, and its revision number."""
        context = self.store.context
        context.now_ms, context.clock_offset_ms = now_ms, unix_ms - now_ms
        context.next_revision = context.revision + 1

    def _database(self, number: int) -> Keyspace:
        if not 0 <= number < self.store.databases.count:
            raise ReplayError(
                f"it uses database {number}, but there are only {self.store.databases.count}. Set "
                f"databases to {number + 1} or more"
            )
        return self.store.databases[number]

    # ---- Snapshots ----

    def _load_snapshot(self, data: mmap, expired_ms: int) -> int:
        """Load an RDB snapshot, and return the offset at which it ends.

        Keys that expire at or before the Unix time ``expired_ms`` are skipped.
        """
        parser = RdbParser(data)
        for record in parser.records():
            if not 0 < record.expires_ms <= expired_ms:
                self._load_record(record)
            self._report(record.end)
        return parser.offset + CHECKSUM_BYTES * (data[:HEADER_BYTES] >= b"REDIS0005")

    def _load_record(self, record: Record) -> None:
        content = record.content
        for text in record.dropped:
            self._warn_once(text)
        try:
            if isinstance(content, LibraryCode):
                self._add_library(content.code)
            elif not isinstance(content, str):
                self._put(self._database(record.database), record.key, content, record.expires_ms)
            elif content != EMPTY:  # an empty collection is skipped, as Redis does
                raise BadRequestError(content)
        except KVError as error:
            name = f"the key {printable(record.key)!r} in database {record.database}"
            what = "a library of functions" if isinstance(content, LibraryCode) else name
            raise ReplayError(f"{what} can't be stored: {error}. {_DELETE_KEY}") from None

    def _put(self, keys: Keyspace, key: bytes, content: RdbValue, expires_ms: int) -> None:
        if len(key) > KEY_BYTES_MAX:
            raise TooLargeError(f"a key may have {KEY_BYTES_MAX} bytes at most")
        self._set_time(0, unix_ms=0)  # at time 0, no key or field expires during the load
        expiry = keys.resolve_expiry(Expiry(expires_ms, is_absolute=True)) if expires_ms else None
        keys.put(key, import_value(keys, content), expiry)

    # ---- Commands ----

    def _replay(self, argv: Argv) -> None:
        name = argv[0].upper()
        try:
            if name == b"SELECT" and len(argv) == 2:
                self._keys = self._database(parse_int(argv[1]))
            elif name in (b"RESTORE", b"RESTORE-ASKING") and len(argv) > 3:
                self._restore(argv)
            elif name == b"FUNCTION" and len(argv) > 1:
                self._change_libraries(argv[1].upper(), argv[2:])
            elif name in _PRODUCER_COMMANDS:
                self._warn_once(NO_PRODUCER_IDS)
            elif name in (b"XADD", b"XTRIM"):
                self._add_or_trim_entries(name, argv)
            # Skip SCRIPT. Redis 6 logs SCRIPT LOAD, but clients must expect a restart to empty the
            # script cache anyway.
            elif name != b"SCRIPT":
                self._execute(name, argv)
        except (KVError, RdbError) as error:
            command = " ".join(repr(printable(arg)) for arg in argv[: 1 if name == b"EVAL" else 2])
            raise ReplayError(
                f"the command {command} in database {self._keys.number} can't be replayed: {error}. "
                f"{_REWRITE}"
            ) from None

    def _execute(self, name: bytes, argv: Argv) -> None:
        validate(argv)
        if (function := find_handler(argv)) is None:
            raise BadRequestError("it is no command on keys")
        if name.startswith(b"X"):
            # Stream commands need the real time, because consumer groups record delivery times. But
            # no key may expire during the load. So if a key of this command has expired by now, run
            # the command at 1 ms before that expiry. The expiries are looked up at time 0, when all
            # keys are still alive.
            self._set_time(0, unix_ms=0)
            expiries_ms = map(self._keys.expiry_ms, keys_of(lookup(argv), argv))
            now_ms = min([self._now_ms, *(ms - 1 for ms in expiries_ms if ms)])
            self._set_time(now_ms, unix_ms=now_ms)
        else:
            # No key may expire during the load. With a Unix time of 0, every absolute expiry
            # (PEXPIREAT) lies in the future. Relative TTLs (EXPIRE) use the first argument, which
            # is the real time.
            self._set_time(self._now_ms, unix_ms=0)
        function(self._keys, argv)

    def _add_or_trim_entries(self, name: bytes, argv: Argv) -> None:
        """Replay XADD or XTRIM from the AOF, without the options LIMIT and IDMP.

        Redis logs an approximate trim as the exact trim that resulted, but leaves the LIMIT option
        in. That LIMIT mattered only when Redis first ran the command.

        Redis even logs an XADD that IDMP rejected as a duplicate. Such an XADD still has ``*`` as
        its entry id, and is skipped.
        """
        at, options, has_producer = 2, list[bytes](), False
        while at < len(argv) and (option := argv[at].upper()) in _XADD_OPTION_ARGS:
            end = at + 1 + _XADD_OPTION_ARGS[option]
            if option.startswith(b"IDMP"):
                self._warn_once(NO_PRODUCER_IDS)
                has_producer = True
            elif option != b"LIMIT":
                end += any(arg in (b"=", b"~") for arg in argv[at + 1 : end])
                options += argv[at:end]
            at = end
        if not (has_producer and b"*" in argv[at : at + 1]):
            self._execute(name, [*argv[:2], *options, *argv[at:]])

    def _restore(self, argv: Argv) -> None:
        """Replay RESTORE, without the payload size limit that protects a running cluster."""
        expiry = parse_restore(argv).expiry
        content = read_value(RdbReader(without_trailer(argv[3]), sys.maxsize))
        self._put(
            self._keys, argv[1], content, expiry.deadline_ms(self._now_ms, 0) if expiry else 0
        )

    def _change_libraries(self, action: bytes, args: Argv) -> None:
        """Replay a FUNCTION subcommand on the collected libraries.

        Name collisions need no check, because Redis logs only commands that have succeeded.
        """
        options = [arg.upper() for arg in args[1:]]
        if action == b"FLUSH" or (action == b"RESTORE" and b"FLUSH" in options):
            self._libraries.clear()
        if action == b"LOAD" and args:
            self._add_library(args[-1])
        elif action == b"DELETE" and args:
            with suppress(KeyError):
                del self._libraries[args[0]]
        elif action == b"RESTORE" and args:
            for code in function_libraries.library_sources_in_dump(args[0]):
                self._add_library(code)
        elif action != b"FLUSH":
            raise BadRequestError("unknown subcommand")

    def _add_library(self, code: bytes) -> None:
        self._libraries[function_libraries.library_name(code)] = code
