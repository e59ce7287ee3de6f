"""Rewrites applied commands into deterministic ones for Redis replicas (effects replication).

Rule 1: the output depends only on the log and the state. So every node produces the same bytes, and
a replica can resume on another node. If a release changes the bytes for a command, that command
costs all replicas a full sync whenever it is used during the upgrade.
Rule 2: a replica gets only commands that Redis 7.0 knows and that mean the same everywhere. None
depends on the time, on randomness, or on a generated id.
Rule 3: a small change stays small. A whole collection is sent only if a command has recreated it.
Rule 4: this code only reads. The store is in the middle of an entry, and ``Keyspace.get`` would
delete an expired key, so check ``is_alive`` first.

A replica never expires a key itself, but waits for a DEL. It knows expiries only as Unix times. So
if the members' clocks are changed, the replica's TTLs are off by that much until the keys are
rewritten.

Redis 7.0 has no expiry for hash fields, so an expired field becomes an HDEL. A field's expiry is
sent inside a Lua script, which sets it on newer replicas and does nothing on 7.0. The script is
needed because all replicas get the same bytes, and an unknown command would abort a replica's
MULTI. ``replica_server.py`` stops serving such a replica while any field has an expiry.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, Final

from kvstore.errors import KVError
from kvstore.protocol.replies import NULL_ARRAY, Argv, Reply
from kvstore.store.data.basic_types.hashes import (
    open_hash,
    parse_field_names,
    parse_hexpire,
    parse_hgetex,
    parse_hsetex,
)
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.data.engine.expiring_fields import ExpiringFields, next_field_expiries
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import EXPIRING_HASH, LONG_STRING, type_of
from kvstore.store.data.rdb.serialization import strip_active_times, strip_field_expiries
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.data.stream.consumer_groups import NEVER_ACTIVE, all_groups, find_group
from kvstore.store.data.stream.delete_and_nack import parse_xackdel, parse_xdelex, parse_xnack
from kvstore.store.data.stream.group_commands import open_group, parse_xclaim, parse_xreadgroup
from kvstore.store.data.stream.ids import format_id, parse_id
from kvstore.store.data.stream.stream_commands import parse_xadd
from kvstore.store.data.stream.stream_state import Stream, open_stream
from kvstore.store.data.zset.geo import parse_geoadd
from kvstore.store.data.zset.sorted_set import open_sorted_set
from kvstore.store.state.function_libraries import decode_libraries, dump_libraries
from kvstore.store.state.store import KeyValueStore
from kvstore.version import FIELD_EXPIRY_LEVEL

# Commands that Redis 7.0 executes exactly as this store does. ZUNIONSTORE is excluded, because sums
# of three scores may round differently.
_VERBATIM_COMMANDS: Final = frozenset(
    (
        *(b"SETNX", b"GETSET", b"GETDEL", b"MSET", b"MSETNX", b"APPEND", b"SETRANGE"),
        *(b"INCR", b"DECR", b"INCRBY", b"DECRBY", b"SETBIT", b"BITOP", b"BITFIELD"),
        *(b"DEL", b"UNLINK", b"RENAME", b"RENAMENX", b"COPY", b"MOVE", b"PERSIST"),
        *(b"FLUSHALL", b"FLUSHDB", b"SWAPDB", b"HSET", b"HMSET", b"HDEL"),
        *(b"LPUSH", b"RPUSH", b"LPUSHX", b"RPUSHX", b"LPOP", b"RPOP", b"LSET", b"LINSERT"),
        *(b"LREM", b"LTRIM", b"LMOVE", b"RPOPLPUSH", b"LMPOP"),
        *(b"SADD", b"SREM", b"SMOVE", b"SINTERSTORE", b"SUNIONSTORE", b"SDIFFSTORE"),
        *(b"ZADD", b"ZINCRBY", b"ZREM", b"ZPOPMIN", b"ZPOPMAX", b"ZMPOP"),
        *(b"ZREMRANGEBYRANK", b"ZREMRANGEBYSCORE", b"ZDIFFSTORE"),
        *(b"PFADD", b"PFMERGE", b"XDEL", b"XSETID", b"XGROUP", b"XACK"),
    )
)

_EXPIRE_FIELDS: Final = b"for i = 1, #ARGV, 2 do redis.pcall('HPEXPIREAT', KEYS[1], ARGV[i + 1], 'FIELDS', 1, ARGV[i]) end"


class CommandRewriter:
    """Translates applied commands for Redis replicas. The caller holds the store lock."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store

    def rewrite(self, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys) -> list[Argv]:
        """Return the commands that a replica must execute for one applied command.

        The arguments are those of ``ApplyObserver.on_command``. The replica has ``database``
        selected before and after the returned commands.
        """
        name = argv[0].upper()
        if name == b"DELIVER":
            argv = argv[2:]
            name = argv[0].upper()
        if name == b"LEVEL":
            # LEVEL raises the cluster's feature level. It changes no data, so a replica needs
            # nothing.
            return []
        if isinstance(reply, KVError):
            return self._recreate_keys(database, touched)
        if (touched.expired or not reply) and self._are_all_deleted(touched):
            # Every key that the command touched is gone. The command may have done nothing but find
            # the keys expired. A replica never expires keys itself, so running the command on the
            # replica might not delete them. Send DELs instead.
            return self._recreate_keys(database, touched)
        if name in _VERBATIM_COMMANDS:
            found = [argv]
        elif name in _REWRITERS:
            found = _REWRITERS[name](self._store.databases[database], argv, reply)
        else:
            return self._recreate_keys(database, touched)
        if touched.expired:
            return [*_del_commands_by_database(database, touched.expired), *found]
        return found

    def _are_all_deleted(self, touched: ModifiedKeys) -> bool:
        """Whether every key that a command has touched is gone, so a replica needs only DELs."""
        databases = self._store.databases
        return not touched.emptied and not any(
            databases[number].is_alive(key) for number, key in touched.keys
        )

    def _recreate_keys(self, database: int, touched: ModifiedKeys) -> list[Argv]:
        """Return commands that set the modified keys to their current state."""
        found, gone = [], []
        for number, key in sorted(touched.keys):
            keys = self._store.databases[number]
            if not keys.is_alive(key):
                gone.append((number, key))
            elif fields := touched.expired_fields.get((number, key)):
                found += _wrap_in_select(database, number, [b"HDEL", key, *fields])
            else:
                found += _wrap_in_select(database, number, _recreate_key(keys, key))
                for command in _field_expiry_commands(keys, key):
                    found += _wrap_in_select(database, number, command)
        return [*_del_commands_by_database(database, gone), *found]


