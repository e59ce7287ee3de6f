"""The job logic that the Python libraries share in ``test_full_cluster.py``.

``KIND`` selects what a job does. A job's argument is a name such as ``job-7.``, which lets the test
find the job in the stored data. Job 0 keeps its worker busy until the file ``LEDGER.go`` exists.
"""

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
    """Return a job's delay. Odd jobs become due while the server is full, and even ones later."""
    if KIND != "delayed" or not number:
        return 0
    return int(os.environ["DELAY_S"]) if number % 2 else 3600


def perform(name: str, enqueue: Callable[[str], object]) -> None:
    """Run a job. If it enqueues a child job, only the child records it as done."""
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
