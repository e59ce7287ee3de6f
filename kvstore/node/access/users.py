"""ACL users and their permissions, as in Redis' access control lists.

A ``User`` is an immutable value, built from rules such as ``on >secret ~cached:* +@read -keys``.
Its ``text`` has the same rules in canonical order, with hashes in place of passwords. The log and
the state hold its ``stored_text``, which means the same to nodes of all versions
(``kvstore/node/access/rule_format_compat.py``).

Rule 1: anything that no rule allows is forbidden.

Rule 2: the last command rule that covers a command decides.

Rule 3: a request is allowed if either the user's root permissions or a single *selector*, such as
``(%R~config:* +get)``, allow all of it.

Rule 4: a single key pattern must grant all the access that a command needs to a key. A read pattern
and a write pattern don't add up to read-write access.

This module does no I/O. ``kvstore/node/access/command_rules.py`` has the rules for commands,
``kvstore/node/access/access_control.py`` authenticates clients, and
``kvstore/node/server_commands/acl_commands.py`` implements the ACL command.
"""

import hashlib
import hmac
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.node.access.command_rules import (
    commands_allowed_by,
    is_allowed,
    level_of_rule,
    parse_rule,
    simplify_rules,
)
from kvstore.node.access.rule_format_compat import from_stored, to_stored
from kvstore.protocol.arguments import decode_arg, encode_arg, printable
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.glob_patterns import Matcher, compile_glob, split_at_stars
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Argv
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.commands import registry
from kvstore.store.data.basic_types.strings import set_needs_read_permission
from kvstore.store.data.sort import iter_sort_options

USER_BYTES_MAX: Final = 64 * 1024  # the size limit for one user's rules


class Denial(NamedTuple):
    """Why a request is denied, in the terms of ACL LOG."""

    reason: Literal["command", "key", "channel"]
    object: str
    at: int = 0  # the index of the denied key or channel among the request's keys or channels
    option: str = ""  # "GET" or "BY", if the pattern of that SORT option was denied


_WRITE_FLAGS: Final = ("insert", "update", "delete")

# ---- What a request uses -------------------------------------------------------------------------


def key_flags(spec: CommandSpec, argv: Argv) -> tuple[str, str]:
    """Return the key-spec flags for a request's first key and for its other keys.

    These are the flags that COMMAND GETKEYSANDFLAGS reports.
    """
    if spec.key_flags:
        return spec.key_flags[0], spec.key_flags[-1]
    if (
        not spec.flags & {"write", "script"}
        or spec.name.endswith("_RO")
        or "publishes" in spec.flags
    ):
        return "RO access", "RO access"
    if spec.name == "SET" and not set_needs_read_permission(argv):
        return "OW update", ""
    if registry.only_reads(spec, argv):
        return "RO access", ""
    return "RW access update", "RW access update"


def _required_key_access(spec: CommandSpec, argv: Argv) -> list[str]:
    """Return the access that a request needs to its first key and to its other keys.

    Each is "R", "W" or "RW". It is "" if the request asks only whether a key exists or how large it
    is, which any kind of access allows.
    """
    return [
        "R" * ("access" in flags) + "W" * flags.endswith(_WRITE_FLAGS)
        for flags in key_flags(spec, argv)
    ]


# The commands that reveal a key's value: FOLLOW, and most reads, but not EXISTS, TYPE or KEYS.
_VALUE_READS: Final = frozenset(
    spec.name.lower()
    for spec in registry.TABLE
    if "read" in spec.flags
    and (spec.first_key or spec.more_keys)
    and not spec.subcommands
    and "access" in (spec.key_flags or ("RO access",))[0]
) | {"follow"}


def _channels_of(spec: CommandSpec, argv: Argv) -> Sequence[bytes]:
    if "publishes" in spec.flags:
        return argv[1:2]
    return argv[1:] if spec.name in ("SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE") else ()


