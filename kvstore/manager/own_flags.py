"""A node's *own flags*: the settings of its last start that ``cluster.json`` does not have.

They come from a start by hand, or from variables: see ``kvstore/daemon/last_flags.py``.

Rule 1: a node keeps its own flags until the caller replaces or removes them.
Rule 2: a node without data gets those that all other nodes have, so that it is no less protected.
Rule 3: what is not known is not guessed. The manager then refuses to start the node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvstore.daemon.last_flags import SHARED, flag_name, read_last_flags
from kvstore.settings.config import SETTINGS, ConfigError, Settings
from kvstore.settings.parsing import parse_settings
from kvstore.settings.validation import check_files

_NOT_INHERITED: Final = (
    *("--port", "--peer-port", "--advertise-port", "--advertise-peer-port"),
    *("--http-port", "--unix-socket", "--learner", "--witness"),
)


def inherited_flags(directories: Iterable[Path]) -> list[str]:
    """The flags of rule 2. Where the nodes' values differ, the value is left out, as unknown."""
    known = (flags for flags in map(read_last_flags, directories) if flags is not None)
    nodes = [{flag_name(f): f for f in flags} for flags in known if "--witness" not in flags]
    if not nodes:
        return []
    return [
        flag if all(node[name] == flag for node in nodes) else f"{name}="
        for name, flag in nodes[0].items()
        if name not in _NOT_INHERITED and all(name in node for node in nodes)
    ]


def kept_flags(
    last: Sequence[str],
    shared: Sequence[str],
    given: Sequence[str] | None,
    environ: Mapping[str, str],
) -> list[str]:
    """Those of a node's ``last`` flags that the ``shared`` ones lack, and that nothing replaces now."""
    if given is not None and not given:  # an empty list removes all flags
        return [flag for flag in last if flag in ("--learner", "--witness")]
    replaced = {SHARED, *map(flag_name, given or ())}
    replaced |= {row.flag for row in SETTINGS if environ.get(row.variable)} - {*_NOT_INHERITED}
    return [flag for flag in last if flag_name(flag) not in replaced and flag not in shared]


def usable_settings(flags: Sequence[str], environ: Mapping[str, str]) -> Settings:
    """The settings, without the unknown values. Raises ConfigError if their files can't be used."""
    settings = parse_settings([f for f in flags if f != SHARED and not is_unknown(f)], environ)
    try:
        check_files(settings)
    except PermissionError as error:
        raise ConfigError(str(error)) from error
    return settings


def is_unknown(flag: str) -> bool:
    """Whether the node has had this flag with a value that is not recorded."""
    return flag == f"{flag_name(flag)}="
