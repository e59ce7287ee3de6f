"""Opens the loader's input file, and converts its compression, encoding and layout.

The loader reads UTF-8 with one JSON object on each line, or a dump of Redis. A file that is
compressed, is UTF-16, or has its objects in an array or over several lines is converted into a
temporary file first. The conversion is deterministic, so an interrupted load can resume at its
saved offset in the converted file.
"""

from __future__ import annotations

import codecs
import json
import re
import shutil
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from mmap import ACCESS_READ, mmap
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, Final

from kvstore.data.rdb import rdb_file_reader
from kvstore.settings.redis_directives import is_redis_conf
from kvstore.text.manual_links import REDIS_CONF, SERVER, cluster_command

_CHUNK_BYTES: Final = 1024**2
_BEGINNING_BYTES: Final = 16
_BACKUP: Final = b"SQLite format 3\0"
_APPEND_ONLY_FILE: Final = re.compile(rb"\*\d+\r\n\$|#TS:")
# The decompression module for each magic number. It is imported only when needed, because some
# builds of Python lack bz2 or lzma.
_COMPRESSIONS: Final = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\0": "lzma"}
_ARCHIVES: Final = {b"PK\x03\x04": "a zip file", b"\x28\xb5\x2f\xfd": "compressed by zstd"}
# A string, or a single character that matters for the structure. Strings can't have line breaks.
_TOKEN: Final = re.compile(rb'"(?:[^"\\\r\n]++|\\.)*+"|[\[\]{}"]')
_BETWEEN_OBJECTS: Final = re.compile(rb"(?:[\s,\x1e]|\xef\xbb\xbf)*+")
_END_OF_LINE: Final = re.compile(rb"[ \t\r]*+(?:\n|\Z)")
_LINE_BREAK: Final = re.compile(rb"[\r\n]\s*")


class LoadError(Exception):
    """The file can't be loaded as it is; the message says what to do."""


@contextmanager
def open_input(path: Path) -> Iterator[BinaryIO]:
    """Open the file as UTF-8 JSONL or as an RDB dump, converting it if necessary.

    Raises LoadError or OSError.
    """
    with ExitStack() as to_close:
        file: BinaryIO = to_close.enter_context(path.open("rb"))
        if not file.seekable():
            raise LoadError(f"{path} is a pipe, in which a load can't resume: save it as a file.")
        for convert in (_decompressed, _as_utf8, _convert_to_jsonl):
            _check_format(path, _read_head(file))
            if (converted := convert(file, path)) is not None:
                file = to_close.enter_context(converted)
            file.seek(0)
        yield file


def _read_head(file: BinaryIO) -> bytes:
    beginning = file.read(_BEGINNING_BYTES)
    file.seek(0)
    return beginning


def _check_format(path: Path, beginning: bytes) -> None:
    """Raise LoadError, with advice, for a known file format that the loader cannot read."""
    if _APPEND_ONLY_FILE.match(beginning) or path.suffix in (".aof", ".manifest"):
        raise LoadError(f"{path} is a log of Redis: {rdb_file_reader.AOF_IMPORT_ADVICE}.")
    if is_redis_conf(path):
        raise LoadError(
            f"{path} is a configuration file of Redis, and has no keys. Start a node with it: {SERVER} "
            f"--config {path}. For its settings and users, see {REDIS_CONF}."
        )
    if beginning == _BACKUP:
        raise LoadError(
            f"{path} is a backup: create a new cluster from it with {cluster_command('restore', str(path))}."
        )
    for magic, what in _ARCHIVES.items():
        if beginning.startswith(magic):
            raise LoadError(f"{path} is {what}: unpack it first.")


@contextmanager
def _temporary_file(path: Path) -> Iterator[BinaryIO]:
    """Create a temporary file beside ``path``.

    The file stays open after the ``with`` statement, unless an exception is raised.
    """
    with ExitStack() as on_error:
        yield (file := on_error.enter_context(TemporaryFile(dir=path.parent)))
        file.flush()
        on_error.pop_all()


