"""ACL LOAD and ACL SAVE.

Without arguments, ACL LOAD is Redis' command: the users of all nodes become those of this node's ACL
file. With arguments, it is a step of ``kv-cluster import``, which has the file on its own machine.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.access.acl_file import AclFileError, ImportedFile, digest_users, read_acl_file
from kvstore.node.access.imported_users import add_source, read_sources
from kvstore.node.access.users import User
from kvstore.node.client_state.client import Client
from kvstore.node.server_commands.acl_commands import log_change
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.node.service.user_writer import Removals, UserWriter
from kvstore.protocol.arguments import encode_arg, printable, wrong_arity
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.system_keys import IMPORTED_USER
from kvstore.text import manual_links
from kvstore.version import USER_SOURCES_LEVEL

_NO_ACL_FILE: Final = (
    "This Redis instance is not configured to use an ACL file. You may want to specify users via the "
    "ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file "
    "set) in order to store users in the Redis configuration."
)


@handles("ACL SAVE")
def _refuse_to_save(client: Client, argv: Argv) -> Reply:
    if (path := client.service.settings.acl_file) is None:
        raise BadRequestError(_NO_ACL_FILE)
    raise BadRequestError(
        f"{path} is not written, because all nodes store the users anyway. To keep a change through "
        "ACL LOAD too, copy the user's line from ACL LIST into that file"
    )


@handles("ACL LOAD")
def _load_users(client: Client, argv: Argv) -> Reply:
    if len(argv) == 2:
        return _load_own_file(client)
    if error := client.service.access.refusal(client, [b"ACL", b"DELUSER", b"name"]):
        raise error
    return _revoke_unlisted_users(client, argv)


# ---- The node's own file -------------------------------------------------------------------------


def _load_own_file(client: Client) -> Reply:
    """Replace all users with those of this node's ACL file. Raises KVError or a RaftError."""
    service, writer = client.service, UserWriter(client.service)
    if (path := service.settings.acl_file) is None:
        raise BadRequestError(_NO_ACL_FILE)
    service.proposer.catch_up_for_change(None)
    try:
        lines = [each.user for each in read_acl_file(path)]
    except AclFileError as error:
        raise BadRequestError(f"{' '.join(str(error).split())}. No user was changed") from None
    _check_copy_is_not_outdated(service, lines)
    unlisted = {*writer.list_names()} - {each.name for each in lines}
    removals = {name: _list_hashes_from_file(service, name, path) for name in sorted(unlisted)}
    if not removals.get(DEFAULT_USER):
        removals.pop(DEFAULT_USER, None)
    is_deleted = client.user is not None and client.user.name in unlisted - {DEFAULT_USER}
    if is_deleted and writer.leaves_administrator(lines, removals):
        client.close_after_reply()
    for name in writer.apply_lines(lines, removals):
        log_change(client, "set" if writer.find(name) else "deleted", name)
    writer.record_own_version(lines)
    return OK


def _list_hashes_from_file(service: Service, name: str, path: Path) -> list[str]:
    return read_sources(service.store, name, path).get(os.path.abspath(path), [])


def _check_copy_is_not_outdated(service: Service, lines: Sequence[User]) -> None:
    """Raise BadRequestError if the users have come from a newer file than this node's."""
    writer, node = UserWriter(service), service.node
    history, digest, own_id = writer.read_history(), digest_users(lines), node.identity.member_id
    members = [each.member_id for each in node.membership.members]
    is_current = digest == history.digest
    is_newest = history.is_edit(digest, own_id) or (is_current and not history.edits)
    if is_newest or service.is_only_member:
        return
    is_revival = any(history.is_revival(each, writer.find(each.name)) for each in lines)
    if is_revival or (not is_current and history.is_outdated(digest, own_id, members)):
        raise BadRequestError(
            f"no user was changed, because {service.settings.acl_file} on {node.identity.node_id} "
            "has missed a change of the users. Copy the current file there. If this one is right, "
            f"apply it with {manual_links.cluster_command('import', 'FILE')}"
        )


# ---- An imported file ----------------------------------------------------------------------------


def _revoke_unlisted_users(client: Client, argv: Argv) -> Reply:
    """Execute the ACL LOAD of an import: delete the users that its file no longer lists.

    The user ``default`` only loses the file's passwords. The reply has two lists: the revoked
    users, and the unlisted users who stay because they came from another file of the same name.
    Raises KVError or a RaftError, and is then safe to repeat.
    """
    if len(argv) < 5:
        raise wrong_arity("acl|load")
    service, file = client.service, ImportedFile.decode(argv[2:])
    service.proposer.catch_up_for_change(None)
    writer, node_file = UserWriter(service), service.settings.acl_file
    node_path = "" if node_file is None else os.path.abspath(node_file)
    is_own_copy = node_file is not None and _digest_file(node_file) == file.digest
    paths = {file.path, node_path} if is_own_copy else {file.path}
    revoked, kept = _find_unlisted_users(service, file, paths)
    if revoked and not writer.leaves_administrator((), revoked):
        names = printable(encode_arg(", ".join(revoked)))
        raise BadRequestError(
            f"no user was deleted, because no administrator could log in without {names}. Add a "
            "line for a user with a password and +@all"
        )
    if service.store.cluster_level.level >= USER_SOURCES_LEVEL:
        for name in file.names:
            key, add = IMPORTED_USER + encode_arg(name), partial(add_source, file, name)
            service.proposer.update_system_key(key, add)
    # The caller's own user goes last, so that it can repeat an interrupted import.
    own_name = client.user.name if client.user else ""
    for name in sorted(revoked, key=lambda name: name == own_name):
        if name == own_name != DEFAULT_USER:
            client.close_after_reply()
        writer.revoke(name, revoked[name])
        log_change(client, "set" if name == DEFAULT_USER else "deleted", name)
        if node_path in paths:
            writer.record_line(name, None)
    if node_path in paths:
        writer.record_version(file.digest, (), is_own=is_own_copy)
    return [[printable(encode_arg(name)).encode() for name in each] for each in (revoked, kept)]


def _digest_file(path: Path) -> str:
    """Return the digest of an ACL file's users, or "" if the file is missing or invalid."""
    with suppress(AclFileError):
        return digest_users(each.user for each in read_acl_file(path))
    return ""


def _find_unlisted_users(
    service: Service, file: ImportedFile, paths: set[str]
) -> tuple[Removals, list[str]]:
    """Return the users that came from one of ``paths``, and that ``file`` does not list.

    The second result has the unlisted users that came from another file of the same name.
    """
    revoked, kept = {}, []
    for name in sorted({*UserWriter(service).list_names()} - {*file.names}):
        sources = read_sources(service.store, name, service.settings.acl_file)
        if matching := sources.keys() & paths:
            revoked[name] = {each for path in matching for each in sources[path]}
        elif name != DEFAULT_USER and Path(file.path).name in {Path(p).name for p in sources}:
            kept.append(name)
    return revoked, kept
