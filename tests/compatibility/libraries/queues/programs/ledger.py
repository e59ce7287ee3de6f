"""A record of executed tasks, in a file that no store can lose: one line per execution."""

from __future__ import annotations

import os


def note(number: int) -> None:
    with open(os.environ["LEDGER"], "a") as file:
        file.write(f"{number}\n")
