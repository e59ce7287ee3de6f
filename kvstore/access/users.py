"""ACL users and their permissions, as in Redis' access control lists.

A ``User`` is an immutable value, built from rules such as ``on >secret ~cached:* +@read -keys``.
Its ``text`` has the same rules in canonical order, with hashes in place of passwords. The log and
the state hold its ``stored_text``, which means the same to nodes of all versions
(``kvstore/access/stored_rules.py``).

Rule 1: what no rule allows is forbidden.
Rule 2: the last command rule that covers a command decides.
Rule 3: a user may do what one of its *selectors* allows alone, as ``(%R~config:* +get)``, besides
what it
may do by its other rules.
Rule 4: one key pattern must grant all that a command does with a key. Two patterns do not add up.

Pure. ``kvstore/access/command_rules.py`` has the rules for commands,
``kvstore/access/access_control.py`` authenticates clients, and ``kvstore/handlers/acl_commands.py``
has the commands.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple

from kvstore.access.command_rules import allowed_by, is_allowed, is_newer, parse_rule, simplified
from kvstore.access.stored_rules import from_stored, to_stored
from kvstore.commands import registry
from kvstore.data.basic_types.strings import set_reads
from kvstore.data.sort import sort_options
from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import printable, word_of
from kvstore.protocol.command_spec import Command
from kvstore.protocol.glob_patterns import Matcher, compile_glob, parts_of
from kvstore.protocol.replies import Argv
from kvstore.protocol.request_checks import KEY_BYTES_MAX
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.version import NEWER_RULES_LEVEL, SELECTORS_LEVEL, USERS_LEVEL

USER_BYTES_MAX: Final = 64 * 1024  # of a user's text


class Denial(NamedTuple):
    """Why a request is denied, in the terms of ACL LOG."""

    reason: Literal["command", "key", "channel"]
    object: str
    at: int = 0  # which of the keys or channels of the request this is
    option: str = ""  # of SORT, whose argument this is


_CHANGES: Final = ("insert", "update", "delete")

# ---- What a request uses -------------------------------------------------------------------------


def key_flags(command: Command, argv: Argv) -> tuple[str, str]:
    """What the request does with its first key, and with each other one (COMMAND GETKEYSANDFLAGS)."""
    if command.uses:
        return command.uses[0], command.uses[-1]
    if not command.flags & {"write", "script"} or command.name.endswith("_RO"):
        return "RO access", "RO access"
    if command.name == "SET" and not set_reads(argv):
        return "OW update", ""
    if registry.only_reads(command, argv):
        return "RO access", ""
    return "RW access update", "RW access update"


def _uses_of(command: Command, argv: Argv) -> list[str]:
    """The access that a request needs to its first key, and to the others: "R", "W" or "RW".

    It is "" if the request asks only whether a key exists, or how large it is. Any access to the
    key allows that.
    """
    return [
        "R" * ("access" in flags) + "W" * flags.endswith(_CHANGES)
        for flags in key_flags(command, argv)
    ]


def _channels_of(command: Command, argv: Argv) -> Sequence[bytes]:
    if command.name in ("PUBLISH", "SPUBLISH"):
        return argv[1:2]
    return argv[1:] if command.name in ("SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE") else ()


# ---- A user --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class User:
    """An ACL user. Made by ``new_user`` and ``with_rules``, or from a ``stored_text``."""

    name: str
    is_on: bool = False
    needs_password: bool = True
    passwords: tuple[str, ...] = ()  # their SHA-256, in hexadecimal
    keys: tuple[tuple[str, bytes], ...] = ()  # access ("R", "W", "RW") and pattern
    channels: tuple[bytes, ...] = ()  # patterns
    command_rules: tuple[str, ...] = ("-@all",)
    selectors: tuple[User, ...] = ()  # nameless, and of each only the last three fields count

    # ---- Authentication ----

    def has_password(self, password: bytes) -> bool:
        """Whether this is one of the user's passwords. The comparison takes constant time."""
        given = hash_password(password)
        return any([hmac.compare_digest(given, known) for known in self.passwords])  # noqa: C419

    # ---- Permissions ----

    @cached_property
    def may_all(self) -> bool:
        """Whether the user may do everything, so that no request needs a check."""
        return (
            self.command_rules == ("+@all",) and ("RW", b"*") in self.keys and b"*" in self.channels
        )

    def denial(self, command: Command, argv: Argv) -> Denial | None:
        """Why the user may not send this validated request; None if it is allowed."""
        if command.name == "SESSION" and argv[1].upper() == b"DO":
            argv = registry.acting(argv)
            command = registry.lookup(argv)
        found = self._own_denial(command, argv)
        for selector in self.selectors:
            if found is None:
                break
            other = selector._own_denial(command, argv)
            found = other and max(found, other, key=_how_near)
        return found

    def _own_denial(self, command: Command, argv: Argv) -> Denial | None:
        """Like ``denial``, without the selectors."""
        if "no_auth" in command.flags:
            return None
        first_argument = argv[1] if len(argv) > 1 else b""
        if not is_allowed(self._allowed_commands, command, first_argument):
            subcommand = printable(first_argument) if command.subcommands else ""
            name = f"{command.name}|{subcommand}" if subcommand else command.name
            return Denial("command", name.lower())
        return self._keys_denial(command, argv) or self._channels_denial(command, argv)

    @cached_property
    def _allowed_commands(self) -> set[str]:
        return allowed_by(self.command_rules)

    def _keys_denial(self, command: Command, argv: Argv) -> Denial | None:
        if "copies" in command.flags and not self._may_read_all:
            return Denial("key", "*")
        names = registry.keys_of(command, argv)
        if not names or ("RW", b"*") in self.keys:
            return None
        needed, needed_of_others = _uses_of(command, argv)
        for at, name in enumerate(names):
            # Matching a longer name would be slow, and no key can have it.
            if len(name) > KEY_BYTES_MAX or not self._may_use(name, needed):
                return Denial("key", printable(name), at)
            needed = needed_of_others
        return self._pattern_denial(command, argv)

    def _pattern_denial(self, command: Command, argv: Argv) -> Denial | None:
        """Deny SORT's GET, and BY with a pattern, to a user who may not read all keys."""
        if command.name in ("SORT", "SORT_RO") and not self._may_read_all:
            for word, rest in sort_options(argv):
                if word == b"GET" or (word == b"BY" and b"*" in b"".join(rest)):
                    return Denial("key", printable(b"".join(rest)), option=word.decode())
        return None

    @property
    def _may_read_all(self) -> bool:
        return any("R" in uses and pattern == b"*" for uses, pattern in self.keys)

    def may_follow(self, key: bytes) -> bool:
        """Whether FOLLOW may send this key's value to the user."""
        return any(
            "follow" in each._allowed_commands and each._may_use(key, "R")
            for each in (self, *self.selectors)
        )

    def _may_use(self, key: bytes, uses: str) -> bool:
        return any(matches(key) for matches in self._key_matchers[uses])

    @cached_property
    def _key_matchers(self) -> Mapping[str, Sequence[Matcher]]:
        """For each result of ``_required_key_access``, the patterns that grant all of it."""
        compiled = [(uses, compile_glob(pattern)) for uses, pattern in self.keys]
        return {
            needed: [matches for uses, matches in compiled if needed in uses]
            for needed in ("", "R", "W", "RW")
        }

    @cached_property
    def _channel_matchers(self) -> Sequence[Matcher]:
        return [compile_glob(pattern) for pattern in self.channels]

    def _channels_denial(self, command: Command, argv: Argv) -> Denial | None:
        for at, name in enumerate(_channels_of(command, argv)):
            # A PSUBSCRIBE pattern has to equal one of the user's patterns literally.
            if command.name == "PSUBSCRIBE":
                may = name in self.channels
            else:
                may = any(matches(name) for matches in self._channel_matchers)
            if not may and b"*" not in self.channels:
                return Denial("channel", printable(name), at)
        return None

    # ---- Text form ----

    @property
    def level(self) -> int:
        """The cluster level from which all members understand ``stored_text``."""
        if any(is_newer(rule) for each in (self, *self.selectors) for rule in each.command_rules):
            return NEWER_RULES_LEVEL
        return SELECTORS_LEVEL if self.selectors else USERS_LEVEL

    @property
    def flags(self) -> list[str]:
        return ["on" if self.is_on else "off", *(["nopass"] if not self.needs_password else [])]

    @property
    def keys_text(self) -> str:
        """As in the rules: ``~cached:* %R~config:*``."""
        shown = (
            (b"~" if uses == "RW" else b"%%%b~" % uses.encode()) + pattern
            for uses, pattern in self.keys
        )
        return b" ".join(shown).decode("utf-8", "surrogateescape")

    @property
    def channels_text(self) -> str:
        return b" ".join(b"&" + p for p in self.channels).decode("utf-8", "surrogateescape")

    @property
    def text(self) -> str:
        """The rules that build this user from a new one, as ACL LIST shows them."""
        return self._text_with(self.rights_text(list))

    @property
    def stored_text(self) -> str:
        """The user's rules as the state stores them. ``parse_stored_user`` reads them."""
        return self._text_with(self.rights)

    def _text_with(self, rights: str) -> str:
        hashes = [f"#{password}" for password in self.passwords]
        return " ".join([*self.flags, *hashes, rights])

    @cached_property
    def rights(self) -> str:
        """The permissions part of ``stored_text``, without password hashes."""
        return self.rights_text(to_stored)

    def rights_text(self, convert: Callable[[Sequence[str]], list[str]]) -> str:
        """The rules for keys, channels, commands and selectors. ``convert`` gets those for commands."""
        channels = (
            [self.channels_text] if b"*" in self.channels else ["resetchannels", self.channels_text]
        )
        selectors = [f"({each.rights_text(convert)})" for each in self.selectors]
        commands = convert(self.command_rules)
        return " ".join(filter(None, [self.keys_text, *channels, *commands, *selectors]))


