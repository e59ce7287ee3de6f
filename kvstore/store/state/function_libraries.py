"""Function libraries for FCALL: their storage, metadata and dump format.

All libraries are stored in one system key (``system_keys.LIBRARIES``). So a change to one library
is checked against all others, and no two can have a function of the same name, ignoring case. Each
library is stored with the list of its functions, so a node can list them without running Lua.

FUNCTION DUMP uses Redis' format: for each library an opcode byte and its code, and at the end the
same trailer as in DUMP.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, ProtocolError, TooLargeError
from kvstore.protocol.arguments import printable
from kvstore.protocol.resp import split_inline
from kvstore.store.data.dump import with_trailer, without_trailer
from kvstore.store.data.rdb.serialization import RdbReader, write_string
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs

# The total size is limited because every change writes all libraries to the log.
LIBRARIES_BYTES_MAX: Final = 8 * 1024 * 1024
FLAGS: Final = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
_MARK: Final = b"\xf5"  # the opcode before each library in a dump of Redis 7.0 and later
_NAME: Final = re.compile(rb"[A-Za-z0-9_]+")


class Function(NamedTuple):
    """A registered function's metadata."""

    name: bytes
    flags: Sequence[bytes]
    description: bytes | None


class Library(NamedTuple):
    """A library, and the functions that it has registered."""

    name: bytes
    code: bytes
    functions: Sequence[Function]


def encode_libraries(libraries: Iterable[Library]) -> bytes:
    """Encode all function libraries for the replicated state, or return b"" if there are none.

    Raises TooLargeError.
    """
    rows: list[Sequence[bytes]] = []
    for name, code, functions in libraries:
        rows.append((name, code, b"%d" % len(functions)))
        rows += map(_function_to_args, functions)
    text = encode_argvs(0, rows) if rows else b""
    if len(text) > LIBRARIES_BYTES_MAX:
        raise TooLargeError(f"all libraries may have {LIBRARIES_BYTES_MAX} bytes at most")
    return text


def decode_libraries(text: bytes) -> list[Library]:
    rows = iter(decode_argvs(text)[1] if text else ())
    return [
        Library(name, code, [_function_from_args(next(rows)) for _ in range(int(count))])
        for name, code, count in rows
    ]


def find_function(text: bytes, name: bytes) -> Function | None:
    """Find a function by name, ignoring case. ``text`` is the output of ``encode_libraries``."""
    functions = (each for library in decode_libraries(text) for each in library.functions)
    return next((each for each in functions if each.name.lower() == name.lower()), None)


def _function_to_args(function: Function) -> Sequence[bytes]:
    args = function.name, b" ".join(function.flags)
    return args if function.description is None else (*args, function.description)


def _function_from_args(args: Sequence[bytes]) -> Function:
    name, flags, *description = args
    return Function(name, flags.split(), description[0] if description else None)


# ---- Loading: the script worker runs a library, and reports its functions ------------------------


def library_name(code: bytes) -> bytes:
    """Parse the library's name from its shebang line. Raises BadRequestError."""
    line, newline, _ = code.partition(b"\n")
    if not line.startswith(b"#!"):
        raise BadRequestError("Missing library metadata")
    invalid = BadRequestError("Invalid library metadata")
    if not newline:
        raise invalid
    try:
        engine, *options = split_inline(line)
    except ProtocolError:  # unbalanced quotes
        raise invalid from None
    names = []
    for option in options:
        if option[:5].lower() != b"name=":
            raise BadRequestError(f"Invalid metadata value given: {printable(option)}")
        names.append(option[5:])
    if len(names) > 1:
        raise BadRequestError("Invalid metadata value, name argument was given multiple times")
    if not names:
        raise BadRequestError("Library name was not given")
    if not _NAME.fullmatch(names[0]):
        raise BadRequestError(
            "Library names can only contain letters, numbers, or underscores(_) and must be at "
            "least one character long"
        )
    if engine.lower() != b"#!lua":
        raise BadRequestError(f"Engine '{printable(engine[2:])}' not found")
    return names[0]


