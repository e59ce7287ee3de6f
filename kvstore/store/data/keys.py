"""Generic commands on keys and their expiry."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    parse_database,
    parse_expiry,
    parse_int,
    parse_subcommand,
    printable,
    syntax_error,
)
from kvstore.protocol.command import options_of
from kvstore.protocol.glob_patterns import Matcher, compile_glob
from kvstore.protocol.replies import OK, Argv, LazyReply, Reply, SimpleString
from kvstore.protocol.subcommand_spec import Subcommand, SubcommandTable
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.expire_options import ExpireOptions
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.rng import DeterministicRng
from kvstore.store.data.engine.scan_options import parse_cursor, parse_scan_options
from kvstore.store.data.engine.value_types import type_name_of
from kvstore.store.data.object_encoding import encoding_of
from kvstore.store.data.table.scan_order import POSITIONS

commands: Final = CommandGroup("generic")
# Internal commands, which no client may send. Nodes use them to delete expired keys, to evict keys,
# and to implement WATCH.
internal: Final = CommandGroup("generic")

# ---- Which keys there are ----------------------------------------------------------------------


@commands.read("EXISTS key [key ...]", "1.0.0 fast: RO")
@commands.read("TOUCH key [key ...]", "3.2.1 fast: RO")
def exists(keys: Keyspace, names: Argv) -> Reply:
    """Returns how many of the keys exist.

    TOUCH: The same as EXISTS.
    """
    keys.report_expired(names)
    count = 0
    for key in names:
        count += keys.get(key) is not None
    return count


@commands.read("TYPE key", "1.0.0 fast: RO")
def type_(keys: Keyspace, key: bytes) -> Reply:
    """Returns the type of a value: string, hash, list, set, zset or stream; or none."""
    value = keys.get(key)
    return SimpleString("none" if value is None else type_name_of(value))


def check_keys_pattern(argv: Argv) -> None:
    """Raise TooLargeError if the pattern of KEYS is too long."""
    compile_glob(argv[1])


@commands.read("KEYS pattern", "1.0.0", check=check_keys_pattern, extra_categories="dangerous")
def keys_(keys: Keyspace, pattern: bytes) -> Reply:
    """Returns all keys that match a glob pattern."""
    matches = compile_glob(pattern)
    if keys.blocks.exceeds_read_budget(len(keys)):
        names, gone = [*keys], _expired_matches(keys, matches)
        return LazyReply(lambda: [key for key in names if matches(key) and key not in gone])
    found = [*filter(matches, keys)]
    if not keys.may_have_expired_keys():
        return found
    keys.report_expired(found, needs_values=False)
    return [*filter(keys.exists, found)]


def _expired_matches(keys: Keyspace, matches: Matcher) -> set[bytes]:
    """Return the keys that match the pattern, but have expired and are not deleted yet.

    Raises ExpiredKeysError if such a key expired after the last log entry, because a failover could
    still bring it back.
    """
    return {key for key in keys.expiry_candidates() if matches(key) and keys.get(key) is None}


@commands.read("DBSIZE", "1.0.0 fast", group="server", extra_categories="keyspace")
def dbsize(keys: Keyspace) -> Reply:
    """Returns the number of keys in this database."""
    return len(keys)


@commands.read("SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]", "2.8.0 brief pages")
def scan(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the next cursor, and some keys. Begin with cursor 0, and repeat until it is 0 again.

    Each key that is there from the first call of a scan to the last is in one of the replies.
    """
    position, options = parse_cursor(argv[1]), parse_scan_options(argv, 2)
    matches = compile_glob(options.pattern)
    page, position = keys.scan_page(position, options.count_min)
    if keys.blocks.exceeds_read_budget(len(page)):
        gone = _expired_matches(keys, matches)
        page = _of_type(keys, page, options.type)
        return LazyReply(
            lambda: [b"%d" % position, [key for key in page if key not in gone and matches(key)]]
        )
    found = [*filter(matches, page)]
    if keys.may_have_expired_keys():
        keys.report_expired(found, needs_values=options.type is not None)
        found = [*filter(keys.is_alive, found)]
    return [b"%d" % position, _of_type(keys, found, options.type)]


def _of_type(keys: Keyspace, names: list[bytes], type_name: str | None) -> list[bytes]:
    """Return the keys in ``names`` that have this type, or all of them if ``type_name`` is None."""
    if type_name is None:
        return names
    return [key for key in names if type_name_of(keys.peek(key)) == type_name]


