"""AUTH and ACL.

The handlers follow the conventions of ``kvstore/handlers/server_commands.py``. Users are defined in
``kvstore/access/users.py``. SETUSER and DELUSER compute the resulting user first, and log only
that: no password, and nothing that two versions could interpret differently.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

from kvstore.access.command_rules import CATEGORIES, categories_of
from kvstore.access.users import User, new_user, with_rules
from kvstore.commands import registry
from kvstore.errors import BadRequestError, NotYetKnownError
from kvstore.handlers.subcommands import Subcommand, Subcommands, check_words
from kvstore.protocol.arguments import parse_int, printable, syntax_error, whole_text, word_of
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import OK, Argv, Reply, SetReply
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question
from kvstore.service.service import Service
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.state.entry_payload import decode_words, encode_words
from kvstore.state.store import USER
from kvstore.version import USERS_LEVEL

log = logging.getLogger(__name__)

PASSWORD_BITS: Final = 256
PASSWORD_BITS_MAX: Final = 4096


def auth(client: Client, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise syntax_error()
    access = client.service.access
    if len(argv) == 2:
        default = access.find(DEFAULT_USER)
        if default is not None and not default.needs_password:
            raise BadRequestError(
                "AUTH <password> called without any password configured for the default user. Are "
                "you sure your configuration is correct?"
            )
    name = argv[1] if len(argv) == 3 else DEFAULT_USER.encode()
    client.service.log_in(client, name, argv[-1])
    return OK


# ---- ACL -----------------------------------------------------------------------------------------


def _users(client: Client) -> list[User]:
    service = client.service
    service.proposals.catch_up_soon()
    with service.machine.lock:
        names = {DEFAULT_USER, *map(whole_text, service.store.user_names())}
    return [user for name in sorted(names) if (user := service.access.find(name)) is not None]


def _change(client: Client, name: bytes, change: Callable[[User | None], User | None]) -> bool:
    """Replace a user with ``change(user)``; None deletes it. Returns False if there was nothing to do."""
    service = client.service
    new: User | None = None

    def change_text(old: bytes) -> bytes | None:
        nonlocal new
        new = change(service.access.find(whole_text(name)) if old or name == b"default" else None)
        if new is None:
            return b"" if old else None
        level = service.store.agreement.level
        if level < new.level:
            raise NotYetKnownError.at(level, new.level)
        return word_of(new.stored_text)

    if not service.proposals.change_text(USER + name, USERS_LEVEL, change_text):
        return False
    what = "deleted" if new is None else "set"
    by = client.user.name if client.user else ""
    log.info("user %s user=%s by=%s from=%s", what, printable(name), by, client.link.address)
    # Once the primary has applied this, it accepts nothing under the old permissions.
    service.proposals.catch_up()
    return True


def _set_user(client: Client, argv: Argv) -> Reply:
    name = argv[2]
    _change(client, name, lambda old: with_rules(old or new_user(whole_text(name)), argv[3:]))
    return OK


def _delete_users(client: Client, argv: Argv) -> Reply:
    if DEFAULT_USER.encode() in argv[2:]:
        raise BadRequestError("The 'default' user cannot be removed")
    client.is_leaving |= client.user is not None and word_of(client.user.name) in argv[2:]
    return sum(_change(client, name, lambda _: None) for name in argv[2:])


def _find(client: Client, name: bytes) -> User | None:
    """Return a user, even one that another node has just set."""
    client.service.proposals.catch_up_soon()
    return client.service.access.find(whole_text(name))


def _get_user(client: Client, argv: Argv) -> Reply:
    user = _find(client, argv[2])
    if user is None:
        return None
    return {
        b"flags": SetReply(flag.encode() for flag in user.flags),
        b"passwords": [password.encode() for password in user.passwords],
        **_rights(user),
        b"selectors": [_rights(selector) for selector in user.selectors],
    }


def _rights(user: User) -> dict[bytes, Reply]:
    return {
        b"commands": word_of(" ".join(user.command_rules)),
        b"keys": word_of(user.keys_text),
        b"channels": word_of(user.channels_text),
    }


def _category(client: Client, argv: Argv) -> Reply:
    if len(argv) == 2:
        return [name.encode() for name in CATEGORIES]
    check_words(argv, 3)
    wanted = printable(argv[2]).lower()
    if wanted not in CATEGORIES:
        raise BadRequestError(f"Unknown category '{printable(argv[2])}'")
    return [name.lower().encode() for row in registry.TABLE for name in _names_in(wanted, row)]


def _names_in(category: str, row: Command) -> list[str]:
    """Return the names that ACL CAT lists for a command and its subcommands."""
    names = [f"{row.name}|{sub}" for sub in row.subcommands if category in categories_of(row, sub)]
    # In Redis a container is only @slow. COMMAND can be sent without a subcommand.
    is_listed = not row.subcommands or category == "slow" or row.name == "COMMAND"
    return [row.name, *names] if is_listed and category in categories_of(row) else names


def _dry_run(client: Client, argv: Argv) -> Reply:
    user = _find(client, argv[2])
    if user is None:
        raise BadRequestError(f"User '{printable(argv[2])}' not found")
    if argv[3].upper() not in registry.REQUESTS:
        raise BadRequestError(f"Command '{printable(argv[3])}' not found")
    denial = user.denial(registry.lookup(argv[3:]), argv[3:])
    if denial is None or denial.option:
        return OK
    if denial.reason == "command":
        return f"This user has no permissions to run the '{denial.object}' command".encode()
    return f"This user has no permissions to access the '{denial.object}' {denial.reason}".encode()


def _denials_here(service: Service, words: Argv) -> Sequence[bytes]:
    """Return this node's newest ACL denials, up to the given count, encoded for ``_acl_log``."""
    now_s = time.monotonic()
    newest = list(service.access.denials)[::-1][: int(words[0])]
    return [
        encode_words(
            round(1000 * (now_s - record.began_s)),
            [
                [
                    b"%d" % record.count,
                    *(record.reason.encode(), record.context.encode(), record.object.encode()),
                    record.user.encode("utf-8", "replace"),
                    record.client.encode("utf-8", "replace"),
                ]
            ],
        )
        for record in newest
    ]


