"""The job of the recipes. It records each execution in a file, which no failover can affect."""

from __future__ import annotations


def send(to: int) -> int:
    with open("sent", "a") as file:
        file.write(f"{to}\n")
    return to
