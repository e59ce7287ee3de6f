"""``Setting``: the row that declares one setting. The rows are in ``kvstore/settings/config.py``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from typing import Any

from kvstore.settings.value_types import ValueType


class Scope(Enum):
    """Where CONFIG SET changes a setting."""

    START = auto()  # nowhere: only a restart does
    NODE = auto()  # at one node, until it stops. For what concerns one machine
    CLUSTER = auto()  # at all nodes, for good, overriding their startup values


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting. Flag, variable, TOML key, directive, CONFIG parameter and docs derive from it."""

    name: str  # of the flag, the variable and the TOML key; without ``help``, the directive's
    type: ValueType
    help: str = ""  # "": it has no flag
    default: str = ""  # as one would type it; "" if there is none, or it is derived
    derived: str = "none"  # without a default: what it is derived from, for --help
    unset: object = None  # its value without a default
    redis: str = ""  # its name in a redis.conf and in CONFIG; "": it has none
    scope: Scope = Scope.START
    # The method of ``Service`` that applies a new value. "": its users read it each time.
    apply: str = ""
    # Raises ValueError if CONFIG SET can't have this value here. It gets the settings and the value.
    check: Callable[[Any, Any], None] | None = None
    group: str = ""  # the heading in --help, which holds for the following rows too
    field: str = ""  # of ``Settings``

    @property
    def flag(self) -> str:
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        return "KV_" + self.name.replace("-", "_").upper()

    @property
    def metavar(self) -> str:
        return self.type.metavar

    @property
    def default_text(self) -> str:
        return self.default or self.derived

    def parse(self, text: str) -> Any:
        """The value that a flag's text stands for. Raises ValueError."""
        return self.type.parse(text) if text or self.default else self.unset


def flag(*args: Any, **keywords: Any) -> Any:
    """Declare a dataclass field that has a flag. The arguments are those of ``Setting``."""
    return field(metadata={"row": Setting(*args, **keywords)})


def directive(
    name: str, kind: ValueType, default: str = "", scope: Scope = Scope.START, **keywords: Any
) -> Any:
    """Declare a dataclass field that only a redis.conf or CONFIG SET can give."""
    return flag(name, kind, "", default, redis=name, scope=scope, **keywords)


def rows_of(settings: type) -> tuple[Setting, ...]:
    """The rows of a dataclass, each with the name of its field and its group."""
    rows: list[Setting] = []
    for each in fields(settings):
        if row := each.metadata.get("row"):
            rows.append(replace(row, field=each.name, group=row.group or rows[-1].group))
    return tuple(rows)
