"""Parses and formats the times that operators type and read."""

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

from kvstore.settings.value_types import parse_duration

TIME_FORMAT_HINT: Final = (
    "expected a time of today as 10:32 or 10:32:07, a date with time as '2026-12-23 10:32', with a zone "
    "as 2026-12-23T10:32:07+01:00, or how long ago as '5m ago'"
)


def parse_time(text: str, now: datetime) -> datetime:
    """Parse a time such as "10:32" or "5m ago". The default zone is local. Raises ValueError."""
    text = text.strip()
    try:
        if text.endswith("ago"):
            return now - timedelta(seconds=parse_duration(text.removesuffix("ago")))
        if re.fullmatch(r"\d?\d:\d\d([:Z+-].*)?", text):
            text = f"0{text}" if text[1] == ":" else text
            zone = time.fromisoformat(text).tzinfo
            text = f"{now.astimezone(zone):%Y-%m-%d} {text}"  # Add today's date in that zone.
        if ":" in text:  # Reject a date without a time of day.
            return datetime.fromisoformat(text).astimezone()
    except ValueError, OverflowError:
        pass
    raise ValueError(TIME_FORMAT_HINT)


def local_datetime(unix_ms: int) -> datetime:
    """A Unix time as a datetime in this machine's zone."""
    return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=unix_ms)).astimezone()


def to_unix_ms(when: datetime) -> int:
    """Milliseconds of Unix time, rounded down."""
    return (when - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)


def format_time(unix_ms: int) -> str:
    """Format a time as "2026-12-23 10:32:07.250 +01:00", a form that ``--at`` accepts."""
    return local_datetime(unix_ms).isoformat(" ", "milliseconds")
