"""Reads Redis' directives from a ``redis.conf``, or from the arguments of ``redis-server``.

Rule 1: words, quotes and escapes are read as Redis reads them. So are bytes that are not UTF-8.
Rule 2: an error names the line, but never repeats it: it may hold a password.

``kvstore/settings/redis_directives.py`` says what the directives mean here.
"""

import glob
import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvstore.protocol.inline import HangUpError, inline_arguments
from kvstore.settings.config import MEMORY_DIR, SETTINGS, ConfigError
from kvstore.settings.noop_redis_settings import DIRECTIVE_ALIASES
from kvstore.settings.passwords import why_unreadable
from raft.util.text_file import FILE_BYTES_MAX, read_byte_lines

INCLUDE_DEPTH_MAX: Final = 16
# How much of a file to read to see whether it is a redis.conf. Redis' sample file has 100 KB of
# comments.
_SNIFFED_CHARS: Final = 256 * 1024
_DIRECTIVE: Final = re.compile(r"([A-Za-z][\w-]*)\s+[^\s=]")
# The flags that need no value. After any other flag, the next argument is taken as its value, even
# if it begins with "--".
_WITHOUT_VALUE: Final = {
    *("--save", "--sentinel", "--help", "--version"),
    *(setting.flag for setting in SETTINGS if not setting.metavar),
}


@dataclass(frozen=True, slots=True)
class Directive:
    """A line of the file, or a flag with its values."""

    name: str  # in lower case, and with legacy aliases resolved
    values: tuple[str, ...] = field(repr=False)
    origin: str  # "redis.conf: line 3", or "--port"

    def error(self, why: object) -> ConfigError:
        is_named = self.origin.endswith(f"--{self.name}")
        return ConfigError(f"{self.origin}: {'' if is_named else f'{self.name}: '}{why}")


def leading_directives(path: Path) -> Iterator[str]:
    """Yield the first word of each line of a file, as long as the lines look like ``name value``."""
    try:
        if not path.is_file():  # a pipe can be read only once
            return
        with path.open(encoding="utf-8-sig", errors="replace") as file:
            start = file.read(_SNIFFED_CHARS)
    except OSError:
        return
    for line in map(str.strip, start.split("\n")):
        if line and not line.startswith("#"):
            if not (match := _DIRECTIVE.match(line)):
                return
            yield match[1].lower()


def kept_stdin() -> Path:
    """Return a path for reading the standard input, for ``redis-server -``.

    The standard input is first replaced by a temporary file with the same contents. A pipe can be
    read only once, but the Docker image's health check must read the directives too.
    """
    with tempfile.TemporaryFile(dir=MEMORY_DIR if os.access(MEMORY_DIR, os.W_OK) else None) as copy:
        with open(0, "rb", closefd=False) as stdin:
            copy.write(stdin.read(FILE_BYTES_MAX + 1))
        copy.seek(0)
        os.dup2(copy.fileno(), 0)
    return Path("/dev/fd/0")


def read_file(path: Path, name: str = "") -> list[Directive]:
    """Read the directives of one file, in order. Raises ConfigError.

    Error messages call the file ``name``, if that is given.
    """
    name = name or str(path)
    try:
        lines = read_byte_lines(path)
    except OSError as error:
        raise ConfigError(f"can't read {path}: {why_unreadable(path, error)}") from None
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None
    return [
        _parse_line(line, f"{name}: line {number}")
        for number, line in enumerate(lines, 1)
        if line and not line.startswith(b"#")
    ]


def _parse_line(line: bytes, origin: str) -> Directive:
    try:
        words = inline_arguments(line)
    except HangUpError:
        raise ConfigError(f"{origin}: expected a directive and its values") from None
    if not words:
        raise ConfigError(f"{origin}: a quote is not closed, or no space follows it")
    name, *values = map(os.fsdecode, words)
    return Directive(DIRECTIVE_ALIASES.get(name.lower(), name.lower()), tuple(values), origin)


def read_arguments(args: Sequence[str], source: str = "") -> list[Directive]:
    """Parse flags such as ``--save 60 1`` into directives. Raises ConfigError.

    As in Redis, a flag's first value may begin with dashes, and ``"--save 60 1"`` also works as a
    single argument. ``source`` is a prefix for error messages.
    """
    groups: list[list[str]] = []
    needs_value = False
    for arg in args:
        if arg.startswith("--") and not needs_value:
            flag, equals, value = arg.partition("=")
            if equals and " " not in flag:
                groups.append([flag, value])
            else:
                line = _parse_line(os.fsencode(arg), f"{source}flag {len(groups) + 1}")
                groups.append([line.name, *line.values])
        elif groups:
            groups[-1].append(arg)
        else:
            raise ConfigError(f"{source}expected one file at most, and then flags such as --port")
        needs_value = len(groups[-1]) == 1 and groups[-1][0] not in _WITHOUT_VALUE
    names = (group[0][2:].lower() for group in groups)
    return [
        Directive(DIRECTIVE_ALIASES.get(name, name), tuple(values), f"{source}--{name}")
        for name, (_, *values) in zip(names, groups, strict=True)
    ]


def resolve(directives: Sequence[Directive], directory: Path) -> list[Directive]:
    """Replace each ``include`` with the file's directives, and make each ``dir`` absolute.

    Relative paths start at ``directory``. As in Redis, a ``dir`` line changes the base directory
    for all later lines. Raises ConfigError.
    """
    found, first = [], directory

    def add(more: Sequence[Directive], depth: int) -> None:
        nonlocal directory
        for each in more:
            if each.name not in ("dir", "include"):
                found.append(each)
                continue
            if len(each.values) != 1 or not each.values[0] or "\0" in each.values[0]:
                raise each.error("expected one path, in quotes if it has spaces")
            (path,) = each.values
            if each.name == "dir":
                directory /= path
                # Refuse a directory that does not exist. If it were created, a typo in ``dir``
                # would silently start the node with no data.
                if directory != first and not os.path.isdir(directory):
                    raise each.error(
                        f"there is no directory {directory}: create it, or correct this"
                    )
                found.append(Directive("dir", (str(directory),), each.origin))
            elif depth == INCLUDE_DEPTH_MAX:
                raise each.error("these files include each other")
            else:
                add(_read_included(each, directory), depth + 1)

    add(directives, 0)
    return found


def _read_included(include: Directive, directory: Path) -> list[Directive]:
    (pattern,) = include.values
    is_pattern = re.search(r"[*?[]", pattern)
    names = sorted(glob.glob(pattern, root_dir=directory)) if is_pattern else [pattern]
    try:
        return [each for name in names for each in read_file(directory / name)]
    except ConfigError as error:
        raise include.error(error) from None
