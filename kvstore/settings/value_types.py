"""The types of settings: how a value is spelled in a flag, in TOML, in a redis.conf and by CONFIG.

Every parser raises ValueError with a text that says what would be right.
"""

import math
import os
import re
import shlex
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.protocol.arguments import INT64_MAX
from kvstore.protocol.keyspace_events import format_event_classes, parse_event_classes
from kvstore.settings.address import PORT_MAX, Address, parse_host, parse_port
from kvstore.settings.buffer_limits import format_limits, parse_limits
from kvstore.settings.redis_values import enum_parser, parse_bytes, parse_number
from kvstore.text.units import parse_size


def _show(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "" if value is None else f"{value:g}" if isinstance(value, float) else str(value)


class ValueType(NamedTuple):
    """How values of one type are parsed and shown in flags, TOML, redis.conf and CONFIG."""

    metavar: str  # for --help; "" for a flag without a value
    parse: Callable[[str], Any]  # parses the text of a flag
    toml_types: tuple[type, ...] = (str,)
    # Parses Redis' spelling of a value. ``str`` of the result is valid input for ``parse``.
    from_redis: Callable[[bytes], object] = os.fsdecode
    show: Callable[[Any], str] = _show  # formats a value for CONFIG GET

    @property
    def is_path(self) -> bool:
        return self.parse is _parse_path


def _parse_bind_host(text: str) -> str:
    if text != "*":
        return parse_host(text)
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def _parse_addresses(text: str) -> tuple[Address, ...]:
    # Keep the given order, and drop duplicates.
    parts = [part for part in text.split(",") if part.strip()]
    return tuple(dict.fromkeys(Address.parse(part) for part in parts))


def parse_node_id(text: str) -> str:
    """Validate and return a node's name. Raises ValueError."""
    # Directories and threads are named after the node. So the name must be short, and have no slash
    # and no leading dot.
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", text):
        raise ValueError("expected 1 to 64 letters, digits, dots, dashes or underscores")
    return text


def _parse_path(text: str) -> Path:
    if "\0" in text:
        raise ValueError("expected a path")
    return Path(text)


def _parse_command(text: str) -> tuple[str, ...]:
    try:
        argv = tuple(shlex.split(text))
    except ValueError:
        raise ValueError("expected a command in which every quote is closed") from None
    if not argv or not argv[0] or "\0" in text:
        raise ValueError("expected a program and its arguments")
    if argv == ("...",):
        raise ValueError("the dots stand for a command that is not shown: put that in their place")
    if {"&&", "||", "|", ">", ">>"} & {*argv}:
        raise ValueError("no shell runs this command: put && | or > into a script, and name that")
    return argv


def _parse_file_mode(text: str) -> int:
    if not re.fullmatch(r"0*[0-7]{1,3}", text):
        raise ValueError("expected permissions in octal, such as 770")
    return int(text, 8)


def _parse_count(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text) or int(text) == 0:
        raise ValueError("expected a whole number from 1 to 999999999")
    return int(text)


def _parse_seconds(text: str) -> float:
    message = "expected seconds from 0.01, such as 0.5 or 2"
    try:
        seconds = float(text)
    except ValueError:
        raise ValueError(message) from None
    if not math.isfinite(seconds) or seconds < 0.01:
        raise ValueError(message)
    return seconds


def parse_duration(text: str) -> float:
    """Seconds, written as ``90s``, ``30m``, ``6h`` or ``1d``. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,6})([smhd])", text.strip().lower())
    if match is None or not int(match[1]):
        raise ValueError("expected a time such as 30m, 6h or 1d")
    return int(match[1]) * {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}[match[2]]


def _parse_seconds_range(text: str) -> tuple[float, float]:
    match = re.fullmatch(r"\s*([0-9.]+)\s*-\s*([0-9.]+)\s*", text)
    if match is None:
        raise ValueError("expected MIN-MAX in seconds, such as 5.0-8.0")
    return _parse_seconds(match[1]), _parse_seconds(match[2])


def _parse_boolean(text: str) -> bool:
    arg = text.lower()
    if arg in ("true", "yes", "on", "1"):
        return True
    if arg in ("false", "no", "off", "0"):
        return False
    raise ValueError("expected true or false")


def _parse_choice(choices: Sequence[str], text: str) -> str:
    if text.lower() not in choices:
        raise ValueError(f"expected {' or '.join(choices)}")
    return text.lower()


def parse_save_points(text: str) -> tuple[tuple[int, int], ...]:
    """Parse (seconds, changes) pairs such as ``900 1 60 10000``. Raises ValueError with Redis' text."""
    if not re.fullmatch(r"\s*(\d{1,9}\s+\d{1,9}(\s+|$)){0,20}", text):
        raise ValueError("Invalid save parameters")
    numbers = iter(map(int, text.split()))
    points = tuple(zip(numbers, numbers, strict=True))
    if any(seconds < 1 for seconds, _ in points):
        raise ValueError("Invalid save parameters")
    return points


_LOG_LEVELS: Final = ("debug", "info", "warning", "error")


def _parse_log_level(text: str) -> str:
    """Parse a log level. Redis' levels ``verbose`` and ``nothing`` are returned unchanged.

    CONFIG GET then shows them as they were set.
    """
    return text if text in ("verbose", "nothing") else _parse_choice(_LOG_LEVELS, text)


def _log_level_from_redis(text: bytes) -> str:
    # "nothing" is a valid level, but is not passed to ``enum_parser``. That function's error
    # message lists the levels, and must match the message of Redis 7.0, which lacks "nothing".
    if text.lower() == b"nothing":
        return "nothing"
    return enum_parser("debug", "verbose", "notice", "warning")(text).replace("notice", "info")


def choice(*words: str, metavar: str = "") -> ValueType:
    """Return the type of a setting whose value is one of ``words``, ignoring case."""
    parse = partial(_parse_choice, words)
    return ValueType(metavar or "|".join(words), parse, from_redis=enum_parser(*words))


def integer(low: int = 0, high: int = INT64_MAX) -> ValueType:
    """Return the value type for an integer from ``low`` to ``high``.

    Do not use this type for a setting with a command-line flag. The range is checked for a
    redis.conf and for CONFIG SET, but a flag's value would go unchecked.
    """
    return ValueType("NUMBER", int, from_redis=partial(parse_number, low=low, high=high))


SWITCH: Final = ValueType("", _parse_boolean, (bool,))
YES_NO: Final = ValueType("yes|no", _parse_boolean, (str, bool))
TEXT: Final = ValueType("TEXT", str)
FILE_MODE: Final = ValueType("OCTAL", _parse_file_mode, show=lambda mode: f"{mode:o}")
NAME: Final = ValueType("NAME", parse_node_id)
HOST: Final = ValueType("HOST", parse_host)
BIND_HOST: Final = ValueType("HOST|*", _parse_bind_host)
PORT: Final = ValueType(
    "PORT", parse_port, (int,), lambda text: parse_number(text, 0, PORT_MAX) or ""
)
ADDRESSES: Final = ValueType("HOST:PORT,...", _parse_addresses, (str, list))
FILE: Final = ValueType("FILE", _parse_path)
DIRECTORY: Final = ValueType("DIR", _parse_path, show=lambda path: str(path.absolute()))
PATH: Final = ValueType("PATH", _parse_path)
COMMAND: Final = ValueType("COMMAND", _parse_command, (list,))
COUNT: Final = ValueType(
    "COUNT", _parse_count, (int,), partial(parse_number, low=1, high=2**32 - 1)
)
SIZE: Final = ValueType("SIZE", parse_size, (int, str), parse_bytes)
SECONDS: Final = ValueType("SECONDS", _parse_seconds, (float, int))
SECONDS_RANGE: Final = ValueType(
    "MIN-MAX", _parse_seconds_range, show=lambda ends: "-".join(map(_show, ends))
)
TIME: Final = ValueType("TIME", parse_duration)
TIME_OR_NO: Final = ValueType("TIME|no", lambda text: 0.0 if text == "no" else parse_duration(text))
EVENT_CLASSES: Final = ValueType("LETTERS", parse_event_classes, show=format_event_classes)
LOG_LEVEL: Final = ValueType(
    "|".join(_LOG_LEVELS),
    _parse_log_level,
    from_redis=_log_level_from_redis,
    show=lambda level: {"info": "notice", "error": "warning"}.get(level, level),
)
SAVE_POINTS: Final = ValueType(
    "SECONDS CHANGES ...",
    parse_save_points,
    show=lambda points: " ".join(f"{seconds} {changes}" for seconds, changes in points),
)
BUFFER_LIMITS: Final = ValueType(
    "CLASS HARD SOFT SECONDS ...", lambda text: parse_limits(os.fsencode(text)), show=format_limits
)
