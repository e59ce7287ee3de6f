"""The jobs of ``test_full_cluster.py``, for the Python libraries. ``KIND`` says what each job does.

A job's argument is a name such as ``job-7.``, by which the test finds it among the stored data. Job 0
is never delayed, and first keeps its worker busy until the test creates the file ``LEDGER.go``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from ledger import note

URL = os.environ["REDIS_URL"]
KIND = os.environ["KIND"]
LEDGER = os.environ["LEDGER"]


def name_of(number: int) -> str:
    return f"job-{number}."


def delay_s(number: int) -> int:
    """Half of the delayed jobs become due while the server is full, and the others much later."""
    if KIND != "delayed" or not number:
        return 0
    return int(os.environ["DELAY_S"]) if number % 2 else 3600


def perform(name: str, enqueue: Callable[[str], object]) -> None:
    """Run a job. One that enqueues another counts as done when that one is."""
    number = int(name.partition("-")[2].partition(".")[0])
    attempt = Path(f"{LEDGER}.{number}")
    is_first_attempt = not attempt.exists()
    attempt.touch()
    while not (number or Path(f"{LEDGER}.go").exists()):
        time.sleep(0.02)
    if KIND == "retries" and is_first_attempt:
        raise ConnectionError("the other service is down")
    elif KIND == "enqueues" and not name.endswith("child"):
        enqueue(f"{name}child")
    else:
        note(number)
