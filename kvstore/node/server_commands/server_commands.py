"""Server commands, such as COMMAND, SAVE and ROLE.

These conventions hold for all handlers in this package. A handler takes the client and ``argv``,
and returns the reply or raises a KVError. It normally runs on the client's own thread, and may
block. If its command has the flag ``on_loop``, it runs on the event loop and must not block. If it
raises NoLeaderError, it is called again once there is a primary
(``kvstore/node/execution/runner.py``).

``@handles`` names the command or subcommand of a handler. The command's usage, flags and help text
are in ``kvstore/store/commands/server_command_specs.py``.
"""

import os
from collections.abc import Callable

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.node.access.command_rules import CATEGORIES, categories_of
from kvstore.node.access.users import key_flags
from kvstore.node.client_state.client import Client
from kvstore.node.feeds.psync.replica_server import RdbFilter
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.server_commands.advertised_master import advertised_status
from kvstore.node.server_commands.discovery_commands import (
    connected_secondaries,
    is_serving_primary,
    known_primary,
    replica_offset_of,
)
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import run_subcommand
from kvstore.protocol.arguments import parse_canonical_int, parse_int, printable, syntax_error
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.glob_patterns import glob_match
from kvstore.protocol.replies import OK, Argv, Reply, SetReply, SimpleString
from kvstore.store.commands import registry
from kvstore.text.manual_links import cluster_command
from raft.core.errors import AskAgainError, NoLeaderError, RaftError

# ---- The server ----------------------------------------------------------------------------------


@handles("TIME")
def time_(client: Client, argv: Argv) -> Reply:
    return [b"%d" % part for part in divmod(client.service.unique_clock.next_us(), 1_000_000)]


# ---- COMMAND and HELP ----------------------------------------------------------------------------


def _visible_commands(client: Client) -> list[CommandSpec]:
    """Return the specs of the commands available in this client's protocol."""
    return [
        registry.COMMANDS[name] for name in registry.help_entries(client.wire_protocol or "resp")
    ]


def _requested_names(client: Client, argv: Argv) -> list[str]:
    """Return the command names given to COMMAND INFO or DOCS. Raises TooLargeError."""
    names_max = len(_visible_commands(client))
    # Limit the number of names. Each adds about a hundred bytes to the reply, so repeating a name
    # could make the reply huge.
    if len(argv) - 2 > names_max:
        raise TooLargeError(f"COMMAND INFO and DOCS may name {names_max} commands at most")
    return [arg.upper().decode(errors="replace") for arg in argv[2:]]


@handles("COMMAND INFO")
def _command_info(client: Client, argv: Argv) -> Reply:
    known = {spec.name: spec for spec in _visible_commands(client)}
    names = _requested_names(client, argv)
    return [_info_entry(known[name]) if name in known else None for name in names or known]


def _info_entry(spec: CommandSpec) -> Reply:
    """Return one command's entry in the reply to COMMAND INFO.

    Its last three fields (tips, key specifications and subcommands) are always empty.
    """
    belongs_to = categories_of(spec)
    return [
        _full_name(spec),
        spec.arity,
        SetReply(map(SimpleString, _redis_flags(spec))),
        *(spec.first_key, spec.last_key, spec.key_step),
        SetReply(SimpleString(f"@{name}") for name in CATEGORIES if name in belongs_to),
        *(SetReply(), SetReply(), SetReply()),
    ]


def _full_name(spec: CommandSpec, subcommand: str = "") -> bytes:
    return "|".join(filter(None, (spec.name, subcommand))).lower().encode()


def _redis_flags(spec: CommandSpec) -> list[str]:
    """Return a command's flags, in Redis' names and order."""
    if "publishes" in spec.flags:
        spec = spec.node_spec  # Redis does not count a message as a write.
    own = spec.flags
    is_script, is_transaction = "script" in own, spec.group == "transactions"
    is_free = "no_auth" in own
    flags = {
        "write": "write" in own,
        "readonly": "read" in own or spec.name.endswith("_RO"),
        "denyoom": "write" in own and "allow_oom" not in own,
        "admin": "admin" in own,
        "pubsub": spec.group == "pubsub",
        "noscript": is_script
        or is_transaction
        or is_free
        or own & {"subscribes", "noscript"}
        or ("admin" in own and not spec.is_for_store),
        "loading": not spec.is_for_store,
        "stale": not spec.is_for_store,
        "fast": "fast" in own,
        "no_auth": is_free,
        "no_mandatory_keys": is_script,
        "allow_busy": is_free or (is_transaction and "fast" in own),
        "blocking": "blocking" in own | spec.extra_categories,
        "movablekeys": is_script or spec.more_keys,
    }
    return [flag for flag, is_true in flags.items() if is_true]


