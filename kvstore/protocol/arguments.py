"""Parsers for command arguments (numbers, expiry times, options), with Redis' error texts.

Pure functions: a server validates a request with them before it reaches the log, and every node
parses the same arguments again when it applies the entry.
"""

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv

INT64_MAX: Final = 2**63 - 1
INT64_MIN: Final = -(2**63)
# How the value begins that ``KVStoreClient.cas`` stores for a moment, in order to set an expiry.
CAS_MARKER_PREFIX: Final = b"\0cas-marker:"


_SMALL: Final = {b"%d" % number: number for number in range(-9, 1000)}
_INT64_DIGITS_SAFE: Final = 18  # any number with this many digits fits into 64 bits
_ZERO_DIGIT: Final = ord("0")


def parse_canonical_int(text: bytes) -> int | None:
    """Parse a signed 64-bit integer that has no whitespace, plus sign or leading zero.

    Returns None for anything else. Python's ``int`` is too lenient: it accepts " 11", "1_0", "+1"
    and digits of other scripts.
    """
    if (small := _SMALL.get(text)) is not None:  # most numbers are small
        return small
    if len(text) <= _INT64_DIGITS_SAFE and text.isdigit() and text[0] != _ZERO_DIGIT:
        return int(text)
    try:
        number = int(text)
    except ValueError:
        return None
    return number if INT64_MIN <= number <= INT64_MAX and b"%d" % number == text else None


def parse_int(text: bytes, error: str = "value is not an integer or out of range") -> int:
    """Parse a canonical signed 64-bit integer; raises BadRequestError."""
    number = _SMALL.get(text) or parse_canonical_int(text)
    if number is None:
        raise BadRequestError(error)
    return number


def parse_count(text: bytes) -> int:
    """Parse the number of elements that a command removes. Raises BadRequestError."""
    count = parse_canonical_int(text)
    if count is None or count < 0:
        raise BadRequestError("value is out of range, must be positive")
    return count


def parse_pop_count(argv: Argv) -> int | None:
    """Parse the optional count of SPOP or ZPOPMIN. Raises BadRequestError.

    Returns None if there is no count. The command then pops one element.
    """
    if len(argv) > 3:
        raise syntax_error()
    return parse_count(argv[2]) if len(argv) == 3 else None


def parse_numkeys(text: bytes) -> int:
    """Parse the numkeys argument of SINTERCARD, LMPOP or ZMPOP. Raises BadRequestError.

    ZUNION and similar commands don't use this, because Redis gives them other error texts.
    """
    count = parse_canonical_int(text)
    if count is None or count < 1:
        raise BadRequestError("numkeys should be greater than 0")
    return count


def parse_limit(text: bytes, option: str) -> int:
    """Parse the value of an option such as LIMIT, where 0 means no limit. Raises BadRequestError."""
    limit = parse_canonical_int(text)
    if limit is None or limit < 0:
        raise BadRequestError(f"{option} can't be negative")
    return limit


def matches_arity(arity: int, argv: Argv) -> bool:
    """Whether the argument count matches ``arity``: see ``CommandSpec``."""
    return len(argv) == arity if arity > 0 else len(argv) >= -arity


_DECIMAL = re.compile(rb"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,5})?")
# The most digits before the decimal point, as in the long double that Redis uses. Without a limit,
# 1e999999999 would expand to a gigabyte of zeros.
DECIMAL_DIGITS_MAX: Final = 4933
_DECIMAL_BYTES_MAX: Final = 5120


def is_infinite(text: bytes) -> bool:
    """Return whether C's strtold would parse the text as infinity."""
    return text.lower().lstrip(b"+-") in {b"inf", b"infinity"}


def parse_decimal(text: bytes) -> Decimal:
    """Parse a finite number without rounding it. Raises BadRequestError."""
    if len(text) <= _DECIMAL_BYTES_MAX:
        if is_infinite(text):
            raise decimal_overflow_error()
        if _DECIMAL.fullmatch(text):
            number = Decimal(text.decode())
            if not number or abs(number.adjusted()) < DECIMAL_DIGITS_MAX:
                return number
    raise BadRequestError("value is not a valid float")


def decimal_overflow_error() -> BadRequestError:
    """The error for a sum with more than DECIMAL_DIGITS_MAX digits."""
    return BadRequestError("increment would produce NaN or Infinity")


