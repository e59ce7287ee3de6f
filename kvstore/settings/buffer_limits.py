"""Parsing and formatting of ``client-output-buffer-limit``.

Only the ``pubsub`` class has an effect. Normal clients and Redis replicas have separate bounds, so
their limits are only stored, for applications that read them back.
"""

from collections.abc import Mapping
from typing import NamedTuple

from kvstore.protocol.arguments import printable
from kvstore.settings.redis_values import INT32_MAX, parse_bytes, parse_number


class BufferLimit(NamedTuple):
    """An output buffer limit. 0 bytes means no limit."""

    hard_bytes: int
    soft_bytes: int = 0  # may be exceeded for up to ``soft_s`` seconds in a row
    soft_s: int = 0


BufferLimits = Mapping[str, BufferLimit]  # by client class: normal, slave or pubsub


def parse_limits(text: bytes) -> BufferLimits:
    """Parse a value such as ``pubsub 64mb 16mb 60``. Raises ValueError with Redis' error text."""
    args = text.split()
    if len(args) % 4:
        raise ValueError("Wrong number of arguments in buffer limit configuration.")
    limits = {}
    for start in range(0, len(args), 4):
        class_name, hard, soft, seconds = args[start : start + 4]
        name = "slave" if class_name.lower() == b"replica" else printable(class_name).lower()
        if name not in ("normal", "slave", "pubsub"):
            raise ValueError("Invalid client class specified in buffer limit configuration.")
        try:
            limits[name] = BufferLimit(
                parse_bytes(hard), parse_bytes(soft), parse_number(seconds, 0, INT32_MAX)
            )
        except ValueError:
            raise ValueError(
                "Error in hard, soft or soft_seconds setting in buffer limit configuration."
            ) from None
    return limits


def format_limits(limits: BufferLimits) -> str:
    """Format the limits for CONFIG GET."""
    return " ".join(
        f"{name} {limit.hard_bytes} {limit.soft_bytes} {limit.soft_s}"
        for name, limit in limits.items()
    )