def library_body(code: bytes) -> bytes:
    """Return the code without its shebang line. The newline stays, to keep line numbers right."""
    return code[code.index(b"\n") :]


def encode_functions(functions: Iterable[Function]) -> bytes:
    """Encode a library's list of functions, which the Lua subprocess sends to the server."""
    return encode_argvs(0, [*map(_function_to_args, functions)])


def library_from_report(code: bytes, description: bytes) -> Library:
    """Build a library from the script worker's list of its functions.

    Raises BadRequestError if the list is empty or invalid. The list is not trusted, because a
    script may have escaped the Lua sandbox and taken over the worker.
    """
    functions = []
    with suppress(ValueError):
        functions = [_function_from_args(args) for args in decode_argvs(description)[1]]
    if not functions:
        raise BadRequestError("No functions registered")
    if not all(_NAME.fullmatch(name) and {*flags} <= {*FLAGS} for name, flags, _ in functions):
        raise BadRequestError("the script worker reported invalid functions")
    return Library(library_name(code), code, functions)


# ---- EVAL scripts, whose shebang line may have the same flags as a function ----------------------


def split_shebang(code: bytes) -> tuple[frozenset[bytes] | None, bytes]:
    """Return the flags of a shebang such as ``#!lua flags=no-writes``, and the code without it.

    The flags are None if there is no shebang. The newline stays in the code, to keep line numbers
    right. Raises BadRequestError.
    """
    if not code.startswith(b"#!"):
        return None, code
    line, newline, _ = code.partition(b"\n")
    if not newline:
        raise BadRequestError("Invalid script shebang")
    try:
        engine, *options = split_inline(line)
    except ProtocolError:  # unbalanced quotes
        raise BadRequestError("Invalid engine in script shebang") from None
    if engine != b"#!lua":
        raise BadRequestError(f"Unexpected engine in script shebang: {printable(engine)}")
    flags: list[bytes] = []
    for option in options:
        name, _, value = option.partition(b"=")
        if name != b"flags":
            raise BadRequestError(f"Unknown lua shebang option: {printable(option)}")
        for flag in value.split(b",") if value else ():
            if flag not in FLAGS:
                raise BadRequestError(f"Unexpected flag in script shebang: {printable(flag)}")
            flags.append(flag)
    return frozenset(flags), code[len(line) :]


# ---- Changes -------------------------------------------------------------------------------------


def merge_libraries(old: Sequence[Library], new: Sequence[Library]) -> list[Library]:
    """Merge ``new`` into ``old``, replacing by name. Raises BadRequestError if functions collide."""
    names = {library.name for library in new}
    libraries = [*(library for library in old if library.name not in names), *new]
    seen: set[bytes] = set()
    for function in (each for library in libraries for each in library.functions):
        name = function.name.lower()
        if name in seen:
            raise BadRequestError(f"Function {printable(function.name)} already exists")
        seen.add(name)
    return libraries


# ---- Dumps ---------------------------------------------------------------------------------------


def dump_libraries(libraries: Iterable[Library]) -> bytes:
    """The payload of FUNCTION DUMP, in Redis' format."""
    return with_trailer(libraries_to_rdb_records(libraries))


def libraries_to_rdb_records(libraries: Iterable[Library]) -> bytes:
    return b"".join(_MARK + write_string(library.code) for library in libraries)


def library_sources_in_dump(data: bytes) -> list[bytes]:
    """The code of each library in a dump. Raises BadRequestError."""
    reader = RdbReader(without_trailer(data), decompress_budget=LIBRARIES_BYTES_MAX)
    codes = []
    try:
        while not reader.is_at_end:
            if reader.take(1) != _MARK:
                raise BadRequestError("given type is not a function")
            codes.append(reader.read_string())
    except IndexError, ValueError:
        raise BadRequestError("failed loading the given functions payload") from None
    return codes
