"""Hides large dicts of plain values from the garbage collector.

Python's collector visits every entry of every dict. A full collection stops all threads, and would
take 0.1 s for each million keys.
"""

import ctypes
from typing import Final

_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(
    ("PyObject_GC_UnTrack", ctypes.pythonapi)
)


def untrack[K: (bytes, int), V: (bytes, int, None)](table: dict[K, V]) -> dict[K, V]:
    """Return the same dict, which the collector skips from now on.

    It must never hold a container, because a reference cycle through it would never be freed.
    """
    _untrack(table)
    return table