# ---- A user --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class User:
    """An ACL user. Made by ``new_user`` and ``with_rules``, or from a ``stored_text``."""

    name: str
    is_on: bool = False
    needs_password: bool = True
    passwords: tuple[str, ...] = ()  # SHA-256 hashes, in hexadecimal
    keys: tuple[tuple[str, bytes], ...] = ()  # access ("R", "W", "RW") and pattern
    channels: tuple[bytes, ...] = ()  # patterns
    command_rules: tuple[str, ...] = ("-@all",)
    # Each selector is a nameless User, of which only keys, channels and command_rules are used.
    selectors: tuple[User, ...] = ()

    # ---- Authentication ----

    @property
    def is_open(self) -> bool:
        """Whether one can log in as this user without a password."""
        return self.is_on and not self.needs_password

    def has_password(self, password: bytes) -> bool:
        """Whether this is one of the user's passwords. The comparison takes constant time."""
        given = hash_password(password)
        return any([hmac.compare_digest(given, known) for known in self.passwords])  # noqa: C419

    # ---- Permissions ----

    @cached_property
    def is_unrestricted(self) -> bool:
        """Whether the user may do everything, so that no request needs a check."""
        return (
            self.command_rules == ("+@all",) and ("RW", b"*") in self.keys and b"*" in self.channels
        )

    def denial(self, spec: CommandSpec, argv: Argv) -> Denial | None:
        """Why the user may not send this validated request; None if it is allowed."""
        if spec.name == "SESSION" and argv[1].upper() == b"DO":
            argv = registry.unwrap_session(argv)
            spec = registry.lookup(argv)
        found = self.root_permissions_denial(spec, argv)
        for selector in self.selectors:
            if found is None:
                break
            other = selector.root_permissions_denial(spec, argv)
            found = other and max(found, other, key=_denial_rank)
        return found

    def root_permissions_denial(self, spec: CommandSpec, argv: Argv) -> Denial | None:
        """Return why the user's root permissions deny this request, or None. Ignores selectors."""
        if "no_auth" in spec.flags:
            return None
        first_argument = argv[1] if len(argv) > 1 else b""
        if not is_allowed(self.allowed_commands, spec, first_argument):
            subcommand = printable(first_argument) if spec.subcommands else ""
            name = f"{spec.name}|{subcommand}" if subcommand else spec.name
            return Denial("command", name.lower())
        return self._keys_denial(spec, argv) or self._channels_denial(spec, argv)

    @cached_property
    def allowed_commands(self) -> set[str]:
        return commands_allowed_by(self.command_rules)

    def _keys_denial(self, spec: CommandSpec, argv: Argv) -> Denial | None:
        if "reads_all" in spec.flags and not self.may_read_all:
            return Denial("key", "*")
        names = registry.keys_of(spec, argv)
        if not names or ("RW", b"*") in self.keys:
            return None
        needed, needed_of_others = _required_key_access(spec, argv)
        for at, name in enumerate(names):
            # Deny a key name above KEY_BYTES_MAX without matching it against the user's patterns,
            # which would be slow. No key with such a long name can be created.
            if len(name) > KEY_BYTES_MAX or not self.can_access_key(name, needed):
                return Denial("key", printable(name), at)
            needed = needed_of_others
        return self._sort_pattern_denial(spec, argv)

    def _sort_pattern_denial(self, spec: CommandSpec, argv: Argv) -> Denial | None:
        """Deny SORT's GET, and BY with a pattern, to a user who may not read all keys."""
        if spec.name in ("SORT", "SORT_RO") and not self.may_read_all:
            for token, rest in iter_sort_options(argv):
                if token == b"GET" or (token == b"BY" and b"*" in b"".join(rest)):
                    return Denial("key", printable(b"".join(rest)), option=token.decode())
        return None

    @property
    def may_read_all(self) -> bool:
        return any("R" in access and pattern == b"*" for access, pattern in self.keys)

    def can_run(self, argv: Argv) -> bool:
        """Whether the user may send this valid request."""
        return self.denial(registry.lookup(argv), argv) is None

    def can_use_database(self, number: int | None) -> bool:
        """Return whether the user may SELECT this database. ``None`` asks about all databases."""
        select = [b"SELECT", b"" if number is None else b"%d" % number]
        return number == 0 or self.can_run(select)

    def can_read_key(self, key: bytes) -> bool:
        """Return whether the root permissions or a selector allow some command to read this key."""
        return any(each.can_access_key(key, "R") for each in self._reading_selectors)

    @property
    def can_read_all_keys(self) -> bool:
        """Whether the user may read the value of every key, through the pattern ``*``."""
        return any(each.may_read_all for each in self._reading_selectors)

    @cached_property
    def _reading_selectors(self) -> Sequence[User]:
        """The permission sets (root and selectors) that allow some command that reads values."""
        everyone = self, *self.selectors
        return [each for each in everyone if not each.allowed_commands.isdisjoint(_VALUE_READS)]

    def can_follow_key(self, key: bytes) -> bool:
        """Whether FOLLOW may send this key's value to the user."""
        return any(
            "follow" in each.allowed_commands and each.can_access_key(key, "R")
            for each in (self, *self.selectors)
        )

    def can_access_key(self, key: bytes, access: str) -> bool:
        return any(matches(key) for matches in self._key_matchers[access])

    @cached_property
    def _key_matchers(self) -> Mapping[str, Sequence[Matcher]]:
        """The compiled key patterns that grant each kind of access: "R", "W" or "RW".

        The entry for "" has all patterns.
        """
        compiled = [(access, compile_glob(pattern)) for access, pattern in self.keys]
        return {
            needed: [matches for access, matches in compiled if needed in access]
            for needed in ("", "R", "W", "RW")
        }

    @cached_property
    def _channel_matchers(self) -> Sequence[Matcher]:
        return [compile_glob(pattern) for pattern in self.channels]

    def _channels_denial(self, spec: CommandSpec, argv: Argv) -> Denial | None:
        for at, name in enumerate(_channels_of(spec, argv)):
            # A PSUBSCRIBE pattern has to equal one of the user's patterns literally.
            if spec.name == "PSUBSCRIBE":
                may = name in self.channels
            else:
                may = any(matches(name) for matches in self._channel_matchers)
            if not may and b"*" not in self.channels:
                return Denial("channel", printable(name), at)
        return None

    # ---- Text form ----

    @property
    def level(self) -> int:
        """The lowest cluster level (feature version) that supports all of this user's rules."""
        rules = [rule for each in (self, *self.selectors) for rule in each.command_rules]
        return max(map(level_of_rule, rules))

    @property
    def flags(self) -> list[str]:
        return ["on" if self.is_on else "off", *(["nopass"] if not self.needs_password else [])]

    @property
    def keys_text(self) -> str:
        """The key patterns in the syntax of ACL rules, such as ``~cached:* %R~config:*``."""
        shown = (
            (b"~" if access == "RW" else b"%%%b~" % access.encode()) + pattern
            for access, pattern in self.keys
        )
        return b" ".join(shown).decode("utf-8", "surrogateescape")

    @property
    def channels_text(self) -> str:
        return b" ".join(b"&" + p for p in self.channels).decode("utf-8", "surrogateescape")

    @property
    def text(self) -> str:
        """The user's rules, as ACL LIST shows them."""
        return self._text_with_permissions(self.permissions_text(list))

    @property
    def stored_text(self) -> str:
        """The user's rules in their storage format, which ``parse_stored_user`` parses."""
        return self._text_with_permissions(self.stored_permissions)

    def _text_with_permissions(self, permissions: str) -> str:
        hashes = [f"#{password}" for password in self.passwords]
        return " ".join([*self.flags, *hashes, permissions])

    @cached_property
    def stored_permissions(self) -> str:
        """The rules for keys, channels, commands and selectors, in the form that is stored."""
        return self.permissions_text(to_stored)

    def permissions_text(self, convert: Callable[[Sequence[str]], list[str]]) -> str:
        """Format the rules for keys, channels, commands and selectors.

        ``convert`` transforms the list of command rules first, for example to their stored form.
        """
        channels = (
            [self.channels_text] if b"*" in self.channels else ["resetchannels", self.channels_text]
        )
        selectors = [f"({each.permissions_text(convert)})" for each in self.selectors]
        commands = convert(self.command_rules)
        return " ".join(filter(None, [self.keys_text, *channels, *commands, *selectors]))


