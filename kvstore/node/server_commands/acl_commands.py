"""AUTH and ACL, except for ``kvstore/node/server_commands/acl_file_commands.py``.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``. Users are
defined in ``kvstore/node/access/users.py``.
"""

import logging
import secrets
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Final

from kvstore.errors import BadRequestError, NoPrimaryError
from kvstore.node.access.command_rules import CATEGORIES, categories_of
from kvstore.node.access.copied_passwords import suspects, without_hashes
from kvstore.node.access.users import User, hash_password, new_user, with_rules
from kvstore.node.client_state.client import Client
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.node.service.service import Service
from kvstore.node.service.user_writer import UserWriter
from kvstore.protocol.arguments import (
    decode_arg,
    encode_arg,
    parse_int,
    printable,
    syntax_error,
)
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import OK, Argv, Double, Reply, SetReply
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.commands import registry
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.system_keys import OLD_DEFAULT_USER

log = logging.getLogger(__name__)

PASSWORD_BITS: Final = 256
PASSWORD_BITS_MAX: Final = 4096


@handles("AUTH")
def auth(client: Client, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise syntax_error()
    access = client.service.access
    if len(argv) == 2:
        default = access.find_user(DEFAULT_USER)
        if default is not None and not (default.needs_password or access.explain_closure()):
            raise BadRequestError(
                "AUTH <password> called without any password configured for the default user. Are "
                "you sure your configuration is correct?"
            )
    name = argv[1] if len(argv) == 3 else DEFAULT_USER.encode()
    client.service.log_in(client, name, argv[-1])
    return OK


# ---- ACL -----------------------------------------------------------------------------------------


def _all_users(client: Client) -> list[User]:
    service = client.service
    service.proposer.try_catch_up()
    return [*filter(None, map(service.access.find_user, UserWriter(service).list_names()))]


def _apply_rules(service: Service, name: str, rules: Sequence[bytes]) -> bool:
    """Apply the rules of ACL SETUSER, and return whether the user has changed.

    Raises KVError or a RaftError.
    """
    writer = UserWriter(service)
    if name != DEFAULT_USER:
        return writer.update(name, lambda old: with_rules(old or new_user(name), rules))
    own = service.access.node_hashes
    is_changed = writer.update(name, partial(_changed_default_user, rules, own))
    # Data from below level 11 may have a node's configured passwords in the replicated default user,
    # where they outlive the configuration. OLD_DEFAULT_USER lists the passwords that may be such
    # copies. A password that this command sets is intended, so take it off that list.
    if given := suspects(service.store) & _hashes_of(rules, b">"):
        forget = partial(without_hashes, hashes=given)
        service.proposer.update_system_key(OLD_DEFAULT_USER, forget)
    return is_changed


def _changed_default_user(rules: Sequence[bytes], own: Collection[str], old: User | None) -> User:
    """Return the ``default`` user as it is after applying the ACL SETUSER ``rules``.

    ``own`` holds the hashes of this node's passwords from --password-file or ``requirepass``. The
    rules can't remove those passwords. They are also not copied into the returned user, which is
    replicated to all nodes.
    """
    assert old is not None
    removed = _hashes_of(rules, b"<") | _hashes_of(rules, b"!")
    if removed & {*own} - {*old.passwords}:
        raise BadRequestError(
            "The password you are trying to remove comes from --password-file, requirepass or a "
            "variable: remove it there"
        )
    new = with_rules(old, rules)
    if new.is_on and _means_to_revoke(rules, old) and {*own} - {*new.passwords}:
        raise BadRequestError(
            "Nothing was changed, because the password from --password-file, requirepass or a "
            "variable would stay valid: change it there. To add a password, or to remove another "
            "one, use >PASSWORD or <PASSWORD"
        )
    # ACL LIST includes the hashes of this node's configured passwords, and tools feed that output
    # back into ACL SETUSER. Drop such hashes, so that a local password is not replicated by
    # accident.
    echoed = {*own} - {*old.passwords} - _hashes_of(rules, b">")
    return replace(new, passwords=tuple(each for each in new.passwords if each not in echoed))


def _means_to_revoke(rules: Sequence[bytes], old: User) -> bool:
    """Whether these rules are meant to end all passwords that the user ``default`` accepts.

    There are two exceptions. ``resetpass`` alone removes the stored passwords, if there are any. And
    an import defines the stored user anew, with ``reset`` and the hash of each password.
    """
    keywords = {rule.lower() for rule in rules}
    if b"reset" in keywords:
        return any(b"#" + each.encode() not in keywords for each in _hashes_of(rules, b">"))
    if keywords == {b"resetpass"} and old.passwords:
        return False
    return not keywords.isdisjoint((b"resetpass", b"nopass"))


def _hashes_of(rules: Sequence[bytes], sign: bytes) -> set[str]:
    """Return the password hashes in the ACL rules that begin with ``sign`` (>, < or !)."""
    rests = (rule[1:] for rule in rules if rule[:1] == sign)
    return {*map(decode_arg if sign == b"!" else hash_password, rests)}


def log_change(client: Client, what: str, name: str) -> None:
    by, shown = client.user.name if client.user else "", printable(encode_arg(name))
    log.info("user %s user=%s by=%s from=%s", what, shown, by, client.socket.origin)


@handles("ACL SETUSER")
def _set_user(client: Client, argv: Argv) -> Reply:
    if _apply_rules(client.service, name := decode_arg(argv[2]), argv[3:]):
        log_change(client, "set", name)
    return OK


def repair_user(service: Service, argv: Argv, host: str) -> None:
    """Execute ACL SETUSER without a login, for example to repair a lost password.

    The request comes from a tool on ``host`` that has proved that it knows the cluster secret.
    Raises KVError or a RaftError.
    """
    if service.settings.witness:
        raise NoPrimaryError("a witness has no users: ask another node")
    # Write the audit message first, because the change may be committed even if the calls below
    # raise.
    log.warning("user repair by the cluster secret user=%s from=%s", printable(argv[2]), host)
    _apply_rules(service, decode_arg(argv[2]), argv[3:])
    service.admin_changes.announce()


@handles("ACL DELUSER")
def _delete_users(client: Client, argv: Argv) -> Reply:
    if DEFAULT_USER.encode() in argv[2:]:
        raise BadRequestError("The 'default' user cannot be removed")
    if client.user is not None and encode_arg(client.user.name) in argv[2:]:
        client.close_after_reply()
    count = 0
    for name in map(decode_arg, argv[2:]):
        if UserWriter(client.service).delete(name):
            log_change(client, "deleted", name)
            count += 1
    return count


def _find_user(client: Client, name: bytes) -> User | None:
    """Look up a user, after briefly waiting for changes made through other nodes to apply here."""
    client.service.proposer.try_catch_up()
    return client.service.access.find_user(decode_arg(name))


@handles("ACL GETUSER")
def _get_user(client: Client, argv: Argv) -> Reply:
    user = _find_user(client, argv[2])
    if user is None:
        return None
    return {
        b"flags": SetReply(flag.encode() for flag in user.flags),
        b"passwords": [password.encode() for password in user.passwords],
        **_permission_fields(user),
        b"selectors": [_permission_fields(selector) for selector in user.selectors],
    }


def _permission_fields(user: User) -> dict[bytes, Reply]:
    return {
        b"commands": encode_arg(" ".join(user.command_rules)),
        b"keys": encode_arg(user.keys_text),
        b"channels": encode_arg(user.channels_text),
    }


@handles("ACL CAT")
def _acl_cat(client: Client, argv: Argv) -> Reply:
    if len(argv) == 2:
        return [name.encode() for name in CATEGORIES]
    check_max_args(argv, 3)
    wanted = printable(argv[2]).lower()
    if wanted not in CATEGORIES:
        raise BadRequestError(f"Unknown category '{printable(argv[2])}'")
    return [
        name.lower().encode()
        for spec in registry.TABLE
        for name in _acl_cat_command_names(wanted, spec)
    ]


def _acl_cat_command_names(category: str, spec: CommandSpec) -> list[str]:
    """Return the names that ACL CAT lists for a command and its subcommands."""
    names = [
        f"{spec.name}|{sub}" for sub in spec.subcommands if category in categories_of(spec, sub)
    ]
    # As in Redis, ACL CAT lists a bare container command such as CONFIG only under @slow. COMMAND
    # is listed normally, because it also works without a subcommand.
    is_listed = not spec.subcommands or category == "slow" or spec.name == "COMMAND"
    return [spec.name, *names] if is_listed and category in categories_of(spec) else names


@handles("ACL DRYRUN")
def _dry_run(client: Client, argv: Argv) -> Reply:
    user = _find_user(client, argv[2])
    if user is None:
        raise BadRequestError(f"User '{printable(argv[2])}' not found")
    if argv[3].upper() not in registry.SPECS_BY_NAME:
        raise BadRequestError(f"Command '{printable(argv[3])}' not found")
    denial = user.denial(registry.lookup(argv[3:]), argv[3:])
    if denial is None or denial.option:
        return OK
    verb = "run" if denial.reason == "command" else "access"
    text = f"has no permissions to {verb} the '{denial.object}' {denial.reason}"
    return b"User %b %b" % (argv[2], text.encode())


def _local_denials(service: Service, args: Argv) -> Iterator[bytes]:
    """Yield the newest entries of this node's ACL LOG, encoded. ``args[0]`` says how many.

    The Unix times are added only if ``args[1]`` asks for them. A node of level 11 can't read them.
    """
    now_s = service.clock.now_s()
    newest = sorted(service.access.denials.copy(), key=attrgetter("updated_s"))[::-1]
    for record in newest[: int(args[0])]:
        texts = record.reason, record.context, record.object, record.user, record.client
        fields = [b"%d" % record.count, *(each.encode("utf-8", "replace") for each in texts)]
        if args[1:]:
            updated_us = record.created_us + round(1e6 * (record.updated_s - record.began_s))
            fields += b"%d" % record.created_us, b"%d" % updated_us
        yield encode_argvs(round(1000 * (now_s - record.updated_s)), [fields])


def _reset_local_denials(service: Service, args: Argv) -> Sequence[bytes]:
    service.access.denials.clear()
    return []


_DENIALS_QUERY: Final = ClusterQuery("DENIALS", _local_denials, reads=True)
_RESET_DENIALS_QUERY: Final = ClusterQuery("FORGET DENIALS", _reset_local_denials)


@handles("ACL LOG")
def _acl_log(client: Client, argv: Argv) -> Reply:
    ask, count = client.service.cluster_queries.query_all, 10
    check_max_args(argv, 3)
    if len(argv) == 3:
        if argv[2].upper() == b"RESET":
            ask(_RESET_DENIALS_QUERY)
            return OK
        count = max(0, parse_int(argv[2]))
    found = chain.from_iterable(ask(_DENIALS_QUERY, b"%d" % count, b"TIMES").found)
    newest = sorted(map(decode_argvs, found), key=itemgetter(0))[:count]
    return [_describe_denial(age_ms, fields) for age_ms, [fields] in newest]


def _describe_denial(age_ms: int, fields: Argv) -> Reply:
    count, reason, context, what, user, info, *times = fields
    # A node of level 11 sends only the age.
    created_us, updated_us = (
        map(int, times) if times else [int(1e6 * time.time()) - 1000 * age_ms] * 2
    )
    return {
        b"count": int(count),
        b"reason": reason,
        b"context": context,
        b"object": what,
        b"username": user,
        b"age-seconds": Double(age_ms / 1000),
        b"client-info": info,
        b"entry-id": created_us,
        b"timestamp-created": created_us // 1000,
        b"timestamp-last-updated": updated_us // 1000,
    }


@handles("ACL GENPASS")
def _generate_password(client: Client, argv: Argv) -> Reply:
    bits = parse_int(argv[2]) if len(argv) > 2 else PASSWORD_BITS
    if not 0 < bits <= PASSWORD_BITS_MAX:
        raise BadRequestError(
            "ACL GENPASS argument must be the number of bits for the output password, a positive "
            f"number up to {PASSWORD_BITS_MAX}"
        )
    digits = (bits + 3) // 4
    return secrets.token_hex((digits + 1) // 2)[:digits].encode()


@handles("ACL LIST")
def _acl_list(client: Client, argv: Argv) -> Reply:
    return [encode_arg(f"user {each.name} {each.text}") for each in _all_users(client)]


@handles("ACL USERS")
def _acl_users(client: Client, argv: Argv) -> Reply:
    return [encode_arg(each.name) for each in _all_users(client)]


@handles("ACL WHOAMI")
def _acl_whoami(client: Client, argv: Argv) -> Reply:
    return encode_arg(client.user.name if client.user else "")
