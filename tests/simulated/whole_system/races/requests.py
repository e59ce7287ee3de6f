"""The requests of a round of races, and how they are sent and printed."""

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

Command = tuple  # A command's name and its arguments, each a ``str`` or an ``int``.

_RUN_ALL = """local replies = {}
for i, command in ipairs(cjson.decode(ARGV[1])) do replies[i] = redis.pcall(unpack(command)) end
return replies"""


@dataclass(frozen=True)
class Script:
    """A Lua script that runs these commands, and returns all their replies."""

    parts: tuple[Command, ...]
    name: str = "EVAL"
    declared_keys: tuple[str, ...] = ()


@dataclass(frozen=True)
class Transaction:
    """MULTI, these commands or scripts, and EXEC."""

    parts: tuple[Command | Script, ...]


Action = Command | Script | Transaction


class Failed(NamedTuple):
    """An error reply that follows from the data, such as WRONGTYPE."""

    code: str

    def __repr__(self) -> str:
        return f"-{self.code}"


@dataclass
class Request:
    """One atomic action of a client, and what the client has seen of it."""

    connection: str
    database: int
    action: Action
    began_s: float
    # Without an end, the outcome is unknown: the action takes effect at any later time, or never.
    ended_s: float = math.inf
    reply: object = None
    may_abort: bool = False  # Whether EXEC may fail although no watched key has changed.

    @property
    def is_answered(self) -> bool:
        return self.ended_s < math.inf

    def __str__(self) -> str:
        reply = repr(self.reply).replace("'", "") if self.is_answered else "unknown"
        return f"{self.connection} db{self.database}: {describe(self.action)} -> {reply}"


def describe(action: Action) -> str:
    if isinstance(action, Command):
        return " ".join(map(str, action))
    name = action.name if isinstance(action, Script) else "MULTI"
    return f"{name} {{{'; '.join(map(describe, action.parts))}}}"


def encode(action: Action) -> list[Command]:
    """Return the commands to send. The reply to the last one is the action's reply."""
    if isinstance(action, Transaction):
        return [("MULTI",), *(encode(part)[0] for part in action.parts), ("EXEC",)]
    if isinstance(action, Script):
        commands = json.dumps([[*map(str, part)] for part in action.parts])
        keys = action.declared_keys
        return [(action.name, _RUN_ALL, len(keys), *keys, commands)]
    return [action]


def list_commands(action: Action) -> Iterator[Command]:
    if isinstance(action, Command):
        yield action
    else:
        for part in action.parts:
            yield from list_commands(part)
