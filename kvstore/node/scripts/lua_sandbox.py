"""The sandbox for scripts: Lua 5.1 as in Redis. It needs the package ``lupa``.

All clients' scripts share one Lua state, so none may leave a trace that another could see.
Everything reachable is read-only: libraries and globals are exposed through userdata whose
metatables refuse changes, even by ``rawset`` and ``table.insert``.

Rule 1: scripts can reach no Python object. Lua wrappers hide the Python functions and turn their
exceptions into Lua errors. A script that obtained a Python object anyway could only call it.
Rule 2: a script can consume only memory and time. ``kvstore/node/scripts/worker_process.py`` limits
both, by running the sandbox in its own process.
Rule 3: a script may catch the error of a limit, but can't hide it: see ``take_limit_error``.

Replies are encoded as RESP here, because Redis' conversions depend on Lua's types.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.errors import BadRequestError, KVError
from kvstore.node.scripts import lua_bits
from kvstore.protocol.replies import (
    OK,
    ChunkedBytes,
    Double,
    MapReply,
    NullArray,
    Pairs,
    Reply,
    SetReply,
    SimpleString,
    Verbatim,
    format_double,
    reply_size_bytes,
)
from kvstore.protocol.resp import error_text

# Executes a command that a script calls. Returns the reply, or raises KVError for the script to
# see.
CommandCallback = Callable[[Sequence[bytes]], Reply]

# Redis lets a script use all of the server's memory. Here a huge table raises an error.
MEMORY_BYTES_MAX: Final = 128 * 1024 * 1024
# A reply of this size or more is passed to Lua only after a check that Lua has the memory for it.
# ``lupa`` would hang otherwise.
_LARGE_BYTES: Final = 64 * 1024
_ITEM_BYTES: Final = 64  # Lua's overhead per list item
_LIMIT_ERRORS: Final = {
    b"memory": f"ERR not enough memory: a script may use {MEMORY_BYTES_MAX >> 20} MiB",
    b"stack": "ERR stack overflow: the script's calls, results or reply do not fit on Lua's stack",
}

_PRELUDE: Final = Path(__file__).with_name("prelude.lua").read_bytes()
_VARARGS: Final = Path(__file__).with_name("varargs.lua").read_bytes()
_LIBRARIES: Final = Path(__file__).with_name("libraries.lua").read_bytes()


class ScriptError(KVError):
    """A script failed to compile, or a library failed to load."""


class RegisteredFunction(NamedTuple):
    """A function that a library has registered."""

    callback: object
    description: bytes | None
    flags: frozenset[bytes]


class Sandbox:
    """A Lua state that runs scripts one at a time."""

    def __init__(self, call: CommandCallback, is_allowed: CommandCallback, version: str) -> None:
        """``call`` executes a script's command, and ``is_allowed`` checks its user's permission.

        Raises ImportError without ``lupa``.
        """
        from lupa import lua51

        self._call = call
        self._is_allowed = is_allowed
        # An optional callback for the end of a ``redis.call``. It runs after the command's reply
        # has been converted to a Lua value.
        self.on_return: Callable[[], None] | None = None
        # Gets the level and the message of each ``redis.log``.
        self.on_log: Callable[[int, bytes], None] = lambda level, text: None
        self._lua = lua51.LuaRuntime(
            encoding=None,
            attribute_filter=_deny_attribute_access,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            max_memory=MEMORY_BYTES_MAX,
        )
        self._memory_error = lua51.LuaMemoryError
        # An exception other than KVError that a command has raised: a bug, or a MemoryError.
        # ``run`` raises it again after the script.
        self._failure: BaseException | None = None
        major, minor, patch = map(int, version.split("."))
        prelude = self._lua.compile(_PRELUDE, b"=prelude")
        # Set when Python code here finds that Lua is out of memory, for example because a reply
        # would not fit. The Lua code keeps its own record, and ``take_limit_error`` checks both.
        self._is_out_of_memory = False
        self._compile, self._run, self._load, self._take_met_limit = prelude(
            self._redis_call,
            self._redis_call_from_table,
            _sha1hex,
            lambda level, text: self.on_log(int(level), text),
            lambda number: format_double(float(number)),
            version.encode(),
            major << 16 | minor << 8 | patch,
            self._lua.compile(_VARARGS, b"=varargs")(),
            self._lua.compile(_LIBRARIES, b"=libraries"),
            self._lua.table_from(lua_bits.FUNCTIONS),
        )

    @property
    def memory_bytes(self) -> int:
        """Lua's current memory usage, including garbage."""
        return int(self._lua.get_memory_used())

    def collect_garbage(self) -> None:
        """Run a full collection, which takes a few milliseconds per MiB in use."""
        self._lua.gccollect()

    def take_limit_error(self) -> str:
        """Return and clear the error for the memory or stack limit that a script has hit, or ""."""
        limit = self._take_met_limit()
        if self._is_out_of_memory:
            limit, self._is_out_of_memory = b"memory", False
        return _LIMIT_ERRORS.get(limit, "")

    def compile(self, code: bytes) -> object:
        """Compile a script to a Lua function. Raises ScriptError."""
        return self._compile_chunk(code, b"@user_script", "script (new function)")

    def _compile_chunk(self, code: bytes, source: bytes, what: str) -> object:
        function: object
        function, message = self._compile(code, source)
        if message is not None:
            raise ScriptError(f"Error compiling {what}: {_decode_message(message)}")
        return function

    def load_library(self, code: bytes) -> Mapping[bytes, RegisteredFunction]:
        """Load a library and return its functions by name. Raises ScriptError."""
        chunk = self._compile_chunk(code, b"@user_function", "function")
        try:
            functions, message = self._load(chunk)
        except self._memory_error:
            functions, message = None, b"ERR not enough memory"
        if functions is None:
            raise ScriptError(f"Error registering functions: {_decode_message(message)}")
        found = {}
        for name in sorted(functions):
            fields = functions[name]
            found[name] = RegisteredFunction(fields[1], fields[2], frozenset(fields[3] or ()))
        return found

    def run(
        self,
        function: object,
        name: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        protocol: int,
        *,
        is_function: bool = False,
    ) -> bytes:
        """Run a script or library function, and return its reply in RESP version ``protocol``.

        If a command that the script called has raised anything but a KVError, that exception is
        re-raised here. Such a command may have left the data half changed.
        """
        table = self._lua.table_from
        try:
            reply: bytes = self._run(
                function, name, is_function, table(keys), table(arguments), protocol
            )
        except self._memory_error:
            self._is_out_of_memory = True
            reply = b"-ERR not enough memory script: %b\r\n" % name
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
        return reply

    # ---- Called by scripts ----

    def _redis_call_from_table(self, protocol: int, count: int, args: Any) -> object:
        """Like ``_redis_call``, with the arguments in a Lua table."""
        return self._redis_call(protocol, *(args[at] for at in range(1, count + 1)))

    def _redis_call(self, protocol: int, *args: object) -> object:
        """Execute a command for Lua, and return the reply as a Lua value.

        A reply that Lua must wrap in a table, such as an error or a status, is returned as a
        (value, type tag) pair. ``protocol`` is the RESP version, or 0 for ``redis.acl_check_cmd``,
        which only asks whether the user may run the command.
        """
        if not args:
            return b"ERR Please specify at least one argument for this redis lib call", b"err"
        if self._failure is not None:
            return b"ERR the script has failed", b"err"
        try:
            argv = [arg if type(arg) is bytes else _to_argument(arg) for arg in args]
        except BadRequestError as error:
            return error_text(error).encode(), b"err"
        try:
            reply = (self._call if protocol else self._is_allowed)(argv)
            if type(reply) is int or (type(reply) is bytes and len(reply) < _LARGE_BYTES):
                return reply  # the common case
            if reply is None:  # also common, as for GET of a missing key
                return None if protocol == 3 else False
            if reply is OK:
                return b"OK", b"ok"
            if protocol == 2 and (strings := _short_strings(reply)) is not None:
                return self._lua.table_from(strings)
            return self._to_lua_if_it_fits(reply, protocol)
        except KVError as error:
            return error_text(error).encode("utf-8", "backslashreplace"), b"failed"
        except BaseException as failure:  # noqa: BLE001  # re-raised by ``run``
            self._failure = failure
            return b"ERR the script has failed", b"err"
        finally:
            if self.on_return is not None:
                self.on_return()

    def _to_lua_if_it_fits(self, reply: Reply, protocol: int) -> object:
        if not self._fits_in_memory(reply):
            self._is_out_of_memory = True
            return b"ERR not enough memory", b"err"
        return self._to_lua(reply, protocol)

    def _fits_in_memory(self, reply: Reply) -> bool:
        size_bytes = reply_size_bytes(reply)
        if isinstance(reply, list):
            size_bytes += _ITEM_BYTES * len(reply)
        if size_bytes < _LARGE_BYTES:
            return True
        if self.memory_bytes + size_bytes > MEMORY_BYTES_MAX:
            self.collect_garbage()
        return self.memory_bytes + size_bytes < MEMORY_BYTES_MAX

    def _to_lua(self, reply: Reply, protocol: int) -> Any:
        """Convert a reply to a Lua value, as Redis does.

        A returned pair (value, field) tells the Lua side to build the table ``{field = value}``.
        """
        if type(reply) is list:  # the common case, tested before the slower type checks
            return self._lua.table_from(
                [
                    item if type(item) is bytes else self._to_lua_nested(item, protocol)
                    for item in reply
                ]
            )
        if protocol == 3 and (typed := self._to_lua_resp3(reply)) is not None:
            return typed
        match reply:
            case bytes() | int():
                return reply
            case Double():
                return reply.digits()
            case None | NullArray():
                return None if protocol == 3 else False
            case SimpleString():
                return reply.encode(), b"ok"
            case Verbatim():
                return reply.encode()
            case KVError():
                return error_text(reply).encode("utf-8", "backslashreplace"), b"err"
            case Mapping():
                flat = [arg for pair in reply.items() for arg in pair]
                return self._to_lua(flat, protocol)
            case Pairs() if protocol == 2:
                return self._to_lua(reply.flat(), protocol)
        assert isinstance(reply, Sequence)
        return (
            b"".join(reply) if isinstance(reply, ChunkedBytes) else self._to_lua([*reply], protocol)
        )

    def _to_lua_resp3(self, reply: Reply) -> tuple[object, bytes] | None:
        """Convert a RESP3 double, map or set for Lua. Return None for any other reply.

        The result is a (value, field) pair, from which Lua builds a table such as ``{double =
        1.5}``.
        """
        match reply:
            case Double():
                return float(reply), b"double"
            case Mapping() | MapReply():
                items = {key: self._to_lua_nested(value, 3) for key, value in dict(reply).items()}
                return self._lua.table_from(items), b"map"
            case SetReply():
                return self._lua.table_from(dict.fromkeys(reply, True)), b"set"
        return None

    def _to_lua_nested(self, reply: Reply, protocol: int) -> Any:
        """Like ``_to_lua``, for a value inside a table."""
        value = self._to_lua(reply, protocol)
        return self._lua.table_from({value[1]: value[0]}) if isinstance(value, tuple) else value


