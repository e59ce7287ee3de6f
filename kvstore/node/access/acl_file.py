"""Reads a Redis ACL file, such as ``users.acl``: one line ``user NAME RULE...`` for each user.

Rule 1: each line describes its user completely, as in Redis. That holds for ``default`` too.

Rule 2: if any line is wrong, the whole file is refused. The error lists the wrong lines by number.

Rule 3: an error never shows a word that may be a password, or a part of one.

Used by ``--acl-file``, ACL LOAD and ``kv-cluster import``.
"""

import hashlib
import os
import re
import unicodedata
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Self
from urllib.parse import quote, unquote

from kvstore.errors import BadRequestError
from kvstore.node.access.users import User, default_user, new_user, with_rules
from kvstore.protocol.arguments import decode_arg, encode_arg, printable
from kvstore.protocol.replies import Argv
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.commands.registry import lookup
from raft.util.text_file import NOT_UTF8, read_byte_lines

ERRORS_SHOWN_MAX: Final = 10
NO_ADMINISTRATOR: Final = (
    "no user would be left who can log in and change users. Add one, such as "
    "`user admin on >PASSWORD ~* &* +@all`"
)
_SNIFFED_CHARS: Final = 64 * 1024
_FIRST_USER: Final = re.compile(r"(\s*#.*\n)*\s*user[ \t]", re.IGNORECASE)
# Matches the placeholders that envsubst, Kubernetes and Helm should have replaced.
_PLACEHOLDER: Final = re.compile(
    rb"\$\{\w[^}]{0,99}\}|\$\([A-Z_]\w*\)|\{\{.{0,99}\}\}|[>#]\$[A-Z]+_[A-Z_]+\b"
)
_PERMISSION_SIGNS: Final = (b"+", b"-", b"~", b"%", b"&")
_SET_USER: Final = (b"ACL", b"SETUSER", b"name")


class AclFileError(ConfigError):
    """An ACL file can't be used. The text names the file, and the lines that are wrong."""


@dataclass(frozen=True, slots=True)
class AclLine:
    """One line of an ACL file, parsed into its user."""

    number: int
    user: User
    # The first of the user's passwords that the line gives in clear text, or "".
    password: str = field(repr=False)


class ImportedFile(NamedTuple):
    """What a node must know about an imported ACL file: the arguments of ACL LOAD."""

    path: str
    digest: str  # of all users and their rules
    default_hashes: list[str]  # the passwords of the user ``default``
    names: list[str]

    @classmethod
    def summarize(cls, path: Path, users: Iterable[User]) -> Self:
        by_name = {user.name: user for user in users}
        hashes = [*by_name[DEFAULT_USER].passwords] if DEFAULT_USER in by_name else []
        # Links are not resolved, because Kubernetes gives a mounted file a new target at each edit.
        return cls(os.path.abspath(path), digest_users(by_name.values()), hashes, [*by_name])

    @classmethod
    def decode(cls, args: Argv) -> Self:
        path, digest, hashes, *names = (
            unquote(decode_arg(each), errors="surrogateescape") for each in args
        )
        return cls(path, digest, [] if hashes == "-" else hashes.split(","), names)

    def encode(self) -> list[str]:
        """Return arguments without spaces or quotes, as a plain-text request needs them."""
        words = self.path, self.digest, ",".join(self.default_hashes) or "-", *self.names
        return [quote(each, errors="surrogateescape") for each in words]


def digest_users(users: Iterable[User]) -> str:
    """Return a hash of a file's users and their rules. The order of the lines does not count."""
    by_name = {user.name: user for user in users}
    text = "\n".join(f"{name} {by_name[name].text}" for name in sorted(by_name))
    return hashlib.sha256(encode_arg(text)).hexdigest()


def is_acl_file(path: Path) -> bool:
    """Whether the name or the first line says that this is an ACL file. Raises OSError."""
    if path.suffix.lower() == ".acl":
        return True
    if not path.is_file():
        return False
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        return bool(_FIRST_USER.match(file.read(_SNIFFED_CHARS)))