_DENIAL_ORDER: Final = ("command", "key", "channel")


def _denial_rank(denial: Denial) -> tuple[bool, int, int]:
    """Return a sort key for a denial: the more ACL checks were passed before it, the higher.

    If all of a user's selectors deny a request, the client is told the denial with the highest key,
    because it is the most informative.
    """
    return bool(denial.option), _DENIAL_ORDER.index(denial.reason), denial.at


def new_user(name: str) -> User:
    """A user who may not do anything yet. Raises BadRequestError."""
    if not name or re.search(r"[\s\0]", name):
        raise BadRequestError("Usernames can't contain spaces or null characters")
    return User(name)


NO_PERMISSIONS_USER: Final = User("")  # may do nothing


def default_user() -> User:
    """The initial ``default`` user: no password, and all permissions."""
    return User(
        DEFAULT_USER,
        is_on=True,
        needs_password=False,
        keys=(("RW", b"*"),),
        channels=(b"*",),
        command_rules=("+@all",),
    )


_EMPTY_SUBCOMMAND: Final = re.compile(rb"((?:^| )[-+][\w@-]+)\|(?= |\)?$)")


def parse_stored_user(name: str, text: str) -> User:
    """Parse a user from its ``stored_text``. A rule that this version can't parse grants nothing."""
    builder = _UserBuilder(User(name), is_stored=True)
    for rule in _join_selectors(encode_arg(text).split(b" ")):
        try:
            # A user that was stored up to level 7 may have a rule such as "+client|", which means
            # "+client". Remove the trailing "|".
            builder.apply(_EMPTY_SUBCOMMAND.sub(rb"\1", rule))
        except BadRequestError:
            # Another version stored a rule that we can't parse. Two kinds are safe to skip: a rule
            # for a command that this node does not have, and a selector, which only grants
            # permissions. For any other rule, disable the user.
            if rule[:1] not in (b"+", b"-", b"("):
                return User(name)
    return builder.build()