_NEARNESS: Final = ("command", "key", "channel")


def _how_near(denial: Denial) -> tuple[bool, int, int]:
    """Rank denials by how far the check got: the furthest is the most informative."""
    return bool(denial.option), _NEARNESS.index(denial.reason), denial.at


def new_user(name: str) -> User:
    """A user who may not do anything yet. Raises BadRequestError."""
    if not name or re.search(r"[\s\0]", name):
        raise BadRequestError("Usernames can't contain spaces or null characters")
    return User(name)


NOBODY: Final = User("")  # may do nothing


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


def from_text(name: str, text: str) -> User:
    """The user with this ``stored_text``. A rule that this version does not know allows nothing here."""
    builder = _Builder(User(name), is_stored=True)
    for rule in _joined(word_of(text).split(b" ")):
        try:
            # Versions up to 0.6.0 took "+client|" for "+client", and stored it.
            builder.apply(_EMPTY_SUBCOMMAND.sub(rb"\1", rule))
        except BadRequestError:
            # Another version wrote it. A command that is unknown here can't be sent here either, and without
            # a selector the user may do less.
            if rule[:1] not in (b"+", b"-", b"("):
                return User(name)
    return builder.build()


def hash_password(password: bytes) -> str:
    """As Redis stores passwords: SHA-256 in hexadecimal."""
    return hashlib.sha256(password).hexdigest()


