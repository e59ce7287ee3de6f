"""Decorators that declare a command on keys, above the function that implements it.

    @commands.write("HINCRBY key field increment", "2.0.0 fast: RW access update", parse_hincrby)
    def hincrby(keys: Keyspace, key: bytes, field: bytes, amount: int) -> Reply:
        '''Adds to an integer in a field. Returns the result.'''

Everything else is derived from this: HELP, COMMAND, completion, ACL permissions, the docs' tables.

**The usage** is the first argument. It gives the arity, the key positions (``key``, ``new-key``,
``source``, ``destination``, ``numkeys``), and whether the command can block (``timeout``).

**The notes** are the second argument. They begin with the version that added the command. Its flags
follow, and after a colon its key flags: see ``CommandSpec`` for both.

**The parser** is the optional third argument. It sees only the request's arguments. It runs once on
each node. The node that receives the request runs it on arrival, and the other nodes run it when
they apply the log entry. The function must not modify the parser's result, which may be used again
(``kvstore/protocol/command.py``).

If a command can set an absolute expiry, the parser's result must have an attribute ``expiry``. That
applies if the usage has ``EXAT``, or a required argument whose name begins with ``unix-``.

The parser must find every mistake that needs no state, so that no such mistake gets into the log.
If it nevertheless rejects a command from the log, the node concludes that a newer version wrote
that command, and halts.

**A size limit**, or a slow check, belongs in ``check=``. That check runs when the request arrives.
Applying the log entry skips the check, unless the command fails. A size limit must raise
TooLargeError, because that error does not halt the node. A later version can then lower the limit,
and still apply old log entries that exceed it.

**The function** gets the keyspace first. Each further parameter gets the argument that has the same
name in the usage. A parameter named ``argv`` gets the whole request, and an ``Argv`` with any other
name gets all remaining arguments. The parser's result comes last. A KVError that the function
raises becomes the reply, and must be the same on every node.

**The docstring** begins with the text of HELP. If several commands share a function, that text
describes the first command, and each other command has a line such as ``HMSET: The same as HSET``.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast, overload

from kvstore.protocol.arguments import parse_block_timeout_ms, parse_canonical_int
from kvstore.protocol.command import Command, options_of
from kvstore.protocol.command_spec import NO_KEYS, CommandSpec, KeyPositions
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.keyspace import Keyspace

# The signature with which the store calls every command. An adapter picks the arguments of the
# declared function out of argv.
CommandFunction = Callable[[Keyspace, Argv], Reply]
ArgumentParser = Callable[[Argv], object]


class _ParsedDecorator[T](Protocol):
    """The decorator for a command with a parser, whose result is the function's last argument."""

    def __call__[*Args, R: Reply](
        self, function: Callable[[Keyspace, *Args, T], R], /
    ) -> Callable[[Keyspace, *Args, T], R]: ...


class _DeclareMethod(Protocol):
    """The signature of ``CommandGroup.read`` and ``write``. ``spec_args`` go to ``CommandSpec``."""

    @overload
    def __call__[T](
        self, usage: str, notes: str, parse: Callable[[Argv], T], **spec_args: Any
    ) -> _ParsedDecorator[T]: ...
    @overload
    def __call__[F: Callable[..., Reply]](
        self, usage: str, notes: str, **spec_args: Any
    ) -> Callable[[F], F]: ...


class CommandGroup:
    """The commands that a module declares. ``kvstore/store/commands/registry.py`` names each such module."""

    def __init__(self, group: str) -> None:
        self.declared: list[tuple[CommandSpec, CommandFunction]] = []  # in source order
        self.read = cast("_DeclareMethod", partial(self._declare, "read", group=group))
        self.write = cast("_DeclareMethod", partial(self._declare, "write", group=group))
        # The most recently declared function, and the index in ``declared`` of its first command.
        self._last: tuple[object, int] = None, 0

    def _declare[F: Callable[..., Reply]](
        self,
        kind: str,
        usage: str,
        notes: str,
        parse: ArgumentParser | None = None,
        **spec_args: Any,
    ) -> Callable[[F], F]:
        before, _, key_flags = notes.partition(": ")
        since, _, flags = before.partition(" ")

        def declare(function: F) -> F:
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
            # Several decorators on one function are applied from the bottom up. To list the
            # commands in source order, insert this one before those already declared for the same
            # function.
            if self._last[0] is not function:
                self._last = function, len(self.declared)
            self.declared.insert(self._last[1], (spec, _bind_arguments(spec, function, parse)))
            return function

        return declare