def parse_sample_count(argv: Argv, option: bytes) -> tuple[int | None, bool]:
    """Parse ``[count [option]]`` of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER.

    Returns the count, and whether ``option`` (such as WITHVALUES) was given. The count is None if
    it was left out; the reply is then one element instead of a list. Raises BadRequestError.
    """
    if len(argv) == 2:
        return None, False
    count = parse_int(argv[2])
    if count == INT64_MIN:
        raise BadRequestError(
            f"value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    if len(argv) == 3:
        return count, False
    if len(argv) > 4 or argv[3].upper() != option:
        raise syntax_error()
    if abs(count) > INT64_MAX // 2:
        raise BadRequestError("value is out of range")
    return count, True


_DOUBLE: Final = re.compile(
    rb"[+-]?(?:inf(?:inity)?"
    rb"|0x(?:[0-9a-f]+\.?[0-9a-f]*|\.[0-9a-f]+)(?:p[+-]?[0-9]+)?"
    rb"|(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:e[+-]?[0-9]+)?)",
    re.IGNORECASE,
)
_SAFE_DIGITS_MAX: Final = 300  # an integer with this many digits can't overflow a double
_ZERO_OR_INFINITY: Final = re.compile(
    rb"[+-]?(?:inf(?:inity)?|(?:0x)?[0.]+(?:[ep].*)?)", re.IGNORECASE
)


def try_parse_double(text: bytes) -> float | None:
    """Parse like C's strtod. Returns None if the text is not a number.

    A number that overflows a double becomes infinite, and one that underflows becomes 0.
    """
    if not _DOUBLE.fullmatch(text) or len(text) > _DECIMAL_BYTES_MAX:
        return None
    if b"x" not in text.lower():
        return float(text)
    try:
        return float.fromhex(text.decode())
    except OverflowError:
        return -math.inf if text.startswith(b"-") else math.inf


def parse_double(text: bytes, error: str = "value is not a valid float") -> float:
    """Parse a double, rejecting overflow and underflow. A literal infinity is accepted.

    Raises BadRequestError.
    """
    if len(text) <= _SAFE_DIGITS_MAX and text.isdigit():  # most scores are integers
        return float(text)
    number = try_parse_double(text)
    if number and math.isfinite(number):
        return number
    if number is None or not _ZERO_OR_INFINITY.fullmatch(text):
        raise BadRequestError(error)
    return number


def parse_doubles(texts: Sequence[bytes]) -> list[float]:
    if b"".join(texts).isdigit() and all(texts) and max(map(len, texts)) <= _SAFE_DIGITS_MAX:
        return [*map(float, texts)]
    return [*map(parse_double, texts)]


DATABASES: Final = 16  # the default number of databases, as in Redis
DATABASES_MAX: Final = 256  # a log entry stores the database number in one byte


class NoDatabaseError(BadRequestError):
    """The database index is out of range."""

    def __init__(self) -> None:
        super().__init__("DB index is out of range")

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), ()


