"""The jobs of ``applications.py`` for Celery, with results in the same server."""

import json
import os
import subprocess
import sys
import time

import celery

NAME = "benchmarks.clients.application_celery"
URL = os.environ["REDIS_URL"]
app = celery.Celery(NAME, broker=URL, backend=URL)


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


def measure() -> dict[str, float]:
    """Return the seconds that each job took. A worker must be running."""
    double.delay(1).get()
    began_s = time.perf_counter()
    for number in range(100):
        double.delay(number).get()
    ended_s = time.perf_counter()
    seconds = {"100 tasks, each after the result of the last": ended_s - began_s}
    if "--brief" in sys.argv:
        return seconds
    began_s = time.perf_counter()
    found = celery.chord(double.s(number) for number in range(200))(total.s()).get()
    seconds["a chord of 200 tasks"] = time.perf_counter() - began_s
    assert found == 200 * 199
    return seconds


if __name__ == "__main__":
    # Mingling waits a second for other workers, at the start only.
    command = (sys.executable, "-m", "celery", "--app", NAME, "worker", "--without-mingle")
    subprocess.Popen(command, stdout=sys.stderr)
    print(json.dumps({"version": celery.__version__, "seconds": measure()}))
