"""The commands on strings. Each is a function beside the parser of its options.

A function gets the keyspace at the moment of the command, and the words of the request. It serves
clients that read as well as entries of the log, and raises a KVError for a request that it can't
fulfil. Its row in ``kvstore/commands/server_table.py`` says everything else about the command. A
parser also runs on its own before a write reaches the log, so it sees nothing but the words.

Replies and errors are those of Redis 7.
"""

from __future__ import annotations

import decimal
from collections.abc import Set
from dataclasses import dataclass
from typing import Final

from kvstore.data.keyspace import Keyspace
from kvstore.data.long_strings import (
    VALUE_BYTES_MAX,
    as_reply,
    edit_string,
    find_string,
    require_length,
    save_string,
)
from kvstore.data.value_types import Value, WrongTypeError
from kvstore.errors import BadRequestError, MismatchError, TooLargeError
from kvstore.protocol.arguments import (
    DECIMAL_DIGITS_MAX,
    EXPIRY_OPTIONS,
    INT64_MAX,
    INT64_MIN,
    Expiry,
    canonical_int,
    infinite_result,
    is_infinite,
    parse_decimal,
    parse_int,
    parse_positive_expiry,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.replies import OK, Argv, Reply, reply_size_bytes

# ---- Reading -----------------------------------------------------------------------------------


def get(keys: Keyspace, argv: Argv) -> Reply:
    value = keys.get(argv[1])
    if value is None:
        keys.moment.misses += 1
        return None
    keys.moment.hits += 1
    return value if type(value) is bytes else as_reply(keys, value)


def _string_or_none(keys: Keyspace, key: bytes) -> Reply:
    """The string that a key holds. None if it holds anything else: one wrong key fails no MGET."""
    try:
        return as_reply(keys, keys.get(key))
    except WrongTypeError:
        return None


def mget(keys: Keyspace, argv: Argv) -> Reply:
    keys.report_expired(argv[1:])
    values = [_string_or_none(keys, key) for key in argv[1:]]
    misses = values.count(None)
    keys.moment.misses += misses
    keys.moment.hits += len(values) - misses
    # The reply has a copy for each time that a key is named.
    if reply_size_bytes(values) > VALUE_BYTES_MAX:
        raise TooLargeError(f"the values of one MGET may have {VALUE_BYTES_MAX} bytes at most")
    return values


def strlen(keys: Keyspace, argv: Argv) -> Reply:
    return len(find_string(keys, argv[1]) or b"")


def getrange(keys: Keyspace, argv: Argv) -> Reply:
    """GETRANGE and SUBSTR."""
    start, end = parse_int(argv[2]), parse_int(argv[3])
    value = find_string(keys, argv[1]) or b""
    if start < 0 and end < start:
        return b""
    first, last = (position + len(value) if position < 0 else position for position in (start, end))
    return value[max(first, 0) : max(last, 0) + 1]


# ---- Setting -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetOptions:
    """The options of SET."""

    if_missing: bool = False  # NX
    if_exists: bool = False  # XX
    if_equal: bytes | None = None  # IFEQ
    get: bool = False
    keep_ttl: bool = False
    expiry: Expiry | None = None

    @property
    def is_unconditional(self) -> bool:
        """Whether the key is set whatever it holds."""
        return not (self.if_missing or self.if_exists or self.if_equal is not None)


_PLAIN_SET = SetOptions()


def parse_set(argv: Argv) -> SetOptions:
    """The options of SET. Raises BadRequestError."""
    if len(argv) == 3:
        return _PLAIN_SET
    flags, values = split_options(argv[3:], _SET_FLAGS, _SET_VALUED)
    return _set_options(flags, values, b"SET")


_SET_FLAGS: Final = frozenset((b"NX", b"XX", b"GET", b"KEEPTTL"))
_SET_VALUED: Final = EXPIRY_OPTIONS | {b"IFEQ"}


def split_options(
    words: Argv, flags: Set[bytes], valued: Set[bytes]
) -> tuple[set[bytes], dict[bytes, bytes]]:
    """The flags among these words, and the options that take a value. Raises BadRequestError."""
    found: set[bytes] = set()
    values: dict[bytes, bytes] = {}
    rest = iter(words)
    for word in rest:
        option = word.upper()
        value = next(rest, None) if option in valued else None
        if value is not None:
            values[option] = value
        elif option in flags:
            found.add(option)
        else:
            raise syntax_error()
    return found, values


def _set_options(flags: set[bytes], values: dict[bytes, bytes], command: bytes) -> SetOptions:
    if_equal = values.pop(b"IFEQ", None)
    conditions = (b"NX" in flags) + (b"XX" in flags) + (if_equal is not None)
    # The rest of ``values`` says when the key expires.
    if conditions > 1 or len(values) + (b"KEEPTTL" in flags) > 1:
        raise syntax_error()
    expiry = None
    for option, amount in values.items():
        expiry = parse_positive_expiry(amount, option, command)
    return SetOptions(
        if_missing=b"NX" in flags,
        if_exists=b"XX" in flags,
        if_equal=if_equal,
        get=b"GET" in flags,
        keep_ttl=b"KEEPTTL" in flags,
        expiry=expiry,
    )


def _holds(keys: Keyspace, value: Value | None, expected: bytes) -> bool:
    return value is not None and keys.whole(value) == expected


def set_(keys: Keyspace, argv: Argv) -> Reply:
    key, value = argv[1], argv[2]
    if len(argv) == 3:
        keys.put(key, value)  # an old value does not matter, expired or not
        return OK
    options = parse_set(argv)
    old_value = keys.get(key)
    if options.get:
        keys.note_look_up(key)
    if (
        (options.if_missing and old_value is not None)
        or (options.if_exists and old_value is None)
        or (options.if_equal is not None and not _holds(keys, old_value, options.if_equal))
    ):
        return as_reply(keys, old_value) if options.get else None
    reply = as_reply(keys, old_value) if options.get else OK
    _put(keys, key, value, options)
    return reply


def _put(keys: Keyspace, key: bytes, value: bytes, options: SetOptions) -> None:
    """Set a key that ``get`` has looked for."""
    if options.expiry is not None:
        keys.put(key, value, keys.deadline_after(options.expiry))
        keys.tell("expire", key)
    else:
        keys.put(key, value, keys.deadline(key) if options.keep_ttl else None)


def parse_setex(argv: Argv) -> Expiry:
    """The time to live of SETEX or PSETEX; raises BadRequestError."""
    name = argv[0].upper()
    return parse_positive_expiry(argv[2], name, name)


def setex(keys: Keyspace, argv: Argv) -> Reply:
    """SETEX and PSETEX."""
    keys.put(argv[1], argv[3], keys.deadline_after(parse_setex(argv)))
    keys.tell("expire", argv[1])
    return OK


def setnx(keys: Keyspace, argv: Argv) -> Reply:
    if keys.get(argv[1]) is not None:
        return 0
    keys.put(argv[1], argv[2])
    return 1


def parse_cas(argv: Argv) -> int:
    """The version that CAS expects; 0 stands for "no such key". Raises BadRequestError."""
    version = parse_int(argv[2])
    if version < 0:
        raise BadRequestError("expected version is negative")
    return version


def cas(keys: Keyspace, argv: Argv) -> Reply:
    """Drops the key's expiry, as SET does."""
    key, value, expected = argv[1], argv[3], parse_cas(argv)
    version = 0 if keys.get(key) is None else keys.version(key)
    if version != expected:
        present = f"at version {version}" if version else "missing"
        raise MismatchError(f"the key is {present}, not at version {expected}", version)
    keys.put(key, value)
    return keys.version(key)


def check_mset(argv: Argv) -> None:
    """Raises BadRequestError for a key of MSET or MSETNX without a value."""
    if len(argv) % 2 == 0:
        raise wrong_arity(argv[0].decode())


def mset(keys: Keyspace, argv: Argv) -> Reply:
    check_mset(argv)
    for key, value in zip(argv[1::2], argv[2::2], strict=True):
        keys.put(key, value)
    return OK


def msetnx(keys: Keyspace, argv: Argv) -> Reply:
    """All keys or none: 0 if one of them exists."""
    check_mset(argv)
    if any(keys.get(key) is not None for key in argv[1::2]):
        return 0
    mset(keys, argv)
    return 1


def parse_msetex(argv: Argv) -> tuple[int, SetOptions]:
    """Where the options of MSETEX begin, and what they say. Raises BadRequestError."""
    count = canonical_int(argv[1])
    if count is None or count < 1:
        raise BadRequestError("invalid numkeys value")
    end = 2 + 2 * count
    if end > len(argv):
        raise BadRequestError("wrong number of key-value pairs")
    flags, values = split_options(argv[end:], _SET_FLAGS - {b"GET"}, EXPIRY_OPTIONS)
    return end, _set_options(flags, values, b"MSETEX")


def msetex(keys: Keyspace, argv: Argv) -> Reply:
    """All keys or none: 0 if the condition does not hold."""
    end, options = parse_msetex(argv)
    are_there = {keys.get(key) is not None for key in argv[2:end:2]}
    if are_there & ({True} if options.if_missing else {False} if options.if_exists else set()):
        return 0
    for key, value in zip(argv[2:end:2], argv[3:end:2], strict=True):
        _put(keys, key, value, options)
    return 1


# ---- Replacing ---------------------------------------------------------------------------------


def getset(keys: Keyspace, argv: Argv) -> Reply:
    old_value = as_reply(keys, keys.get(argv[1]))
    keys.put(argv[1], argv[2])
    return old_value


def getdel(keys: Keyspace, argv: Argv) -> Reply:
    old_value = as_reply(keys, keys.get(argv[1]))
    if old_value is not None:
        keys.delete(argv[1])
    return old_value


def parse_getex(argv: Argv) -> tuple[bytes, bytes] | None:
    """The option of GETEX and its time, if it has one; raises BadRequestError.

    The time is read only if the key exists, as in Redis.
    """
    options = [word.upper() for word in argv[2:]]
    if not options:
        return None
    if set(options) == {b"PERSIST"}:
        return b"PERSIST", b""
    if len(options) != 2 or options[0] not in {b"EX", b"PX", b"EXAT", b"PXAT"}:
        raise syntax_error()
    return options[0], argv[3]


def getex(keys: Keyspace, argv: Argv) -> Reply:
    key, option = argv[1], parse_getex(argv)
    value = keys.get(key)
    if value is None or option is None:
        return as_reply(keys, value)
    reply = as_reply(keys, value)
    word, amount = option
    if word != b"PERSIST":
        expiry = parse_positive_expiry(amount, word, b"GETEX")
        keys.put(key, value, keys.deadline_after(expiry), "expire")
    elif keys.deadline(key) is not None:
        keys.put(key, value, event="persist")
    return reply


def append(keys: Keyspace, argv: Argv) -> Reply:
    key, suffix = argv[1], argv[2]
    value = edit_string(keys, key)
    require_length(len(value) + len(suffix))
    value.extend(suffix)
    save_string(keys, key, value, "append")
    return len(value)


def parse_setrange(argv: Argv) -> int:
    """Where SETRANGE begins to write; raises BadRequestError."""
    offset = parse_int(argv[2])
    if offset < 0:
        raise BadRequestError("offset is out of range")
    return offset


def setrange(keys: Keyspace, argv: Argv) -> Reply:
    """Bytes between the old end and the offset become zeros."""
    key, offset, part = argv[1], parse_setrange(argv), argv[3]
    value = edit_string(keys, key)
    if not part:
        return len(value)
    end = offset + len(part)
    require_length(end)
    value.extend(bytes(max(0, offset - len(value))))
    value[offset:end] = part
    save_string(keys, key, value, "setrange")
    return len(value)


def parse_increment(argv: Argv) -> int:
    """The number that INCR, DECR, INCRBY or DECRBY adds; raises BadRequestError."""
    amount = parse_int(argv[2]) if len(argv) > 2 else 1
    if argv[0][0] not in b"Dd":
        return amount
    if amount == INT64_MIN:
        raise BadRequestError("decrement would overflow")
    return -amount


def increment(keys: Keyspace, argv: Argv) -> Reply:
    """INCR, DECR, INCRBY and DECRBY."""
    key, amount = argv[1], parse_increment(argv)
    old_value = find_string(keys, key)
    number = amount
    if old_value is not None:  # a string in blocks is too long for a number
        number += parse_int(old_value if type(old_value) is bytes else b"")
    if not INT64_MIN <= number <= INT64_MAX:
        raise BadRequestError("increment or decrement would overflow")
    keys.put(key, b"%d" % number, keys.deadline(key), "incrby")
    return number


# Enough for the longest sum. Python's ``decimal`` gives the same digits on every machine, which no
# float does; and 0.1 + 0.2 is 0.3.
EXACTLY: Final = decimal.Context(prec=2 * DECIMAL_DIGITS_MAX)
_LAST_DIGIT: Final = decimal.Decimal("1e-17")  # that is kept, as in Redis


def add_decimals(number: decimal.Decimal, amount: decimal.Decimal) -> bytes:
    """The sum as Redis writes a long double. Raises BadRequestError if it is too large."""
    total = EXACTLY.add(number, amount)
    if total.is_infinite() or total.adjusted() >= DECIMAL_DIGITS_MAX:
        raise infinite_result()
    text = f"{EXACTLY.quantize(total, _LAST_DIGIT):f}".rstrip("0").rstrip(".")
    return b"0" if text == "-0" else text.encode()


def parse_float_increment(argv: Argv) -> decimal.Decimal:
    """The number that INCRBYFLOAT adds; raises BadRequestError."""
    return decimal.Decimal("inf") if is_infinite(argv[2]) else parse_decimal(argv[2])


def increment_by_float(keys: Keyspace, argv: Argv) -> Reply:
    key, amount = argv[1], parse_float_increment(argv)
    old_value = find_string(keys, key)
    if old_value is None:
        old_value = b"0"
    number = parse_decimal(old_value if type(old_value) is bytes else b"")
    value = add_decimals(number, amount)
    keys.put(key, value, keys.deadline(key), "incrbyfloat")
    return value
