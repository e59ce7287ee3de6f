"""Simulates what a power loss can leave in a real node's data directory.

``kill -9`` proves nothing about syncs, because the kernel keeps all writes. So a node runs with
``power_loss.c`` preloaded, which journals every call that changes its directory. After the node is
killed, ``after_loss`` picks at random what survives:

Rule 1: everything that was synced survives, both file contents and directory entries.

Rule 2: of a file's unsynced writes, none, all, a prefix, or a random set of sectors survive. A file
that has grown may end at any byte. An overwritten sector is entirely old or entirely new.

Rule 3: of the unsynced directory changes, a prefix survives. So a rename may be undone.
"""

import shutil
import struct
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

SOURCE = Path(__file__).with_suffix(".c")
SECTOR_BYTES = 512
_HEAD = struct.Struct(">cIQI")


def compile_recorder(directory: Path) -> Path | None:
    """Compile ``power_loss.c`` for LD_PRELOAD. Return None if there is no C compiler."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        return None
    library = directory / "power_loss.so"
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(SOURCE)]
    subprocess.run([*command, "-ldl", "-lpthread"], check=True)
    return library


class Record(NamedTuple):
    """One file system call in the journal that ``power_loss.c`` writes."""

    kind: str
    number: int
    offset: int
    data: bytes


def read_journal(path: Path) -> Iterator[Record]:
    with path.open("rb") as file:
        while len(head := file.read(_HEAD.size)) == _HEAD.size:
            kind, number, offset, length = _HEAD.unpack(head)
            data = file.read(length)
            if len(data) < length:
                return  # The process was killed while it journaled this call, before making it.
            yield Record(kind.decode(), number, offset, data)


class Change(NamedTuple):
    """A write to a file, or a truncation at ``offset`` if ``data`` is None."""

    offset: int
    data: bytes | None
    is_safe: bool = False  # True if the write call itself synced the data.

    def apply(self, content: bytearray) -> None:
        if self.data is None:
            del content[self.offset :]
        missing = self.offset + len(self.data or b"") - len(content)
        content.extend(bytes(max(0, missing)))
        if self.data is not None:
            content[self.offset : self.offset + len(self.data)] = self.data


@dataclass(eq=False)
class DiskFile:
    """A file: its synced bytes, and the changes since the last sync."""

    safe: bytearray = field(default_factory=bytearray)
    pending: list[Change] = field(default_factory=list)

    def sync(self) -> None:
        for change in self.pending:
            change.apply(self.safe)
        self.pending.clear()

    def now(self) -> bytearray:
        """Return the content that a process would read, including unsynced changes."""
        content = bytearray(self.safe)
        for change in self.pending:
            change.apply(content)
        return content

    def after_loss(self, random: Random) -> bytearray:
        """Return one random possibility for the file's content after a power loss."""
        content = bytearray(self.safe)
        for change in self._kept(random):
            change.apply(content)
        return content

    def _kept(self, random: Random) -> Iterator[Change]:
        count = len(self.pending)
        kind = random.choice(("nothing", "all", "first", "sectors"))
        first = {"nothing": 0, "first": random.randint(0, count)}.get(kind, count)
        for number, change in enumerate(self.pending):
            if change.is_safe or (number < first and kind != "sectors"):
                yield change
            elif kind == "sectors":
                yield from self._sectors(change, random)
            elif kind == "first" and number == first:
                yield from self._torn(change, random)

    def _torn(self, change: Change, random: Random) -> Iterator[Change]:
        offset, data, _ = change
        if data is None:
            return
        end = offset + random.randint(0, len(data))
        if end < len(self.safe):
            end -= end % SECTOR_BYTES
        if end > offset:
            yield Change(offset, data[: end - offset])

    @staticmethod
    def _sectors(change: Change, random: Random) -> Iterator[Change]:
        offset, data, _ = change
        if data is None:
            yield change
            return
        at = 0
        while at < len(data):
            end = at + SECTOR_BYTES - (offset + at) % SECTOR_BYTES
            if random.random() < 0.5:
                yield Change(offset + at, data[at:end])
            at = end


class NameChange(NamedTuple):
    """The creation, removal or renaming of a directory entry."""

    name: str
    file: DiskFile | None  # None if the entry is removed.
    old_name: str | None = None  # The former name, for a rename.


