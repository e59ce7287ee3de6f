"""Decorators that declare a command on keys, above the function that implements it.

    @commands.write("HINCRBY key field increment", "2.0.0 fast: RW access update", parse_hincrby)
    def hincrby(keys: Keyspace, key: bytes, field: bytes, amount: int) -> Reply:
        '''Adds to an integer in a field. Returns the result.'''

Everything else is derived from this: HELP, COMMAND, completion, ACL permissions, the docs' tables.

**The usage** gives the arity, the key positions (``key``, ``new-key``, ``source``, ``destination``,
``numkeys``), and whether the command can block (``timeout``).

**The notes** begin with the version that added the command. Its flags follow, and after a colon its
key flags: see ``CommandSpec`` for both.

**The parser** sees nothing but the arguments. It runs once at each node: when the request arrives,
or else when its entry is applied. The function must not change its result, which may be used again
(``kvstore/protocol/command.py``). It must find every mistake that needs no state: what it rejects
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
from kvstore.protocol.arguments import parse_block_timeout_ms, parse_canonical_int
from kvstore.protocol.command import options_of
from kvstore.protocol.command_spec import NO_KEYS, CommandSpec, KeyPositions
from kvstore.protocol.replies import Argv, Reply

# A declared function, as the store calls it.
CommandFunction = Callable[[Keyspace, Argv], Reply]
ArgumentParser = Callable[[Argv], object]

_F = TypeVar("_F", bound=Callable[..., Reply])
_R = TypeVar("_R", bound=Reply)
_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class _ParsedDecorator(Protocol[_T]):
    """Takes a function whose last parameter is of the type that the parser returns."""

    def __call__(
        self, function: Callable[[Keyspace, *_Args, _T], _R], /
    ) -> Callable[[Keyspace, *_Args, _T], _R]: ...


class _DeclareMethod(Protocol):
    """The signature of ``CommandGroup.read`` and ``write``. ``spec_args`` go to ``CommandSpec``."""

    @overload
    def __call__(
        self, usage: str, notes: str, parse: Callable[[Argv], _T], **spec_args: Any
    ) -> _ParsedDecorator[_T]: ...
    @overload
    def __call__(self, usage: str, notes: str, **spec_args: Any) -> Callable[[_F], _F]: ...


class CommandGroup:
    """The commands that a module declares. ``kvstore/commands/registry.py`` names each such module."""

    def __init__(self, group: str, level: int = 1) -> None:
        """``level`` is the default cluster level of the writes."""
        self.declared: list[tuple[CommandSpec, CommandFunction]] = []  # in the order of the file
        self.read = cast("_DeclareMethod", partial(self._declare, "read", group=group))
        self.write = cast(
            "_DeclareMethod", partial(self._declare, "write", group=group, level=level)
        )
        # The function that was declared last, and the index of its first command.
        self._last: tuple[object, int] = None, 0

    def _declare(
        self,
        kind: str,
        usage: str,
        notes: str,
        parse: ArgumentParser | None = None,
        **spec_args: Any,
    ) -> Callable[[_F], _F]:
        before, _, key_flags = notes.partition(": ")
        since, _, flags = before.partition(" ")

        def declare(function: _F) -> _F:
            summary = _help_summary(usage, function.__doc__ or "")
            spec = CommandSpec(
                **{**_parse_usage(usage, parse), **spec_args},
                parse=parse,
                usage=usage,
                flags=f"{kind} {flags}",
                since=since,
                summary=summary,
                key_flags=key_flags,
                function_validates="check" not in spec_args,
            )
            if mistake := _declaration_error(spec):
                raise TypeError(f"the declaration of '{usage}' {mistake}")
            if self._last[0] is not function:  # decorators are applied from the lowest one up
                self._last = function, len(self.declared)
            self.declared.insert(self._last[1], (spec, _bind_arguments(spec, function, parse)))
            return function

        return declare


_KEY_FLAGS: Final = re.compile(r"(RO|RW|OW|RM)( access)?( insert| update)?( delete)?")
_VERSION: Final = re.compile(r"(kv-)?[0-9.]+")


def _declaration_error(spec: CommandSpec) -> str:
    """What is wrong with a declaration, or "". A typo must not leave a key without ACL checks."""
    if not (spec.name.isupper() and _VERSION.fullmatch(spec.since)):
        return (
            "needs a name in capitals, and notes that begin with a version such as 7.0.0 or kv-0.6"
        )
    if not (flags := (CommandSpec.__doc__ or "").partition("Flags:")[2]):  # python -OO
        return ""
    if not spec.summary:
        return "needs a docstring, for HELP"
    if unknown := [flag for flag in spec.flags if f"``{flag}``" not in flags]:
        return (
            f"has the flag '{unknown[0]}': see kvstore/protocol/command_spec.py for the valid flags"
        )
    if wrong := [each for each in spec.key_flags if not _KEY_FLAGS.fullmatch(each)]:
        return f"says '{wrong[0]}' of a key, which has to match {_KEY_FLAGS.pattern}"
    has_several = spec.more_keys or spec.last_key != spec.first_key
    if len(spec.key_flags) > (2 if has_several else bool(spec.first_key)):
        return f"says more after the colon than it has keys. Keys are called {', '.join(sorted(_KEYS))}"
    return ""


def _help_summary(usage: str, docstring: str) -> str:
    first, *others = re.split(r"\n\s*\n|\n\s*(?=[A-Z_-]+: )", docstring)
    label = f"{usage.split()[0]}: "
    text = next((each for each in others if each.lstrip().startswith(label)), first)
    return " ".join(text.split()).removeprefix(label)


# ---- Parsing the usage -------------------------------------------------------------------------

_KEYS: Final = frozenset(("key", "new-key", "source", "destination"))
_OPTIONAL: Final = re.compile(r"\[[^\[\]]*\]")
# Matches ``<a|b>``, and captures the first alternative.
_CHOICE: Final = re.compile(r"<([^|<>]*)[^<>]*>")


def _parse_usage(usage: str, parse: ArgumentParser | None) -> dict[str, object]:
    """The arguments of ``CommandSpec`` that follow from a usage."""
    least = usage
    while "[" in least:
        least = _OPTIONAL.sub("", least)
    tokens = _CHOICE.sub(r"\1", least).split()
    found: dict[str, object] = {
        "arity": len(tokens) if least == usage else -len(tokens),
        "key_positions": _key_positions(usage),
    }
    if "numkeys" in tokens:
        step = 2 if "value" in tokens else 1
        found["more_keys"] = partial(_keys_after_numkeys, tokens.index("numkeys"), step)
    if "timeout" in tokens:
        at = -1 if tokens[-1] == "timeout" else tokens.index("timeout")
        found["wait_ms"] = lambda argv: parse_block_timeout_ms(argv[at])
    if parse is not None and ("EXAT" in usage or "unix-" in least):
        found["has_absolute_expiry"] = partial(_has_absolute_expiry, parse)
    return found


def _has_absolute_expiry(parse: Callable[[Argv], Any], argv: Argv) -> bool:
    expiry = options_of(argv, parse).expiry
    return expiry is not None and expiry.is_absolute


def _key_positions(usage: str) -> KeyPositions:
    """The positions of the keys that start at the first or second argument."""
    tokens = [*re.sub(r"\[(?=key|source)|\]", "", usage).split(), ""]
    first = next((at for at, token in enumerate(tokens[:3]) if token in _KEYS), 0)
    if not first or tokens[first - 1] == "numkeys":
        return NO_KEYS
    if re.search(r"\[key \w+ \.\.\.\]", usage):  # key-value pairs
        return first, -1, 2
    end = next(at for at in range(first, len(tokens)) if tokens[at] not in _KEYS)
    return first, end + 1 - len(tokens) if tokens[end] == "..." else end - 1, 1


def _keys_after_numkeys(at: int, step: int, argv: Argv) -> Argv:
    """The keys that follow numkeys at index ``at``; none if it is not a number."""
    count = max(parse_canonical_int(argv[at]) or 0, 0)
    return argv[at + 1 : at + 1 + count * step : step]


# ---- From a request to the parameters of a function --------------------------------------------


def _bind_arguments(
    spec: CommandSpec, function: Callable[..., Reply], parse: ArgumentParser | None
) -> CommandFunction:
    code = function.__code__
    names = code.co_varnames[1 : code.co_argcount - (parse is not None)]
    if parse is None and names == ("argv",):
        return function
    positions = _parameter_positions(spec, names, function.__annotations__)
    if parse is None:
        return _BINDERS[min(len(positions), 4)](function, *positions)
    return _PARSING_BINDERS[min(len(positions), 4)](function, parse, *positions)


def _parameter_positions(
    spec: CommandSpec, names: Sequence[str], types: Mapping[str, object]
) -> list[int | slice]:
    """The index or slice of argv for each named parameter."""
    tokens = spec.usage.partition(" [")[0].replace("-", "_").split()
    positions: list[int | slice] = []
    at = 0
    for name in names:
        if name == "argv":
            positions.append(slice(None))
        elif name in tokens:
            if types.get(name, "bytes") not in (bytes, "bytes"):
                raise TypeError(
                    f"'{name}' of '{spec.usage}' is bytes: anything else needs a parser"
                )
            at = tokens.index(name)
            positions.append(at)
        elif name == names[-1] and spec.arity < 0 and types.get(name) not in (bytes, "bytes"):
            positions.append(slice(at + 1, None))
        else:
            raise TypeError(
                f"'{spec.usage}' has no word for the parameter '{name}'. One in brackets needs a parser"
            )
    return positions


# By the number of parameters. The last one takes any number, but a call with ``*`` is three times
# as slow.
_BINDERS: Final[Sequence[Callable[..., CommandFunction]]] = (
    lambda do: lambda keys, argv: do(keys),
    lambda do, a: lambda keys, argv: do(keys, argv[a]),
    lambda do, a, b: lambda keys, argv: do(keys, argv[a], argv[b]),
    lambda do, a, b, c: lambda keys, argv: do(keys, argv[a], argv[b], argv[c]),
    lambda do, *positions: lambda keys, argv: do(keys, *[argv[at] for at in positions]),
)
_PARSING_BINDERS: Final[Sequence[Callable[..., CommandFunction]]] = (
    lambda do, parse: lambda keys, argv: do(keys, options_of(argv, parse)),
    lambda do, parse, a: lambda keys, argv: do(keys, argv[a], options_of(argv, parse)),
    lambda do, parse, a, b: lambda keys, argv: do(keys, argv[a], argv[b], options_of(argv, parse)),
    lambda do, parse, a, b, c: (
        lambda keys, argv: do(keys, argv[a], argv[b], argv[c], options_of(argv, parse))
    ),
    lambda do, parse, *positions: (
        lambda keys, argv: do(keys, *[argv[at] for at in positions], options_of(argv, parse))
    ),
)
