"""Reads ``differences.toml``, which lists the tests that Redis passes and this store does not."""

import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from tests.compatibility.suites.sandbox import OUR_TARGETS

FILE: Final = Path(__file__).with_name("differences.toml")


@dataclass(frozen=True)
class Difference:
    """One reason, and the tests that differ for it. The file's header explains the fields."""

    reason: str
    tests: Mapping[str, Sequence[str]]
    documented: str = ""
    known_fault: bool = False
    targets: Sequence[str] = OUR_TARGETS
    outcome: Literal["fails", "varies", "skipped"] = "fails"


def read_differences() -> list[Difference]:
    return [Difference(**entry) for entry in tomllib.loads(FILE.read_text())["difference"]]


def listed_for(differences: Iterable[Difference], part: str, target: str) -> dict[str, Difference]:
    """Return the differences that are expected of one part at one target, by test."""
    return {
        test: difference
        for difference in differences
        if target in difference.targets
        for test in difference.tests.get(part, ())
    }