@commands.read("RANDOMKEY", "1.0.0")
def randomkey(keys: Keyspace) -> Reply:
    """Returns a random key, or null."""
    rng = DeterministicRng.for_read(keys.context)
    if (key := keys.random_key(rng.below)) is not None:
        keys.report_expired((key,))
        if keys.is_alive(key):
            return key
    for position in (rng.below(POSITIONS), 0):
        while True:
            page, position = keys.scan_page(position, 1)
            keys.report_expired(page)
            if alive := [key for key in page if keys.is_alive(key)]:
                return alive[rng.below(len(alive))]
            if not position:
                break
    return None


# ---- About one key -----------------------------------------------------------------------------

_OBJECT_SUBCOMMANDS: Final = SubcommandTable(
    Subcommand(
        "ENCODING <key>",
        "Returns Redis' name for the value's encoding, such as int, listpack or hashtable.",
    ),
    Subcommand(
        "FREQ <key>",
        "Returns how often clients of any node use the key, from 0 to 255. Needs an LFU "
        "maxmemory policy.",
    ),
    Subcommand(
        "IDLETIME <key>",
        "Returns the seconds since a client of any node has used the key. Not with an LFU policy.",
    ),
    Subcommand("REFCOUNT <key>", "Returns 1."),
    Subcommand("HELP", "Print this help."),
)


