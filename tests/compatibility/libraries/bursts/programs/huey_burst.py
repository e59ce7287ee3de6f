"""Calls the tasks of ``huey_tasks.py``."""

from caller import make_calls
from huey_tasks import add, note

make_calls(note, lambda number: add(number, number)(blocking=True))
