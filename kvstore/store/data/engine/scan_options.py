"""The cursor and options of SCAN, HSCAN, SSCAN and ZSCAN, and one step of a collection scan."""

import re
from typing import Final, NamedTuple, Protocol

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import parse_int, printable, syntax_error
from kvstore.protocol.glob_patterns import compile_glob
from kvstore.protocol.replies import Argv

# Redis reads a cursor with C's strtoul, so a sign and an empty string are accepted.
_CURSOR: Final = re.compile(rb"(?:[+-]?[0-9]{1,20})?")


def parse_cursor(text: bytes) -> int:
    """Parse a scan cursor. Raises BadRequestError."""
    digits = text.partition(b"\0")[0]
    if not _CURSOR.fullmatch(digits) or abs(cursor := int(digits or b"0")) >= 2**64:
        raise BadRequestError("invalid cursor")
    return cursor % 2**64


def check_cursor(argv: Argv) -> None:
    """Validate the cursor of HSCAN, SSCAN or ZSCAN. Raises BadRequestError."""
    parse_cursor(argv[2])


class ScanOptions(NamedTuple):
    """The options of SCAN, HSCAN, SSCAN and ZSCAN."""

    pattern: bytes = b"*"
    count_min: int = 10  # COUNT: how many elements to examine, before MATCH filters them
    type: str | None = None  # TYPE: return only keys of this type (SCAN only)
    no_values: bool = False  # NOVALUES: return fields without their values (HSCAN only)


_DEFAULTS: Final = ScanOptions()


def parse_scan_options(argv: Argv, start: int) -> ScanOptions:
    """Parse the options from ``argv[start]`` on. Raises BadRequestError."""
    name, rest = argv[0].upper(), iter(argv[start:])
    pattern, count_min, type_name, no_values = _DEFAULTS
    for arg in rest:
        option = arg.upper()
        if option == b"NOVALUES" and name == b"HSCAN":
            no_values = True
            continue
        value = next(rest, None)
        match option:
            case b"MATCH" if value is not None:
                pattern = value
            case b"TYPE" if value is not None and name == b"SCAN":
                type_name = printable(value).lower()
            case b"COUNT" if value is not None and (count := parse_int(value)) > 0:
                count_min = count
            case _:
                raise syntax_error()
    return ScanOptions(pattern, count_min, type_name, no_values)


class Scannable[Value](Protocol):
    """A collection that HSCAN, SSCAN or ZSCAN can iterate over, such as a ``BlockMap``."""

    def __len__(self) -> int: ...

    def scan(self, position: int, count: int) -> tuple[list[tuple[bytes, Value]], int]:
        """Return about ``count`` pairs and the next cursor. A scan starts and ends with cursor 0."""


def scan_collection[Value](
    names: Scannable[Value], argv: Argv
) -> tuple[bytes, list[tuple[bytes, Value]]]:
    """Do one step of HSCAN, SSCAN or ZSCAN. Return the next cursor and the matching pairs.

    Raises BadRequestError for wrong options. As in Redis, they are checked only if the key exists.
    """
    position = parse_cursor(argv[2])
    if not len(names):
        return b"0", []
    options = parse_scan_options(argv, 3)
    matches = compile_glob(options.pattern)
    pairs, position = names.scan(position, options.count_min)
    if options.pattern != _DEFAULTS.pattern:
        pairs = [pair for pair in pairs if matches(pair[0])]
    return b"%d" % position, pairs