def replicated_user(name: str, text: bytes | None) -> User | None:
    """Parse a user from ``text``, its rules in the replicated state.

    If no rules are stored, return the built-in user for ``default``, and None for any other name.
    """
    if text:
        return parse_stored_user(name, decode_arg(text))
    return default_user() if name == DEFAULT_USER else None


def without_commands(user: User, rules: Sequence[bytes]) -> User:
    """Return the user with rules such as ``-flushall`` appended, also to each of its selectors."""
    selectors = tuple(with_rules(each, rules) for each in user.selectors)
    return replace(with_rules(user, rules), selectors=selectors)


def hash_password(password: bytes) -> str:
    """Hash a password as Redis does, with SHA-256 in hexadecimal."""
    return hashlib.sha256(password).hexdigest()


# ---- Rules ---------------------------------------------------------------------------------------


def with_rules(user: User, rules: Iterable[bytes]) -> User:
    """The user after ACL SETUSER with these rules. Raises BadRequestError."""
    builder = _UserBuilder(user)
    for rule in _join_selectors(rules):
        # A whole selector, such as ``(~a:* +get)``, arrives here as one rule and may be huge. Check
        # its size before spending time on parsing it.
        if rule[:1] == b"(":
            _check_size(len(rule))
        try:
            builder.apply(rule)
        except BadRequestError as error:
            # Don't show a password in the error.
            shown = rule[:1] + b"..." if rule[:1] in (b">", b"<") else rule
            text = f"Error in ACL SETUSER modifier '{printable(shown)}': {error}"
            raise BadRequestError(text) from None
        _check_size(builder.added_bytes.total())
    user = builder.build()
    _check_size(len(encode_arg(user.text)))
    return user


def _check_size(size_bytes: int) -> None:
    if size_bytes > USER_BYTES_MAX:
        raise BadRequestError(f"the rules of a user may have {USER_BYTES_MAX} bytes at most")