@handles("COMMAND DOCS")
def _command_docs(client: Client, argv: Argv) -> Reply:
    names = _requested_names(client, argv)
    shown = [spec for spec in _visible_commands(client) if not names or spec.name in names]
    return {_full_name(spec): _docs_entry(spec) for spec in shown}


def _docs_entry(spec: CommandSpec) -> Reply:
    # Report the whole usage text as a single argument. redis-cli prints that verbatim in its help.
    _, _, text = spec.usage.partition(" ")
    return {
        b"summary": spec.summary.encode(),
        b"since": spec.since.encode(),
        b"group": spec.group.encode(),
        b"arguments": [{b"name": text.encode(), b"type": b"string"}] if text else [],
    }


@handles("COMMAND LIST")
def _command_list(client: Client, argv: Argv) -> Reply:
    is_wanted = _parse_list_filter(argv[2:])
    return [
        _full_name(spec, subcommand)
        for spec in _visible_commands(client)
        for subcommand in ("", *spec.subcommands)
        if is_wanted(spec, subcommand)
    ]


def _parse_list_filter(args: Argv) -> Callable[[CommandSpec, str], bool]:
    """Return the predicate for COMMAND LIST's FILTERBY clause."""
    if not args:
        return lambda spec, subcommand: True
    if len(args) != 3 or args[0].upper() != b"FILTERBY":
        raise syntax_error()
    wanted = args[2].lower()
    match args[1].upper():
        case b"PATTERN":
            return lambda spec, subcommand: glob_match(wanted, _full_name(spec, subcommand))
        case b"ACLCAT":
            return lambda spec, subcommand: (
                wanted in map(str.encode, categories_of(spec, subcommand))
            )
        case b"MODULE":
            return lambda spec, subcommand: False  # this server has no modules
    raise syntax_error()


def _extract_command_keys(argv: Argv) -> tuple[CommandSpec, list[bytes]]:
    """Return the spec and the keys of the command given to COMMAND GETKEYS."""
    try:
        spec = registry.lookup(argv[2:])
    except BadRequestError:
        if argv[2].upper() in registry.SPECS_BY_NAME:
            raise BadRequestError("Invalid number of arguments specified for command") from None
        raise BadRequestError("Invalid command specified") from None
    keys = registry.keys_of(spec, argv[2:])
    if not keys and "script" not in spec.flags:
        raise BadRequestError("The command has no key arguments")
    return spec, keys


@handles("COMMAND GETKEYS")
def _command_getkeys(client: Client, argv: Argv) -> Reply:
    return _extract_command_keys(argv)[1]


@handles("COMMAND GETKEYSANDFLAGS")
def _command_getkeysandflags(client: Client, argv: Argv) -> Reply:
    spec, keys = _extract_command_keys(argv)
    first, others = key_flags(spec, argv[2:])
    return [
        [key, SetReply(map(SimpleString, (others if number else first).split()))]
        for number, key in enumerate(keys)
    ]


@handles("COMMAND COUNT")
def _command_count(client: Client, argv: Argv) -> Reply:
    return len(_visible_commands(client))


@handles("COMMAND")
def command(client: Client, argv: Argv) -> Reply:
    return run_subcommand("COMMAND", client, argv) if len(argv) > 1 else _command_info(client, argv)


@handles("HELP")
def help_(client: Client, argv: Argv) -> Reply:
    wanted = {arg.upper().decode(errors="replace") for arg in argv[1:]}
    rows = registry.help_entries(client.wire_protocol or "resp")
    return {
        usage.encode(): summary.encode()
        for name, (usage, summary) in rows.items()
        if not wanted or registry.matches_help_topic(name, wanted)
    }


# ---- Commands that Redis' tools use ----


@handles("SAVE")
def save(client: Client, argv: Argv) -> Reply:
    _catch_up(client)
    client.service.rdb_saver.save()
    return OK


