"""INCREX: increments a number within bounds, and sets its expiry."""

from decimal import Decimal
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    EXPIRY_OPTIONS,
    INT64_MAX,
    INT64_MIN,
    Expiry,
    is_infinite,
    parse_decimal,
    parse_int,
    parse_positive_expiry,
    syntax_error,
)
from kvstore.protocol.replies import Argv, Double, Reply
from kvstore.store.data.basic_types.strings import EXACT_CONTEXT, add_decimals, split_options
from kvstore.store.data.engine.block_strings import find_string
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace

commands: Final = CommandGroup("string")

_FLAGS: Final = frozenset((b"SATURATE", b"PERSIST", b"ENX"))
_OPTIONS_WITH_VALUE: Final = frozenset(
    (b"BYINT", b"BYFLOAT", b"LBOUND", b"UBOUND", *EXPIRY_OPTIONS)
)
_FLOAT_MAX: Final = Decimal("1.18973149535723176502e4932")  # the maximum of C's long double


class IncrexOptions(NamedTuple):
    """The options of INCREX."""

    by_float: bool
    amount: Decimal
    lower: Decimal
    upper: Decimal
    saturates: bool  # SATURATE: clamp to the bound, rather than leave the key unchanged
    expiry: Expiry | None
    if_none: bool  # ENX: set the expiry only if the key has none
    persists: bool


def parse_increx(argv: Argv) -> IncrexOptions:
    """Parse the options of INCREX. Raises BadRequestError."""
    flags, values = split_options(argv[2:], _FLAGS, _OPTIONS_WITH_VALUE)
    units = EXPIRY_OPTIONS & values.keys()
    persists, if_none, by_float = b"PERSIST" in flags, b"ENX" in flags, b"BYFLOAT" in values
    if len(units) + persists > 1 or (persists and if_none) or (by_float and b"BYINT" in values):
        raise syntax_error()
    if if_none and not units:
        raise BadRequestError("ENX flag requires an expiration")
    expiry = None
    for unit in units:
        expiry = parse_positive_expiry(values[unit], unit, b"INCREX")
    amount = _parse_number(values.get(b"BYFLOAT" if by_float else b"BYINT", b"1"), by_float)
    lower, upper = (
        (-_FLOAT_MAX, _FLOAT_MAX) if by_float else (Decimal(INT64_MIN), Decimal(INT64_MAX))
    )
    if b"LBOUND" in values:
        lower = _parse_bound(values[b"LBOUND"], by_float)
    if b"UBOUND" in values:
        upper = _parse_bound(values[b"UBOUND"], by_float)
    if lower > upper:
        raise BadRequestError("LBOUND can't be greater than UBOUND")
    saturates = b"SATURATE" in flags
    return IncrexOptions(by_float, amount, lower, upper, saturates, expiry, if_none, persists)


def _parse_number(text: bytes, by_float: bool) -> Decimal:
    return parse_decimal(text) if by_float else Decimal(parse_int(text))


def _parse_bound(text: bytes, by_float: bool) -> Decimal:
    return (
        Decimal(text.decode()) if by_float and is_infinite(text) else _parse_number(text, by_float)
    )


@commands.write(
    "INCREX key [BYINT increment|BYFLOAT increment] [LBOUND min] [UBOUND max] [SATURATE] "
    "[PERSIST|EX s [ENX]|PX ms [ENX]|EXAT s [ENX]|PXAT ms [ENX]]",
    "8.8.0 fast: RW access update",
    parse_increx,
)
def increx(keys: Keyspace, key: bytes, options: IncrexOptions) -> Reply:
    """Adds to a number unless it would leave its bounds. Returns the number, and how much was added."""
    old_value = find_string(keys, key)
    text = b"0" if old_value is None else old_value if isinstance(old_value, bytes) else b""
    number = _parse_number(text, options.by_float)
    total = EXACT_CONTEXT.add(number, options.amount)
    if not options.lower <= total <= options.upper:
        if not options.saturates:
            return [_as_reply(number, options), _as_reply(Decimal(0), options)]
        total = min(max(total, options.lower), options.upper)
    added = EXACT_CONTEXT.subtract(total, number)
    if not options.by_float and not INT64_MIN <= added <= INT64_MAX:
        raise BadRequestError("applied increment would overflow")
    reply: Reply = [_as_reply(total, options), _as_reply(added, options)]
    value, expires_at = add_decimals(total, Decimal(0)), keys.expiry_of(key)
    event = "incrbyfloat" if options.by_float else "incrby"
    if options.expiry is not None and not (options.if_none and expires_at is not None):
        keys.put(key, value, keys.resolve_expiry(options.expiry), event)
        keys.notify("expire", key)
    else:
        keys.put(key, value, None if options.persists else expires_at, event)
        if options.persists and expires_at is not None:
            keys.notify("persist", key)
    return reply


class _ExactDouble(Double):
    """A Double reply that keeps its exact decimal digits, which a float might round."""

    text = b""

    def digits(self) -> bytes:
        return self.text


def _as_reply(number: Decimal, options: IncrexOptions) -> Reply:
    if not options.by_float:
        return int(number)
    reply = _ExactDouble(number)
    reply.text = add_decimals(number, Decimal(0))
    return reply
