"""Counts the bytecodes that a Python process executes, if this directory is on its PYTHONPATH.

The count is a memory-mapped file in BYTECODE_COUNTS_DIRECTORY, which other processes can read at any
time. The script worker may not open or write files, but it can keep a mapping.
"""

import mmap
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType

with Path(os.environ["BYTECODE_COUNTS_DIRECTORY"], str(os.getpid())).open("w+b") as _file:
    _file.truncate(8)
    _count = memoryview(mmap.mmap(_file.fileno(), 8)).cast("Q")


def _on_call(frame: FrameType, _event: str, _arg: object) -> Callable[..., object]:
    frame.f_trace = _on_event  # the next line has no effect without it
    frame.f_trace_lines, frame.f_trace_opcodes = False, True
    return _on_event


def _on_event(_frame: FrameType, event: str, _arg: object) -> Callable[..., object]:
    if event == "opcode":
        _count[0] += 1  # CPython switches threads only at calls and loops
    return _on_event


threading.settrace(_on_call)
sys.settrace(_on_call)