# ---- Rules ---------------------------------------------------------------------------------------


def with_rules(user: User, rules: Iterable[bytes]) -> User:
    """The user after ACL SETUSER with these rules. Raises BadRequestError."""
    builder = _Builder(user)
    for rule in _joined(rules):
        # A selector is one rule of any length, so it is measured before it is parsed.
        if rule[:1] == b"(":
            _check_size(len(rule))
        try:
            builder.apply(rule)
        except BadRequestError as error:
            # The rule may have a password.
            shown = rule[:1] + b"..." if rule[:1] in (b">", b"<") else rule
            text = f"Error in ACL SETUSER modifier '{printable(shown)}': {error}"
            raise BadRequestError(text) from None
        _check_size(builder.added_bytes.total())
    user = builder.build()
    _check_size(len(word_of(user.text)))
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


class _Builder:
    """A user while rules are applied. The cost of a rule does not depend on the rules before it."""

    def __init__(self, user: User, *, is_stored: bool = False) -> None:
        self._is_stored = is_stored  # whether the rules come from the state
        self._load(user)

    def _load(self, user: User) -> None:
        self._name = user.name
        self._is_on = user.is_on
        self._needs_password = user.needs_password
        # Dicts serve as ordered sets.
        self._passwords = dict.fromkeys(user.passwords)
        self._keys = {pattern: uses for uses, pattern in user.keys}
        self._channels = dict.fromkeys(user.channels)
        self._command_rules = {rule[1:]: rule for rule in user.command_rules}  # by target
        self._selectors = list(user.selectors)
        # How much the rules have added to each part of the text, to reject a huge request early.
        self.added_bytes: Counter[str] = Counter()

    def build(self) -> User:
        keys = {b"*": "RW"} if self._keys.get(b"*") == "RW" else self._keys
        rules = [*self._command_rules.values()]
        return User(
            self._name,
            self._is_on,
            self._needs_password,
            tuple(self._passwords),
            tuple((uses, pattern) for pattern, uses in keys.items()),
            tuple(self._channels),
            simplified(from_stored(rules) if self._is_stored else rules),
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
                self._selectors.append(_selector(rule, is_stored=self._is_stored))
                self.added_bytes["selectors"] += len(self._selectors[-1].rights_text(list)) + 3
            case _:
                self._apply_keyword(rule.lower())

    def _apply_keyword(self, word: bytes) -> None:
        match word:
            case b"on" | b"off":
                self._is_on = word == b"on"
            case b"nopass" | b"resetpass":
                self._needs_password = word == b"resetpass"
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
                pass  # RESTORE always checks its payload, and every user may use all databases
            case _ if _limits_databases(word):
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
        uses = head[1:].decode("latin-1").upper() if head else "RW"
        if not tilde or uses not in ("R", "W", "RW", "WR"):
            raise BadRequestError("Syntax error")
        _check_pattern(pattern)
        if self._keys.get(b"*") == "RW":
            raise BadRequestError(
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does "
                "not have any effect. Try 'resetkeys' to start with an empty list of patterns"
            )
        if pattern not in self._keys:
            self.added_bytes["keys"] += len(pattern) + 2
        self._keys[pattern] = "".join(sorted({*uses, *self._keys.get(pattern, "")}))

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

    def _add_command_rule(self, word: bytes) -> None:
        rule = parse_rule(word)
        if rule is None:
            return
        if rule[1:] == "@all":
            self._command_rules, self.added_bytes["commands"] = {}, 0
        # The rule overrides an earlier one with the same target, and moves to the end.
        if self._command_rules.pop(rule[1:], None) is None:
            self.added_bytes["commands"] += len(word) + 1
        self._command_rules[rule[1:]] = rule


def _limits_databases(word: bytes) -> bool:
    """Whether a lower-case rule is one of Valkey's rules for single databases."""
    return word == b"resetdbs" or word.startswith(b"db=")


def _joined(rules: Iterable[bytes]) -> Iterator[bytes]:
    """The rules, with each selector joined into one. Raises BadRequestError if one is unclosed."""
    words: list[bytes] = []
    for rule in rules:
        if words or (rule[:1] == b"(" and rule[-1:] != b")"):
            words.append(rule)
            if rule[-1:] != b")":
                continue
            rule = b" ".join(words)
            words = []
        yield rule
    if words:
        start = printable(words[0])
        raise BadRequestError(f"Unmatched parenthesis in acl selector starting at '{start}'.")


# What a selector may contain: rules with these first characters, and these keywords.
_SELECTOR_SIGNS: Final = (b"~", b"%", b"&", b"+", b"-")
_SELECTOR_WORDS: Final = frozenset((*_ALIASES, b"resetkeys", b"resetchannels", b"alldbs"))


def _selector(rule: bytes, *, is_stored: bool) -> User:
    """What a rule such as ``(%R~config:* +get)`` allows."""
    builder = _Builder(NOBODY, is_stored=is_stored)
    for word in rule[1:-1].split():
        keyword = word.lower()
        is_known = (
            word[:1] in _SELECTOR_SIGNS or keyword in _SELECTOR_WORDS or _limits_databases(keyword)
        )
        # In the stored text, a rule that ends with ")" would end the selector.
        if rule[-1:] != b")" or word[-1:] == b")" or not is_known:
            raise BadRequestError("Syntax error")
        builder.apply(word)
    return builder.build()


def _check_pattern(pattern: bytes) -> None:
    if re.search(rb"[\s\0]", pattern):
        raise BadRequestError("Syntax error")
    parts_of(pattern)  # raises an error if it is too long
