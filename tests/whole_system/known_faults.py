"""Faults of the product that the simulator finds, and that are not mended yet.

A failure that matches a row is an expected one: the seed's line names it, and the run does not
count as failed. ``test_known_faults.py`` fails once a row's seed no longer shows its fault. Then
delete the row.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class KnownFault(NamedTuple):
    name: str
    pattern: str  # of "check: text"
    replay: str  # the arguments of a short run that shows it
    ends_run: bool = False  # because all later checks would fail too


KNOWN_FAULTS: tuple[KnownFault, ...] = ()


def find_known_fault(check: str, text: str) -> KnownFault | None:
    return next(
        (each for each in KNOWN_FAULTS if re.search(each.pattern, f"{check}: {text}")), None
    )
