"""FUNCTION: manages the Lua libraries whose functions FCALL calls.

A new library is first loaded in the script worker, the process that runs Lua, to find out which
functions it registers. Then the replicated list of libraries is updated by a compare-and-swap
through the Raft log.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.client_state.client import Client
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.script_commands import (
    check_flush_args,
    decode_worker_reply,
    run_in_worker,
)
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import printable
from kvstore.protocol.glob_patterns import glob_match
from kvstore.protocol.replies import OK, Argv, Reply, SetReply, SimpleString
from kvstore.store.state import function_libraries
from kvstore.store.state.function_libraries import Library
from kvstore.store.state.system_keys import LIBRARIES


def _current_libraries(client: Client) -> list[Library]:
    """Return the function libraries, after waiting for all acknowledged writes to apply here."""
    service = client.service
    service.proposer.catch_up()
    with service.machine.lock:
        text = service.store.system_value(LIBRARIES)
    return function_libraries.decode_libraries(text or b"")


def _update_libraries(client: Client, change: Callable[[list[Library]], Sequence[Library]]) -> None:
    """Replace the libraries with ``change(libraries)``."""

    def change_text(old: bytes) -> bytes | None:
        new = function_libraries.encode_libraries(change(function_libraries.decode_libraries(old)))
        return None if new == old else new

    client.service.proposer.update_system_key(LIBRARIES, change_text)


def _load_in_worker(client: Client, codes: Sequence[bytes]) -> list[Library]:
    """Load each library in the script worker, and return their descriptions. Raises KVError."""
    for code in codes:
        function_libraries.library_name(code)
    replies = run_in_worker(client, [[b"FUNCTION", b"LOAD", code] for code in codes])
    return [
        function_libraries.library_from_report(code, decode_worker_reply(reply))
        for code, reply in zip(codes, replies, strict=True)
    ]


def _check_writable(client: Client) -> None:
    """Raise an error if this node is refusing writes because its memory or disk is full."""
    if rejection := client.service.write_rejection():
        raise rejection


@handles("FUNCTION LOAD")
def _load(client: Client, argv: Argv) -> Reply:
    _check_writable(client)
    for option in argv[2:-1]:
        if option.upper() != b"REPLACE":
            raise BadRequestError(f"Unknown option given: {printable(option)}")
    (library,) = _load_in_worker(client, argv[-1:])

    def change(old: list[Library]) -> Sequence[Library]:
        if len(argv) == 3 and any(each.name == library.name for each in old):
            raise BadRequestError(f"Library '{printable(library.name)}' already exists")
        return function_libraries.merge_libraries(old, [library])

    _update_libraries(client, change)
    return library.name


@handles("FUNCTION DELETE")
def _delete(client: Client, argv: Argv) -> Reply:
    def change(old: list[Library]) -> Sequence[Library]:
        left = [library for library in old if library.name != argv[2]]
        if len(left) == len(old):
            raise BadRequestError("Library not found")
        return left

    _update_libraries(client, change)
    return OK


@handles("FUNCTION FLUSH")
def _flush(client: Client, argv: Argv) -> Reply:
    check_max_args(argv, 3)
    check_flush_args("FUNCTION FLUSH only supports", argv)
    _update_libraries(client, lambda _: [])
    return OK


@handles("FUNCTION DUMP")
def _dump(client: Client, argv: Argv) -> Reply:
    return function_libraries.dump_libraries(_current_libraries(client))


@handles("FUNCTION RESTORE")
def _restore(client: Client, argv: Argv) -> Reply:
    check_max_args(argv, 4)
    _check_writable(client)
    policy = argv[3].upper() if len(argv) > 3 else b"APPEND"
    if policy not in (b"APPEND", b"FLUSH", b"REPLACE"):
        raise BadRequestError(
            "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."
        )
    codes = function_libraries.library_sources_in_dump(argv[2])
    new = _load_in_worker(client, codes) if codes else []

    def change(old: list[Library]) -> Sequence[Library]:
        names = {library.name for library in old}
        for library in new:
            if policy == b"APPEND" and library.name in names:
                raise BadRequestError(f"Library {printable(library.name)} already exists")
        return function_libraries.merge_libraries([] if policy == b"FLUSH" else old, new)

    _update_libraries(client, change)
    return OK


@handles("FUNCTION LIST")
def _list(client: Client, argv: Argv) -> Reply:
    pattern, has_code = None, False
    args = iter(argv[2:])
    for arg in args:
        if arg.upper() == b"WITHCODE" and not has_code:
            has_code = True
        elif arg.upper() == b"LIBRARYNAME" and pattern is None:
            pattern = next(args, None)
            if pattern is None:
                raise BadRequestError("library name argument was not given")
        else:
            raise BadRequestError(f"Unknown argument {printable(arg)}")
    return [
        _library_entry(library, has_code=has_code)
        for library in _current_libraries(client)
        if pattern is None or glob_match(pattern.lower(), library.name.lower())
    ]


def _library_entry(library: Library, *, has_code: bool) -> Reply:
    shown: dict[bytes, Reply] = {
        b"library_name": library.name,
        b"engine": b"LUA",
        b"functions": [
            {
                b"name": function.name,
                b"description": function.description,
                b"flags": SetReply(SimpleString(flag.decode()) for flag in function.flags),
            }
            for function in library.functions
        ],
    }
    return shown | ({b"library_code": library.code} if has_code else {})


@handles("FUNCTION STATS")
def _statistics(client: Client, argv: Argv) -> Reply:
    found = _current_libraries(client)
    counts: dict[bytes, Reply] = {
        b"libraries_count": len(found),
        b"functions_count": sum(len(library.functions) for library in found),
    }
    return {b"running_script": _running_function(client, found), b"engines": {b"LUA": counts}}


def _local_running_function(service: Service, args: Argv) -> Sequence[bytes]:
    """Return the duration in ms and the argv of a long-running function on this node, if any."""
    commands, took_s = service.scripts.running_step or ((), 0.0)
    for argv in commands:
        if argv[0].upper() in (b"FCALL", b"FCALL_RO"):
            return [b"%d" % round(1000 * took_s), *argv]
    return []


_RUNNING_QUERY: Final = ClusterQuery("FUNCTION", _local_running_function, reads=True)


def _running_function(client: Client, found: Sequence[Library]) -> Reply:
    """Return the ``running_script`` field of FUNCTION STATS, or None if no slow function runs.

    The function's name is spelled as it was registered, even if FCALL used another case.
    """
    names = {each.name.lower(): each.name for library in found for each in library.functions}
    for answer in client.service.cluster_queries.query_all(_RUNNING_QUERY).found:
        # All nodes are asked, but at most one answer is not empty: that of the primary, if it is
        # running a slow function now.
        if answer:
            took_ms, *args = answer
            name = names.get(args[1].lower(), args[1])
            return {b"name": name, b"command": [*args], b"duration_ms": int(took_ms)}
    return None
