"""Refuses to create a cluster that needs no password, although its operator has given one.

Rule 1: only something new is refused: a node's first start, a new cluster or a restore. A node that
has data starts as before, because its clients may depend on being let in.

Rule 2: an explicit ``user default on nopass`` in an ACL file is respected, and so is
``--restore-unprotected``.

The server and ``kv-cluster`` both call these checks. Each raises ConfigError.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.node.access.protections import Protection, ReadSystemKey
from kvstore.node.access.users import User, replicated_user
from kvstore.node.persistence.snapshots import read_header, read_system_value
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.protocol.arguments import encode_arg
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.container import OWN_PASSWORD_VARIABLES
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.system_keys import USER
from kvstore.version import PASSWORD_RECORD_LEVEL

_GIVE_PASSWORD: Final = "Give every node --password-file FILE (with kv-cluster, after --)"

_OF_SETTINGS: Final = Protection.PASSWORD, Protection.CERTIFICATE
_ALLOW_OPEN: Final = (
    "To restore it open to all local users, add --restore-unprotected (with kv-cluster, before --)"
)


def find_unused_variable(settings: Settings, environ: Mapping[str, str]) -> str:
    """Return the name of a variable whose password does not protect these nodes, or ""."""
    if _demands_login(settings) or settings.has_first_users or settings.witness:
        return ""
    # Variables such as REDIS_PASSWORD are usually meant for an application's own Redis. They only
    # count in our image, where they have become the node's password by now.
    return next(filter(environ.get, OWN_PASSWORD_VARIABLES), "")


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
            level = read_header(path).cluster_level.level
            check_backup(settings, level, partial(read_system_value, path), environ)


def check_backup(
    settings: Settings, level: int, read: ReadSystemKey, environ: Mapping[str, str]
) -> None:
    """Refuse a restore that may drop the old cluster's protection, or ignore a password variable.

    ``level`` is the backup's cluster level, and ``read`` reads its system keys.
    """
    default = replicated_user(DEFAULT_USER, read(USER + encode_arg(DEFAULT_USER)))
    if _demands_login(settings) or not (default and default.is_open):
        return
    if not settings.restore_unprotected:
        if had := [each.noun for each in _OF_SETTINGS if read(each.key)]:
            raise ConfigError(
                f"the backup's cluster had {' and '.join(had)}, and the restored one would have no "
                f"protection. {_GIVE_PASSWORD}. It may be a new password. {_ALLOW_OPEN}"
            )
        if level < PASSWORD_RECORD_LEVEL:
            raise ConfigError(
                "the backup is from before version 0.15.0, so it does not say whether its cluster "
                f"had a password. {_GIVE_PASSWORD}. {_ALLOW_OPEN}"
            )
    check_variables(settings, environ)


def _demands_login(settings: Settings) -> bool:
    return settings.has_password or settings.tls_auth_clients
