"""Reads Redis' append-only files (AOF): their manifest, and their commands.

Up to Redis 6, the AOF is one file. From Redis 7 on, a manifest names a base file and the
incremental files that follow it:

    file appendonly.aof.2.base.rdb seq 2 type b
    file appendonly.aof.2.incr.aof seq 2 type i

A file may begin with an RDB snapshot (``rdb_file_reader.py``). Commands follow as RESP arrays, and
lines that begin with ``#`` are annotations.
"""

import os
from collections.abc import Iterator
from mmap import mmap
from typing import Final

from kvstore.errors import ProtocolError
from kvstore.protocol.resp import split_inline

_LENGTH_LINE_BYTES_MAX: Final = 32


class AofError(ValueError):
    """An append-only file or its manifest is damaged. The message is a clause: "it is ..."."""


def manifest_files(manifest: bytes) -> list[str]:
    """Return the names of the files that a manifest says to load, in order. Raises AofError.

    Files of the type "history", which Redis has replaced and is about to delete, are left out.
    """
    names: dict[bytes, list[str]] = {b"b": [], b"i": [], b"h": []}
    for number, line in enumerate(manifest.splitlines(), start=1):
        if line.startswith(b"#"):
            continue
        try:
            words = split_inline(line)
            fields = dict(zip(map(bytes.lower, words[::2]), words[1::2], strict=True))
            name = os.fsdecode(fields[b"file"])
            names[fields[b"type"]].append(name)
        except ProtocolError, ValueError, KeyError:
            raise AofError(f"its line {number} is damaged") from None
        if "/" in name or "\0" in name:
            raise AofError(f"its line {number} has no plain file name")
    if len(names[b"b"]) > 1 or not names[b"b"] + names[b"i"]:
        raise AofError("it names no file, or more than one base")
    return names[b"b"] + names[b"i"]


class CommandReader:
    """Iterates over the commands of an append-only file.

    The commands of a transaction are yielded only once its EXEC has been read.
    """

    def __init__(self, data: mmap | bytes, start: int) -> None:
        self._data = data
        # The offset after the last complete command or transaction. If the iteration ends before
        # the end of the file, Redis was killed while it wrote the rest.
        self.end = start

    def __iter__(self) -> Iterator[list[bytes]]:
        """Yield each command's arguments. Raises AofError if the file is damaged."""
        data, at = self._data, self.end
        queued: list[list[bytes]] | None = None
        while at < len(data):
            try:
                argv, at = self._read_command(at)
            except EOFError:
                return
            except ValueError:
                raise AofError(f"it is damaged after byte {at:,}") from None
            name = argv[0].upper() if argv else b""
            if name == b"MULTI":
                queued = queued or []
            elif queued is None:
                self.end = at
                if name not in (b"", b"EXEC"):  # Redis 6.2 may log an EXEC without its MULTI
                    yield argv
            elif name == b"EXEC":
                self.end = at
                yield from queued
                queued = None
            elif argv:
                queued.append(argv)

    def _read_command(self, at: int) -> tuple[list[bytes], int]:
        """Read the command at offset ``at``, and return its arguments and the offset after it.

        An annotation line gives no arguments. Raises EOFError if the file ends in the middle of the
        command, or ValueError if it is damaged.
        """
        data = self._data
        if data[at : at + 1] == b"#":
            return [], data.find(b"\n", at) + 1 or len(data)
        count, at = self._read_length(b"*", at)
        if not count:
            raise ValueError("a command has a name")
        argv = []
        for _ in range(count):
            size, start = self._read_length(b"$", at)
            at = start + size + 2
            if at > len(data):
                raise EOFError
            if data[at - 2 : at] != b"\r\n":
                raise ValueError("an argument ends with a line break")
            argv.append(data[start : at - 2])
        return argv, at

    def _read_length(self, mark: bytes, at: int) -> tuple[int, int]:
        line, newline, _ = self._data[at : at + _LENGTH_LINE_BYTES_MAX].partition(b"\r\n")
        if line[:1] == mark and newline and (length := int(line[1:])) >= 0:
            return length, at + len(line) + 2
        if line[:1] in (mark, b"") and at + len(line) == len(self._data):
            raise EOFError
        raise ValueError("expected a length")