def parse_timeout_ms(text: bytes) -> int:
    """Parse a timeout in milliseconds. Raises BadRequestError."""
    timeout_ms = parse_int(text, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise BadRequestError("timeout is negative")
    return timeout_ms


def parse_block_timeout_ms(text: bytes) -> int:
    """Parse the timeout of a command such as BLPOP from seconds into milliseconds.

    0 means that the command waits forever. Raises BadRequestError.
    """
    seconds = parse_double(text, "timeout is not a float or out of range")
    if seconds < 0:
        raise BadRequestError("timeout is negative")
    if 1000 * seconds > INT64_MAX:
        raise BadRequestError("timeout is out of range")
    return math.ceil(1000 * seconds)


def check_timeout(argv: Argv) -> None:
    """Validate the timeout in the last argument. Raises BadRequestError."""
    parse_block_timeout_ms(argv[-1])


class MultiPop(NamedTuple):
    """The arguments of LMPOP, ZMPOP, BLMPOP and BZMPOP."""

    keys: Argv
    end: bytes  # LEFT or RIGHT, MIN or MAX
    limit: int  # COUNT: the most elements to pop


def parse_multi_pop(args: Argv, ends: Collection[bytes]) -> MultiPop:
    """Parse ``args``, which begin with numkeys. Raises BadRequestError."""
    key_count = parse_numkeys(args[0])
    end, *options = args[1 + key_count :] or [b""]
    if end.upper() not in ends or len(options) == 1:
        raise syntax_error()
    if options and options[0].upper() != b"COUNT":
        raise syntax_error()
    limit = parse_canonical_int(options[1]) if options else 1
    if limit is None or limit < 1:
        raise BadRequestError("count should be greater than 0")
    if len(options) > 2:
        raise syntax_error()
    return MultiPop(args[1 : 1 + key_count], end.upper(), limit)


def parse_database(text: bytes) -> int:
    """Parse a database number below DATABASES_MAX. Raises BadRequestError.

    Whether that database exists depends on the state: see ``kvstore/store/data/engine/databases.py``.
    """
    number = parse_int(text)
    if not -(2**31) <= number < 2**31:
        raise BadRequestError(
            "value is out of range, value must between -2147483648 and 2147483647"
        )
    if not 0 <= number < DATABASES_MAX:
        raise NoDatabaseError
    return number


def iter_options(args: Argv, widths: Mapping[bytes, int]) -> Iterator[tuple[bytes, Argv]]:
    """Yield each option in upper case, with up to ``widths[option]`` arguments that follow it.

    A key, group or member may have the same name as an option. So a caller that needs one option
    must iterate over all of them, instead of searching the arguments for its name.
    """
    at = 0
    while at < len(args):
        option = args[at].upper()
        end = at + 1 + widths.get(option, 0)
        yield option, args[at + 1 : end]
        at = end


def syntax_error() -> BadRequestError:
    return BadRequestError("syntax error")


def wrong_arity(name: str) -> BadRequestError:
    return BadRequestError(f"wrong number of arguments for '{name.lower()}' command")


class SubcommandError(BadRequestError):
    """The subcommand is unknown, or has the wrong number of arguments.

    Redis treats a subcommand as a command of its own, so this counts like an unknown command.
    """


def parse_subcommand(argv: Argv, arities: Mapping[bytes, int]) -> bytes:
    """The subcommand in upper case, after checking its arity: see ``CommandSpec``.

    Raises SubcommandError.
    """
    name, subcommand = printable(argv[0]), argv[1].upper()
    if subcommand not in arities:
        raise SubcommandError(
            f"unknown subcommand '{printable(argv[1])}'. Try {name.upper()} HELP."
        )
    if not matches_arity(arities[subcommand], argv):
        raise SubcommandError(str(wrong_arity(f"{name}|{subcommand.decode()}")))
    return subcommand


def unknown_subcommand(argv: Argv, advice: str) -> BadRequestError:
    return BadRequestError(f"unknown subcommand '{printable(argv[1])}'. {advice}")


def wrong_subcommand(argv: Argv) -> BadRequestError:
    """The error for arguments that a subcommand does not take."""
    return BadRequestError(
        f"unknown subcommand or wrong number of arguments for '{printable(argv[1])}'. "
        f"Try {printable(argv[0]).upper()} HELP."
    )


def printable(text: bytes) -> str:
    """Return the first 128 bytes of a client's argument as text, for an error message."""
    return text[:128].decode("utf-8", "backslashreplace")


def decode_arg(arg: bytes) -> str:
    """Decode an argument, such as a user name, losslessly. ``encode_arg`` is the inverse."""
    return arg.decode("utf-8", "surrogateescape")


def encode_arg(text: str) -> bytes:
    """The inverse of ``decode_arg``."""
    return text.encode("utf-8", "surrogateescape")


# ---- Times to live -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Expiry:
    """A TTL, or an expiry in Unix time (``is_absolute``), in milliseconds."""

    ms: int
    is_absolute: bool

    def deadline_ms(self, now_ms: int, offset_ms: int) -> int:
        """Return the expiry in cluster time, which may be in the past.

        ``now_ms`` is the current cluster time, and Unix time is ``offset_ms`` ahead of it.
        """
        if self.is_absolute:
            return min(self.ms - offset_ms, INT64_MAX)
        return now_ms + self.ms


# By option or command name: milliseconds per unit, and whether the number is Unix time.
_UNITS: Final = {
    **dict.fromkeys((b"EX", b"SETEX", b"EXPIRE", b"HEXPIRE"), (1000, False)),
    **dict.fromkeys((b"PX", b"PSETEX", b"PEXPIRE", b"HPEXPIRE"), (1, False)),
    **dict.fromkeys((b"EXAT", b"EXPIREAT", b"HEXPIREAT"), (1000, True)),
    **dict.fromkeys((b"PXAT", b"PEXPIREAT", b"HPEXPIREAT"), (1, True)),
}
EXPIRY_OPTIONS: Final = frozenset((b"EX", b"PX", b"EXAT", b"PXAT"))
# Redis refuses a TTL if now + ttl > 2^63-1. This fixed limit (146 million years) needs no clock, so
# it can be checked before the command is logged, and gives the same result on every node.
_TTL_MS_MAX: Final = 2**62


def parse_expiry(amount: bytes, unit: bytes, command: bytes) -> Expiry:
    """Parse a TTL or an expiry time. Raises BadRequestError.

    ``unit`` is an option such as ``EX``, or the name of a command such as ``PEXPIRE``.
    """
    unit_ms, is_absolute = _UNITS[unit]
    ms = parse_int(amount) * unit_ms
    if not INT64_MIN <= ms <= (INT64_MAX if is_absolute else _TTL_MS_MAX):
        raise invalid_expiry(command)
    return Expiry(ms, is_absolute)


@lru_cache(maxsize=64)  # applications use few distinct TTLs
def parse_positive_expiry(amount: bytes, unit: bytes, command: bytes) -> Expiry:
    """Parse an expiry that must be positive, as SET requires. Raises BadRequestError."""
    expiry = parse_expiry(amount, unit, command)
    if expiry.ms <= 0:
        raise invalid_expiry(command)
    return expiry


def invalid_expiry(command: bytes) -> BadRequestError:
    """The error for a time that is out of range."""
    return BadRequestError(f"invalid expire time in '{command.decode().lower()}' command")
