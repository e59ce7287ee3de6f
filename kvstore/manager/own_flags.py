"""A node's *own flags*: the settings of its last start that ``cluster.json`` does not have.

They come from a start by hand, or from variables: see ``kvstore/manager/last_start.py``.

Rule 1: a node keeps its own flags until the caller replaces or removes them. A value that is given
now wins, whether it comes from a flag, a variable or a file.
Rule 2: a node without data gets those that all other nodes have, so that it is no less protected.
Rule 3: what is not known is not guessed. The manager then refuses to start the node.
Rule 4: the manager prints what it keeps and what it drops, but no value that may be secret.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvstore.daemon.last_flags import PORT_FLAGS, SHARED, flag_name
from kvstore.manager.last_start import LastStart
from kvstore.settings.config import SETTINGS, ConfigError, Settings
from kvstore.settings.parsing import (
    flags_set_by_file,
    flags_set_by_variables,
    merged_flags,
    parse_settings,
)
from kvstore.settings.validation import check_files
from kvstore.settings.value_types import COMMAND

ROLE_FLAGS: Final = ("--learner", "--witness")
_NOT_INHERITED: Final = (
    *(*PORT_FLAGS, "--advertise-port", "--advertise-peer-port"),
    *("--http-port", "--unix-socket", *ROLE_FLAGS),
)
_MAY_BE_SECRET: Final = frozenset(row.flag for row in SETTINGS if row.type is COMMAND)


def inherit_start(others: Iterable[LastStart]) -> LastStart:
    """Apply rule 2. Where the nodes' values differ, the value is left out, as unknown."""
    starts = [each for each in others if "--witness" not in (each.flags or ())]
    nodes = [{flag_name(f): f for f in each.flags} for each in starts if each.flags is not None]
    flags = [
        flag if all(node[name] == flag for node in nodes) else f"{name}="
        for name, flag in (nodes[0] if nodes else {}).items()
        if name not in _NOT_INHERITED and all(name in node for node in nodes)
    ]
    is_known = all(each.is_known for each in starts if each.flags or each.is_unrecorded)
    return LastStart(flags, is_known, any(each.is_unrecorded for each in starts))


def kept_flags(
    last: Sequence[str],
    shared: Sequence[str],
    given: Sequence[str] | None,
    environ: Mapping[str, str],
) -> list[str]:
    """Those of a node's ``last`` flags that the ``shared`` ones lack, and that nothing replaces now."""
    if given is not None and not given:  # an empty list removes all flags
        return [flag for flag in last if flag in ROLE_FLAGS]
    replaced = flags_set_by_variables(environ) | flags_set_by_given_file(given)
    if (path := environ.get("KV_CONFIG")) and f"--config={Path(path).absolute()}" not in last:
        replaced |= flags_set_by_file(Path(path))
    replaced -= {*PORT_FLAGS}  # the manager's flags override a variable or a file that has these
    replaced |= {SHARED, *map(flag_name, given or ())}
    return [flag for flag in last if flag_name(flag) not in replaced and flag not in shared]


def flags_set_by_given_file(given: Sequence[str] | None) -> set[str]:
    """The names of the flags that the ``--config`` among these flags sets. Raises ConfigError."""
    for flag in merged_flags((), given) if given else ():
        if flag_name(flag) == "--config":
            return flags_set_by_file(Path(flag.partition("=")[2]))
    return set()


def format_flags(flags: Iterable[str]) -> str:
    """Join the flags for a person, without the values that may be secret."""
    return shlex.join(
        f"{flag_name(flag)}=..." if flag_name(flag) in _MAY_BE_SECRET else flag for flag in flags
    )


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