_KEY_FLAGS: Final = re.compile(r"(RO|RW|OW|RM)( access)?( insert| update)?( delete)?")
_VERSION: Final = re.compile(r"(kv-)?[0-9.]+")


def _declaration_error(spec: CommandSpec) -> str:
    """Return a description of the mistake in a declaration, or "" if there is none.

    The checks are strict because a typo could otherwise leave a key without ACL checks.
    """
    if not (spec.name.isupper() and _VERSION.fullmatch(spec.since)):
        return (
            "needs a name in capitals, and notes that begin with a version such as 7.0.0 or kv-0.6"
        )
    # The valid flags are read from the docstring of CommandSpec, which python -OO removes.
    if not (flags := (CommandSpec.__doc__ or "").partition("Flags:")[2]):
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
    """Derive arguments of ``CommandSpec``, such as the arity, from a command's usage string."""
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
    """Return the (first, last, step) of a command's keys in argv, derived from its usage string.

    Return NO_KEYS if neither argument 1 nor 2 is a key, or if the keys follow ``numkeys``.
    """
    tokens = [*re.sub(r"\[(?=key|source)|\]", "", usage).split(), ""]
    first = next((at for at, token in enumerate(tokens[:3]) if token in _KEYS), 0)
    if not first or tokens[first - 1] == "numkeys":
        return NO_KEYS
    if re.search(r"\[key \w+ \.\.\.\]", usage):  # key-value pairs
        return first, -1, 2
    end = next(at for at in range(first, len(tokens)) if tokens[at] not in _KEYS)
    return first, end + 1 - len(tokens) if tokens[end] == "..." else end - 1, 1


def _keys_after_numkeys(at: int, step: int, argv: Argv) -> Argv:
    """Return the keys that follow the numkeys argument at index ``at``; none if it is no number."""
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
    """Return the index or slice of argv that goes to each parameter of a command's function."""
    tokens = spec.usage.partition(" [")[0].replace("-", "_").split()
    positions: list[int | slice] = []
    at = 0
    for name in names:
        if name == "argv":
            positions.append(slice(None))
        elif name in tokens:
            if types.get(name, bytes) is not bytes:
                raise TypeError(
                    f"'{name}' of '{spec.usage}' is bytes: anything else needs a parser"
                )
            at = tokens.index(name)
            positions.append(at)
        elif name == names[-1] and spec.arity < 0 and types.get(name) is not bytes:
            positions.append(slice(at + 1, None))
        else:
            raise TypeError(
                f"'{spec.usage}' has no word for the parameter '{name}'. One in brackets needs a parser"
            )
    return positions


# ``_BINDERS[n]`` wraps a command function that takes n arguments, so that it can be called with the
# whole argv. The last wrapper could handle any n, but it unpacks a list with ``*``, which is three
# times as slow. The wrappers that most commands use inline ``options_of``.
_BINDERS: Final[Sequence[Callable[..., CommandFunction]]] = (
    lambda do: lambda keys, argv: do(keys),
    lambda do, a: lambda keys, argv: do(keys, argv[a]),
    lambda do, a, b: lambda keys, argv: do(keys, argv[a], argv[b]),
    lambda do, a, b, c: lambda keys, argv: do(keys, argv[a], argv[b], argv[c]),
    lambda do, *positions: lambda keys, argv: do(keys, *[argv[at] for at in positions]),
)
_PARSING_BINDERS: Final[Sequence[Callable[..., CommandFunction]]] = (
    lambda do, parse: lambda keys, argv: do(keys, options_of(argv, parse)),
    lambda do, parse, a: (
        lambda keys, argv: do(keys, argv[a], argv.options if type(argv) is Command else parse(argv))
    ),
    lambda do, parse, a, b: (
        lambda keys, argv: do(
            keys, argv[a], argv[b], argv.options if type(argv) is Command else parse(argv)
        )
    ),
    lambda do, parse, a, b, c: (
        lambda keys, argv: do(keys, argv[a], argv[b], argv[c], options_of(argv, parse))
    ),
    lambda do, parse, *positions: (
        lambda keys, argv: do(keys, *[argv[at] for at in positions], options_of(argv, parse))
    ),
)
