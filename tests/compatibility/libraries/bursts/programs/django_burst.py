"""Django's tasks, with the backend of KV Store, which works with Redis too."""

import time
from importlib import import_module

import ledger
from caller import make_calls
from django.tasks import task


@task
def note(number: int) -> None:
    ledger.note(number)


@task(priority=1)
def double(number: int) -> int:
    return 2 * number


def call(number: int) -> int:
    result = double.enqueue(number)
    while not result.is_finished:
        time.sleep(0.01)
        result.refresh()
    return result.return_value


def main() -> None:
    make_calls(note.enqueue, call)


if __name__ == "__main__":
    # A worker imports a task by the name of its module, so that name must not be __main__.
    import_module("django_burst").main()
