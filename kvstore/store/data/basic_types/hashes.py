"""Hash commands."""

from collections.abc import Sequence
from decimal import Decimal
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    EXPIRY_OPTIONS,
    INT64_MAX,
    INT64_MIN,
    Expiry,
    decimal_overflow_error,
    invalid_expiry,
    is_infinite,
    parse_canonical_int,
    parse_decimal,
    parse_expiry,
    parse_int,
    parse_sample_count,
    printable,
    wrong_arity,
)
from kvstore.protocol.replies import OK, Argv, Pairs, Reply, concatenated
from kvstore.store.data.basic_types.strings import add_decimals
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.execution_context import ExpiryTime
from kvstore.store.data.engine.expire_options import ExpireOptions
from kvstore.store.data.engine.expiring_fields import ExpiringFields
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.rng import random_ranks_for_read
from kvstore.store.data.engine.scan_options import check_cursor, parse_scan_options, scan_collection
from kvstore.store.data.engine.value_types import HASH

commands: Final = CommandGroup("hash")

Fields = BlockMap | ExpiringFields


def open_hash(keys: Keyspace, key: bytes) -> Fields:
    """Return the hash at a key, or an empty one if the key is missing. Raises WrongTypeError."""
    return keys.open(key, HASH, _from_parts)


def _from_parts(keys: Keyspace, parts: Sequence[bytes]) -> Fields:
    if len(parts) == 1:
        return BlockMap(keys.blocks, parts[0])
    return ExpiringFields(keys.blocks, keys.context, *parts)


def _save(keys: Keyspace, key: bytes, fields: Fields, event: str) -> None:
    if isinstance(fields, BlockMap):
        keys.update(key, HASH, (fields.part,), event)
    else:
        keys.update(key, *fields.to_parts(), event)


# ---- Reading -----------------------------------------------------------------------------------


@commands.read("HGET key field", "2.0.0 fast")
def hget(keys: Keyspace, key: bytes, field: bytes) -> Reply:
    """Returns the value of a field, or null."""
    return open_hash(keys, key).get(field)


