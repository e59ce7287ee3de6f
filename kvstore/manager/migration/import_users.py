"""Brings the ACL users of a running Redis, with the hashes of their passwords.

Rule 1: a user that exists in this cluster stays as it is. Only ``default``, which always exists,
gets Redis' passwords if it needs none, and Redis' permissions if it has all.

Rule 2: the login of this tool keeps working, so an import can always be repeated.

Rule 3: every login that may work differently here is named, and no password or hash is.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, cast

from kvstore.client import KVStoreClient
from kvstore.client.login import Login
from kvstore.errors import AccessError, BadRequestError, KVError
from kvstore.manager.migration.import_source import ImportSource
from kvstore.node.access.acl_file import may_change_users, may_manage
from kvstore.node.access.users import User, hash_password, new_user, with_rules
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.protocol.replies import Reply
from kvstore.settings.passwords import DEFAULT_USER

_ACL_LIST: Final = (b"ACL", b"LIST")
_AS_ADMINISTRATOR: Final = (
    "Set KV_USER and KV_PASSWORD_FILE for a user with +@all, and run the same command."
)

# The users by name. One whose rules can't be used here has the reason in place of a User.
_Users = dict[str, User | str]


def _parse_users(reply: Reply) -> _Users:
    """Return the users in a reply to ACL LIST, or none if the command was refused."""
    if isinstance(reply, AccessError | BadRequestError):
        return {}
    if isinstance(reply, KVError):
        raise reply
    users: _Users = {}
    for row in cast(list[bytes], reply):
        _, word, *rules = row.split()
        name = decode_arg(word)
        try:
            users[name] = with_rules(new_user(name), rules)
        except BadRequestError as error:
            users[name] = str(error).rstrip(".")
    return users


def _login_of(user: User) -> object:
    """Return a value that is equal for users who accept the same logins."""
    return user.is_on and (user.needs_password, frozenset(user.passwords))


def _permissions_of(user: User) -> object:
    """Return a value that is equal for equal permissions, however their rules are spelled."""
    return frozenset(
        (frozenset(each.allowed_commands), frozenset(each.keys), frozenset(each.channels))
        for each in (user, *user.selectors)
    )


def _meaning_of(user: User | str | None) -> object:
    return (_login_of(user), _permissions_of(user)) if isinstance(user, User) else user


class UsersImport:
    """A comparison of both sides' users. Its methods raise OSError and KVError."""

    def __init__(
        self, redis: ImportSource, client: KVStoreClient, login: Login, *, is_unprotected: bool
    ) -> None:
        """``is_unprotected`` says that Redis, unlike this cluster, has ``protected-mode no``."""
        self._client, self._login = client, login
        self._changes: dict[str, list[bytes]] = {}  # the rules for ACL SETUSER, by user
        self.notes: list[str] = []
        self.problems: list[str] = []  # why the applications may not be ready to start
        listed = _parse_users(*client.execute_many([_ACL_LIST]))
        self._ours = {name: user for name, user in listed.items() if isinstance(user, User)}
        masters = [_parse_users(*each.pipeline([_ACL_LIST])) for each in redis.masters()]
        if DEFAULT_USER not in self._ours:
            self.problems.append(
                "The users could not be checked, because this login may not run ACL LIST here. "
                + _AS_ADMINISTRATOR
            )
        elif not all(masters):
            self._compare_without_list(redis.masters()[0].login)
        else:
            self._compare_all(masters, is_unprotected)

    def apply(self) -> Iterator[str]:
        """Create the users and change ``default``, and yield what to tell the operator."""
        done = []
        # ``default`` comes last, because a new connection may need its new password.
        for name in sorted(self._changes, key=lambda name: name == DEFAULT_USER):
            try:
                self._client.execute("ACL", "SETUSER", encode_arg(name), *self._changes[name])
            except (AccessError, BadRequestError) as error:
                self.problems.append(f"The user {name} could not be imported: {error}")
            else:
                done.append(name)
        if done:
            yield f"Users taken from Redis: {', '.join(done)}."
        if DEFAULT_USER in done:
            yield "The user default has changed, so give kv-cluster this login from now on."

    def _compare_without_list(self, login: Login) -> None:
        """Compare what the import's own login at Redis reveals."""
        self.problems.append(
            "The users could not be checked, because Redis refuses ACL LIST. Create those that your "
            "applications need with ACL SETUSER."
        )
        ours = self._ours[DEFAULT_USER]
        if not login.words:
            return
        if (login.user or DEFAULT_USER) == DEFAULT_USER:
            passwords = (hash_password(login.words[-1]),)
            self._compare_default(
                replace(ours, is_on=True, needs_password=True, passwords=passwords)
            )
        elif ours.is_open:
            self.problems.append(
                "Redis was given a login, but this cluster needs none. Start its nodes with "
                "--password-file."
            )

    def _compare_all(self, masters: list[_Users], is_unprotected: bool) -> None:
        names = {name for users in masters for name in users}
        for name in sorted(names):
            theirs = masters[0].get(name)
            if len({_meaning_of(users.get(name)) for users in masters}) > 1:
                self.problems.append(
                    f"The user {name} was not imported, because Redis' masters differ in it. "
                    "Define it here with ACL SETUSER."
                )
            elif isinstance(theirs, User):
                self._compare(theirs)
            elif name in self._ours and name != DEFAULT_USER:
                self.notes.append(f"The user {name} stays as it is here, and was not compared.")
            else:
                self.problems.append(
                    f"The user {name} can't be imported: {theirs}. Define it here with ACL SETUSER."
                )
        if extra := sorted(self._ours.keys() - names):
            self.notes.append(f"These users exist only here, and stay: {', '.join(extra)}.")
        users = [user for user in masters[0].values() if isinstance(user, User)]
        statuses = filter(None, self._client.statuses().values())
        is_optional = any(status.get("access_optional") for status in statuses)
        if is_optional and not any(each.name == DEFAULT_USER and each.is_open for each in users):
            self.problems.append(
                "Redis needs a login, but --access-optional lets every host in here. Restart the "
                "nodes without that flag."
            )
        # Redis' protected mode ends as soon as ``default`` needs a password.
        if is_unprotected or any(
            each.name == DEFAULT_USER and each.needs_password for each in users
        ):
            self._check_open_users({each.name for each in users if each.is_open}, is_optional)

    def _check_open_users(self, names: set[str], is_optional: bool) -> None:
        """Name the users without a password whom this cluster refuses from other machines."""
        if refused := sorted(names - {DEFAULT_USER} if is_optional else names):
            self.problems.append(
                f"Redis lets other machines in without a password, as {', '.join(refused)}. Here "
                "only a node's own machine is let in that way, so give each such user a password."
            )

    def _compare(self, theirs: User) -> None:
        name, ours = theirs.name, self._ours.get(theirs.name)
        if name == DEFAULT_USER:
            self._compare_default(theirs)
        elif ours is None:
            self._changes[name] = encode_arg(f"reset {theirs.text}").split()
        elif _meaning_of(ours) != _meaning_of(theirs):
            what = "permissions" if _login_of(ours) == _login_of(theirs) else "passwords, or on/off"
            self.problems.append(
                f"The user {name} differs from Redis' in its {what}, and stays as it is here. To "
                f"take Redis' user, send ACL DELUSER {name} here, and run the same command."
            )

    def _compare_default(self, theirs: User) -> None:
        ours, rules = self._ours[DEFAULT_USER], list[bytes]()
        # More passwords than in Redis are no problem: --password-file adds its own.
        has_all = ours.is_on and theirs.is_on and {*ours.passwords} >= {*theirs.passwords} != set()
        if _login_of(ours) != _login_of(theirs) and not has_all:
            if ours.is_open:
                hashes = [f"#{each}" for each in theirs.passwords]
                rules += encode_arg(" ".join(["resetpass", *theirs.flags, *hashes])).split()
            else:
                self.problems.append(_describe_other_login(ours, theirs))
        elif has_all and (extra := {*ours.passwords} - {*theirs.passwords}):
            self.notes.append(
                f"The user default keeps {len(extra)} password(s) here that Redis does not accept. "
                "If Redis has revoked one, remove it with ACL SETUSER default <PASSWORD."
            )
        if theirs.is_on and _permissions_of(ours) != _permissions_of(theirs):
            if ours.is_unrestricted:
                text = f"resetkeys resetchannels clearselectors {theirs.permissions_text(list)}"
                rules += encode_arg(text).split()
            else:
                self.problems.append(
                    "The user default has other permissions in Redis, and stays as it is here. "
                    "Compare ACL GETUSER default on both sides."
                )
        if not rules:
            return
        if problem := self._explain_lockout(with_rules(ours, rules)):
            self.problems.append(problem)
        else:
            self._changes[DEFAULT_USER] = rules

    def _explain_lockout(self, default: User) -> str:
        """Return why this tool could not work with this user ``default``, or ""."""
        words = self._login.words
        if words and (self._login.user or DEFAULT_USER) != DEFAULT_USER:
            return ""
        if not (may_manage(default) and may_change_users(default)):
            return (
                "The user default is off or restricted in Redis, but not here, because that would "
                f"lock kv-cluster out. {_AS_ADMINISTRATOR}"
            )
        if default.needs_password and not (words and default.has_password(words[-1])):
            return (
                "The user default needs a password in Redis, but none here. To import it without "
                "locking kv-cluster out, set KV_PASSWORD or KV_PASSWORD_FILE for that password, and "
                "run the same command."
            )
        return ""


def _describe_other_login(ours: User, theirs: User) -> str:
    """Describe how the user ``default``, which is not open here, differs in who can log in."""
    if not ours.is_on:
        return "The user default is off here, but on in Redis. Give your applications another user."
    if theirs.is_open:
        return "The user default needs a password here, but none in Redis. Give it to your applications."
    if not (theirs.is_on and theirs.passwords):
        return (
            "Nobody can log in as default in Redis, but the password that was set here stays valid."
        )
    return (
        "The user default lacks a password here that it has in Redis. Give your applications this "
        "cluster's password, or add Redis' with ACL SETUSER default >PASSWORD."
    )
