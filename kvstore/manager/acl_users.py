"""The manager's handling of ACL files.

It imports a file's users into a running cluster, and chooses its own login for a cluster that was
created with ``--acl-file``.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, cast

from kvstore.client.login import Login
from kvstore.errors import ForbiddenError, KVError
from kvstore.health.cluster_checks import ClusterStatus, describe_unsupported
from kvstore.health.reports import NodeReport
from kvstore.manager.node_client import query_node
from kvstore.node.access.acl_file import (
    NO_ADMINISTRATOR,
    AclFileError,
    AclLine,
    ImportedFile,
    has_administrator,
    may_change_users,
    may_manage,
    read_acl_file,
    read_first_users,
)
from kvstore.node.access.users import User, default_user, parse_stored_user
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.settings.config import Settings
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.text.progress_reports import ManagerError, Report, pluralize
lazy from kvstore.client import KVStoreClient

REPAIR_TIMEOUT_S: Final = 20.0  # for each ACL SETUSER, which may have to wait for an election
_NOT_DELETED: Final = "If you have removed lines, their users were NOT deleted:"
# Nodes of level 11 do not record which file a user came from. An import can meet them during a
# rolling upgrade, or after a rollback.
_TOO_OLD_TO_DELETE: Final = f"{_NOT_DELETED} that needs nodes of version 0.15.0. Send ACL DELUSER."


# ---- The manager's own login ---------------------------------------------------------------------


def login_for(settings: Settings) -> Login:
    """Return the login with which the manager connects to nodes that have these settings.

    With ``--acl-file``, the first of these that exists is used:

    1. The user that KV_USER names.
    2. ``default``, if a password is given.
    3. A user in the file who may manage the cluster, and has no password or an unhashed one.
    """
    login = Login.of(settings)
    if settings.acl_file is None:
        return login
    if os.environ.get("KV_USER"):
        own = Login.from_environment()
        return replace(login, user=own.user, password=own.password, password_file=own.password_file)
    if login.password or login.password_file:
        return login
    # A missing or invalid ACL file is no error here. Only a new cluster needs the file, because an
    # existing one has stored its users.
    with suppress(AclFileError):
        for line in _default_first(read_acl_file(settings.acl_file)):
            if may_manage(line.user) and not line.user.needs_password:
                is_default = line.user.name == DEFAULT_USER
                return login if is_default else replace(login, user=line.user.name, password="any")
            if may_manage(line.user) and line.password:
                return replace(login, user=line.user.name, password=line.password)
    return login


def check_login_to_new_cluster(settings: Settings) -> None:
    """Raises AclFileError if ``--acl-file`` is wrong, or would lock the manager out."""
    if settings.acl_file is None:
        return
    users = {line.user.name: line.user for line in _default_first(read_first_users(settings))}
    login = login_for(settings)
    user = users.get(login.user or DEFAULT_USER)
    if user is not None and may_manage(user):
        if not user.needs_password or (login.words and user.has_password(login.words[-1])):
            return
        if user.name == DEFAULT_USER and settings.password_file:
            return
    raise AclFileError(
        f"the users of {settings.acl_file} would lock this program out. Set KV_USER and "
        "KV_PASSWORD_FILE to the name and the password of one who has +@all"
    )


def _default_first(lines: Sequence[AclLine]) -> list[AclLine]:
    """Return the users that a new cluster gets from these lines, with ``default`` first.

    ``default`` is included even if the file does not define it.
    """
    by_name = {DEFAULT_USER: AclLine(0, default_user(), "")}
    return [*(by_name | {line.user.name: line for line in lines}).values()]


# ---- Import --------------------------------------------------------------------------------------


def import_users(path: Path, client: KVStoreClient, own_name: str, report: Report) -> None:
    """Create or replace the users of an ACL file, and delete those whose lines were removed.

    Nothing changes unless the whole file is valid. Each user is then set by its own write.
    ``own_name``, the user that ``client`` is logged in as, is set last, so an interrupted import
    can be repeated with the same login. Raises ManagerError or KVError.
    """
    lines = _read_for_import(path)
    before = _users_of(client)
    if not has_administrator((before | {line.user.name: line.user for line in lines}).values()):
        raise ManagerError(f"{path}: {NO_ADMINISTRATOR}\nNo user was changed.")
    # The deletions need an administrator's rights, so they come before the own user's line. But if
    # that line leaves the file without an administrator, the node must see its effect first, or it
    # might delete the last one.
    last = [line for line in lines if line.user.name == own_name]
    if not has_administrator(line.user for line in lines):
        last = []
    first = sorted(
        (line for line in lines if line not in last), key=lambda line: line.user.name == own_name
    )
    _set_users(path, client, first, 0, len(lines))
    notes = _revoke_unlisted(path, lines, client)
    _set_users(path, client, last, len(first), len(lines))
    replaced = sum(line.user.name in before for line in lines)
    report(
        f"{pluralize(len(lines), 'user')} imported: {len(lines) - replaced} new, {replaced} replaced."
    )
    for note in notes:
        report(note)
    for line in lines:
        # Tell the operator if the import has changed the user that they are logged in as. That user
        # may have been defined only in the nodes' ACL file, and so be missing from ``before``. Then
        # there is nothing to compare, and no notice.
        is_own = line.user.name == own_name and own_name in before
        if is_own and (note := _login_note(before[own_name], line.user)):
            report(note)


def _set_users(
    path: Path, client: KVStoreClient, lines: Sequence[AclLine], done_before: int, count: int
) -> None:
    for done, line in enumerate(lines, done_before):
        try:
            client.execute("ACL", "SETUSER", line.user.name, "reset", *_rules(line))
        except KVError as error:
            raise _interrupted(path, line, error, done, count) from error


def _revoke_unlisted(path: Path, lines: Sequence[AclLine], client: KVStoreClient) -> list[str]:
    """Delete the users whose lines were removed, and return what to tell the operator."""
    file = ImportedFile.summarize(path, (line.user for line in lines))
    try:
        revoked, kept = cast(list[list[bytes]], client.execute("ACL", "LOAD", *file.encode()))
    except ForbiddenError:
        return [f"{_NOT_DELETED} this login may not run ACL LOAD and ACL DELUSER."]
    except KVError as error:
        if "wrong number of arguments" in str(error):
            return [_TOO_OLD_TO_DELETE]
        raise ManagerError(
            f"{path}: {str(error).rstrip('.')}. Then run the same command"
        ) from error
    return _describe_revoked([*map(decode_arg, revoked)], [*map(decode_arg, kept)])


def revoke_unlisted_by_secret(file: ImportedFile, status: ClusterStatus, report: Report) -> None:
    """Delete the users that an ACL file no longer lists, authenticating with the cluster secret.

    Call ``use_cluster_secret`` first. Raises ManagerError.
    """
    command = " ".join(("ACL LOAD", *file.encode()))
    for node in _list_serving_nodes(status):
        try:
            reply = query_node(node.address, command, REPAIR_TIMEOUT_S)
        except (OSError, ValueError) as error:
            raise ManagerError(
                f"can't delete the users removed from {file.path}: {error}"
            ) from error
        if "commands" not in reply:  # A node of level 11 lists the commands that it knows.
            for note in _describe_revoked(*cast(list[list[str]], reply["value"])):
                report(note)
            return
    report(_TOO_OLD_TO_DELETE)


def _describe_revoked(revoked: Sequence[str], kept: Sequence[str]) -> list[str]:
    notes = []
    if deleted := [name for name in revoked if name != DEFAULT_USER]:
        notes.append(f"Deleted, because the file no longer lists them: {', '.join(deleted)}.")
    if DEFAULT_USER in revoked:
        notes.append("The user default has lost the passwords of its removed line.")
    if kept:
        notes.append(
            f"Not deleted, because they came from a file with another path: {', '.join(kept)}. "
            "To delete them, remove their lines there and import that file, or send ACL DELUSER."
        )
    return notes


def _list_serving_nodes(status: ClusterStatus) -> list[NodeReport]:
    """Return the data nodes that can change users, with the primary first."""
    nodes = [each for each in status.live_data_nodes if each.serving and not each.problem]
    return sorted(nodes, key=lambda node: node.node_id != status.primary)


def repair_users(path: Path, status: ClusterStatus, report: Report) -> None:
    """Set the users of an ACL file, authenticating with the cluster secret instead of a login.

    Call ``use_cluster_secret`` first. The cluster must have a primary. Raises ManagerError.
    """
    if unsupported := status.unsupported_nodes:
        raise ManagerError(
            f"no user was changed, because {describe_unsupported(unsupported)}. Stop all nodes, and "
            "start them with this release"
        )
    lines = _read_for_import(path)
    node = _list_serving_nodes(status)[0]
    for done, line in enumerate(lines):
        command = f"ACL SETUSER {line.user.name} reset {b' '.join(_rules(line)).decode()}"
        try:
            query_node(node.address, command, REPAIR_TIMEOUT_S)
        except (OSError, ValueError) as error:
            raise _interrupted(path, line, error, done, len(lines)) from error
    report(
        f"{pluralize(len(lines), 'user')} set with the cluster secret; {node.node_id} has logged it."
    )


def _read_for_import(path: Path) -> list[AclLine]:
    """Read the users of an ACL file. Raises ManagerError if the file is invalid."""
    try:
        return read_acl_file(path)
    except AclFileError as error:
        raise ManagerError(f"{error}\nNo user was changed.") from None


def _rules(line: AclLine) -> list[bytes]:
    """Return the ACL SETUSER rules that define this line's user, with passwords as hashes.

    The user ``default`` also gets its password in plain text, because a node may have the same
    password in its own settings. If such a node got only the hash, it would assume that the hash
    was copied from ACL LIST, and would not store it.
    """
    is_given = line.password and line.user.name == DEFAULT_USER
    return encode_arg(f"{line.user.text} >{line.password}" if is_given else line.user.text).split()


def _interrupted(
    path: Path, line: AclLine, error: Exception, done: int, count: int
) -> ManagerError:
    return ManagerError(
        f"{path}: line {line.number}: {str(error).rstrip('.')}. {done} of {count} users are set. "
        "To continue, run the same command"
    )


def _users_of(client: KVStoreClient) -> dict[str, User]:
    listed = cast(list[bytes], client.execute("ACL", "LIST"))
    rows = (decode_arg(row).split(" ", 2) for row in listed)
    return {name: parse_stored_user(name, rules) for _, name, rules in rows}


def _login_note(old: User, new: User) -> str:
    """Return a notice if the import has changed the importing user's password or rights, or ""."""
    if not may_change_users(new):
        return (
            f"The user {new.name} can't manage the cluster any more. From now on, set KV_USER and "
            "KV_PASSWORD_FILE for one who can."
        )
    if old.needs_password and not new.needs_password:
        return (
            f"The user {new.name} is now `nopass`. The passwords of --password-file stay in force."
        )
    if new.needs_password and {*new.passwords} != {*old.passwords}:
        return f"The user {new.name} has a new password. From now on, set KV_PASSWORD_FILE to a file with it."
    return ""
