"""The record of Redis' data files that a node has written, loaded, or passed over.

With it, a node tells its own dump from one that a Redis or an operator has put in its place. It is
``redis-files.json`` in the data directory. A file is identified by its name and its content, so a
volume may be copied or mounted elsewhere.

``kvstore/in_place_of_redis/redis_data.py`` uses it at the start, and ``rdb_saves.py`` during a save.
"""

from __future__ import annotations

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
    """What a file is to this node."""

    SAVED = "saved"  # the node wrote it, and may overwrite it
    ORIGINAL = "seen"  # it was there when the first start loaded Redis' data
    IGNORED = "ignored"  # the node lacks its data, and says so at each start
    NEW = "new"  # it is not in the record


class KnownFile(NamedTuple):
    """One version of a file."""

    name: str
    size_bytes: int
    modified_ns: int
    digest: str  # empty if the file can't be read
    origin: Origin

    @property
    def is_sent_copy(self) -> bool:
        """Whether this is a dump that the node has sent to a client, which may store it anywhere."""
        return not self.modified_ns and self.origin is Origin.SAVED


class KnownFiles:
    """The record in one data directory, as it was last read or written."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / _RECORD_NAME
        self.files: list[KnownFile] = []
        self.exists = False  # a store of 0.9.0 or earlier has no record
        with suppress(OSError, ValueError, TypeError):
            rows = map(KnownFile._make, json.loads(self._path.read_bytes()))
            self.files = [row._replace(origin=Origin(row.origin)) for row in rows]
            self.exists = True

    def identify(self, path: Path, name: str = "") -> KnownFile:
        """Describe a file, which has or will get this name. Raises OSError if it is missing."""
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
        """Like ``identify``, but a file whose size rules out every known one is not read."""
        status = path.stat()
        if any(each[:2] == (path.name, status.st_size) for each in self.files):
            return self.identify(path)
        return KnownFile(path.name, status.st_size, status.st_mtime_ns, "", Origin.NEW)

    def sent_copies_among(self, files: Iterable[KnownFile]) -> list[KnownFile]:
        """The rows of sent copies that have the content of one of these files."""
        digests = {each.digest for each in files}
        return [each for each in self.files if each.is_sent_copy and each.digest in digests]

    def without_sent_copies(self, but: Iterable[KnownFile]) -> list[KnownFile]:
        """All rows, but of sent copies only those that are among these files."""
        return [*(e for e in self.files if not e.is_sent_copy), *self.sent_copies_among(but)]

    def replace(self, files: Iterable[KnownFile]) -> None:
        """Make these files the durable record. Raises OSError."""
        files = [*files]
        if self.exists and files == self.files:
            return
        write_atomically(self._path, json.dumps(files).encode())
        self.files, self.exists = files, True
