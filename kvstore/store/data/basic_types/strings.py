"""String commands. See ``kvstore/store/data/engine/command_declaration.py`` for how they are declared.

Replies and errors are those of Redis 7.
"""

import decimal
from collections.abc import Set
from dataclasses import dataclass
from functools import lru_cache
from itertools import dropwhile
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, MismatchError, TooLargeError
from kvstore.protocol.arguments import (
    DECIMAL_DIGITS_MAX,
    EXPIRY_OPTIONS,
    INT64_MAX,
    INT64_MIN,
    Expiry,
    decimal_overflow_error,
    is_infinite,
    iter_options,
    parse_canonical_int,
    parse_decimal,
    parse_int,
    parse_positive_expiry,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.command import options_of
from kvstore.protocol.replies import OK, Argv, Reply, reply_size_bytes
from kvstore.store.data.basic_types.xxh3 import xxh3_64
from kvstore.store.data.engine.block_strings import (
    VALUE_BYTES_MAX,
    LongString,
    as_string,
    check_string_size_limit,
    edit_string,
    find_string,
    save_string,
    string_reply,
)
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import LONG_STRING, Value, type_of
from kvstore.version import EXACT_WATCH_LEVEL, REDIS_8_8_LEVEL

commands: Final = CommandGroup("string")

# ---- Reading -----------------------------------------------------------------------------------

CONDITIONS: Final = frozenset((b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"))
_DIGEST_CHARACTERS: Final = 16


class Condition(NamedTuple):
    """A condition such as IFEQ or IFDNE, with the value or digest that it compares against."""

    name: bytes
    operand: bytes

    def holds(self, keys: Keyspace, value: Value | None) -> bool:
        """Whether ``value`` passes this IFEQ, IFNE, IFDEQ or IFDNE test. None is never equal.

        Raises WrongTypeError, or BadRequestError for a digest of the wrong length.
        """
        if value is None:
            is_equal = False
        elif self.name in (b"IFEQ", b"IFNE"):
            data = as_string(keys, value)
            is_equal = len(data) == len(self.operand) and data[:] == self.operand
        else:
            data = as_string(keys, value)
            if len(self.operand) != _DIGEST_CHARACTERS:
                raise BadRequestError(
                    f"must be exactly {_DIGEST_CHARACTERS} hexadecimal characters"
                )
            is_equal = hex_digest(data) == self.operand.lower()
        return is_equal == self.name.endswith(b"EQ")


def hex_digest(data: bytes | LongString) -> bytes:
    """The XXH3 hash of a string in hexadecimal, as DIGEST returns it."""
    return b"%016x" % xxh3_64(data)


@commands.read("GET key", "1.0.0 fast")
def get(keys: Keyspace, key: bytes) -> Reply:
    """Returns the value of a key, or null."""
    value = keys.get(key)
    if value is None:
        keys.context.local.misses += 1
        return None
    keys.context.local.hits += 1
    return value if type(value) is bytes else string_reply(keys, value)


@commands.read("MGET key [key ...]", "1.0.0 fast")
def mget(keys: Keyspace, names: Argv) -> Reply:
    """Returns the values of several keys."""
    keys.report_expired(names)
    # Look up all keys before checking the size of the reply. If MGET is part of a transaction in
    # the Raft log, each lookup deletes its key if the key has expired. Nodes of other releases look
    # up all keys, so stopping early would make the nodes diverge.
    values = keys.get_all(names)
    replies: list[Reply] = [*values]
    size_bytes = 0  # a key that is named twice counts twice
    for at, value in enumerate(values):
        if type(value) is bytes:
            size_bytes += len(value)
        elif isinstance(value, str):  # a key of another type gives null, not an error
            replies[at] = string_reply(keys, value) if type_of(value) is LONG_STRING else None
            size_bytes += reply_size_bytes(replies[at])
        if size_bytes > VALUE_BYTES_MAX:
            raise TooLargeError(f"the values of one MGET may have {VALUE_BYTES_MAX} bytes at most")
    misses = replies.count(None)
    keys.context.local.misses += misses
    keys.context.local.hits += len(replies) - misses
    return replies


@commands.read("STRLEN key", "2.2.0 fast: RO")
def strlen(keys: Keyspace, key: bytes) -> Reply:
    """Returns the length of a value in bytes."""
    return len(find_string(keys, key) or b"")


# Costs for ``Blocks.read_budget``, which limits how long a read holds the store lock. One unit pays
# for hashing _DIGESTED_BYTES bytes, or for copying _COPIED_BYTES bytes.
_DIGESTED_BYTES: Final = 16
_COPIED_BYTES: Final = 512


@commands.read("DIGEST key", "8.4.0 fast: RO access")
def digest(keys: Keyspace, key: bytes) -> Reply:
    """Returns a hash of a value, for the conditions IFDEQ and IFDNE; or null."""
    value = find_string(keys, key)
    if value is None:
        return None
    keys.blocks.charge_read(len(value) // _DIGESTED_BYTES)
    return hex_digest(value)


@commands.read("GETRANGE key start end", "2.4.0 brief")
@commands.read("SUBSTR key start end", "1.0.0 brief")
def getrange(keys: Keyspace, key: bytes, start: bytes, end: bytes) -> Reply:
    """Returns the bytes of a value from start to end. -1 is the last byte.

    SUBSTR: The same as GETRANGE.
    """
    left, right = parse_int(start), parse_int(end)
    value = find_string(keys, key) or b""
    if left < 0 and right < left:
        return b""
    first, last = (
        position + len(value) if position < 0 else position for position in (left, right)
    )
    span = range(len(value))[max(first, 0) : max(last, 0) + 1]
    keys.blocks.charge_read(len(span) // _COPIED_BYTES)
    return value[span.start : span.stop]


# ---- Setting -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetOptions:
    """The options of SET."""

    if_missing: bool = False  # NX
    if_exists: bool = False  # XX
    condition: Condition | None = None
    get: bool = False
    keep_ttl: bool = False
    expiry: Expiry | None = None


_NO_SET_OPTIONS = SetOptions()


def parse_set(argv: Argv) -> SetOptions:
    """The options of SET. Raises BadRequestError."""
    if len(argv) == 3:
        return _NO_SET_OPTIONS
    if len(argv) == 5 and argv[3] in EXPIRY_OPTIONS:  # the common case: only an expiry
        return _expiry_only_options(argv[3], argv[4])
    # SET NX PX, the usual lock
    if len(argv) == 6 and argv[3] == b"NX" and argv[4] in EXPIRY_OPTIONS:
        return _lock_options(argv[4], argv[5])
    if len(argv) == 6 and argv[5] == b"NX" and argv[3] in EXPIRY_OPTIONS:
        return _lock_options(argv[3], argv[4])
    flags, values = split_options(argv[3:], _SET_FLAGS, _SET_OPTIONS_WITH_VALUE)
    if values.keys() & CONDITIONS and flags & _EXISTENCE_FLAGS:
        # As in Redis, NX or XX may come after a condition such as IFEQ, but not before it.
        names = [*dropwhile(lambda name: name not in _EXISTENCE_FLAGS, _option_names(argv))]
        if not CONDITIONS.isdisjoint(names):
            raise syntax_error()
    return _build_set_options(flags, values, b"SET")


@lru_cache(maxsize=64)  # applications use few distinct TTLs
def _expiry_only_options(unit: bytes, amount: bytes) -> SetOptions:
    return SetOptions(expiry=parse_positive_expiry(amount, unit, b"SET"))


@lru_cache(maxsize=64)
def _lock_options(unit: bytes, amount: bytes) -> SetOptions:
    return SetOptions(if_missing=True, expiry=parse_positive_expiry(amount, unit, b"SET"))


_EXISTENCE_FLAGS: Final = frozenset((b"NX", b"XX"))
_SET_FLAGS: Final = _EXISTENCE_FLAGS | {b"GET", b"KEEPTTL"}
_SET_OPTIONS_WITH_VALUE: Final = EXPIRY_OPTIONS | CONDITIONS


def _set_always_replies_ok(argv: Argv) -> bool:
    options = options_of(argv, parse_set)
    return not (options.if_missing or options.if_exists or options.get or options.condition)


def set_needs_read_permission(argv: Argv) -> bool:
    """Return whether a SET needs ACL read permission, which is so only with the option GET.

    As in Redis and Valkey, a condition such as IFEQ does not need it.
    """
    return b"GET" in _option_names(argv)


def _option_names(argv: Argv) -> list[bytes]:
    return [
        option for option, _ in iter_options(argv[3:], dict.fromkeys(_SET_OPTIONS_WITH_VALUE, 1))
    ]


def split_options(
    args: Argv, flags: Set[bytes], valued: Set[bytes]
) -> tuple[set[bytes], dict[bytes, bytes]]:
    """Split arguments into flags and options with a value. Raises BadRequestError."""
    found: set[bytes] = set()
    values: dict[bytes, bytes] = {}
    rest = iter(args)
    for arg in rest:
        option = arg.upper()
        value = next(rest, None) if option in valued else None
        if value is not None:
            values[option] = value
        elif option in flags:
            found.add(option)
        else:
            raise syntax_error()
    return found, values


def _build_set_options(flags: set[bytes], values: dict[bytes, bytes], command: bytes) -> SetOptions:
    comparisons = [Condition(name, values.pop(name)) for name in values.keys() & CONDITIONS]
    # The line above popped IFEQ and the like, so ``values`` now has only expiry options.
    if flags >= _EXISTENCE_FLAGS or len(comparisons) > 1 or len(values) + (b"KEEPTTL" in flags) > 1:
        raise syntax_error()
    expiry = None
    for option, amount in values.items():
        expiry = parse_positive_expiry(amount, option, command)
    return SetOptions(
        if_missing=b"NX" in flags,
        if_exists=b"XX" in flags,
        condition=comparisons[0] if comparisons else None,
        get=b"GET" in flags,
        keep_ttl=b"KEEPTTL" in flags,
        expiry=expiry,
    )


@commands.write(
    "SET key value [NX|XX|IFEQ old|IFNE old|IFDEQ digest|IFDNE digest] [GET] "
    "[EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]",
    "1.0.0",
    parse_set,
    acks_before_apply=_set_always_replies_ok,
    line_help=("SET key value...", "Sets a key to the rest of the line. Removes its expiry."),
    line_rest=2,
)
def set_(keys: Keyspace, key: bytes, value: bytes, options: SetOptions) -> Reply:
    """Sets a key if the condition holds. Removes the key's expiry unless KEEPTTL is given."""
    if options is _NO_SET_OPTIONS:
        # No lookup is needed, because the old value is overwritten whether or not it has expired.
        keys.put(key, value)
        return OK
    old_value = keys.get(key)
    if options.get:
        keys.count_lookups(key)
    if (
        (options.if_missing and old_value is not None)
        or (options.if_exists and old_value is None)
        or (options.condition is not None and not options.condition.holds(keys, old_value))
    ):
        return string_reply(keys, old_value) if options.get else None
    reply = string_reply(keys, old_value) if options.get else OK
    _put(keys, key, value, options)
    return reply


def _put(keys: Keyspace, key: bytes, value: bytes, options: SetOptions) -> None:
    """Store SET's value and expiry. The caller has already looked the key up with ``get``."""
    if options.expiry is None:
        keys.put(key, value, keys.expiry_of(key) if options.keep_ttl else None)
        return
    expires_at = keys.resolve_expiry(options.expiry)
    if keys.context.events is None:
        keys.put(key, value, expires_at)
    elif keys.context.has_passed(expires_at):
        # Redis 7.4 stores the key, which then expires. ``put`` only reports the end of an old one.
        is_new = key not in keys
        for event in ("new", "set", "expire", "expired") if is_new else ("set", "expire"):
            keys.notify(event, key)
        keys.put(key, value, expires_at)
    else:
        keys.put(key, value, expires_at)
        keys.notify("expire", key)


def parse_setex(argv: Argv) -> Expiry:
    """The time to live of SETEX or PSETEX; raises BadRequestError."""
    name = argv[0].upper()
    return parse_positive_expiry(argv[2], name, name)


@commands.write("SETEX key seconds value", "2.0.0 ack_before_apply: OW update", parse_setex)
@commands.write("PSETEX key milliseconds value", "2.6.0 ack_before_apply: OW update", parse_setex)
def setex(keys: Keyspace, key: bytes, value: bytes, expiry: Expiry) -> Reply:
    """Sets a key with an expiry in seconds.

    PSETEX: Sets a key with an expiry in milliseconds.
    """
    keys.put(key, value, keys.resolve_expiry(expiry))
    if keys.context.events is not None:
        keys.notify("expire", key)
    return OK


@commands.write("SETNX key value", "1.0.0 fast: OW insert")
def setnx(keys: Keyspace, key: bytes, value: bytes) -> Reply:
    """Sets a key if it does not exist. Returns 1 or 0."""
    if keys.get(key) is not None:
        return 0
    keys.put(key, value)
    return 1


def parse_cas(argv: Argv) -> int:
    """The version that CAS expects; 0 stands for "no such key". Raises BadRequestError."""
    version = parse_int(argv[2])
    if version < 0:
        raise BadRequestError("expected version is negative")
    return version


@commands.write(
    "CAS key expected-version value",
    "kv-0.1 fast",
    parse_cas,
    line_help=(
        "CAS key expected-version value...",
        "Sets a key to the rest of the line if it still has the expected version (0: the key "
        "does not exist). Returns the new version.",
    ),
    line_rest=3,
)
def cas(keys: Keyspace, key: bytes, value: bytes, expected: int) -> Reply:
    """Sets a key if it still has the expected version (0: the key does not exist). Returns the new
    version.

    Drops the key's expiry, as SET does.
    """
    if keys.get(key) is not None and keys.context.level >= EXACT_WATCH_LEVEL:
        # The expiry of a field changes a hash, but only its purge gives the hash a new version.
        keys.purge_fields(key, 1)
    version = 0 if keys.get(key) is None else keys.version(key)
    if version != expected:
        present = f"at version {version}" if version else "missing"
        raise MismatchError(f"the key is {present}, not at version {expected}", version)
    keys.put(key, value)
    return keys.version(key)


def parse_key_values(argv: Argv) -> Argv:
    """Return the alternating keys and values. Raises BadRequestError if a value is missing."""
    if len(argv) % 2 == 0:
        raise wrong_arity(argv[0].decode())
    return argv[1:]


@commands.write(
    "MSET key value [key value ...]", "1.0.1 ack_before_apply: OW update", parse_key_values
)
def mset(keys: Keyspace, args: Argv) -> Reply:
    """Sets several keys at once."""
    for key, value in zip(args[::2], args[1::2], strict=True):
        keys.put(key, value)
    return OK


@commands.write("MSETNX key value [key value ...]", "1.0.1: OW insert", parse_key_values)
def msetnx(keys: Keyspace, args: Argv) -> Reply:
    """Sets several keys if none of them exists. Returns 1 or 0."""
    if any(keys.get(key) is not None for key in args[::2]):
        return 0
    mset(keys, args)
    return 1


class MsetexOptions(NamedTuple):
    """The arguments of MSETEX."""

    key_values: Argv  # key, value, key, value, ...
    options: SetOptions

    @property
    def expiry(self) -> Expiry | None:
        return self.options.expiry


def parse_msetex(argv: Argv) -> MsetexOptions:
    """Parse the arguments of MSETEX. Raises BadRequestError."""
    count = parse_canonical_int(argv[1])
    if count is None or count < 1:
        raise BadRequestError("invalid numkeys value")
    end = 2 + 2 * count
    if end > len(argv):
        raise BadRequestError("wrong number of key-value pairs")
    flags, values = split_options(argv[end:], _SET_FLAGS - {b"GET"}, EXPIRY_OPTIONS)
    return MsetexOptions(argv[2:end], _build_set_options(flags, values, b"MSETEX"))


@commands.write(
    "MSETEX numkeys key value [key value ...] [NX|XX] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]",
    "8.4.0: OW update",
    parse_msetex,
)
def msetex(keys: Keyspace, parsed: MsetexOptions) -> Reply:
    """Sets several keys with one expiry, if none (NX) or all (XX) of them exist. Returns 1 or 0."""
    args, options = parsed
    are_there = {keys.get(key) is not None for key in args[::2]}
    if are_there & ({True} if options.if_missing else {False} if options.if_exists else set()):
        return 0
    for key, value in zip(args[::2], args[1::2], strict=True):
        _put(keys, key, value, options)
    return 1


# ---- Replacing ---------------------------------------------------------------------------------


@commands.write("GETSET key value", "1.0.0 fast")
def getset(keys: Keyspace, key: bytes, value: bytes) -> Reply:
    """Sets a key. Returns its old value."""
    old_value = string_reply(keys, keys.get(key))
    keys.put(key, value)
    return old_value


@commands.write("GETDEL key", "6.2.0 fast allow_oom: RW access delete")
def getdel(keys: Keyspace, key: bytes) -> Reply:
    """Deletes a key. Returns its value."""
    old_value = string_reply(keys, keys.get(key))
    if old_value is not None:
        keys.delete(key)
    return old_value


def parse_delex(argv: Argv) -> Condition | None:
    """The condition of DELEX, if it has one. Raises BadRequestError."""
    if len(argv) == 2:
        return None
    if len(argv) != 4:
        raise wrong_arity("delex")
    if argv[2].upper() not in CONDITIONS:
        raise BadRequestError("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    return Condition(argv[2].upper(), argv[3])


@commands.write(
    "DELEX key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]",
    "8.4.0 fast allow_oom: RW delete",
    parse_delex,
)
def delex(keys: Keyspace, key: bytes, condition: Condition | None) -> Reply:
    """Deletes a key if the condition holds. Returns 1 or 0."""
    value = keys.get(key)
    if value is None:
        if condition is None:
            keys.popped.discard(keys.number, key)
        return 0
    is_string = isinstance(value, bytes) or type_of(value) is LONG_STRING
    # For a key that is not a string, Redis replies "Key should be of string type". In a log below
    # level 9, IFEQ gets WRONGTYPE instead. A replay must give the same reply, because replies are
    # cached in the replicated state for retries.
    is_like_redis = keys.context.level >= REDIS_8_8_LEVEL
    if condition and not is_string and (is_like_redis or condition.name != b"IFEQ"):
        raise BadRequestError("Key should be of string type if conditions are specified")
    return _delete_if(keys, key, value, condition)


def _delete_if(keys: Keyspace, key: bytes, value: Value | None, condition: Condition | None) -> int:
    if value is None or (condition and not condition.holds(keys, value)):
        return 0
    keys.delete(key)
    return 1


@commands.write("DELIFEQ key value", "9.0.0 fast allow_oom: RM delete")
def delifeq(keys: Keyspace, key: bytes, value: bytes) -> Reply:
    """The same as DELEX key IFEQ value, in Valkey's spelling."""
    return _delete_if(keys, key, keys.get(key), Condition(b"IFEQ", value))


def parse_getex(argv: Argv) -> tuple[bytes, bytes] | None:
    """Return GETEX's option and its unparsed time, or None. Raises BadRequestError.

    As in Redis, the time is validated only if the key exists.
    """
    options = [arg.upper() for arg in argv[2:]]
    if not options:
        return None
    if set(options) == {b"PERSIST"}:
        return b"PERSIST", b""
    if len(options) != 2 or options[0] not in {b"EX", b"PX", b"EXAT", b"PXAT"}:
        raise syntax_error()
    return options[0], argv[3]


@commands.write(
    "GETEX key [EX s|PX ms|EXAT s|PXAT ms|PERSIST]",
    "6.2.0 fast allow_oom",
    parse_getex,
    has_absolute_expiry=lambda argv: len(argv) == 4 and argv[2].upper().endswith(b"AT"),
)
def getex(keys: Keyspace, key: bytes, option: tuple[bytes, bytes] | None) -> Reply:
    """Returns the value of a key, and sets or removes its expiry."""
    value = keys.get(key)
    if value is None or option is None:
        return string_reply(keys, value)
    reply = string_reply(keys, value)
    arg, amount = option
    if arg != b"PERSIST":
        expiry = parse_positive_expiry(amount, arg, b"GETEX")
        keys.put(key, value, keys.resolve_expiry(expiry), "expire")
    elif keys.expiry_of(key) is not None:
        keys.put(key, value, event="persist")
    return reply


@commands.write("APPEND key value", "2.0.0 fast: RW insert")
def append(keys: Keyspace, key: bytes, value: bytes) -> Reply:
    """Appends to a value. Returns its new length."""
    string = edit_string(keys, key)
    check_string_size_limit(len(string) + len(value))
    string.extend(value)
    save_string(keys, key, string, "append")
    return len(string)


def parse_setrange(argv: Argv) -> int:
    """Where SETRANGE begins to write; raises BadRequestError."""
    offset = parse_int(argv[2])
    if offset < 0:
        raise BadRequestError("offset is out of range")
    return offset


@commands.write("SETRANGE key offset value", "2.2.0 amplifies: RW update", parse_setrange)
def setrange(keys: Keyspace, key: bytes, value: bytes, offset: int) -> Reply:
    """Overwrites a part of a value. Returns its new length.

    Bytes between the old end and the offset become zeros.
    """
    length = len(find_string(keys, key) or b"")
    if not value:
        return length
    end = offset + len(value)
    check_string_size_limit(end)
    string = edit_string(keys, key, offset)
    string[offset:end] = value
    save_string(keys, key, string, "setrange")
    return len(string)


def parse_increment(argv: Argv) -> int:
    """The number that INCR, DECR, INCRBY or DECRBY adds; raises BadRequestError."""
    amount = parse_int(argv[2]) if len(argv) > 2 else 1
    if argv[0][0] not in b"Dd":
        return amount
    if amount == INT64_MIN:
        raise BadRequestError("decrement would overflow")
    return -amount


@commands.write("INCR key", "1.0.0 fast", parse_increment)
@commands.write("DECR key", "1.0.0 fast", parse_increment)
@commands.write("INCRBY key increment", "1.0.0 fast", parse_increment)
@commands.write("DECRBY key decrement", "1.0.0 fast", parse_increment)
def increment(keys: Keyspace, key: bytes, amount: int) -> Reply:
    """Adds 1 to an integer. Returns the result.

    DECR: Subtracts 1 from an integer. Returns the result.
    INCRBY: Adds to an integer. Returns the result.
    DECRBY: Subtracts from an integer. Returns the result.
    """
    old_value = keys.get(key)
    number = amount
    if type(old_value) is bytes:
        number += parse_int(old_value)
    elif old_value is not None:
        as_string(keys, old_value)  # raises WrongTypeError for a collection
        parse_int(b"")  # raises the usual error for a string so long that it is split into blocks
    if not INT64_MIN <= number <= INT64_MAX:
        raise BadRequestError("increment or decrement would overflow")
    keys.put_integer(key, number, "incrby")
    return number


# The precision is enough to add any two accepted numbers exactly. ``decimal`` is used instead of
# floats because it gives the same digits on every machine, and 0.1 + 0.2 is 0.3.
EXACT_CONTEXT: Final = decimal.Context(prec=2 * DECIMAL_DIGITS_MAX)
_LAST_DIGIT: Final = decimal.Decimal("1e-17")  # results are rounded to 17 places, as in Redis


def add_decimals(number: decimal.Decimal, amount: decimal.Decimal) -> bytes:
    """Return the sum, formatted as Redis formats a long double.

    Raises BadRequestError if the sum is too large.
    """
    total = EXACT_CONTEXT.add(number, amount)
    if total.is_infinite() or total.adjusted() >= DECIMAL_DIGITS_MAX:
        raise decimal_overflow_error()
    text = f"{EXACT_CONTEXT.quantize(total, _LAST_DIGIT):f}".rstrip("0").rstrip(".")
    return b"0" if text == "-0" else text.encode()


def parse_float_increment(argv: Argv) -> decimal.Decimal:
    """The number that INCRBYFLOAT adds; raises BadRequestError."""
    return decimal.Decimal("inf") if is_infinite(argv[2]) else parse_decimal(argv[2])


@commands.write("INCRBYFLOAT key increment", "2.6.0 fast", parse_float_increment)
def increment_by_float(keys: Keyspace, key: bytes, amount: decimal.Decimal) -> Reply:
    """Adds to a number that can have a fraction. Returns the result."""
    old_value = find_string(keys, key)
    if old_value is None:
        old_value = b"0"
    number = parse_decimal(old_value if type(old_value) is bytes else b"")
    value = add_decimals(number, amount)
    keys.put(key, value, keys.expiry_of(key), "incrbyfloat")
    return value