@handles("BGSAVE")
def bgsave(client: Client, argv: Argv) -> Reply:
    _catch_up(client)
    client.service.rdb_saver.start_background_save()
    return SimpleString("Background saving started")


@handles("BGREWRITEAOF")
def bgrewriteaof(client: Client, argv: Argv) -> Reply:
    """BGREWRITEAOF: rewrite nothing, because the Raft log is complete and compacts itself."""
    _sync_to_disk(client)
    return SimpleString("Background append only file rewriting started")


@handles("LASTSAVE")
def lastsave(client: Client, argv: Argv) -> Reply:
    _require_disk(client)
    return client.service.rdb_saver.last_save_s


def _catch_up(client: Client) -> None:
    """Before SAVE or BGSAVE, wait until this node has applied every acknowledged write."""
    _sync_to_disk(client)
    try:
        client.service.node.read_barrier(forward_to_leader=True)
    # Keep the exception's type when raising it again below, because NoLeaderError makes the caller
    # retry the command once there is a primary.
    except RaftError as error:
        # Also make INFO show ``rdb_last_bgsave_status:err``, because backup scripts may check that
        # instead of the reply.
        client.service.rdb_saver.last_error = str(error)
        if isinstance(error, AskAgainError) or not isinstance(error, NoLeaderError):
            raise
        name = client.service.settings.redis_files.dbfilename
        raise NoLeaderError(
            f"{error.reason or 'no primary is known'}. {name} was not written, because this "
            "node may lack the last writes. To save what it has: "
            f"{cluster_command('backup', 'FILE')} --from-node HOST:PORT"
        ) from None


def _sync_to_disk(client: Client) -> None:
    _require_disk(client)
    if client.service.settings.fsync == "no":
        # With --fsync no, the log may still be only in the page cache, so flush it.
        os.sync()


def _require_disk(client: Client) -> None:
    """Raise BadRequestError if this node runs without a disk."""
    if client.service.settings.in_memory:
        raise BadRequestError(
            f"this node keeps all in memory (--in-memory): use {cluster_command('backup', 'FILE')}"
        )


@handles("MODULE LIST")
def _module_list(client: Client, argv: Argv) -> Reply:
    return []


@handles("ROLE")
def role(client: Client, argv: Argv) -> Reply:
    status = advertised_status(client.service, is_proxied=client.is_proxied)
    if status.is_witness:
        return [b"sentinel", [client.service.settings.service_name.encode()]]
    if is_serving_primary(status):
        replicas: Reply = [
            [m.member.host.encode(), b"%d" % m.member.port, b"%d" % replica_offset_of(m, status)]
            for m in connected_secondaries(status)
        ]
        return [b"master", status.last_index, replicas]
    primary = known_primary(status)
    host, port = (primary.host, primary.port) if primary else ("", 0)
    state = b"connected" if primary else b"connect"
    return [b"slave", host.encode(), port, state, status.applied_index]


@handles("REPLCONF")
def replconf(client: Client, argv: Argv) -> Reply:
    for option, value in zip(argv[1::2], argv[2::2], strict=False):
        if option.lower() == b"listening-port":
            client.replication.port = parse_int(value)
        elif option.lower() == b"rdb-only":  # from redis-cli --rdb
            client.replication.rdb_only = parse_int(value) != 0
        elif option.lower() == b"rdb-filter-only":  # from redis-cli --functions-rdb
            client.replication.rdb_filter = _parse_rdb_filter(value)
        # Only Redis 8 and later announce this capability, so the replica can read the newer RDB
        # format.
        elif (option.lower(), value.lower()) == (b"capa", b"rdb-channel-repl"):
            client.replication.dialect = Dialect.REDIS_7_4
        elif (
            option.lower() == b"version"
            and (parse_canonical_int(value.partition(b".")[0]) or 0) >= 9
        ):
            client.replication.dialect = Dialect.VALKEY_9  # only Valkey reports its version
    return OK


def _parse_rdb_filter(text: bytes) -> RdbFilter:
    for option in text.split():
        if option.lower() != b"functions":
            raise BadRequestError(f"Unrecognized rdb-filter-only option: {printable(option)}")
    return "functions" if text.split() else "nothing"