def read_acl_file(path: Path, *, may_be_empty: bool = False) -> list[AclLine]:
    """The users of the file, in its order. Raises AclFileError."""
    try:
        lines = _parse(read_byte_lines(path))
    except OSError as error:
        raise AclFileError(f"can't read {path}: {error.strerror}") from None
    except ValueError as error:
        raise AclFileError(f"{path}: {error}") from None
    if not (lines or may_be_empty):
        raise AclFileError(f"{path}: it has no users: write a line `user NAME RULE...` for each")
    return lines


def read_user_lines(settings: Settings, *, may_be_empty: bool = True) -> list[AclLine]:
    """Read the users from ``--acl-file``, or else from the ``user`` directives of a redis.conf.

    Raises AclFileError.
    """
    if settings.acl_file is not None:
        return read_acl_file(settings.acl_file, may_be_empty=may_be_empty)
    return _parse_directives(settings.redis.users)


def read_first_users(settings: Settings) -> list[AclLine]:
    """Read the users in this node's ACL file or redis.conf, in order to import them.

    Raises AclFileError if the import would leave no user who can log in and run ACL SETUSER.
    A single node with a redis.conf needs no such user, because it applies its file at each start.
    """
    lines = read_user_lines(settings, may_be_empty=settings.redis.is_single_node)
    origins = [origin for origin, _ in settings.redis.users]
    if settings.acl_file is not None:
        origins = [f"{settings.acl_file}: line {line.number}" for line in lines]
    users = {DEFAULT_USER: default_user()} | {line.user.name: line.user for line in lines}
    for origin, line in zip(origins, lines, strict=True):
        if line.user.name == DEFAULT_USER and not line.user.is_on and settings.has_password:
            what, kind = (
                ("--password-file", "flag")
                if settings.password_file
                else ("requirepass", "password")
            )
            raise AclFileError(
                f"{origin}: the user default is off, so {what} would admit nobody. Turn it on, or "
                f"leave that {kind} out"
            )
    if settings.redis.is_single_node:
        return lines
    if settings.has_password and may_change_users(users[DEFAULT_USER]):
        return lines
    if not has_administrator(users.values()):
        raise AclFileError(f"{settings.acl_file or origins[-1]}: {NO_ADMINISTRATOR}")
    return lines


def _parse_directives(users: Sequence[tuple[str, Sequence[str]]]) -> list[AclLine]:
    """Parse the ``user`` directives of a redis.conf, whose words may be quoted. Raises AclFileError."""
    found: dict[str, AclLine] = {}
    for number, (origin, words) in enumerate(users, 1):
        try:
            line = _parse_arguments(number, [b"user", *map(os.fsencode, words)])
        except ValueError as error:
            raise AclFileError(f"{origin}: {error}") from None
        if found.setdefault(line.user.name, line) is not line:
            raise AclFileError(f"{origin}: an earlier line has this user: join the two")
    return [*found.values()]


def may_change_users(user: User) -> bool:
    return user.is_on and user.denial(lookup(_SET_USER), _SET_USER) is None


def may_manage(user: User) -> bool:
    """Whether the user may send the commands with which the manager runs a cluster."""
    requests = ([b"CLUSTER"], [b"MEMBER", b"LIST"], [b"FAILOVER"])
    return user.is_on and not any(user.denial(lookup(argv), argv) for argv in requests)


def has_administrator(users: Iterable[User]) -> bool:
    """Whether one of these users can log in and change users."""
    return any(may_change_users(u) and (u.passwords or not u.needs_password) for u in users)


def is_default_without_password(user: User) -> bool:
    """Return whether ``user`` is the ``default`` user, and has not been given a password yet.

    That means that it may run ACL SETUSER, and is not ``nopass``, but its password list is empty.
    Nobody can log in as this user until a password file supplies a password.
    """
    has_no_login = user.needs_password and not user.passwords
    return user.name == DEFAULT_USER and has_no_login and may_change_users(user)