def _short_strings(reply: Reply) -> list[bytes | bool] | None:
    """Convert a small list or dict of strings to a flat list for Lua. Otherwise return None.

    A dict becomes [key, value, ...], as in RESP2. A null becomes False, as in Redis' Lua scripts.
    """
    items: Iterable[Reply]
    if type(reply) is list:
        items = reply
    elif type(reply) is dict:
        items = chain.from_iterable(reply.items())
    else:
        return None
    if len(reply) * _ITEM_BYTES >= _LARGE_BYTES:
        return None
    strings: list[bytes | bool] = []
    size_bytes = len(reply) * _ITEM_BYTES
    for item in items:
        if type(item) is bytes:
            size_bytes += len(item)
            strings.append(item)
        elif item is None:
            strings.append(False)
        else:
            return None
    return strings if size_bytes < _LARGE_BYTES else None


def _deny_attribute_access(owner: object, name: object, is_setting: bool) -> object:
    raise AttributeError("scripts see nothing of Python")


def _decode_message(message: bytes) -> str:
    return message.decode("utf-8", "backslashreplace")


def _sha1hex(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def _to_argument(value: object) -> bytes:
    """Convert a non-string Lua value to a command argument. Raises BadRequestError."""
    if type(value) is int and abs(value) < 10**17:
        return b"%d" % value
    if type(value) is int or type(value) is float:
        return format_double(float(value))
    raise BadRequestError("Lua redis lib command arguments must be strings or integers")
