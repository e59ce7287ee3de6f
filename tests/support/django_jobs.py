"""Background tasks for the tests of the Django task backend."""

import os
import time
from pathlib import Path

from django.tasks import TaskContext, task

from kvstore.django.tasks import TaskBackend


class ShortLeases(TaskBackend):
    """A backend with short leases, so that a killed worker's task is soon retried."""

    lease_s = 3.0


# The @task decorator reads the backend from the settings.
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.support.django_settings")


@task
def add(*numbers: int) -> int:
    return sum(numbers)


@task(queue_name="email", priority=5)
async def greet(name: str) -> dict[str, str]:
    return {"said": f"Hello, {name}"}


@task
def divide(number: int) -> float:
    return 1 / number


@task
def make_object() -> object:
    return object()


@task(takes_context=True)
def count_attempts(context: TaskContext) -> object:
    return context.attempt


@task(takes_context=True)
def note(context: TaskContext, file: str, text: str, *, hangs: bool = False) -> None:
    """Append a line to a file. With ``hangs``, the first attempt then blocks forever."""
    with Path(file).open("a") as notes:
        notes.write(f"{text} {os.getpid()}\n")
    while hangs and context.attempt == 1:
        time.sleep(1)


def plain() -> None:
    """Do nothing. This name stays a plain function, because its task is bound to ``misnamed``."""


misnamed = task(plain)