_ALIASES: Final = {
    b"allkeys": b"~*",
    b"allchannels": b"&*",
    b"allcommands": b"+@all",
    b"nocommands": b"-@all",
}
_HASH: Final = re.compile(r"[0-9a-f]{64}")


class _UserBuilder:
    """Builds a User rule by rule, in time that is linear in the number of rules."""

    def __init__(self, user: User, *, is_stored: bool = False) -> None:
        # True if the rules come from the replicated state, and not from a command or a file.
        self._is_stored = is_stored
        self._load(user)

    def _load(self, user: User) -> None:
        self._name = user.name
        self._is_on = user.is_on
        self._needs_password = user.needs_password
        # Dicts serve as ordered sets.
        self._passwords = dict.fromkeys(user.passwords)
        self._keys = {pattern: access for access, pattern in user.keys}
        self._channels = dict.fromkeys(user.channels)
        # The key is the rule without its + or -.
        self._command_rules = {rule[1:]: rule for rule in user.command_rules}
        self._selectors = list(user.selectors)
        # The size of what the rules have added so far, by kind: "passwords", "keys" and so on.
        # ``with_rules`` checks these sizes to reject a huge ACL SETUSER without parsing all of it.
        self.added_bytes: Counter[str] = Counter()

    def build(self) -> User:
        keys = {b"*": "RW"} if self._keys.get(b"*") == "RW" else self._keys
        rules = [*self._command_rules.values()]
        return User(
            self._name,
            self._is_on,
            self._needs_password,
            tuple(self._passwords),
            tuple((access, pattern) for pattern, access in keys.items()),
            tuple(self._channels),
            simplify_rules(from_stored(rules) if self._is_stored else rules),
            tuple(self._selectors),
        )

    def apply(self, rule: bytes) -> None:
        """Apply one rule. Raises BadRequestError."""
        rule = _ALIASES.get(rule.lower(), rule)
        match rule[:1]:
            case b">" | b"#" | b"<" | b"!":
                self._apply_password(rule[:1], rule[1:])
            case b"~" | b"%":
                self._add_key_pattern(rule)
            case b"&":
                self._add_channel_pattern(rule[1:])
            case b"+" | b"-":
                self._add_command_rule(rule)
            case b"(":
                self._selectors.append(_parse_selector(rule, is_stored=self._is_stored))
                self.added_bytes["selectors"] += len(self._selectors[-1].permissions_text(list)) + 3
            case _:
                self._apply_keyword(rule.lower())

    def _apply_keyword(self, token: bytes) -> None:
        match token:
            case b"on" | b"off":
                self._is_on = token == b"on"
            case b"nopass" | b"resetpass":
                self._needs_password = token == b"resetpass"
                self._passwords, self.added_bytes["passwords"] = {}, 0
            case b"resetkeys":
                self._keys, self.added_bytes["keys"] = {}, 0
            case b"resetchannels":
                self._channels, self.added_bytes["channels"] = {}, 0
            case b"clearselectors":
                self._selectors, self.added_bytes["selectors"] = [], 0
            case b"reset":
                self._load(User(self._name))
            case b"sanitize-payload" | b"skip-sanitize-payload" | b"alldbs":
                # Accept these rules, but ignore them. This server always sanitizes RESTORE
                # payloads, and lets every user use all databases.
                pass
            case _ if _is_database_rule(token):
                raise BadRequestError(
                    "this server can't limit a user to some databases. Use key patterns, or "
                    "'alldbs' to allow all databases"
                )
            case _:
                raise BadRequestError("Syntax error")

    def _apply_password(self, sign: bytes, rest: bytes) -> None:
        known = hash_password(rest) if sign in (b">", b"<") else printable(rest)
        if not _HASH.fullmatch(known):
            raise BadRequestError(
                "The password hash must be exactly 64 characters and contain only lowercase "
                "hexadecimal characters"
            )
        count = len(self._passwords)
        if sign in (b">", b"#"):
            self._needs_password = True
            self._passwords[known] = None
        elif known in self._passwords:
            del self._passwords[known]
        else:
            raise BadRequestError(
                "The password you are trying to remove from the user does not exist"
            )
        self.added_bytes["passwords"] += (len(self._passwords) - count) * (len(known) + 2)

    def _add_key_pattern(self, rule: bytes) -> None:
        if rule == b"~*":
            self._keys, self.added_bytes["keys"] = {b"*": "RW"}, 0
            return
        head, tilde, pattern = rule.partition(b"~")
        access = head[1:].decode("latin-1").upper() if head else "RW"
        if not tilde or access not in ("R", "W", "RW", "WR"):
            raise BadRequestError("Syntax error")
        _check_pattern(pattern)
        if self._keys.get(b"*") == "RW":
            raise BadRequestError(
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does "
                "not have any effect. Try 'resetkeys' to start with an empty list of patterns"
            )
        if pattern not in self._keys:
            self.added_bytes["keys"] += len(pattern) + 2
        self._keys[pattern] = "".join(sorted({*access, *self._keys.get(pattern, "")}))

    def _add_channel_pattern(self, pattern: bytes) -> None:
        _check_pattern(pattern)
        if pattern == b"*":
            self._channels, self.added_bytes["channels"] = {}, 0
        elif b"*" in self._channels:
            raise BadRequestError(
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and "
                "does not have any effect. Try 'resetchannels' to start with an empty list of channels"
            )
        if pattern not in self._channels:
            self._channels[pattern] = None
            self.added_bytes["channels"] += len(pattern) + 2

    def _add_command_rule(self, token: bytes) -> None:
        rule = parse_rule(token)
        if rule is None:
            return
        if rule[1:] == "@all":
            self._command_rules, self.added_bytes["commands"] = {}, 0
        # Drop any earlier rule for the same command or category, so that the new rule comes last.
        if self._command_rules.pop(rule[1:], None) is None:
            self.added_bytes["commands"] += len(token) + 1
        self._command_rules[rule[1:]] = rule