@commands.read("HMGET key field [field ...]", "2.0.0 fast")
def hmget(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns the values of several fields."""
    return open_hash(keys, key).values_of(names)


@commands.read("HGETALL key", "2.0.0 brief")
def hgetall(keys: Keyspace, key: bytes) -> Reply:
    """Returns all fields of a hash with their values."""
    groups = open_hash(keys, key).flat_item_chunks()
    return keys.blocks.build_reply(dict(zip(w[::2], w[1::2], strict=True)) for w in groups)


@commands.read("HKEYS key", "2.0.0 brief")
def hkeys(keys: Keyspace, key: bytes) -> Reply:
    """Returns the names of all fields."""
    groups = open_hash(keys, key).flat_item_chunks()
    return keys.blocks.build_reply(flat[::2] for flat in groups)


@commands.read("HVALS key", "2.0.0 brief")
def hvals(keys: Keyspace, key: bytes) -> Reply:
    """Returns the values of all fields."""
    groups = open_hash(keys, key).flat_item_chunks()
    return keys.blocks.build_reply(flat[1::2] for flat in groups)


@commands.read("HLEN key", "2.0.0 fast: RO")
def hlen(keys: Keyspace, key: bytes) -> Reply:
    """Returns the number of fields."""
    return len(open_hash(keys, key))


@commands.read("HEXISTS key field", "2.0.0 fast: RO")
def hexists(keys: Keyspace, key: bytes, field: bytes) -> Reply:
    """Returns 1 if a field exists, else 0."""
    return int(field in open_hash(keys, key))


@commands.read("HSTRLEN key field", "3.2.0 fast: RO")
def hstrlen(keys: Keyspace, key: bytes, field: bytes) -> Reply:
    """Returns the length of a field's value in bytes."""
    return len(open_hash(keys, key).get(field) or b"")


def parse_hrandfield(argv: Argv) -> tuple[int | None, bool]:
    """Return HRANDFIELD's count, and whether it has WITHVALUES. Raises BadRequestError."""
    return parse_sample_count(argv, b"WITHVALUES")


@commands.read("HRANDFIELD key [count [WITHVALUES]]", "6.2.0 brief repeats", parse_hrandfield)
def hrandfield(keys: Keyspace, key: bytes, parsed: tuple[int | None, bool]) -> Reply:
    """Returns one random field, or several. With a negative count, fields can repeat."""
    (count, with_values), fields = parsed, open_hash(keys, key)
    ranks = random_ranks_for_read(keys, len(fields), count)
    pairs = fields.sample(ranks)
    if with_values:
        return Pairs(pairs)
    names = [name for name, _ in pairs]
    return names if count is not None else names[0] if names else None


@commands.read(
    "HSCAN key cursor [MATCH pattern|COUNT count|NOVALUES ...]",
    "2.8.0 brief pages",
    check=check_cursor,
)
def hscan(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the next cursor, and some fields with their values.

    Each field that is there from the first call of a scan to the last is in one of the replies.
    """
    cursor, pairs = scan_collection(open_hash(keys, argv[1]), argv)
    flat = concatenated(pairs)
    no_values = pairs and parse_scan_options(argv, 3).no_values
    return [cursor, flat[::2] if no_values else flat]


# ---- Writing -----------------------------------------------------------------------------------


def parse_field_values(argv: Argv) -> Argv:
    """Return the alternating fields and values. Raises BadRequestError if a value is missing."""
    if len(argv) % 2:
        raise wrong_arity(argv[0].decode())
    return argv[2:]


@commands.write(
    "HSET key field value [field value ...]", "2.0.0 fast: RW update", parse_field_values
)
def hset(keys: Keyspace, key: bytes, flat: Argv) -> int:
    """Sets fields of a hash. Returns how many are new."""
    fields = open_hash(keys, key)
    if len(flat) == 2 and type(fields) is BlockMap:  # the common case: one field, no expiries
        old_value = fields.exchange(flat[0], flat[1])
        keys.update(key, HASH, (fields.part,), "hset")
        return 1 if old_value is None else 0
    count = fields.put_all(zip(flat[::2], flat[1::2], strict=True))
    _save(keys, key, fields, "hset")
    return count


@commands.write(
    "HMSET key field value [field value ...]", "2.0.0 fast: RW update", parse_field_values
)
def hmset(keys: Keyspace, key: bytes, flat: Argv) -> Reply:
    """The same as HSET, but returns OK."""
    hset(keys, key, flat)
    return OK


@commands.write("HSETNX key field value", "2.0.0 fast: RW insert")
def hsetnx(keys: Keyspace, key: bytes, field: bytes, value: bytes) -> Reply:
    """Sets a field if it does not exist. Returns 1 or 0."""
    fields = open_hash(keys, key)
    if field in fields:
        return 0
    fields.put(field, value)
    _save(keys, key, fields, "hset")
    return 1


@commands.write("HDEL key field [field ...]", "2.0.0 fast allow_oom: RW delete")
def hdel(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Deletes fields. Returns how many existed."""
    fields = open_hash(keys, key)
    count = fields.remove_all(names)
    if count:
        _save(keys, key, fields, "hdel")
    return count


def _replace_value(fields: ExpiringFields, name: bytes, value: bytes) -> None:
    """Set a field, and keep its expiry."""
    (fields.values if name in fields else fields).put(name, value)


def _save_value(
    keys: Keyspace, key: bytes, fields: Fields, name: bytes, value: bytes, event: str
) -> None:
    """Set a field, keep its expiry, and store the hash."""
    if isinstance(fields, BlockMap):
        fields.exchange(name, value)
        keys.update(key, HASH, (fields.part,), event)
    else:
        _replace_value(fields, name, value)
        _save(keys, key, fields, event)


def parse_hincrby(argv: Argv) -> int:
    """The number that HINCRBY adds; raises BadRequestError."""
    return parse_int(argv[3])


@commands.write("HINCRBY key field increment", "2.0.0 fast", parse_hincrby)
def hincrby(keys: Keyspace, key: bytes, field: bytes, amount: int) -> Reply:
    """Adds to an integer in a field. Returns the result."""
    fields = open_hash(keys, key)
    old_value = fields.get(field)
    number = 0 if old_value is None else parse_canonical_int(old_value)
    if number is None:
        raise BadRequestError("hash value is not an integer")
    number += amount
    if not INT64_MIN <= number <= INT64_MAX:
        raise BadRequestError("increment or decrement would overflow")
    _save_value(keys, key, fields, field, b"%d" % number, "hincrby")
    return number


def parse_hincrbyfloat(argv: Argv) -> Decimal:
    """The number that HINCRBYFLOAT adds; raises BadRequestError."""
    if is_infinite(argv[3]):
        raise BadRequestError("value is NaN or Infinity")
    return parse_decimal(argv[3])


@commands.write("HINCRBYFLOAT key field increment", "2.6.0 fast", parse_hincrbyfloat)
def hincrbyfloat(keys: Keyspace, key: bytes, field: bytes, amount: Decimal) -> Reply:
    """Adds to a number in a field, which can have a fraction. Returns the result."""
    fields = open_hash(keys, key)
    if (old_value := fields.get(field)) is None:
        old_value = b"0"
    if is_infinite(old_value):
        raise decimal_overflow_error()
    try:
        number = parse_decimal(old_value)
    except BadRequestError:
        raise BadRequestError("hash value is not a float") from None
    value = add_decimals(number, amount)
    _save_value(keys, key, fields, field, value, "hincrbyfloat")
    return value


# ---- Fields that expire ------------------------------------------------------------------------

# The reply codes that HEXPIRE and its relatives give for each field, as in Redis.
_NO_FIELD: Final = -2
_NO_EXPIRY: Final = -1
_NOT_MET: Final = 0
_DONE: Final = 1
_DELETED: Final = 2

_EXPIRY_MS_MAX: Final = 2**46 - 1  # the latest expiry that Redis allows for a field


def _expiring_fields(keys: Keyspace, key: bytes) -> ExpiringFields:
    return ExpiringFields(keys.blocks, keys.context, *keys.parts(key, HASH))


def parse_field_names(argv: Argv) -> Argv:
    """The names in ``HTTL key FIELDS numfields field ...``. Raises BadRequestError."""
    if argv[2].upper() != b"FIELDS":
        raise BadRequestError("Mandatory argument FIELDS is missing or not at the right position")
    count = parse_canonical_int(argv[3])
    if count is None or count < 1:
        raise BadRequestError("Number of fields must be a positive integer")
    if count != len(argv) - 4:
        raise BadRequestError("The `numfields` parameter must match the number of arguments")
    return argv[4:]


def _split_fields(flat: Argv, width: int = 1) -> tuple[Argv, Argv]:
    """Split arguments into the options and the list that follows ``FIELDS numfields``.

    That list has ``width`` arguments per field. Options may come before or after it. Raises
    BadRequestError.
    """
    at = next((at for at, arg in enumerate(flat) if arg.upper() == b"FIELDS"), None)
    if at is None:
        raise BadRequestError("missing FIELDS argument")
    count = parse_canonical_int(flat[at + 1]) if at + 1 < len(flat) else None
    if count is None or count < 1:
        raise BadRequestError("Parameter `numFields` should be greater than 0")
    end = at + 2 + count * width
    if end > len(flat):
        raise BadRequestError("wrong number of arguments")
    return [*flat[:at], *flat[end:]], flat[at + 2 : end]


def _parse_field_expiry(amount: bytes, unit: bytes, command: bytes) -> Expiry:
    expiry = parse_expiry(amount, unit, command)
    if expiry.ms < 0:
        raise BadRequestError("invalid expire time, must be >= 0")
    if expiry.ms > _EXPIRY_MS_MAX:
        raise invalid_expiry(command)
    return expiry


class ExpireFieldsOptions(NamedTuple):
    """The arguments of HEXPIRE, HPEXPIRE, HEXPIREAT and HPEXPIREAT."""

    options: ExpireOptions
    names: Argv

    @property
    def expiry(self) -> Expiry:
        return self.options.expiry


def parse_hexpire(argv: Argv) -> ExpireFieldsOptions:
    """Parse the arguments of HEXPIRE or one of its variants. Raises BadRequestError."""
    name = argv[0].upper()
    expiry = _parse_field_expiry(argv[2], name, name)
    options, names = _split_fields(argv[3:])
    flags = {arg.upper() for arg in options}
    for arg in options:
        if arg.upper() not in {b"NX", b"XX", b"GT", b"LT"}:
            raise BadRequestError(f"unknown argument: {printable(arg)}")
    if len(flags) > 1:
        raise BadRequestError("Multiple condition flags specified")
    conditions = [flag in flags for flag in (b"NX", b"XX", b"GT", b"LT")]
    return ExpireFieldsOptions(ExpireOptions(expiry, *conditions), names)


@commands.write(
    "HEXPIRE key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
    "7.4.0 fast allow_oom: RW update",
    parse_hexpire,
)
@commands.write(
    "HPEXPIRE key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
    "7.4.0 fast allow_oom: RW update",
    parse_hexpire,
)
@commands.write(
    "HEXPIREAT key unix-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
    "7.4.0 fast allow_oom: RW update",
    parse_hexpire,
)
@commands.write(
    "HPEXPIREAT key unix-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
    "7.4.0 fast allow_oom: RW update",
    parse_hexpire,
)
def hexpire(keys: Keyspace, key: bytes, parsed: ExpireFieldsOptions) -> Reply:
    """Sets how long fields live. For each: 1 if set, 0 if not, 2 if deleted, -2 if missing.

    HPEXPIRE: Like HEXPIRE, in milliseconds.
    HEXPIREAT: Sets the Unix time when fields expire. Returns the same as HEXPIRE.
    HPEXPIREAT: Like HEXPIREAT, in milliseconds.
    """
    options, names = parsed
    fields = _expiring_fields(keys, key)
    expires_at, replies = keys.resolve_expiry(options.expiry), []
    for name in names:
        if name not in fields:
            replies.append(_NO_FIELD)
        elif options.allow(
            _field_expiry_ms(keys, fields, name), keys.context.to_cluster_ms(expires_at)
        ):
            replies.append(_expire_field(keys, fields, name, expires_at))
        else:
            replies.append(_NOT_MET)
    if max(replies) > _NOT_MET:
        _save(keys, key, fields, "hexpire" if _DONE in replies else "hdel")
    return replies


def _field_expiry_ms(keys: Keyspace, fields: ExpiringFields, name: bytes) -> int | None:
    expires_at = fields.expiry_of(name)
    return None if expires_at is None else keys.context.to_cluster_ms(expires_at)


def _expire_field(
    keys: Keyspace, fields: ExpiringFields, name: bytes, expires_at: ExpiryTime
) -> int:
    """Set a field's expiry, or delete the field if that time has passed."""
    if keys.context.has_passed(expires_at):
        fields.remove(name)
        return _DELETED
    fields.set_expiry(name, expires_at)
    return _DONE


@commands.write(
    "HPERSIST key FIELDS numfields field [field ...]",
    "7.4.0 fast allow_oom: RW update",
    parse_field_names,
)
def hpersist(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Removes the expiry of fields. For each: 1 if removed, -1 if it had none, -2 if missing."""
    fields = _expiring_fields(keys, key)
    replies = [_persist_field(fields, name) for name in names]
    if _DONE in replies:
        _save(keys, key, fields, "hpersist")
    return replies


def _persist_field(fields: ExpiringFields, name: bytes) -> int:
    if name not in fields:
        return _NO_FIELD
    if fields.expiry_of(name) is None:
        return _NO_EXPIRY
    fields.set_expiry(name, None)
    return _DONE


@commands.read("HTTL key FIELDS numfields field [field ...]", "7.4.0 fast", parse_field_names)
@commands.read("HPTTL key FIELDS numfields field [field ...]", "7.4.0 fast", parse_field_names)
@commands.read(
    "HEXPIRETIME key FIELDS numfields field [field ...]", "7.4.0 fast", parse_field_names
)
@commands.read(
    "HPEXPIRETIME key FIELDS numfields field [field ...]", "7.4.0 fast", parse_field_names
)
def httl(keys: Keyspace, key: bytes, argv: Argv, names: Argv) -> Reply:
    """Returns the seconds until fields expire; -1 if never, -2 if missing.

    HPTTL: Like HTTL, in milliseconds.
    HEXPIRETIME: Returns the Unix time when fields expire; -1 if never, -2 if missing.
    HPEXPIRETIME: Like HEXPIRETIME, in milliseconds.
    """
    fields = _expiring_fields(keys, key)
    arg, context = argv[0].upper(), keys.context
    from_ms = context.now_ms if arg.endswith(b"TTL") else -context.clock_offset_ms
    unit_ms = 1 if arg.startswith(b"HP") else 1000
    replies = []
    for name in names:
        expires_at_ms = _field_expiry_ms(keys, fields, name)
        if name not in fields:
            replies.append(_NO_FIELD)
        elif expires_at_ms is None:
            replies.append(_NO_EXPIRY)
        else:
            replies.append(-((from_ms - expires_at_ms) // unit_ms))  # rounded up
    return replies


@commands.write(
    "HGETDEL key FIELDS numfields field [field ...]",
    "8.0.0 fast allow_oom: RW access delete",
    parse_field_names,
)
def hgetdel(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Deletes fields. Returns their values."""
    fields = open_hash(keys, key)
    values: list[Reply] = []
    for name in names:
        values.append(fields.get(name))
        fields.remove(name)
    if values.count(None) < len(values):
        _save(keys, key, fields, "hdel")
    return values


def _parse_field_options(
    options: Argv, command: bytes, flags: frozenset[bytes], otherwise: bytes
) -> tuple[set[bytes], Expiry | None]:
    """Parse the options of HGETEX or HSETEX. Return the flags that were given, and the expiry.

    ``otherwise`` is the flag that can't be combined with an expiry: PERSIST or KEEPTTL. Raises
    BadRequestError.
    """
    found: set[bytes] = set()
    expiry = None
    rest = iter(options)
    for option in rest:
        arg = option.upper()
        if arg in EXPIRY_OPTIONS or arg == otherwise:
            if expiry is not None or otherwise in found:
                raise BadRequestError(
                    f"Only one of EX, PX, EXAT, PXAT or {otherwise.decode()} arguments can be specified"
                )
        elif arg not in flags:
            raise BadRequestError(f"unknown argument: {printable(option)}")
        if arg in EXPIRY_OPTIONS:
            amount = next(rest, None)
            if amount is None:
                raise BadRequestError("missing expire time")
            expiry = _parse_field_expiry(amount, arg, command)
        else:
            found.add(arg)
    return found, expiry


class GetFieldsOptions(NamedTuple):
    """The arguments of HGETEX."""

    persists: bool
    expiry: Expiry | None
    names: Argv


def parse_hgetex(argv: Argv) -> GetFieldsOptions:
    """Parse the arguments of HGETEX. Raises BadRequestError."""
    options, names = _split_fields(argv[2:])
    flags, expiry = _parse_field_options(options, b"HGETEX", frozenset(), b"PERSIST")
    return GetFieldsOptions(b"PERSIST" in flags, expiry, names)


@commands.write(
    "HGETEX key [EX s|PX ms|EXAT s|PXAT ms|PERSIST] FIELDS numfields field [field ...]",
    "8.0.0 fast allow_oom: RW access update",
    parse_hgetex,
)
def hgetex(keys: Keyspace, key: bytes, parsed: GetFieldsOptions) -> Reply:
    """Returns the values of fields, and sets or removes their expiry."""
    persists, expiry, names = parsed
    fields = _expiring_fields(keys, key)
    values: list[Reply] = []
    changes = set()
    for name in names:
        values.append(fields.get(name))
        if persists:
            changes.add(_persist_field(fields, name))
        elif expiry is not None and name in fields:
            changes.add(_expire_field(keys, fields, name, keys.resolve_expiry(expiry)))
    if _DELETED in changes:
        _save(keys, key, fields, "hdel")
    elif _DONE in changes:
        _save(keys, key, fields, "hpersist" if persists else "hexpire")
    return values


class SetFieldsOptions(NamedTuple):
    """The arguments of HSETEX."""

    pairs: Sequence[tuple[bytes, bytes]]
    expiry: Expiry | None
    keep_ttl: bool
    if_missing: bool  # FNX: only if none of the fields exists
    if_exist: bool  # FXX: only if all of the fields exist


def parse_hsetex(argv: Argv) -> SetFieldsOptions:
    """Parse the arguments of HSETEX. Raises BadRequestError."""
    options, flat = _split_fields(argv[2:], 2)
    conditions = frozenset((b"FNX", b"FXX"))
    flags, expiry = _parse_field_options(options, b"HSETEX", conditions, b"KEEPTTL")
    if conditions <= flags:
        raise BadRequestError("Only one of FXX or FNX arguments can be specified")
    pairs = [*zip(flat[::2], flat[1::2], strict=True)]
    return SetFieldsOptions(pairs, expiry, b"KEEPTTL" in flags, b"FNX" in flags, b"FXX" in flags)


@commands.write(
    "HSETEX key [FNX|FXX] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL] FIELDS numfields field value [field "
    "value ...]",
    "8.0.0 fast: RW update",
    parse_hsetex,
)
def hsetex(keys: Keyspace, key: bytes, options: SetFieldsOptions) -> Reply:
    """Sets fields with an expiry, if none (FNX) or all (FXX) of them exist. Returns 1 or 0."""
    fields = _expiring_fields(keys, key)
    if (options.if_missing and any(name in fields for name, _ in options.pairs)) or (
        options.if_exist and not all(name in fields for name, _ in options.pairs)
    ):
        return 0
    expires_at = None if options.expiry is None else keys.resolve_expiry(options.expiry)
    if expires_at is not None and keys.context.has_passed(expires_at):
        if sum([fields.remove(name) for name, _ in options.pairs]):
            _save(keys, key, fields, "hdel")
        return 1
    for name, value in options.pairs:
        if options.keep_ttl:
            _replace_value(fields, name, value)
        else:
            fields.put(name, value)
            fields.set_expiry(name, expires_at)
    _save(keys, key, fields, "hset")
    if expires_at is not None:
        keys.notify("hexpire", key)
    return 1