@commands.read("OBJECT subcommand [key]", "2.2.3: RO", subcommands=_OBJECT_SUBCOMMANDS)
def object_(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the ENCODING, FREQ, IDLETIME or REFCOUNT of a value."""
    subcommand = parse_subcommand(argv, _OBJECT_SUBCOMMANDS.arities)
    if subcommand == b"HELP":
        return _OBJECT_SUBCOMMANDS.help_reply("OBJECT")
    value = keys.get(argv[2])
    if value is None:
        return None
    match subcommand:
        case b"ENCODING":
            return encoding_of(keys, value)
        case b"FREQ":
            return keys.context.local.key_access.frequency(keys.number, argv[2])
        case b"IDLETIME":
            version, now_ms = keys.version(argv[2]), keys.context.now_ms
            return keys.context.local.key_access.idle_s(keys.number, argv[2], version, now_ms)
        case _:
            return 1


# The subcommands with the flag ``node`` are about the node rather than a key. They are only listed
# here, and implemented in ``kvstore/node/server_commands/memory_commands.py``.
_MEMORY_SUBCOMMANDS: Final = SubcommandTable(
    Subcommand("DOCTOR", "Says whether there is enough memory.", flags="node"),
    Subcommand("MALLOC-STATS", flags="node"),
    Subcommand(
        "OVERVIEW",
        "Shows this node's memory beside its limit, and the cluster's hits and evictions, as JSON.",
        flags="node",
    ),
    Subcommand(
        "PURGE",
        "Defragments this node's memory, and returns what is free to the system.",
        flags="node",
    ),
    Subcommand(
        "SCAN <database> <cursor> [LARGE|SMALL <bytes>]",
        "Returns the next cursor and the totals of some keys, as JSON. kv-cluster memory adds them up.\n"
        "LARGE finds only the values of at least this size, quickly. SMALL leaves them out.",
        flags="node",
    ),
    Subcommand("STATS", "Shows how this node uses its memory.", flags="node"),
    Subcommand(
        "USAGE <key> [SAMPLES <count>]",
        "Returns how many bytes a key and its value take. SAMPLES has no effect.",
    ),
    Subcommand("HELP", "Print this help."),
)
_MEMORY_STORE_ARITIES: Final = {
    name: arity
    for name, arity in _MEMORY_SUBCOMMANDS.arities.items()
    if name.decode() not in _MEMORY_SUBCOMMANDS.names_with("node")
}


@commands.read(
    "MEMORY subcommand [key [SAMPLES count]]",
    "4.0.0: RO",
    group="server",
    subcommands=_MEMORY_SUBCOMMANDS,
)
def memory(keys: Keyspace, argv: Argv) -> Reply:
    """Shows how much memory is used: by a key and its value (USAGE), or by this node (STATS, DOCTOR)."""
    if parse_subcommand(argv, _MEMORY_STORE_ARITIES) == b"HELP":
        return _MEMORY_SUBCOMMANDS.help_reply("MEMORY")
    samples = argv[3:]
    if samples and (
        len(samples) != 2 or samples[0].upper() != b"SAMPLES" or parse_int(samples[1]) < 0
    ):
        raise syntax_error()
    return None if keys.get(argv[2]) is None else keys.memory_usage(argv[2])


# ---- Moving and copying ------------------------------------------------------------------------


@commands.write("RENAME key new-key", "1.0.0 allow_oom: RW access delete, OW update")
def rename(keys: Keyspace, key: bytes, new_key: bytes) -> Reply:
    """Renames a key. Replaces the new name if it exists."""
    if new_key != key and keys.get(key) is not None:
        keys.popped.discard(keys.number, new_key)
    _rename(keys, key, new_key)
    return OK


@commands.write("RENAMENX key new-key", "1.0.0 fast allow_oom: RW access delete, OW insert")
def renamenx(keys: Keyspace, key: bytes, new_key: bytes) -> Reply:
    """Renames a key if the new name does not exist. Returns 1 or 0."""
    if keys.get(key) is not None and keys.get(new_key) is not None:
        return 0
    _rename(keys, key, new_key)
    return 1


def _rename(keys: Keyspace, key: bytes, new_key: bytes) -> None:
    value, expires_at = keys.get(key), keys.expiry_of(key)
    if value is None:
        raise BadRequestError("no such key")
    if new_key != key:
        keys.context.local.key_access.copy_count(keys.number, key, keys.number, new_key)
        keys.delete(key, "rename_from", keeps_blocks=True, keeps_popped=True)
        keys.put(new_key, value, expires_at, "rename_to")
        keys.popped.move(keys.number, key, keys.number, new_key)


class CopyOptions(NamedTuple):
    """The options of COPY."""

    database: int | None = None  # the target database; None means the current one
    replace: bool = False


def parse_copy(argv: Argv) -> CopyOptions:
    """The options of COPY. Raises BadRequestError."""
    options = CopyOptions()
    rest = iter(argv[3:])
    for arg in rest:
        match arg.upper():
            case b"REPLACE":
                options = options._replace(replace=True)
            case b"DB" if (number := next(rest, None)) is not None:
                options = options._replace(database=parse_database(number))
            case _:
                raise syntax_error()
    return options


@commands.write(
    "COPY key new-key [DB index] [REPLACE]",
    "6.2.0 amplifies: RO access, OW update",
    parse_copy,
)
def copy(keys: Keyspace, key: bytes, new_key: bytes, options: CopyOptions) -> Reply:
    """Copies a key if the new one does not exist. Returns 1 or 0."""
    target = keys if options.database is None else _parse_database_index(keys, options.database)
    return _copy(keys, key, target, new_key, "copy_to", replace=options.replace)


def databases_of(argv: Argv) -> Sequence[int]:
    """The database numbers that a validated request names. Raises BadRequestError."""
    match argv[0].upper():
        case b"COPY":
            return (options_of(argv, parse_copy).database or 0,)
        case b"MOVE":
            return (options_of(argv, parse_move),)
        case b"SWAPDB":
            return options_of(argv, parse_swapdb)
    return ()


def _parse_database_index(keys: Keyspace, number: int) -> Keyspace:
    """Return the database with this number. Raises NoDatabaseError if it is out of range."""
    return keys.databases[keys.databases.check(number)]


def parse_move(argv: Argv) -> int:
    """The database that a key moves to; raises BadRequestError."""
    return parse_database(argv[2])


@commands.write("MOVE key index", "1.0.0 fast allow_oom", parse_move)
def move(keys: Keyspace, key: bytes, number: int) -> Reply:
    """Moves a key to another database if it does not exist there. Returns 1 or 0."""
    target = _parse_database_index(keys, number)
    if not _copy(keys, key, target, key, "move_to"):
        return 0
    keys.context.local.key_access.copy_count(keys.number, key, target.number, key)
    keys.delete(key, "move_from", keeps_blocks=True, keeps_popped=True)
    keys.popped.move(keys.number, key, target.number, key)
    return 1


def _copy(
    keys: Keyspace, key: bytes, target: Keyspace, new_key: bytes, event: str, replace: bool = False
) -> int:
    """Copy a key and return 1. Return 0 if it is missing, or the target exists without ``replace``."""
    if (target, new_key) == (keys, key):
        raise BadRequestError("source and destination objects are the same")
    value, expires_at = keys.get(key), keys.expiry_of(key)
    if value is None or (target.get(new_key) is not None and not replace):
        return 0
    if event == "copy_to":
        # COPY needs no temporary memory, because a large value shares its bytes with its copy. The
        # growth to check is the new key's size, minus that of any key that it overwrites.
        replaced_bytes = target.memory_usage(new_key) if new_key in target else 0
        keys.require_memory(keys.memory_usage(key) - replaced_bytes)
        value = keys.copy_value(value)
    if replace:
        keys.popped.discard(target.number, new_key)
    target.put(new_key, value, expires_at, event)
    return 1


def parse_swapdb(argv: Argv) -> tuple[int, int]:
    """The numbers of both databases; raises BadRequestError."""
    for arg, ordinal in zip(argv[1:], ("first", "second"), strict=True):
        try:
            parse_int(arg)
        except BadRequestError:
            raise BadRequestError(f"invalid {ordinal} DB index") from None
    return parse_database(argv[1]), parse_database(argv[2])


@commands.write(
    "SWAPDB index index",
    "4.0.0 fast allow_oom",
    parse_swapdb,
    group="server",
    extra_categories="dangerous keyspace",
)
def swapdb(keys: Keyspace, numbers: tuple[int, int]) -> Reply:
    """Swaps two databases."""
    one, another = (_parse_database_index(keys, number) for number in numbers)
    if one is not another:
        keys.popped.swap(one.number, another.number)
        if len(one) or len(another):
            one.swap(another)
    return OK


# ---- Deleting ----------------------------------------------------------------------------------


@commands.write("DEL key [key ...]", "1.0.0 allow_oom: RM delete")
@commands.write("DELETE key [key ...]", "kv-0.1 allow_oom: RM delete")
@commands.write("UNLINK key [key ...]", "4.0.0 fast allow_oom: RM delete")
def delete(keys: Keyspace, names: Argv) -> Reply:
    """Deletes keys. Returns how many existed.

    DELETE: The same as DEL.
    UNLINK: The same as DEL.
    """
    return keys.delete_existing(names)


def check_flush(argv: Argv) -> None:
    """Raises BadRequestError for wrong options of FLUSHALL or FLUSHDB."""
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() not in {b"ASYNC", b"SYNC"}):
        raise syntax_error()


@commands.write(
    "FLUSHALL [ASYNC|SYNC]",
    "1.0.0 ack_before_apply allow_oom",
    check_flush,
    group="server",
    extra_categories="dangerous keyspace",
)
def flushall(keys: Keyspace, _: None) -> Reply:
    """Deletes every key of every database.

    The client sessions, which detect retried writes, are kept. Otherwise a retry of this FLUSHALL
    would be applied a second time.
    """
    keys.popped.flush(None)
    for database in keys.databases:
        if len(database):
            database.clear()
    return OK


@commands.write(
    "FLUSHDB [ASYNC|SYNC]",
    "1.0.0 ack_before_apply allow_oom",
    check_flush,
    group="server",
    extra_categories="dangerous keyspace",
)
def flushdb(keys: Keyspace, _: None) -> Reply:
    """Deletes every key of this database."""
    keys.popped.flush(keys.number)
    keys.clear()
    return OK


# The internal command PURGE deletes expired data. To finish quickly, one call deletes at most this
# many hash fields.
PURGED_FIELDS_MAX: Final = 2000


@internal.write("PURGE [key deadline ...]", "kv-0.1")
def purge(keys: Keyspace, args: Argv) -> Reply:
    """Deletes expired keys. The arguments are pairs of a key and its expiry.

    The primary appends this internal command to the log. A key is deleted only if it still has that
    expiry, and the expiry has passed. So the command is harmless if it is applied late or twice, or
    comes from a former primary.

    If a key is a hash with expired fields, those fields are removed. If there are too many for one
    PURGE, later ones remove the rest.
    """
    count = fields = 0
    for key, expires_at in zip(args[::2], args[1::2], strict=True):
        if keys.expiry_of(key) == int(expires_at) and not keys.is_alive(key):
            keys.delete(key, "expired")
            count += 1
        elif fields < PURGED_FIELDS_MAX:
            fields += keys.purge_fields(key, PURGED_FIELDS_MAX - fields)
    return count


@internal.read("VERSION key", "kv-0.1")
def version(keys: Keyspace, key: bytes) -> Reply:
    """Returns the number by which WATCH knows a key's value, or 0 if there is no such key."""
    return keys.watched_version(key)


@internal.write("EVICT key version", "kv-0.1")
def evict(keys: Keyspace, argv: Argv) -> Reply:
    """Evicts a key to free memory, unless it was written since it had the given version."""
    key = argv[1]
    if keys.get(key) is None or keys.version(key) != int(argv[2]):
        return 0
    keys.delete(key, "evicted")
    return 1


# ---- Time to live ------------------------------------------------------------------------------


@commands.read("PTTL key", "2.6.0 fast")
def pttl(keys: Keyspace, key: bytes) -> Reply:
    """Like TTL, in milliseconds."""
    return _ttl_ms(keys, key)


@commands.read("TTL key", "1.0.0 fast")
def ttl(keys: Keyspace, key: bytes) -> Reply:
    """Returns the seconds until a key expires; -1 if it never does, -2 if there is no such key."""
    left_ms = _ttl_ms(keys, key)
    return left_ms if left_ms < 0 else (left_ms + 500) // 1000


def _ttl_ms(keys: Keyspace, key: bytes) -> int:
    """Return a key's TTL in ms. As in Redis, -1 means no expiry and -2 means no such key."""
    if keys.get(key) is None:
        return -2
    expires_at_ms = keys.expiry_ms(key)
    return -1 if expires_at_ms is None else expires_at_ms - keys.context.now_ms


@commands.read("PEXPIRETIME key", "7.0.0 fast")
def pexpiretime(keys: Keyspace, key: bytes) -> Reply:
    """Like EXPIRETIME, in milliseconds."""
    return _expire_time_ms(keys, key)


@commands.read("EXPIRETIME key", "7.0.0 fast")
def expiretime(keys: Keyspace, key: bytes) -> Reply:
    """Returns the Unix time when a key expires; -1 if it never does, -2 if there is no such key."""
    unix_ms = _expire_time_ms(keys, key)
    return unix_ms if unix_ms < 0 else (unix_ms + 500) // 1000


def _expire_time_ms(keys: Keyspace, key: bytes) -> int:
    """Return when a key expires, in Unix ms; -1 if it has no expiry, and -2 if it is missing."""
    if _ttl_ms(keys, key) < 0:
        return _ttl_ms(keys, key)
    return (keys.expiry_ms(key) or 0) + keys.context.clock_offset_ms


def parse_expire(argv: Argv) -> ExpireOptions:
    """The arguments of EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT; raises BadRequestError."""
    name = argv[0].upper()
    if len(argv) == 3:  # the common case: no options
        return _unconditional_expire_options(name, argv[2])
    flags = {arg.upper() for arg in argv[3:]}
    for arg in argv[3:]:
        if arg.upper() not in {b"NX", b"XX", b"GT", b"LT"}:
            raise BadRequestError(f"Unsupported option {printable(arg)}")
    if b"NX" in flags and len(flags) > 1:
        raise BadRequestError("NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= flags:
        raise BadRequestError("GT and LT options at the same time are not compatible")
    expiry = parse_expiry(argv[2], name, name)
    return ExpireOptions(expiry, b"NX" in flags, b"XX" in flags, b"GT" in flags, b"LT" in flags)


@lru_cache(maxsize=64)  # applications use few distinct TTLs
def _unconditional_expire_options(name: bytes, amount: bytes) -> ExpireOptions:
    return ExpireOptions(parse_expiry(amount, name, name))


@commands.write("EXPIRE key seconds [NX|XX|GT|LT]", "1.0.0 fast allow_oom: RW update", parse_expire)
@commands.write(
    "PEXPIRE key milliseconds [NX|XX|GT|LT]",
    "2.6.0 fast allow_oom: RW update",
    parse_expire,
)
@commands.write(
    "EXPIREAT key unix-seconds [NX|XX|GT|LT]", "1.2.0 fast allow_oom: RW update", parse_expire
)
@commands.write(
    "PEXPIREAT key unix-milliseconds [NX|XX|GT|LT]", "2.6.0 fast allow_oom: RW update", parse_expire
)
def expire(keys: Keyspace, key: bytes, options: ExpireOptions) -> Reply:
    """Sets how long a key lives. Returns 1, or 0 if nothing was changed.

    PEXPIRE: Like EXPIRE, in milliseconds.
    EXPIREAT: Sets the Unix time when a key expires. Returns 1, or 0 if nothing was changed.
    PEXPIREAT: Like EXPIREAT, in milliseconds.
    """
    value = keys.get(key)
    if key in keys.popped.names:
        new_expiry = keys.resolve_expiry(options.expiry)
        keys.popped.set_expiry(keys.context, keys.number, key, new_expiry, options)
    if value is None:
        return 0
    expires_at = keys.resolve_expiry(options.expiry)
    if options.has_condition and not options.allow(
        keys.expiry_ms(key), keys.context.to_cluster_ms(expires_at)
    ):
        return 0
    keys.put(key, value, expires_at, "expire")
    return 1


@commands.write("PERSIST key", "2.2.0 fast allow_oom: RW update")
def persist(keys: Keyspace, key: bytes) -> Reply:
    """Removes a key's expiry. Returns 1, or 0 if it has none."""
    value = keys.get(key)
    if key in keys.popped.names:
        keys.popped.set_expiry(keys.context, keys.number, key, None)
    if value is None or keys.expiry_of(key) is None:
        return 0
    keys.put(key, value, event="persist")
    return 1
