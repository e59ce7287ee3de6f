"""Refuses to create a cluster that needs no password, although its operator has given one.

Rule 1: only something new is refused: a node's first start, a new cluster or a restore. A node that
has data starts as before, because its clients may depend on being let in.

Rule 2: an explicit ``user default on nopass`` in an ACL file is respected.

The server and ``kv-cluster`` both call these checks. Each raises ConfigError.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.node.access.users import User, replicated_user
from kvstore.node.persistence.snapshots import read_system_value
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.protocol.arguments import encode_arg
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.container import (
    IMAGE_ARGUMENT_VARIABLES,
    OWN_PASSWORD_VARIABLES,
    PASSWORD_VARIABLES,
)
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.system_keys import HAS_NODE_PASSWORD, USER

_GIVE_PASSWORD: Final = "Give every node --password-file FILE (with kv-cluster, after --)"

# Returns the value of a system key in a backup, or None if the key is not set.
ReadSystemKey = Callable[[bytes], bytes | None]


def find_unused_variable(settings: Settings, environ: Mapping[str, str]) -> str:
    """Return the name of a variable whose password does not protect these nodes, or ""."""
    if _demands_login(settings) or settings.has_first_users or settings.witness:
        return ""
    # Redis ignores the variables of its images, so a node that replaces it does too. In our image,
    # they have become the node's password by now.
    if settings.redis.is_given:
        return next(filter(environ.get, OWN_PASSWORD_VARIABLES), "")
    flags = (name for name in IMAGE_ARGUMENT_VARIABLES if "requirepass" in environ.get(name, ""))
    return next(filter(environ.get, (*PASSWORD_VARIABLES, *flags)), "")


def check_variables(settings: Settings, environ: Mapping[str, str]) -> None:
    """Refuse a new node if it would ignore the password in a variable."""
    if name := find_unused_variable(settings, environ):
        raise ConfigError(
            f"{name} is set, but gives a node no password, so local clients would need none. "
            f"{_GIVE_PASSWORD}, or unset {name}"
        )


def check_first_users(settings: Settings, users: Iterable[User]) -> None:
    """Refuse a new cluster whose users have passwords, if ``default`` is left open by omission."""
    by_name = {user.name: user for user in users}
    if DEFAULT_USER in by_name or _demands_login(settings):
        return
    if any(user.passwords for user in by_name.values()):
        raise ConfigError(
            f"{settings.acl_file or 'the configuration'} has no line for the user default, who would "
            "have all permissions without a password. Add `user default off`, or give it a "
            "password. To leave it open, add `user default on nopass ~* &* +@all`"
        )


def check_backup_file(settings: Settings, path: Path, environ: Mapping[str, str]) -> None:
    """Like ``check_backup``, for a file. A pipe or a damaged file is left to the restore itself."""
    if path.is_file():
        with suppress(StateDbError, OSError):
            check_backup(settings, partial(read_system_value, path), environ)


def check_backup(settings: Settings, read: ReadSystemKey, environ: Mapping[str, str]) -> None:
    """Refuse a restore that would drop the old cluster's password, or ignore one in a variable."""
    default = replicated_user(DEFAULT_USER, read(USER + encode_arg(DEFAULT_USER)))
    if _demands_login(settings) or not (default and default.is_open):
        return
    if read(HAS_NODE_PASSWORD):
        raise ConfigError(
            "the backup's cluster had a password, and the restored one would have none. "
            f"{_GIVE_PASSWORD}. It may be a new password"
        )
    check_variables(settings, environ)


def _demands_login(settings: Settings) -> bool:
    return settings.has_password or settings.tls_auth_clients
