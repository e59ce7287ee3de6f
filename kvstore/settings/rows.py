"""``Setting``: the declaration of one setting. ``kvstore/settings/config.py`` declares them all."""

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from typing import Any

from kvstore.settings.value_types import ValueType


class Scope(Enum):
    """Which nodes are affected when CONFIG SET changes a setting."""

    START = auto()  # CONFIG SET can't change the setting; that takes a restart
    # CONFIG SET changes the setting only on the node that gets the command, until that node
    # restarts. This is for settings that concern one machine.
    NODE = auto()
    # CONFIG SET changes the setting on all nodes. The new value survives restarts, and takes
    # precedence over a node's command-line flags.
    CLUSTER = auto()


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting, from which its flag, variable, TOML key, directive and CONFIG name are derived."""

    # The name from which the command-line flag, environment variable and TOML key are derived. For
    # a setting without a flag, it is the name of the Redis directive.
    name: str
    type: ValueType
    help: str = ""  # the text for --help; "" if the setting has no flag
    default: str = ""  # as one would type it; "" if there is none, or it is derived
    # If there is no fixed default, --help shows this text instead, such as "the same as --port".
    derived: str = "none"
    unset: object = None  # the value if the setting is not given and has no default
    redis: str = ""  # the name in a redis.conf and in CONFIG; "" if there is none
    scope: Scope = Scope.START
    # The name of the ``Service`` method to call after CONFIG SET has changed the value. It is empty
    # if the code reads the setting anew each time, so that nothing has to be called.
    apply: str = ""
    # An extra check for CONFIG SET. It gets the settings and the new value, and raises ValueError.
    check: Callable[[Any, Any], None] | None = None
    # The section heading in --help. If it is empty, the previous setting's heading is used.
    group: str = ""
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
    """Declare a setting that has a command-line flag. The arguments are those of ``Setting``."""
    return field(metadata={"row": Setting(*args, **keywords)})


def directive(
    name: str, kind: ValueType, default: str = "", scope: Scope = Scope.START, **keywords: Any
) -> Any:
    """Declare a dataclass field that has no flag, and is set by a redis.conf or CONFIG SET."""
    return flag(name, kind, "", default, redis=name, scope=scope, **keywords)


def rows_of(settings: type) -> tuple[Setting, ...]:
    """Collect the ``Setting`` declarations from the fields of the dataclass ``settings``.

    Each gets the name of its field. One without a --help heading gets that of the previous setting.
    """
    rows: list[Setting] = []
    for each in fields(settings):
        if row := each.metadata.get("row"):
            rows.append(replace(row, field=each.name, group=row.group or rows[-1].group))
    return tuple(rows)