# ---- Keys ----------------------------------------------------------------------------------------


def _wrap_in_select(selected: int, database: int, argv: Argv) -> list[Argv]:
    """Wrap a command in SELECTs if ``database`` is not the selected one."""
    if database == selected:
        return [argv]
    return [[b"SELECT", b"%d" % database], argv, [b"SELECT", b"%d" % selected]]


def _del_commands_by_database(selected: int, gone: Iterable[tuple[int, bytes]]) -> list[Argv]:
    """Return one DEL per database for these (database, key) pairs.

    The keys are sorted, because all nodes must produce the same bytes. Nodes may find expired keys
    in different orders, for example if one has loaded a snapshot and another has replayed the log.
    """
    return [
        command
        for number, pairs in groupby(sorted(gone), itemgetter(0))
        for command in _wrap_in_select(selected, number, [b"DEL", *(key for _, key in pairs)])
    ]


def _expiry_unix_ms(keys: Keyspace, key: bytes) -> int | None:
    """Return a key's expiry in Unix time, or None."""
    expiry_ms = keys.expiry_ms(key)
    return None if expiry_ms is None else expiry_ms + keys.context.clock_offset_ms


def _recreate_key(keys: Keyspace, key: bytes) -> Argv:
    """Return a SET or RESTORE with the key's whole value and expiry."""
    value, unix_ms = keys.peek(key), _expiry_unix_ms(keys, key)
    if isinstance(value, bytes) or type_of(value) is LONG_STRING:
        expiry = [] if unix_ms is None else [b"PXAT", b"%d" % unix_ms]
        return [b"SET", key, keys.string_bytes(value), *expiry]
    dump = encode_dump(strip_active_times(strip_field_expiries(export_value(keys, value))))
    return [b"RESTORE", key, b"%d" % (unix_ms or 0), dump, b"REPLACE", b"ABSTTL"]


def _recreate_or_delete(keys: Keyspace, key: bytes) -> Argv:
    return _recreate_key(keys, key) if keys.is_alive(key) else [b"DEL", key]