def _is_database_rule(token: bytes) -> bool:
    """Whether a lower-case rule is one of Valkey's rules for single databases."""
    return token == b"resetdbs" or token.startswith(b"db=")


def _join_selectors(rules: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the ACL rules, joining a selector that spans several arguments into one rule.

    For example, ``(+get`` and ``~a*)`` become ``(+get ~a*)``. Raises BadRequestError if a
    parenthesis is never closed.
    """
    tokens: list[bytes] = []
    for rule in rules:
        if tokens or (rule[:1] == b"(" and rule[-1:] != b")"):
            tokens.append(rule)
            if rule[-1:] != b")":
                continue
            rule = b" ".join(tokens)
            tokens = []
        yield rule
    if tokens:
        start = printable(tokens[0])
        raise BadRequestError(f"Unmatched parenthesis in acl selector starting at '{start}'.")


# What a selector may contain: rules with these first characters, and these keywords.
_SELECTOR_SIGNS: Final = (b"~", b"%", b"&", b"+", b"-")
_SELECTOR_KEYWORDS: Final = frozenset((*_ALIASES, b"resetkeys", b"resetchannels", b"alldbs"))


def _parse_selector(rule: bytes, *, is_stored: bool) -> User:
    """Parse a selector such as ``(%R~config:* +get)`` into a nameless User."""
    builder = _UserBuilder(NO_PERMISSIONS_USER, is_stored=is_stored)
    for token in rule[1:-1].split():
        keyword = token.lower()
        is_known = (
            token[:1] in _SELECTOR_SIGNS
            or keyword in _SELECTOR_KEYWORDS
            or _is_database_rule(keyword)
        )
        # Reject a rule that ends in ")", such as ``~a)``, inside a selector. Users are stored as
        # text, and in that text the parenthesis would look like the end of the selector.
        if rule[-1:] != b")" or token[-1:] == b")" or not is_known:
            raise BadRequestError("Syntax error")
        builder.apply(token)
    return builder.build()


def _check_pattern(pattern: bytes) -> None:
    if re.search(rb"[\s\0]", pattern):
        raise BadRequestError("Syntax error")
    split_at_stars(pattern)  # raises an error if it is too long
