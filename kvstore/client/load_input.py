"""Opens the loader's input file, which is a dump of Redis, or UTF-8 with a JSON object on each line.

A file of another kind is refused, with advice on what to do with it.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.settings.redis_directives import is_redis_conf
from kvstore.store.data.rdb import rdb_file_reader
from kvstore.store.data.rdb.file_format import has_rdb_magic
from kvstore.text.manual_links import REDIS_CONF, SERVER, cluster_command

_BEGINNING_BYTES: Final = 256
_BACKUP: Final = b"SQLite format 3\0"
_APPEND_ONLY_FILE: Final = re.compile(rb"\*\d+\r\n\$|#TS:")


class LoadError(Exception):
    """The file can't be loaded as it is; the message says what to do."""


@contextmanager
def open_input(path: Path) -> Iterator[BinaryIO]:
    """Open a JSONL file or an RDB dump. Raises LoadError or OSError."""
    with path.open("rb") as file:
        if not file.seekable():
            raise LoadError(f"{path} is a pipe, in which a load can't resume: save it as a file.")
        _check_format(path, file.read(_BEGINNING_BYTES))
        file.seek(0)
        yield file


def read_lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield the remaining lines, each with its LF, CRLF or CR, so that their lengths add up."""
    for chunk in file:
        yield from chunk.splitlines(keepends=True)


def _check_format(path: Path, beginning: bytes) -> None:
    """Raise LoadError, with advice, for a file that the loader cannot read."""
    if _APPEND_ONLY_FILE.match(beginning) or path.suffix in (".aof", ".manifest"):
        raise LoadError(f"{path} is a log of Redis: {rdb_file_reader.AOF_IMPORT_ADVICE}.")
    if is_redis_conf(path):
        raise LoadError(
            f"{path} is a configuration file of Redis, and has no keys. Start a node with it: {SERVER} "
            f"--config {path}. For its settings and users, see {REDIS_CONF}."
        )
    if beginning.startswith(_BACKUP):
        raise LoadError(
            f"{path} is a backup: create a new cluster from it with {cluster_command('restore', str(path))}."
        )
    if b"\0" in beginning and not has_rdb_magic(beginning):
        raise LoadError(
            f"{path} is not UTF-8: save it as UTF-8. If it is compressed, unpack it first."
        )