def _decompressed(file: BinaryIO, path: Path) -> BinaryIO | None:
    """The decompressed content; None if the file is not compressed."""
    beginning = _read_head(file)
    name = next((n for magic, n in _COMPRESSIONS.items() if beginning.startswith(magic)), None)
    if name is None:
        return None
    try:
        module = import_module(name)
    except ImportError:
        raise LoadError(f"this Python can't read {name}: decompress {path} first.") from None
    with _temporary_file(path) as target:
        try:
            with module.open(file) as source:
                shutil.copyfileobj(source, target, _CHUNK_BYTES)
        except (OSError, EOFError, zlib.error, getattr(module, "LZMAError", OSError)) as error:
            raise LoadError(f"{path} can't be decompressed: {error}.") from error
    return target


def _as_utf8(file: BinaryIO, path: Path) -> BinaryIO | None:
    """Convert a UTF-16 or UTF-32 file, as from PowerShell, to UTF-8. Otherwise return None."""
    encoding = json.detect_encoding(_read_head(file))
    if encoding.startswith("utf-8"):
        return None
    with _temporary_file(path) as target:
        try:
            chunks = iter(lambda: file.read(_CHUNK_BYTES), b"")
            target.writelines(text.encode() for text in codecs.iterdecode(chunks, encoding))
        except UnicodeError as error:
            raise LoadError(f"{path} is not valid {encoding.upper()}: save it as UTF-8.") from error
    return target


def _convert_to_jsonl(file: BinaryIO, path: Path) -> BinaryIO | None:
    """Return a JSONL copy of a file that holds a JSON array or indented JSON.

    Returns None if the file should be read line by line as it is.
    """
    if not _read_head(file):
        return None
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        try:
            spans = _object_spans(data)
            first = next(spans, None)
            if first and _is_whole_line(data, *first):
                return None
            with _temporary_file(path) as target:
                for start, end in _object_spans(data):
                    target.write(_LINE_BREAK.sub(b" ", data[start:end]) + b"\n")
        except _StructureError as error:
            # The file is malformed. If it is JSONL, the loader can just skip the bad line, so
            # return None. But if the error is in an array that has a line break right after its
            # "[", the file is a multi-line JSON array. That can't be read line by line, so raise an
            # error.
            if error.array_start is None or _END_OF_LINE.match(data, error.array_start + 1) is None:
                return None
            line = data[: error.at].count(b"\n") + 1
            raise LoadError(
                f"{path} is a JSON array, but at line {line:,} it is cut off, is damaged, or has an "
                "element that is not an object."
            ) from None
    return target


def _is_whole_line(data: mmap, start: int, end: int) -> bool:
    is_first = data.find(b"[", 0, start) < 0 and data.find(b"\x1e", 0, start) < 0
    has_break = _LINE_BREAK.search(data, start, end)
    return is_first and not has_break and bool(_END_OF_LINE.match(data, end))


class _StructureError(Exception):
    """The text is not a sequence of objects, or of arrays of objects."""

    def __init__(self, at: int, array_start: int | None) -> None:
        self.at = at
        # The offset of the "[" of the JSON array that contains the error; None if there is none.
        self.array_start = array_start


def _object_spans(data: mmap) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each top-level object, or object in a top-level array.

    Raises _StructureError.
    """
    at = 0
    array_start: int | None = None
    while (at := _skip_separators(data, at)) < len(data):
        first = data[at : at + 1]
        if first == (b"[" if array_start is None else b"]"):
            array_start = at if array_start is None else None
            at += 1
        elif first == b"{" and (end := _object_end(data, at)):
            yield at, end
            at = end
        else:
            raise _StructureError(at, array_start)
    if array_start is not None:
        raise _StructureError(at, array_start)


def _skip_separators(data: mmap, at: int) -> int:
    found = _BETWEEN_OBJECTS.match(data, at)
    return found.end() if found else at


def _object_end(data: mmap, at: int) -> int | None:
    """The position after the object that begins here; None if it does not end."""
    depth = 0
    while (token := _TOKEN.search(data, at)) and token[0] != b'"':
        at = token.end()
        depth += (token[0] in (b"{", b"[")) - (token[0] in (b"}", b"]"))
        if not depth:
            return at
    return None