class DiskDirectory:
    """One node's directory: its synced names and files, and the changes since then."""

    def __init__(self, safe: Mapping[str, bytes]) -> None:
        self.names = {name: DiskFile(bytearray(data)) for name, data in safe.items()}
        self._safe = dict(self.names)
        self._pending: list[NameChange] = []
        # The files that the last journaled call names. The process may have died before that call.
        self._touched: set[str] = set()

    def replay(self, directory: Path, journal: Path) -> None:
        """Apply the calls in a process's journal to this model of its directory."""
        # Maps each file number to (name, file). The file is None for the directory itself.
        opened: dict[int, tuple[str, DiskFile | None]] = {}
        for kind, number, offset, data in read_journal(journal):
            paths = [Path(part.decode()) for part in data.split(b"\0")] if kind in "octdur" else []
            if paths and paths[-1].parent == directory:
                self._touched = {path.name for path in paths}
            match kind:
                case "o" | "c" | "t" | "d" if paths[0] == directory:
                    opened[number] = "", None
                case _ if paths and paths[-1].parent != directory:
                    pass
                case "o" | "c" | "t":
                    opened[number] = paths[0].name, self._open(paths[0].name, kind)
                case "u":
                    self._change(NameChange(paths[0].name, None))
                case "r":
                    old, new = (path.name for path in paths)
                    self._change(NameChange(new, self.names[old], old))
                case _ if number in opened:
                    name, file = opened[number]
                    self._touched = {name}
                    self._use(file, kind, offset, data)

    def _open(self, name: str, kind: str) -> DiskFile:
        file = self.names.get(name)
        if file is None:
            assert kind in "ct", f"{name} was opened, and there is none"
            file = DiskFile()
            self._change(NameChange(name, file))
        if kind == "t":
            file.pending.append(Change(0, None))
        return file

    def _change(self, named: NameChange) -> None:
        self._apply(named, self.names)
        self._pending.append(named)

    @staticmethod
    def _apply(named: NameChange, names: dict[str, DiskFile]) -> None:
        if named.old_name is not None:
            names.pop(named.old_name, None)
        if named.file is None:
            names.pop(named.name, None)
        else:
            names[named.name] = named.file

    def _use(self, file: DiskFile | None, kind: str, offset: int, data: bytes) -> None:
        if kind == "s" and file is None:
            for named in self._pending:
                self._apply(named, self._safe)
            self._pending.clear()
        assert file is not None or kind == "s"
        if file is None:
            return
        match kind:
            case "w":
                file.pending.append(Change(offset, data))
            case "W":  # A synchronous write makes its own bytes durable, but no earlier ones.
                Change(offset, data).apply(file.safe)
                file.pending.append(Change(offset, data, is_safe=True))
            case "l":
                file.pending.append(Change(offset, None))
            case "s":
                file.sync()

    def check(self, found: Mapping[str, bytes]) -> None:
        """Fail if the directory was changed by a call that was not recorded."""
        now = {name: bytes(file.now()) for name, file in self.names.items()}
        # open() is journaled after it returns, so a new empty file may be missing from the journal.
        found = {name: data for name, data in found.items() if data or name in now}
        names = {name for name in now.keys() | found.keys() if now.get(name) != found.get(name)}
        assert names <= self._touched, f"not recorded: what was done to {names - self._touched}"

    @property
    def unsafe_bytes(self) -> int:
        pending = [change for file in self.names.values() for change in file.pending]
        return sum(len(change.data or b"") for change in pending if not change.is_safe)

    def after_loss(self, random: Random) -> dict[str, bytearray]:
        """Return one random possibility for the directory's files after a power loss."""
        names = dict(self._safe)
        count = len(self._pending)
        for named in self._pending[: random.choice((0, count, random.randint(0, count)))]:
            self._apply(named, names)
        return {name: file.after_loss(random) for name, file in names.items()}


def contents(directory: Path) -> dict[str, bytes]:
    if not directory.exists():
        return {}
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def replay_journal(directory: Path, before: Mapping[str, bytes], journal: Path) -> DiskDirectory:
    """Model a killed node's directory from its files at startup (``before``) and its journal."""
    disk = DiskDirectory(before)
    disk.replay(directory, journal)
    disk.check(contents(directory))
    return disk


def fill(directory: Path, files: Mapping[str, bytes | bytearray]) -> None:
    """Replace the contents of the directory with ``files``."""
    directory.mkdir(exist_ok=True)
    for path in directory.iterdir():
        path.unlink()
    for name, data in files.items():
        (directory / name).write_bytes(data)
