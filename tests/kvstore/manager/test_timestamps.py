"""Parsing of timestamps as people write them."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from kvstore.manager.timestamps import format_time, parse_time, to_unix_ms


@pytest.fixture(autouse=True)
def _berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Use the time zone of Berlin: UTC+1 in winter, and UTC+2 in summer."""
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def parsed(text: str) -> str:
    now = datetime.fromisoformat("2026-12-23T12:00:00.5+01:00")
    return format_time(to_unix_ms(parse_time(text, now)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10:32", "2026-12-23 10:32:00.000+01:00"),
        ("9:05", "2026-12-23 09:05:00.000+01:00"),
        ("10:32:07", "2026-12-23 10:32:07.000+01:00"),
        ("10:32:07.25", "2026-12-23 10:32:07.250+01:00"),
        # In that time zone, it is already 24 December.
        ("00:32:07+14:00", "2026-12-23 11:32:07.000+01:00"),
        ("22:32-12:00", "2026-12-23 11:32:00.000+01:00"),
        ("2026-12-22 10:32", "2026-12-22 10:32:00.000+01:00"),
        ("2026-07-22T10:32", "2026-07-22 10:32:00.000+02:00"),
        ("2026-12-22T10:32:07Z", "2026-12-22 11:32:07.000+01:00"),
        ("2026-12-22 10:32:07.250-05:00", "2026-12-22 16:32:07.250+01:00"),
        ("5m ago", "2026-12-23 11:55:00.500+01:00"),
        ("2d ago", "2026-12-21 12:00:00.500+01:00"),
    ],
)
def test_times_can_be_given_without_a_date_or_relative_to_now(text: str, expected: str) -> None:
    """The formatted result must itself be accepted as input."""
    assert parsed(text) == expected
    assert parsed(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        *("", "yesterday", "2026-12-22", "20261222", "25:00", "5 minutes ago", "5m", "10:3"),
        *("800000d ago", "9999-12-31 23:59-23:00"),
    ],
)
def test_invalid_timestamp_error_describes_the_expected_format(text: str) -> None:
    with pytest.raises(ValueError, match="expected a time of today"):
        parsed(text)
