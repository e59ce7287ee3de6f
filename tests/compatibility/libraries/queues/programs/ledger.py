"""Records each task execution as a line in a file, independently of the store under test."""

import os


def note(number: int) -> None:
    with open(os.environ["LEDGER"], "a") as file:
        file.write(f"{number}\n")
