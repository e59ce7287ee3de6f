"""Generates sample requests from the usage strings of HELP, so that each option appears once.

In a usage string, ``[...]`` is optional, and ``<...>`` requires one of its alternatives.
"""

import re
from collections.abc import Iterator
from typing import Final

from kvstore.store.data.packed_values import pack_value

_ARGUMENTS: Final = {
    **dict.fromkeys(("s", "seconds", "unix-seconds"), "4102444800"),
    **dict.fromkeys(("ms", "milliseconds", "unix-milliseconds"), "4102444800000"),
    **dict.fromkeys(("key", "pattern"), "k"),
    **dict.fromkeys(("value", "old", "message"), '{"a": 1}'),
    "name": "me",
    "digest": "0" * 16,
    "packed-values": pack_value(b"1", 0).decode(),
    "value...": "several words NX",
    **dict.fromkeys(
        ("increment", "decrement", "timeout-ms", "count", "index", "end", "bit", "n", "length"), "1"
    ),
    **dict.fromkeys(("stop", "max", "rank", "limit", "threshold", "id", "score", "weight"), "1"),
    **dict.fromkeys(("longitude", "latitude", "radius", "width", "height"), "1"),
    **dict.fromkeys(
        (
            "expected-version",
            "numreplicas",
            "cursor",
            "offset",
            "start",
            "frequency",
            "min",
            "idle-ms",
        ),
        "0",
    ),
    "revision": "0",
    "timeout": "0.001",
    "operation": "AND",
    "type": "u8",
    "section": "raft",
    "script": "return",
    "numkeys": "0",
    "numlocal": "0",
    "command": "get",
    "node-id": "node1",
}
_LIMITS: Final = {"min", "max", "start", "stop"}  # range bounds: "-" in lexicographic ranges
# Explicit requests for commands whose usage only says "subcommand" or needs specific arguments.
_SUBCOMMANDS: Final = {
    "ACL": ("ACL WHOAMI", "ACL CAT"),
    "AUTH": ("AUTH default password",),  # any password works, because none is set
    "CLIENT": ("CLIENT ID", "CLIENT SETNAME me"),
    "CLUSTER": ("CLUSTER", "CLUSTER INFO"),
    "COMMAND": ("COMMAND", "COMMAND COUNT", "COMMAND DOCS get"),
    "CONFIG": ("CONFIG GET port",),
    "LATENCY": ("LATENCY LATEST", "LATENCY HISTORY read"),
    "MEMBER": ("MEMBER LIST",),
    "MODULE": ("MODULE LIST",),
    "MEMORY": ("MEMORY USAGE k", "MEMORY USAGE k SAMPLES 0"),
    "OBJECT": ("OBJECT ENCODING k",),
    "PUBSUB": ("PUBSUB NUMPAT", "PUBSUB CHANNELS k"),
    "FUNCTION": ("FUNCTION FLUSH",),
    "HANDOVER": ("HANDOVER SHOW",),
    "SCRIPT": ("SCRIPT EXISTS sha1", "SCRIPT LOAD return"),
    "SENTINEL": ("SENTINEL MASTERS",),
    "SLOWLOG": ("SLOWLOG GET 5", "SLOWLOG LEN"),
    "XGROUP": ("XGROUP CREATE k group 0",),
    "XINFO": ("XINFO STREAM k",),
    "SESSION": ("SESSION OPEN", "SESSION CLOSE 1"),
    "ONCE": ("ONCE ACK 1 1",),
}

_OPENING: Final = re.compile(r"[\[<]")
_DEPTHS: Final = {"[": 1, "<": 1, "]": -1, ">": -1}


def requests(usage: str) -> list[list[str]]:
    """Return the requests for a usage: one for ``GETDEL key``, three for ``SET k v [NX|XX]``."""
    choices = _SUBCOMMANDS.get(usage.split()[0]) or _choices(of_keys(usage, 1))
    return [_filled([arg for arg in choice.split() if arg != "..."]) for choice in choices]


def _filled(args: list[str]) -> list[str]:
    """Replace each placeholder with a sample value."""
    is_by_name = any("LEX" in arg for arg in args)
    return [
        "-" if is_by_name and arg in _LIMITS else _ARGUMENTS.get(arg, arg.split("|")[0])
        for arg in args
    ]


def least(usage: str) -> str:
    """Return the usage without optional parts, and with the first of each required choice."""
    while opening := _OPENING.search(usage):
        start = opening.start()
        end = start + closing(usage[start:])
        choice = alternatives(usage[start + 1 : end])[0] if opening[0] == "<" else ""
        usage = usage[:start] + choice + usage[end + 1 :]
    return usage


def of_keys(usage: str, count: int) -> str:
    """Expand the key list of a usage to ``count`` keys, where the request must match that number.

    Counted lists of fields or ids get one element.
    """
    keys = "key " * count
    usage = usage.replace("numkeys key [key ...]", f"{count} {keys}")
    usage = usage.replace("numkeys key value [key value ...]", f"{count} " + "key value " * count)
    usage = usage.replace("key [key ...] id [id ...]", keys + "id " * count)
    usage = usage.replace("numids id [id ...]", "1 id")
    usage = re.sub(r"numfields (field( value)?) \[.*?\]", r"1 \1", usage)
    usage = usage.replace("version [version ...]", "0 " * count)
    return usage.replace("weight [weight ...]", "weight " * count)


def _choices(usage: str) -> Iterator[str]:
    """Yield one variant of the usage for each alternative in brackets, and one without options."""
    opening = _OPENING.search(usage)
    if not opening:
        yield usage
        return
    start = opening.start()
    end = start + closing(usage[start:])
    before, after = usage[:start], usage[end + 1 :]
    first, *others = alternatives(usage[start + 1 : end])
    if opening[0] == "[":
        first, others = "", [first, *others]
    for text in others:
        for chosen in _choices(text):
            yield f"{before}{chosen}{least(after)}"
    yield from _choices(f"{before}{first}{after}")


def closing(text: str) -> int:
    """Return the index of the bracket that closes the one at the start of ``text``."""
    depth = 0
    for at, char in enumerate(text):
        depth += _DEPTHS.get(char, 0)
        if not depth:
            return at
    raise ValueError(f"no closing bracket: {text}")


def alternatives(text: str) -> list[str]:
    """Split ``text`` at each ``|`` that is outside nested brackets."""
    found, depth = [""], 0
    for char in text:
        depth += _DEPTHS.get(char, 0)
        if char == "|" and not depth:
            found.append("")
        else:
            found[-1] += char
    return found