def _parse(lines: Iterable[bytes]) -> list[AclLine]:
    """Parse the lines of an ACL file. Raises ValueError."""
    found: dict[str, AclLine] = {}
    errors = []
    for number, text in enumerate(lines, 1):
        if not text or text.startswith(b"#"):
            continue
        try:
            line = _parse_line(number, text)
            if (first := found.setdefault(line.user.name, line)) is not line:
                raise ValueError(f"line {first.number} has this user already: join the two lines")
        except ValueError as error:
            errors.append(f"line {number}: {error}")
    if len(errors) > ERRORS_SHOWN_MAX:
        errors[ERRORS_SHOWN_MAX:] = [f"and {len(errors) - ERRORS_SHOWN_MAX} more"]
    if errors:
        raise ValueError("\n  ".join(errors))
    return [*found.values()]


def _parse_line(number: int, text: bytes) -> AclLine:
    """Parse one line of an ACL file. Raises ValueError."""
    _check_characters(text)
    if _PLACEHOLDER.search(text):
        raise ValueError(
            "it has a placeholder such as ${NAME}, which nothing replaces here. Fill it in. If a "
            "password really looks like that, give its SHA-256 as #HASH"
        )
    return _parse_arguments(number, text.split())


def _parse_arguments(number: int, words: Sequence[bytes]) -> AclLine:
    """Parse the words ``user NAME RULE...``. Raises ValueError."""
    keyword, *args = words
    if keyword.lower() != b"user" or not args:
        raise ValueError("expected `user NAME RULE...`, all on one line and without quotes")
    name, *rules = args
    if name in (b"on", b"off") or name[:1] in b">#~&+\"'":
        raise ValueError("expected the user's name after `user`, without quotes")
    if b">" in rules:
        raise ValueError("a password is empty: write it directly after the >")
    user = new_user(name.decode())
    try:
        user = with_rules(user, rules)
    except BadRequestError:
        raise ValueError(_describe_wrong_rule(user, rules)) from None
    clear = (rule[1:] for rule in rules if rule[:1] == b">" and user.has_password(rule[1:]))
    return AclLine(number, user, next(clear, b"").decode())


def _check_characters(text: bytes) -> None:
    """Raises ValueError for characters that would silently become part of a password or pattern."""
    try:
        decoded = text.decode()
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF8) from None
    for column, each in enumerate(decoded, 1):
        if not each.isprintable() and each != "\t" and unicodedata.category(each) != "Cn":
            raise ValueError(
                f"column {column} has an invisible character, such as a no-break space or a colour code: remove it, "
                "or type a plain space"
            )


def _describe_wrong_rule(user: User, rules: Sequence[bytes]) -> str:
    """Describe the first invalid rule: its position in the line, and what is wrong with it."""

    def reason(count: int) -> str:
        try:
            with_rules(user, rules[:count])
        except BadRequestError as error:
            # The error message quotes the rule, which may be a password. So return only the reason
            # that follows the quote. An unmatched "(" is no error here, because we parse only the
            # beginning of the line.
            return "" if str(error).startswith("Unmatched") else str(error).rpartition("': ")[2]
        return ""

    count = bisect_left(range(len(rules) + 1), True, key=lambda count: bool(reason(count)))
    if count > len(rules):
        return "a selector begins with ( and is not closed"
    before, rule = [b"", *rules][count - 1 : count + 1]
    why = reason(count)
    if rule[:1] == b"#" and not re.fullmatch(rb"#[0-9a-fA-F]{8,}", rule):
        why = "a comment needs a line of its own, and #HASH needs 64 hexadecimal digits"
    elif why == "Syntax error":
        why = "not an ACL rule. A password begins with >, and has no spaces or quotes around it"
    # Quote the wrong word only if it can't be part of a password. In ``>my -secret``, the word
    # "-secret" looks like a rule, but may be the rest of a password that has a space in it.
    is_safe = rule[:1] in (b"+", b"-") and before[:1] in _PERMISSION_SIGNS
    return f"word {count + 2}{f' ({printable(rule)})' if is_safe else ''}: {why}"
