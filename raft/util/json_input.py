"""Parses untrusted JSON, with a limit on nesting.

Python's JSON parser is recursive. In Python 3.13, deep nesting overflows a thread's 1 MiB stack and
crashes the process before the recursion limit is reached. So the brackets are counted first. Use
plain ``json.loads`` only for data that this program has written itself.

No I/O.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

DEPTH_MAX: Final = 256
_DECODER: Final = json.JSONDecoder()


def parse_json(
    data: bytes | str, decoder: json.JSONDecoder = _DECODER, *, depth_max: int = DEPTH_MAX
) -> Any:
    """The value that ``data`` holds. Raises ValueError if it is no JSON, or nested too deep."""
    if isinstance(data, bytes):
        data = data.decode("utf-8-sig", "surrogatepass")
    if _is_too_deep(data, depth_max):
        raise ValueError(f"nested more than {depth_max} deep")
    try:
        return decoder.decode(data)  # ValueError also for integers of over 4300 digits
    except RecursionError as error:  # the caller's own stack was already deep
        raise ValueError("nested too deep") from error


def _is_too_deep(text: str, depth_max: int) -> bool:
    """Whether the JSON text is nested deeper than ``depth_max``.

    An empty array or an empty object does not count as a level.
    """
    if text.count("[") + text.count("{") <= depth_max:
        return False
    depth = 0
    for token in _TOKEN.finditer(text):
        depth += _STEPS.get(token[0], 0)
        if depth > depth_max:
            return True
    return False


# Matches strings, empty arrays, empty objects, and single brackets. An unterminated string matches
# to the end of the text, so that no byte is scanned more than twice.
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|\[[ \t\n\r]*+\]|\{[ \t\n\r]*+\}|[\[\]{}]', re.DOTALL)
_STEPS: Final = {"[": 1, "{": 1, "]": -1, "}": -1}