def _rewrite_set(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    key = argv[1]
    if len(argv) == 3:
        return [argv]
    return [_recreate_or_delete(keys, key)]


def _rewrite_zrangestore(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Pass ZRANGESTORE on to Redis replicas unchanged, but with BYLEX send its result instead.

    If the members' scores are not all equal, BYLEX depends on the set's internal encoding. A
    replica could then compute a different result.
    """
    if b"BYLEX" not in (arg.upper() for arg in argv[5:]):
        return [argv]
    return [_recreate_or_delete(keys, argv[1])]


def _rewrite_zremrangebylex(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Return the commands that replicate a ZREMRANGEBYLEX to Redis replicas.

    If all scores were equal, that is the command itself. Otherwise Redis might remove other members
    than this store did, so it gets their names.
    """
    key, touched = argv[1], keys.dirty.modified
    if not keys.is_alive(key):
        return [[b"DEL", key]]
    if touched is not None and touched.removed_members:
        return [[b"ZREM", key, *touched.removed_members]]
    return [argv]


def _rewrite_expire(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Rewrite a command that changes only the expiry."""
    key = argv[1]
    if not keys.is_alive(key):
        return [[b"DEL", key]]
    unix_ms = _expiry_unix_ms(keys, key)
    return [[b"PERSIST", key] if unix_ms is None else [b"PEXPIREAT", key, b"%d" % unix_ms]]


def _rewrite_libraries(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Turn a change to the FUNCTION libraries into a command that replaces all of them.

    All libraries are stored together in one internal key, and ``argv`` sets that key. Writes to
    other internal keys never reach this function.
    """
    libraries = decode_libraries(argv[3])
    if not libraries:
        return [[b"FUNCTION", b"FLUSH"]]
    return [[b"FUNCTION", b"RESTORE", dump_libraries(libraries), b"FLUSH"]]


# ---- Elements ------------------------------------------------------------------------------------


def _names_of_fields(argv: Argv) -> Sequence[bytes]:
    """Return the hash fields that a command such as HINCRBY, HSETEX or HEXPIRE names."""
    match argv[0].upper():
        case b"HSETNX" | b"HINCRBY" | b"HINCRBYFLOAT":
            return argv[2:3]
        case b"HSETEX":
            return [name for name, _ in parse_hsetex(argv).pairs]
        case b"HGETEX":
            return parse_hgetex(argv).names
        case b"HGETDEL" | b"HPERSIST":
            return parse_field_names(argv)
    return parse_hexpire(argv).names


def _rewrite_hash_fields(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Return commands that copy to a replica the hash fields that the command ``argv`` names.

    A field that this node does not have gets an HDEL. So does an expired field, because the replica
    may still have it.
    """
    key = argv[1]
    if not keys.is_alive(key):
        return [[b"DEL", key]]
    fields, pairs, gone = open_hash(keys, key), [], []
    for name in dict.fromkeys(_names_of_fields(argv)):
        value = fields.get(name)
        if value is None:
            gone.append(name)
        else:
            pairs += [name, value]
    found: list[Argv] = [[b"HSET", key, *pairs]] if pairs else []
    found += _field_expiry_commands(keys, key, pairs[::2])
    return [*found, [b"HDEL", key, *gone]] if gone else found


def _field_expiry_commands(
    keys: Keyspace, key: bytes, names: Sequence[bytes] | None = None
) -> list[Argv]:
    """Return the command that sets the expiries of these hash fields (None: of all fields).

    The list is empty if none of them has an expiry.
    """
    value, context = keys.peek(key), keys.context
    # The stream of a log from below level 8 has no field expiries. A node that replays such a log
    # must produce the same bytes, or its offsets would differ from those of the other nodes.
    if context.level < FIELD_EXPIRY_LEVEL or not next_field_expiries(value):
        return []
    fields = ExpiringFields(keys.blocks, context, *keys.parts(key, EXPIRING_HASH))
    arguments = []
    for name in fields.flat_items()[::2] if names is None else names:
        if (expiry := fields.expiry_of(name)) is not None:
            arguments += [name, b"%d" % (context.to_cluster_ms(expiry) + context.clock_offset_ms)]
    return [[b"EVAL", _EXPIRE_FIELDS, b"1", key, *arguments]] if arguments else []


def _rewrite_spop(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    return [[b"SREM", argv[1], *([reply] if isinstance(reply, bytes) else reply)]]


def _rewrite_geoadd(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Send the scores with ZADD, because Redis may compute a geohash differently."""
    names = [member for member, _ in parse_geoadd(argv).pairs]
    scores = open_sorted_set(keys, argv[1]).scores(dict.fromkeys(names))
    pairs = ((keys.context.double(score).digits(), member) for member, score in scores.items())
    return [[b"ZADD", argv[1], *chain.from_iterable(pairs)]]


# ---- Blocking commands ----


def _rewrite_blocking_pop(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    """Rewrite BLPOP, BRPOP, BZPOPMIN and BZPOPMAX, whose reply starts with the key."""
    return [[argv[0][1:], reply[0]]]


def _rewrite_blocking_mpop(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    return [[argv[0][1:], *argv[2:]]]


def _rewrite_blocking_move(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    return [[argv[0][1:], *argv[1:-1]]]


# ---- Streams -------------------------------------------------------------------------------------


def _stream_length(keys: Keyspace, key: bytes) -> bytes:
    return b"%d" % len(open_stream(keys, key).entries)


def _rewrite_xadd(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    """Rewrite XADD for Redis replicas, with the generated id and an exact MAXLEN for any trim."""
    options, key = parse_xadd(argv), argv[1]
    entry = [reply, *argv[options.id_at + 1 :]]
    if trimmed := _rewrite_policy_trim(keys, key):
        return [[b"XADD", key, *entry], *trimmed]
    trimming = [b"MAXLEN", b"=", _stream_length(keys, key)] if options.trimming.is_given else []
    return [[b"XADD", key, *trimming, *entry]]


def _rewrite_xtrim(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    key = argv[1]
    return _rewrite_policy_trim(keys, key) or [
        [b"XTRIM", key, b"MAXLEN", b"=", _stream_length(keys, key)]
    ]


def _rewrite_policy_trim(keys: Keyspace, key: bytes) -> list[Argv]:
    """Return the commands for a stream trim with the DELREF or ACKED policy; [] for other trims.

    Redis 7.0 has no such policies. ACKED keeps unacknowledged entries, so it can delete entries
    from the middle of the stream. XTRIM only deletes from the front, so those entries need an XDEL.
    """
    touched = keys.dirty.modified
    if touched is None or not touched.trimmed_ids:
        return []
    stream, numbers = open_stream(keys, key), touched.trimmed_ids
    first = stream.first()
    inner = [format_id(number) for number in numbers if first and number > first[0]]
    found: list[Argv] = [[b"XDEL", key, *inner]] if inner else []
    found.append([b"XTRIM", key, b"MAXLEN", b"=", _stream_length(keys, key)])
    return [*found, *_xack_commands(stream, key, numbers)]


def _rewrite_xdelex(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    """Rewrite XDELEX and XACKDEL as XDEL and XACK."""
    key, is_xackdel = argv[1], argv[0].upper() == b"XACKDEL"
    policy, numbers = parse_xackdel(argv) if is_xackdel else parse_xdelex(argv)
    results = [*zip(numbers, reply, strict=True)]
    found: list[Argv] = []
    if deleted := [format_id(number) for number, result in results if result == 1]:
        found.append([b"XDEL", key, *deleted])
    if policy == b"DELREF":
        found += _xack_commands(open_stream(keys, key), key, numbers)
    elif is_xackdel:
        found.append([b"XACK", key, argv[2], *map(format_id, numbers)])
    return found


def _xack_commands(stream: Stream, key: bytes, numbers: Sequence[int]) -> list[Argv]:
    """Return one XACK per consumer group, to remove these entry ids from a replica's pending lists.

    An id is left out if this node still has it pending in that group.
    """
    found: list[Argv] = []
    for group in all_groups(stream):
        pending = {each.id for each in group.find_all_pending(numbers)}
        if ids := [format_id(number) for number in numbers if number not in pending]:
            found.append([b"XACK", key, group.name, *ids])
    return found


def _rewrite_xnack(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    """Rewrite XNACK for Redis replicas, as XCLAIM by a consumer with an empty name.

    XNACK leaves entries pending without an owner. Our RDB files represent that in the same way.
    """
    return _sync_pending_entries(keys, argv[1], argv[2], b"", parse_xnack(argv).entry_ids)


def _rewrite_xreadgroup(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    options = parse_xreadgroup(argv)
    assert options.group is not None
    found: list[Argv] = []
    # A poll that finds nothing may have created its consumer, which has then never been active.
    # Replicas need nothing else of it: neither the seen-time, nor the index of idle entries.
    served = {} if reply is NULL_ARRAY else dict(reply)
    for key in (key for key, _ in options.streams if key not in served):
        consumer = open_group(keys, key, options.group)[1].find_consumer(options.consumer)
        if consumer is not None and consumer.active_ms == NEVER_ACTIVE:
            found.append([b"XGROUP", b"CREATECONSUMER", key, options.group, options.consumer])
    for key, entries in () if reply is NULL_ARRAY else reply:
        # A pending entry that was deleted from the stream is returned without fields. XREADGROUP
        # does not change such an entry's pending state, so skip it.
        ids = [entry_id for entry_id, fields, *_ in entries if fields is not NULL_ARRAY]
        found += _sync_pending_entries(
            keys, key, options.group, options.consumer, map(parse_id, ids)
        )
    return found


def _rewrite_xclaim(keys: Keyspace, argv: Argv, reply: Reply) -> list[Argv]:
    return _sync_pending_entries(keys, argv[1], argv[2], argv[3], parse_xclaim(argv)[0])


def _rewrite_xautoclaim(keys: Keyspace, argv: Argv, reply: Any) -> list[Argv]:
    _, taken, gone = reply
    ids = [each if isinstance(each, bytes) else each[0] for each in taken]
    return _sync_pending_entries(keys, argv[1], argv[2], argv[3], map(parse_id, [*ids, *gone]))


def _sync_pending_entries(
    keys: Keyspace, key: bytes, name: bytes, consumer: bytes, numbers: Iterable[int]
) -> list[Argv]:
    """Return commands that copy a consumer group's current state to a Redis replica.

    ``name`` is the group. Of its pending entries, only those with the ids ``numbers`` are copied.
    """
    stream = open_stream(keys, key)
    group = find_group(stream, name)
    assert group is not None
    pending, gone = [], []
    for number in dict.fromkeys(numbers):
        if each := group.find_pending(number):
            pending.append(each)
        # The entry was deleted from the stream, and is not pending here any more. Send an XACK to
        # remove it from the replica's pending list too.
        elif stream.entries.find(number) is None:
            gone.append(format_id(number))
    found: list[Argv] = [
        [
            *(b"XCLAIM", key, name, group.consumer_name(owner), b"0"),
            *(format_id(each.id) for each in some),
            *(b"TIME", b"%d" % delivered_ms, b"RETRYCOUNT", b"%d" % deliveries),
            *(b"FORCE", b"JUSTID"),
        ]
        for (owner, delivered_ms, deliveries), some in groupby(pending, lambda each: each[1:])
    ]
    # No XCLAIM above creates a consumer that has got no entry.
    known = group.find_consumer(consumer)
    if known and (not found or known.active_ms == NEVER_ACTIVE):
        found.append([b"XGROUP", b"CREATECONSUMER", key, name, consumer])
    if gone:
        found.append([b"XACK", key, name, *gone])
    read_count = -1 if group.read_count is None else group.read_count
    last_id = format_id(group.last_id)
    return [
        *found,
        [b"XGROUP", b"SETID", key, name, last_id, b"ENTRIESREAD", b"%d" % read_count],
    ]


_REWRITERS: Final[dict[bytes, Callable[[Keyspace, Argv, Any], list[Argv]]]] = {
    b"SET": _rewrite_set,
    b"SYSTEM": _rewrite_libraries,
    **dict.fromkeys((b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT", b"GETEX"), _rewrite_expire),
    **dict.fromkeys(
        (b"HSETNX", b"HINCRBY", b"HINCRBYFLOAT", b"HSETEX", b"HGETEX"), _rewrite_hash_fields
    ),
    **dict.fromkeys((b"HGETDEL", b"HPERSIST", b"HEXPIRE", b"HPEXPIRE"), _rewrite_hash_fields),
    **dict.fromkeys((b"HEXPIREAT", b"HPEXPIREAT"), _rewrite_hash_fields),
    b"SPOP": _rewrite_spop,
    b"ZRANGESTORE": _rewrite_zrangestore,
    b"ZREMRANGEBYLEX": _rewrite_zremrangebylex,
    b"GEOADD": _rewrite_geoadd,
    **dict.fromkeys((b"BLPOP", b"BRPOP", b"BZPOPMIN", b"BZPOPMAX"), _rewrite_blocking_pop),
    **dict.fromkeys((b"BLMPOP", b"BZMPOP"), _rewrite_blocking_mpop),
    **dict.fromkeys((b"BLMOVE", b"BRPOPLPUSH"), _rewrite_blocking_move),
    b"XADD": _rewrite_xadd,
    b"XTRIM": _rewrite_xtrim,
    b"XREADGROUP": _rewrite_xreadgroup,
    b"XCLAIM": _rewrite_xclaim,
    b"XAUTOCLAIM": _rewrite_xautoclaim,
    b"XNACK": _rewrite_xnack,
    **dict.fromkeys((b"XDELEX", b"XACKDEL"), _rewrite_xdelex),
}
