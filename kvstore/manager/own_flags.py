"""A node's *own flags*: the settings of its last start that are not in ``cluster.json``.

``cluster.json`` has only the flags that all nodes share. Own flags come from a start by hand, or
from environment variables. ``kvstore/manager/last_start.py`` finds them.

Rule 1: a node keeps its own flags until the user replaces or removes them. A value that is given
now wins, whether it comes from a flag, a variable or a config file.

Rule 2: a new node inherits the own flags that all other data nodes have, such as a password file,
so that it is no less protected. Ports, sockets and roles are not inherited.

Rule 3: the manager never guesses a flag's value. If one is unknown, it refuses to start the node.

Rule 4: the manager prints the flags that it keeps and drops, but no value that may be secret.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvstore.manager.last_start import LastStart
from kvstore.node.daemon.last_flags import PORT_FLAGS, SHARED, flag_name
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
    """Return the flags for a new node: each flag that all other data nodes have.

    If their values for a flag differ, we can't choose one. That flag is returned without a value,
    as ``--name=``.
    """
    starts = [each for each in others if "--witness" not in (each.flags or ())]
    nodes = [{flag_name(f): f for f in each.flags} for each in starts if each.flags is not None]
    flags = [
        flag if all(node[name] == flag for node in nodes) else f"{name}="
        for name, flag in (nodes[0] if nodes else {}).items()
        if name not in _NOT_INHERITED and all(name in node for node in nodes)
    ]
    is_known = all(each.is_known for each in starts)
    return LastStart(flags, is_known, any(each.is_unrecorded for each in starts))


def kept_flags(
    last: Sequence[str],
    shared: Sequence[str],
    given: Sequence[str] | None,
    environ: Mapping[str, str],
) -> list[str]:
    """Return the flags from a node's ``last`` start that it keeps for its next start.

    Flags in ``shared`` are left out, because all nodes get them anyway. So is any flag that the
    user now overrides: in ``given``, in an environment variable or in a config file.
    """
    if given is not None and not given:
        # The user's command ends in a bare ``--``. That drops all saved flags except --learner and
        # --witness.
        return [flag for flag in last if flag in ROLE_FLAGS]
    replaced = flags_set_by_variables(environ) | flags_set_by_given_file(given)
    if (path := environ.get("KV_CONFIG")) and f"--config={Path(path).absolute()}" not in last:
        replaced |= flags_set_by_file(Path(path))
    # Keep the port flags even if an environment variable or config file sets a port. The manager
    # passes ports on the command line, which overrides both.
    replaced -= {*PORT_FLAGS}
    replaced |= {SHARED, *map(flag_name, given or ())}
    return [flag for flag in last if flag_name(flag) not in replaced and flag not in shared]


def flags_set_by_given_file(given: Sequence[str] | None) -> set[str]:
    """If ``given`` includes ``--config FILE``, return the names of the flags that FILE sets.

    Raises ConfigError.
    """
    for flag in merged_flags((), given) if given else ():
        if flag_name(flag) == "--config":
            return flags_set_by_file(Path(flag.partition("=")[2]))
    return set()


def format_flags(flags: Iterable[str]) -> str:
    """Format the flags as a command line for display, hiding the values that may be secret."""
    return shlex.join(
        f"{flag_name(flag)}=..." if flag_name(flag) in _MAY_BE_SECRET else flag for flag in flags
    )


def usable_settings(flags: Sequence[str], environ: Mapping[str, str]) -> Settings:
    """Parse the flags into settings.

    A flag without a value (``--name=``) is skipped. A node's ``last-flags`` file has such flags in
    place of secrets.

    Raises ConfigError if the flags are invalid, or name a file that can't be used.
    """
    settings = parse_settings([f for f in flags if f != SHARED and not is_unknown(f)], environ)
    try:
        check_files(settings)
    except PermissionError as error:
        raise ConfigError(str(error)) from error
    return settings


def is_unknown(flag: str) -> bool:
    """Return whether this is a bare ``--name=``, which stands for a value that was not recorded."""
    return flag == f"{flag_name(flag)}="
