"""A node's record of the Redis data files (RDB and AOF) that it has seen.

The node writes ``dump.rdb`` itself, but a Redis or an operator may replace that file. The record
lets the node notice this. It is stored as ``redis-files.json`` in the data directory. A file is
identified by its name and its content, so the record stays valid if a volume is copied or mounted
elsewhere.

``kvstore/node/in_place_of_redis/redis_data.py`` uses the record at each start, and ``rdb_saves.py``
during a save.
"""

import hashlib
import json
from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from raft.storage.disk import write_atomically

_RECORD_NAME: Final = "redis-files.json"


class Origin(StrEnum):
    """Whether this node has written a Redis data file, loaded it, or neither."""

    SAVED = "saved"  # the node wrote the file, and may overwrite it
    ORIGINAL = "seen"  # The file was there when the node loaded Redis' data at its first start.
    IGNORED = "ignored"  # the node has not loaded the file, and warns of that at each start
    NEW = "new"  # the node has not seen the file before


class KnownFile(NamedTuple):
    """A Redis data file at one moment, identified by its name, size, time and SHA-256 digest."""

    name: str
    size_bytes: int
    modified_ns: int
    digest: str  # empty if the file can't be read
    origin: Origin

    @property
    def is_sent_copy(self) -> bool:
        """Whether this describes a dump that a client has downloaded (``redis-cli --rdb``).

        Such a dump is recorded with ``modified_ns`` 0, because we don't know when the client wrote
        it to disk.
        """
        return not self.modified_ns and self.origin is Origin.SAVED


class KnownFiles:
    """The content of ``redis-files.json``: the Redis data files that this node knows."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / _RECORD_NAME
        self.files: list[KnownFile] = []
        # Whether ``redis-files.json`` was found. A directory from below level 11 lacks it.
        self.exists = False
        with suppress(OSError, ValueError, TypeError):
            rows = map(KnownFile._make, json.loads(self._path.read_bytes()))
            self.files = [row._replace(origin=Origin(row.origin)) for row in rows]
            self.exists = True

    def identify(self, path: Path, name: str = "") -> KnownFile:
        """Return a ``KnownFile`` that describes the file at ``path``.

        If a known file has the same name and content, the result has that file's ``origin``.
        Otherwise the origin is NEW. If the file is about to be renamed, pass its future ``name``.
        Raises OSError if the file is missing.
        """
        name, status = name or path.name, path.stat()
        stamp = name, status.st_size, status.st_mtime_ns
        if unchanged := next((each for each in self.files if each[:3] == stamp), None):
            return unchanged
        digest = ""
        with suppress(OSError), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        same = (
            each for each in self.files if digest and (each.name, each.digest) == (name, digest)
        )
        return KnownFile(*stamp, digest, next((each.origin for each in same), Origin.NEW))

    def recognize(self, path: Path) -> KnownFile:
        """Like ``identify``, but do not hash a file whose name and size match no known file."""
        status = path.stat()
        if any(each[:2] == (path.name, status.st_size) for each in self.files):
            return self.identify(path)
        return KnownFile(path.name, status.st_size, status.st_mtime_ns, "", Origin.NEW)

    def sent_copies_among(self, files: Iterable[KnownFile]) -> list[KnownFile]:
        """Of the dumps that were sent to clients, return those identical to one of ``files``."""
        digests = {each.digest for each in files}
        return [each for each in self.files if each.is_sent_copy and each.digest in digests]

    def without_sent_copies(self, but: Iterable[KnownFile]) -> list[KnownFile]:
        """Return the recorded files, without the dumps that clients have downloaded.

        ``but`` lists files that are on disk now. If one of them has the content of a downloaded
        dump, that dump stays in the result.
        """
        return [*(e for e in self.files if not e.is_sent_copy), *self.sent_copies_among(but)]

    def replace(self, files: Iterable[KnownFile]) -> None:
        """Make ``files`` the new list of known files, and save it durably. Raises OSError."""
        files = [*files]
        if self.exists and files == self.files:
            return
        write_atomically(self._path, json.dumps(files).encode())
        self.files, self.exists = files, True