def _forget_denials_here(service: Service, words: Argv) -> Sequence[bytes]:
    service.access.denials.clear()
    return []


_DENIALS: Final = Question("DENIALS", _denials_here, reads=True)
_FORGET_DENIALS: Final = Question("FORGET DENIALS", _forget_denials_here)


def _log(client: Client, argv: Argv) -> Reply:
    ask, count = client.service.all_nodes.ask, 10
    check_words(argv, 3)
    if len(argv) == 3:
        if argv[2].upper() == b"RESET":
            ask(_FORGET_DENIALS)
            return OK
        count = max(0, parse_int(argv[2]))
    found = chain.from_iterable(ask(_DENIALS, b"%d" % count).found)
    newest = sorted(map(decode_words, found), key=itemgetter(0))[:count]
    return [
        {
            b"count": int(times),
            b"reason": reason,
            b"context": context,
            b"object": what,
            b"username": user,
            b"age-seconds": b"%.3f" % (age_ms / 1000),
            b"client-info": info,
        }
        for age_ms, [(times, reason, context, what, user, info)] in newest
    ]


def _use_file(client: Client, argv: Argv) -> Reply:
    raise BadRequestError(
        "This Redis instance is not configured to use an ACL file. You may want to specify users via the "
        "ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file "
        "set) in order to store users in the Redis configuration."
    )


def _generate_password(client: Client, argv: Argv) -> Reply:
    bits = parse_int(argv[2]) if len(argv) > 2 else PASSWORD_BITS
    if not 0 < bits <= PASSWORD_BITS_MAX:
        raise BadRequestError(
            "ACL GENPASS argument must be the number of bits for the output password, a positive "
            f"number up to {PASSWORD_BITS_MAX}"
        )
    digits = (bits + 3) // 4
    return secrets.token_hex((digits + 1) // 2)[:digits].encode()


_acl: Final = Subcommands(
    "ACL",
    Subcommand("CAT [<category>]", -2, "Lists the categories, or the commands of one.", _category),
    Subcommand("DELUSER <user> [<user> ...]", -3, "Deletes users.", _delete_users),
    Subcommand(
        "DRYRUN <user> <command> [<arg> ...]",
        -4,
        "Checks whether a user may send a request.",
        _dry_run,
    ),
    Subcommand("GENPASS [<bits>]", -2, "Returns a strong random password.", _generate_password),
    Subcommand("GETUSER <user>", 3, "Shows what a user may do.", _get_user),
    Subcommand(
        "LIST",
        2,
        "Lists all users with their rules.",
        lambda client, _: [word_of(f"user {each.name} {each.text}") for each in _users(client)],
    ),
    Subcommand("LOAD", 2, "Not supported: all nodes store the users anyway.", _use_file),
    Subcommand("LOG [<count>|RESET]", -2, "Shows what was refused, or clears that log.", _log),
    Subcommand("SAVE", 2, "Not supported, like LOAD.", _use_file),
    Subcommand(
        "SETUSER <user> [<rule> ...]",
        -3,
        "Creates or changes a user: on, >password, ~keys, &channels, +command, -@category, ...",
        _set_user,
    ),
    Subcommand(
        "USERS",
        2,
        "Lists the names of all users.",
        lambda client, _: [word_of(each.name) for each in _users(client)],
    ),
    Subcommand(
        "WHOAMI",
        2,
        "Returns the user of this connection.",
        lambda client, _: word_of(client.user.name if client.user else ""),
    ),
)

FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {"AUTH": auth, "ACL": _acl}
