"""Formats durations and sizes for people. ``kvstore/node/http/page/common.js`` uses the same formats."""

import re
from typing import Final

_TIME_UNITS: Final = (("d", 86400), ("h", 3600), ("min", 60))
_SIZE_UNITS: Final = (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))


def format_latency(ms: float) -> str:
    """A short duration: ``0.25 ms``, ``94 ms``, ``4.2 s``."""
    if round(ms) >= 1000:
        return f"{round(ms / 1000, 1):g} s"
    return f"{round(ms, 2 if ms < 1 else 1 if ms < 10 else 0):g} ms"


def format_duration(seconds: float) -> str:
    """An age or a long duration, in whole units: ``45 s``, ``12 min``, ``3 h``."""
    unit, size = next(((unit, size) for unit, size in _TIME_UNITS if seconds >= 2 * size), ("s", 1))
    return f"{round(seconds / size)} {unit}"


def format_bytes(count: float) -> str:
    """A size: ``312 B``, ``1.5 MiB``."""
    unit, size = next(((unit, size) for unit, size in _SIZE_UNITS if count >= size), ("B", 1))
    return f"{round(count / size, 1):g} {unit}"


def parse_size(text: str) -> int:
    """Parse a size such as ``67108864``, ``64MiB``, ``64mb`` or ``64m``. Units are powers of 1024."""
    match = re.fullmatch(r"([0-9]{1,18}) ?(?:([kmgt])(?:i?b)?|b)?", text.strip(), re.IGNORECASE)
    if match is None:
        raise ValueError("expected a size such as 67108864, 64MiB or 1gb")
    power = " kmgt".index((match[2] or " ").lower())
    return int(match[1]) << (10 * power)
