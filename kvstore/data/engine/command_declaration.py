"""Decorators that declare a command on keys, above the function that implements it.

    @commands.write("HINCRBY key field increment", "2.0.0 fast: RW access update", parse_hincrby)
    def hincrby(keys: Keyspace, key: bytes, field: bytes, amount: int) -> Reply:
        '''Adds to an integer in a field. Returns the result.'''

Everything else is derived from this: HELP, COMMAND, completion, ACL permissions, the docs' tables.

**The usage** gives the arity, the key positions (``key``, ``new-key``, ``source``, ``destination``,
``numkeys``), and whether the command can block (``timeout``).

**The notes** begin with the version that added the command. Its flags follow, and after a colon its
key flags: see ``CommandSpec`` for both.

**The parser** sees nothing but the arguments. It runs before a write reaches the log, and again on
every node that applies the entry. It must find every mistake that needs no state: what it rejects
at apply time is taken for a command of a newer version. If the usage has ``EXAT`` or requires a
``unix-`` time, the ``expiry`` of its result tells whether a request has an absolute expiry.

**A limit**, or a slow check, belongs in ``check=``, which is not run again unless the function
fails. A limit raises TooLargeError, so that it can change without halting a node at an old entry.

**The function** gets the keyspace, then arguments by their names in the usage. An ``Argv`` with
another name gets all remaining arguments, ``argv`` the whole request. Last comes the parser's
result. A KVError that it raises is a reply, the same on every node.

**The docstring** begins with what HELP says. If several commands share a function, that is about
the first,
and each other one has a line such as ``HMSET: The same as HSET``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeVar, TypeVarTuple, cast, overload

from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.arguments import canonical_int, parse_wait_ms
from kvstore.protocol.command_spec import NONE, Command, KeyPositions
from kvstore.protocol.replies import Argv, Reply

# A declared function, as the store calls it.
Function = Callable[[Keyspace, Argv], Reply]
Parser = Callable[[Argv], object]

_F = TypeVar("_F", bound=Callable[..., Reply])
_R = TypeVar("_R", bound=Reply)
_T = TypeVar("_T")
_Words = TypeVarTuple("_Words")


class _Parsed(Protocol[_T]):
    """Takes a function whose last parameter is of the type that the parser returns."""

    def __call__(
        self, function: Callable[[Keyspace, *_Words, _T], _R], /
    ) -> Callable[[Keyspace, *_Words, _T], _R]: ...


class _Declare(Protocol):
    """The signature of ``CommandGroup.read`` and ``write``. ``spec_args`` go to ``CommandSpec``."""

    @overload
    def __call__(
        self, usage: str, notes: str, parse: Callable[[Argv], _T], **more: Any
    ) -> _Parsed[_T]: ...
    @overload
    def __call__(self, usage: str, notes: str, **more: Any) -> Callable[[_F], _F]: ...


class Commands:
    """The commands that a module declares. ``kvstore/commands/registry.py`` names each such module."""

    def __init__(self, group: str, level: int = 1) -> None:
        """``level`` is the default cluster level of the writes."""
        self.declared: list[tuple[Command, Function]] = []  # in the order of the file
        self.read = cast("_Declare", partial(self._declare, "read", group=group))
        self.write = cast("_Declare", partial(self._declare, "write", group=group, level=level))
        # The function that was declared last, and the index of its first command.
        self._last: tuple[object, int] = None, 0

    def _declare(
        self,
        kind: str,
        usage: str,
        notes: str,
        parse: Parser | None = None,
        **more: Any,
    ) -> Callable[[_F], _F]:
        before, _, uses = notes.partition(": ")
        since, _, flags = before.partition(" ")

        def declare(function: _F) -> _F:
            summary = _summary(usage, function.__doc__ or "")
            row = Command(
                **{**_read_usage(usage, parse), "check": parse, **more},
                usage=usage,
                flags=f"{kind} {flags}",
                since=since,
                summary=summary,
                uses=uses,
            )
            if mistake := _mistake(row):
                raise TypeError(f"the declaration of '{usage}' {mistake}")
            if self._last[0] is not function:  # decorators are applied from the lowest one up
                self._last = function, len(self.declared)
            self.declared.insert(self._last[1], (row, _bound(row, function, parse)))
            return function

        return declare


_USES: Final = re.compile(r"(RO|RW|OW|RM)( access)?( insert| update)?( delete)?")
_VERSION: Final = re.compile(r"(kv-)?[0-9.]+")


def _mistake(row: Command) -> str:
    """What is wrong with a declaration, or "". A typo must not leave a key without ACL checks."""
    if not (row.name.isupper() and _VERSION.fullmatch(row.since)):
        return (
            "needs a name in capitals, and notes that begin with a version such as 7.0.0 or kv-0.6"
        )
    if not (flags := (Command.__doc__ or "").partition("Flags:")[2]):  # python -OO
        return ""
    if not row.summary:
        return "needs a docstring, for HELP"
    if unknown := [flag for flag in row.flags if f"``{flag}``" not in flags]:
        return (
            f"has the flag '{unknown[0]}': see kvstore/protocol/command_spec.py for the valid flags"
        )
    if wrong := [each for each in row.uses if not _USES.fullmatch(each)]:
        return f"says '{wrong[0]}' of a key, which has to match {_USES.pattern}"
    has_several = row.more_keys or row.last_key != row.first_key
    if len(row.uses) > (2 if has_several else bool(row.first_key)):
        return f"says more after the colon than it has keys. Keys are called {', '.join(sorted(_KEYS))}"
    return ""


def _summary(usage: str, docstring: str) -> str:
    first, *others = re.split(r"\n\s*\n|\n\s*(?=[A-Z_-]+: )", docstring)
    label = f"{usage.split()[0]}: "
    text = next((each for each in others if each.lstrip().startswith(label)), first)
    return " ".join(text.split()).removeprefix(label)


# ---- Parsing the usage -------------------------------------------------------------------------

_KEYS: Final = frozenset(("key", "new-key", "source", "destination"))
_OPTIONAL: Final = re.compile(r"\[[^\[\]]*\]")
# Matches ``<a|b>``, and captures the first alternative.
_CHOICE: Final = re.compile(r"<([^|<>]*)[^<>]*>")


def _read_usage(usage: str, parse: Parser | None) -> dict[str, object]:
    """The arguments of ``CommandSpec`` that follow from a usage."""
    least = usage
    while "[" in least:
        least = _OPTIONAL.sub("", least)
    words = _CHOICE.sub(r"\1", least).split()
    found: dict[str, object] = {
        "arity": len(words) if least == usage else -len(words),
        "key_positions": _key_positions(usage),
    }
    if "numkeys" in words:
        step = 2 if "value" in words else 1
        found["more_keys"] = partial(_counted_keys, words.index("numkeys"), step)
    if "timeout" in words:
        at = -1 if words[-1] == "timeout" else words.index("timeout")
        found["wait_ms"] = lambda argv: parse_wait_ms(argv[at])
    if parse is not None and ("EXAT" in usage or "unix-" in least):
        found["names_unix_time"] = lambda argv: _is_absolute(parse(argv))
    return found


def _is_absolute(parsed: Any) -> bool:
    return parsed.expiry is not None and parsed.expiry.is_absolute


def _key_positions(usage: str) -> KeyPositions:
    """The positions of the keys that start at the first or second argument."""
    words = [*re.sub(r"\[(?=key|source)|\]", "", usage).split(), ""]
    first = next((at for at, word in enumerate(words[:3]) if word in _KEYS), 0)
    if not first or words[first - 1] == "numkeys":
        return NONE
    if re.search(r"\[key \w+ \.\.\.\]", usage):  # key-value pairs
        return first, -1, 2
    end = next(at for at in range(first, len(words)) if words[at] not in _KEYS)
    return first, end + 1 - len(words) if words[end] == "..." else end - 1, 1


def _counted_keys(at: int, step: int, argv: Argv) -> Argv:
    """The keys that follow numkeys at index ``at``; none if it is not a number."""
    count = max(canonical_int(argv[at]) or 0, 0)
    return argv[at + 1 : at + 1 + count * step : step]


# ---- From a request to the parameters of a function --------------------------------------------


def _bound(row: Command, function: Callable[..., Reply], parse: Parser | None) -> Function:
    code = function.__code__
    names = code.co_varnames[1 : code.co_argcount - (parse is not None)]
    if parse is None and names == ("argv",):
        return function
    places = _places(row, names, function.__annotations__)
    if parse is None:
        return _WITH_WORDS[min(len(places), 4)](function, *places)
    return _WITH_PARSED[min(len(places), 4)](function, parse, *places)


def _places(row: Command, names: Sequence[str], types: Mapping[str, object]) -> list[int | slice]:
    """The index or slice of argv for each named parameter."""
    words = row.usage.partition(" [")[0].replace("-", "_").split()
    places: list[int | slice] = []
    at = 0
    for name in names:
        if name == "argv":
            places.append(slice(None))
        elif name in words:
            if types.get(name, "bytes") not in (bytes, "bytes"):
                raise TypeError(f"'{name}' of '{row.usage}' is bytes: anything else needs a parser")
            at = words.index(name)
            places.append(at)
        elif name == names[-1] and row.arity < 0 and types.get(name) not in (bytes, "bytes"):
            places.append(slice(at + 1, None))
        else:
            raise TypeError(
                f"'{row.usage}' has no word for the parameter '{name}'. One in brackets needs a parser"
            )
    return places


# By the number of parameters. The last one takes any number, but a call with ``*`` is three times
# as slow.
_WITH_WORDS: Final[Sequence[Callable[..., Function]]] = (
    lambda do: lambda keys, argv: do(keys),
    lambda do, a: lambda keys, argv: do(keys, argv[a]),
    lambda do, a, b: lambda keys, argv: do(keys, argv[a], argv[b]),
    lambda do, a, b, c: lambda keys, argv: do(keys, argv[a], argv[b], argv[c]),
    lambda do, *places: lambda keys, argv: do(keys, *[argv[at] for at in places]),
)
_WITH_PARSED: Final[Sequence[Callable[..., Function]]] = (
    lambda do, parse: lambda keys, argv: do(keys, parse(argv)),
    lambda do, parse, a: lambda keys, argv: do(keys, argv[a], parse(argv)),
    lambda do, parse, a, b: lambda keys, argv: do(keys, argv[a], argv[b], parse(argv)),
    lambda do, parse, a, b, c: lambda keys, argv: do(keys, argv[a], argv[b], argv[c], parse(argv)),
    lambda do, parse, *places: (
        lambda keys, argv: do(keys, *[argv[at] for at in places], parse(argv))
    ),
)
