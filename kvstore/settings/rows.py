"""``Setting``: the declaration of one setting. ``kvstore/settings/config.py`` declares them all."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from typing import Any

from kvstore.settings.value_types import ValueType


class Scope(Enum):
    """Where CONFIG SET changes a setting."""

    START = auto()  # CONFIG SET can't change it; only a restart does
    NODE = auto()  # on one node, until it stops; for settings that concern one machine
    CLUSTER = auto()  # on all nodes, permanently, overriding their startup values


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting, from which its flag, variable, TOML key, directive and CONFIG name are derived."""

    # The name of the flag, the variable and the TOML key. For a setting without a flag, it is the
    # name of the Redis directive.
    name: str
    type: ValueType
    help: str = ""  # the text for --help; "" if the setting has no flag
    default: str = ""  # as one would type it; "" if there is none, or it is derived
    derived: str = "none"  # tells --help how the value is derived if there is no default
    unset: object = None  # the value if the setting is not given and has no default
    redis: str = ""  # the name in a redis.conf and in CONFIG; "" if there is none
    scope: Scope = Scope.START
    # The name of the ``Service`` method that applies a new value. Empty if no method is needed,
    # because the setting is read on each use.
    apply: str = ""
    # An extra check for CONFIG SET. It gets the settings and the new value, and raises ValueError.
    check: Callable[[Any, Any], None] | None = None
    group: str = ""  # the heading in --help; later settings inherit it
    field: str = ""  # the name of the field in ``Settings``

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
        """Parse the text that was given for this setting's flag. Raises ValueError."""
        return self.type.parse(text) if text or self.default else self.unset


def flag(*args: Any, **keywords: Any) -> Any:
    """Declare a dataclass field that has a flag. The arguments are those of ``Setting``."""
    return field(metadata={"row": Setting(*args, **keywords)})


def directive(
    name: str, kind: ValueType, default: str = "", scope: Scope = Scope.START, **keywords: Any
) -> Any:
    """Declare a dataclass field that has no flag, and is set by a redis.conf or CONFIG SET."""
    return flag(name, kind, "", default, redis=name, scope=scope, **keywords)


def rows_of(settings: type) -> tuple[Setting, ...]:
    """Return the ``Setting`` of each field of a dataclass, with ``field`` and ``group`` filled in."""
    rows: list[Setting] = []
    for each in fields(settings):
        if row := each.metadata.get("row"):
            rows.append(replace(row, field=each.name, group=row.group or rows[-1].group))
    return tuple(rows)
