"""Parses untrusted JSON, with a limit on nesting.

Python's JSON parser is recursive, and raises RecursionError at a depth that depends on the thread's
stack. So the brackets are counted first, which gives every node the same limit. Use plain
``json.loads`` only for data that this program has written itself.

No I/O.
"""

import json
import re
from array import array
from itertools import accumulate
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
    # Removing the empty ones is slow, and matters only for a text that is near the limit.
    return _measure_depth(text) > depth_max and _measure_depth(_EMPTY.sub("", text)) > depth_max


def _measure_depth(text: str) -> int:
    """Return the most brackets that are open at once, outside of strings.

    Each step is one pass in C, because a Python loop over the tokens takes longer than the parser.
    After a syntax error the count may be wrong, but the parser stops there.
    """
    data = text.encode("utf-8", "surrogatepass")
    if b"\\" in data:
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Keep only quotes and brackets. Most strings are then empty, and can be dropped at once.
    marks = data.translate(_STEPS, _OTHER_BYTES).replace(b'""', b"")
    steps = b"".join(marks.split(b'"')[::2])
    return max(accumulate(array("b", steps)), default=0)


_EMPTY: Final = re.compile(r"\[[ \t\n\r]*+\]|\{[ \t\n\r]*+\}")
# Turns an opening bracket into the signed byte 1, and a closing bracket into -1.
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHER_BYTES: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')
