"""Users, and what each may do. These are Redis' access control lists (ACL).

A ``User`` is a value, made of rules such as ``on >secret ~cached:* +@read -keys``. Its ``text`` says
the same in one order of its own, with hashes in place of passwords. That is what the log and the
state hold, so a node needs no table of commands to store a user, and nodes of two versions store the
same.

Rule 1: what no rule allows is forbidden.
Rule 2: among the rules for commands the last one that speaks of a command decides.
Rule 3: a user may do what one of its *selectors* allows alone, as ``(%R~config:* +get)``, besides what it
may do by its other rules.

Pure. ``kvstore/access/access.py`` knows who is who on a node, ``kvstore/service/acl_commands.py`` has the commands.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, TypeVar

from kvstore.commands import registry
from kvstore.data.sort import sort_options
from kvstore.data.strings import set_reads
from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import printable
from kvstore.protocol.command import NONE, Command
from kvstore.protocol.patterns import Matcher, compile_glob, parts_of
from kvstore.protocol.redis_names import REDIS_ALONE
from kvstore.protocol.replies import Argv
from kvstore.protocol.request_checks import KEY_BYTES_MAX
from kvstore.settings.passwords import DEFAULT_USER

T = TypeVar("T")

USER_BYTES_MAX: Final = 64 * 1024  # of a user's text

Use = Literal["R", "W"]  # a key is read, or written


class Denial(NamedTuple):
    """Why a user may not do something, in the words of ACL LOG."""

    reason: Literal["command", "key", "channel"]
    object: str
    at: int = 0  # which of the keys or channels of the request this is
    option: str = ""  # of SORT, whose argument this is


# ---- Categories ----------------------------------------------------------------------------------

CATEGORIES: Final[Sequence[str]] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
]
# Of a group, or of a command that has another category than its group.
_OWN_CATEGORIES: Final = {
    **dict.fromkeys(("SORT", "SORT_RO"), "list"),
    "generic": "keyspace",
    "session": "keyspace",
    "transactions": "transaction",
    "server": "",
    "sorted-set": "sortedset",
}
# The commands that a rule may name.
_KNOWN: Final[Mapping[str, Command]] = {
    **registry.COMMANDS,
    **{name: Command("", name, 1, "", NONE, "", "") for name in REDIS_ALONE},
}


def categories_of(command: Command, subcommand: str = "") -> set[str]:
    """The categories of a command, or of one of its subcommands."""
    name, flags = command.name, command.flags
    if name in REDIS_ALONE:
        return set(REDIS_ALONE[name])
    group_category = _OWN_CATEGORIES.get(command.group, command.group)
    found = {_OWN_CATEGORIES.get(name, group_category)} - {""}
    found.add("fast" if "fast" in flags else "slow")
    found |= flags & {"read", "write", "blocking"}
    if "admin" in flags or subcommand in command.admin_subcommands:
        found |= {"admin", "dangerous"}
    if subcommand in command.write_subcommands:
        found.add("write")
    return found | command.also


def members_of(category: str) -> Iterator[tuple[Command, str]]:
    """The commands of a category, and the single subcommands ("": all of them)."""
    for command in _KNOWN.values():
        if category in categories_of(command):
            yield command, ""
        else:
            for word in sorted(command.admin_subcommands | command.write_subcommands):
                if category in categories_of(command, word):
                    yield command, word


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
    """How the request uses its first key, and each other one: "R", "W" or "RW".

    It is "" if the request asks only whether a key is there, or how large it is. Whoever may use the key
    in any way may know that.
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
    """What a user may do. Made by ``new_user`` and ``with_rules``, or from a ``text``."""

    name: str
    is_on: bool = False
    needs_password: bool = True
    passwords: tuple[str, ...] = ()  # their SHA-256, in hexadecimal
    keys: tuple[tuple[str, bytes], ...] = ()  # uses ("R", "W", "RW") and pattern
    channels: tuple[bytes, ...] = ()  # patterns
    command_rules: tuple[str, ...] = ("-@all",)
    selectors: tuple[User, ...] = ()  # nameless, and of each only the last three fields count
    _decisions: dict[tuple[str, str], bool] = field(default_factory=dict, repr=False, compare=False)

    # ---- Who it is ----

    def has_password(self, password: bytes) -> bool:
        """Whether this is one of the passwords. It takes as long for a wrong one."""
        given = hash_password(password)
        return any([hmac.compare_digest(given, known) for known in self.passwords])  # noqa: C419

    # ---- What it may do ----

    @cached_property
    def may_all(self) -> bool:
        """Whether no request needs a look at the rules."""
        return (
            self.command_rules == ("+@all",) and ("RW", b"*") in self.keys and b"*" in self.channels
        )

    def denial(self, command: Command, argv: Argv) -> Denial | None:
        """Why it may not send this request, which has passed ``kvstore.commands.dispatch.check``; None if it may."""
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
        """The same without the selectors."""
        subcommand = ""
        is_container = bool(command.subcommands)
        if len(argv) > 1 and (is_container or command.name in self._split_commands):
            subcommand = printable(argv[1]).upper()
        if not self._may(command, subcommand):
            name = f"{command.name}|{subcommand}" if is_container and subcommand else command.name
            return Denial("command", name.lower())
        return self._keys_denial(command, argv) or self._channels_denial(command, argv)

    @cached_property
    def _split_commands(self) -> frozenset[str]:
        """The commands of which a rule allows a subcommand, or a first argument."""
        return frozenset(_split(rule)[1] for rule in self.command_rules if "|" in rule)

    def _may(self, command: Command, subcommand: str) -> bool:
        which = command.name, subcommand
        if which not in self._decisions:
            if len(self._decisions) > 1000:  # a client can make up subcommands
                self._decisions.clear()
            self._decisions[which] = _decide(self.command_rules, command, subcommand)
        return self._decisions[which]

    def _keys_denial(self, command: Command, argv: Argv) -> Denial | None:
        if "copies" in command.flags and not self._may_read_all:
            return Denial("key", "*")
        names = registry.keys_of(command, argv)
        if not names or ("RW", b"*") in self.keys:
            return None
        needed, needed_of_others = _uses_of(command, argv)
        for at, name in enumerate(names):
            # To look at a longer name would take long, and no key can have it.
            if len(name) > KEY_BYTES_MAX or not self._may_use(name, needed):
                return Denial("key", printable(name), at)
            needed = needed_of_others
        return self._pattern_denial(command, argv)

    def _pattern_denial(self, command: Command, argv: Argv) -> Denial | None:
        """What a user who may not read all keys can't do: SORT by others, or get them."""
        if command.name in ("SORT", "SORT_RO") and not self._may_read_all:
            for word, rest in sort_options(argv):
                if word == b"GET" or (word == b"BY" and b"*" in b"".join(rest)):
                    return Denial("key", printable(b"".join(rest)), option=word.decode())
        return None

    @property
    def _may_read_all(self) -> bool:
        return any("R" in uses and pattern == b"*" for uses, pattern in self.keys)

    def may_follow(self, key: bytes) -> bool:
        """Whether FOLLOW may tell it what this key holds."""
        follow = registry.COMMANDS["FOLLOW"]
        return any(
            each._may(follow, "") and each._may_use(key, "R") for each in (self, *self.selectors)
        )

    def _may_use(self, key: bytes, uses: str) -> bool:
        if not uses:
            return self._may_use(key, "R") or self._may_use(key, "W")
        return all(any(matches(key) for matches in self._key_matchers[use]) for use in uses)

    @cached_property
    def _key_matchers(self) -> Mapping[str, Sequence[Matcher]]:
        compiled = [(uses, compile_glob(pattern)) for uses, pattern in self.keys]
        return {use: [matches for uses, matches in compiled if use in uses] for use in "RW"}

    @cached_property
    def _channel_matchers(self) -> Sequence[Matcher]:
        return [compile_glob(pattern) for pattern in self.channels]

    def _channels_denial(self, command: Command, argv: Argv) -> Denial | None:
        for at, name in enumerate(_channels_of(command, argv)):
            # A pattern to listen to has to be one of the user's own, letter by letter.
            if command.name == "PSUBSCRIBE":
                may = name in self.channels
            else:
                may = any(matches(name) for matches in self._channel_matchers)
            if not may and b"*" not in self.channels:
                return Denial("channel", printable(name), at)
        return None

    # ---- Its text ----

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
        """The rules that make this user of a new one. ACL LIST shows them."""
        hashes = [f"#{password}" for password in self.passwords]
        return " ".join([*self.flags, *hashes, self.rights])

    @cached_property
    def rights(self) -> str:
        """The part of ``text`` that says what it may do. It has no hashes of passwords."""
        channels = (
            [self.channels_text] if b"*" in self.channels else ["resetchannels", self.channels_text]
        )
        selectors = [f"({each.rights})" for each in self.selectors]
        return " ".join(filter(None, [self.keys_text, *channels, *self.command_rules, *selectors]))


_NEARNESS: Final = ("command", "key", "channel")


def _how_near(denial: Denial) -> tuple[int, int]:
    """The more is allowed before something is denied, the more that one tells."""
    return _NEARNESS.index(denial.reason), denial.at


def new_user(name: str) -> User:
    """A user who may not do anything yet. Raises BadRequestError."""
    if not name or re.search(r"[\s\0]", name):
        raise BadRequestError("Usernames can't contain spaces or null characters")
    return User(name)


NOBODY: Final = User("")  # may do nothing


def default_user() -> User:
    """Whoever connects may do everything, until there is a password."""
    return User(
        DEFAULT_USER,
        is_on=True,
        needs_password=False,
        keys=(("RW", b"*"),),
        channels=(b"*",),
        command_rules=("+@all",),
    )


def from_text(name: str, text: str) -> User:
    """The user with this ``text``. A rule that this version does not know allows nothing here."""
    user = User(name)
    for rule in _joined(text.encode("utf-8", "surrogateescape").split(b" ")):
        try:
            user = with_rule(user, rule)
        except BadRequestError:
            # Another version wrote it. A command that is unknown here can't be sent here either, and without
            # a selector the user may do less.
            if rule[:1] not in (b"+", b"-", b"("):
                return User(name)
    return user


def hash_password(password: bytes) -> str:
    """As Redis stores passwords: SHA-256 in hexadecimal."""
    return hashlib.sha256(password).hexdigest()


# ---- Rules ---------------------------------------------------------------------------------------


def with_rules(user: User, rules: Iterable[bytes]) -> User:
    """The user after ACL SETUSER with these rules. Raises BadRequestError."""
    for rule in _joined(rules):
        try:
            user = with_rule(user, rule)
        except BadRequestError as error:
            # The rule may have a password.
            shown = rule[:1] + b"..." if rule[:1] in (b">", b"<") else rule
            text = f"Error in ACL SETUSER modifier '{printable(shown)}': {error}"
            raise BadRequestError(text) from None
    # What later rules have made superfluous goes, so that a text makes the same text again.
    while (shorter := from_text(user.name, user.text)) != user:
        user = shorter
    if len(user.text) > USER_BYTES_MAX:
        raise BadRequestError(f"the rules of a user may have {USER_BYTES_MAX} bytes at most")
    return user


_WORDS: Final[Mapping[bytes, Callable[[User], User]]] = {
    b"on": lambda user: replace(user, is_on=True),
    b"off": lambda user: replace(user, is_on=False),
    b"nopass": lambda user: replace(user, needs_password=False, passwords=()),
    b"resetpass": lambda user: replace(user, needs_password=True, passwords=()),
    **dict.fromkeys((b"allkeys", b"~*"), lambda user: replace(user, keys=(("RW", b"*"),))),
    b"resetkeys": lambda user: replace(user, keys=()),
    **dict.fromkeys((b"allchannels", b"&*"), lambda user: replace(user, channels=(b"*",))),
    b"resetchannels": lambda user: replace(user, channels=()),
    b"allcommands": lambda user: _with_command_rule(user, "+@all"),
    b"nocommands": lambda user: _with_command_rule(user, "-@all"),
    b"reset": lambda user: User(user.name),
    b"clearselectors": lambda user: replace(user, selectors=()),
    # RESTORE always checks what it gets.
    b"sanitize-payload": lambda user: user,
    b"skip-sanitize-payload": lambda user: user,
}


def with_rule(user: User, rule: bytes) -> User:
    """The user after one more rule. Raises BadRequestError."""
    if change := _WORDS.get(rule.lower()):
        return change(user)
    sign, rest = rule[:1], rule[1:]
    if sign in (b">", b"#", b"<", b"!"):
        return _with_password_rule(user, sign, rest)
    if sign in (b"~", b"%"):
        return _with_key_pattern(user, rule)
    if sign == b"&":
        return _with_channel_pattern(user, rest)
    if sign in (b"+", b"-"):
        return _with_command_rule(user, printable(rule).lower())
    if sign == b"(":
        return replace(user, selectors=(*user.selectors, _selector(rule)))
    raise BadRequestError("Syntax error")


def _joined(rules: Iterable[bytes]) -> Iterator[bytes]:
    """The rules, each selector as one. Raises BadRequestError if one has no end."""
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


# What a selector may have, by the first character, beside the words.
_SELECTOR_SIGNS: Final = (b"~", b"%", b"&", b"+", b"-")
_SELECTOR_WORDS: Final = frozenset(
    (b"allkeys", b"resetkeys", b"allchannels", b"resetchannels", b"allcommands", b"nocommands")
)


def _selector(rule: bytes) -> User:
    """What a rule such as ``(%R~config:* +get)`` allows."""
    selector = User("")
    for word in rule[1:-1].split():
        is_known = word[:1] in _SELECTOR_SIGNS or word.lower() in _SELECTOR_WORDS
        # As a part of a text, a word that ends like this would end the selector.
        if rule[-1:] != b")" or word[-1:] == b")" or not is_known:
            raise BadRequestError("Syntax error")
        selector = with_rule(selector, word)
    return selector


def _with(items: tuple[T, ...], item: T) -> tuple[T, ...]:
    return items if item in items else (*items, item)


def _check_pattern(pattern: bytes) -> None:
    if re.search(rb"[\s\0]", pattern):
        raise BadRequestError("Syntax error")
    parts_of(pattern)  # raises an error if it is too long


def _with_channel_pattern(user: User, pattern: bytes) -> User:
    _check_pattern(pattern)
    if b"*" in user.channels:
        raise BadRequestError(
            "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does "
            "not have any effect. Try 'resetchannels' to start with an empty list of channels"
        )
    return replace(user, channels=_with(user.channels, pattern))


_HASH: Final = re.compile(r"[0-9a-f]{64}")


def _with_password_rule(user: User, sign: bytes, rest: bytes) -> User:
    known = hash_password(rest) if sign in (b">", b"<") else printable(rest)
    if not _HASH.fullmatch(known):
        raise BadRequestError(
            "The password hash must be exactly 64 characters and contain only lowercase "
            "hexadecimal characters"
        )
    if sign in (b">", b"#"):
        return replace(user, needs_password=True, passwords=_with(user.passwords, known))
    if known not in user.passwords:
        raise BadRequestError("The password you are trying to remove from the user does not exist")
    return replace(user, passwords=tuple(each for each in user.passwords if each != known))


def _with_key_pattern(user: User, rule: bytes) -> User:
    head, tilde, pattern = rule.partition(b"~")
    uses = "RW"
    if head:
        letters = head[1:].decode("latin-1").upper()
        if not tilde or letters not in ("R", "W", "RW", "WR"):
            raise BadRequestError("Syntax error")
        uses = "".join(sorted(letters))
    _check_pattern(pattern)
    if ("RW", b"*") in user.keys:
        raise BadRequestError(
            "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not "
            "have any effect. Try 'resetkeys' to start with an empty list of patterns"
        )
    known = {its_pattern: its_uses for its_uses, its_pattern in user.keys}
    known[pattern] = "".join(sorted({*uses, *known.get(pattern, "")}))
    return replace(user, keys=tuple((its_uses, its) for its, its_uses in known.items()))


def _split(rule: str) -> tuple[str, str, str]:
    """The sign, the command or "@category", and the subcommand of a rule such as ``+config|get``."""
    name, _, subcommand = rule[1:].partition("|")
    return rule[0], name.upper() if name[:1] != "@" else name, subcommand.upper()


def _speaks_of(rule: str, command: Command, subcommand: str) -> bool:
    _, name, its_subcommand = _split(rule)
    if name[:1] == "@":
        return name == "@all" or name[1:] in categories_of(command, subcommand)
    return name == command.name and its_subcommand in ("", subcommand)


def _decide(rules: Sequence[str], command: Command, subcommand: str) -> bool:
    for rule in reversed(rules):
        if _speaks_of(rule, command, subcommand):
            return rule[0] == "+"
    return False


def _may_follow(word: str, sign: str, name: str) -> bool:
    """Whether a rule such as ``-config|get`` may be about this word.

    Of a command without subcommands, as in ``+select|0``, a first argument can only be allowed.
    """
    if subcommands := _KNOWN[name].subcommands:
        return not word or word in subcommands
    return not word or (sign == "+" and "|" not in word)


def _with_command_rule(user: User, rule: str) -> User:
    """Rules that this one overrules are dropped, and so is this one if it changes nothing."""
    _, name, subcommand = _split(rule)
    if name == "@all" and not subcommand:
        return replace(user, command_rules=(rule,), _decisions={})
    if name[:1] == "@":
        if name[1:] not in CATEGORIES or subcommand:
            raise BadRequestError("Unknown command or category name in ACL")
        concerned = list(members_of(name[1:]))
    elif (
        rule[0] == "+"
        and name in _KNOWN
        and subcommand.rpartition("|")[0] in _KNOWN[name].subcommands
    ):
        raise BadRequestError("Allowing first-arg of a subcommand is not supported")
    elif name not in _KNOWN or not _may_follow(subcommand, rule[0], name):
        raise BadRequestError("Unknown command or category name in ACL")
    else:
        concerned = [(_KNOWN[name], subcommand)]
    rules = user.command_rules
    overruled = {(command.name, word) for command, word in concerned}
    overruled |= {
        (its_name, word) for _, its_name, word in map(_split, rules) if (its_name, "") in overruled
    }

    def says_the_same(rules: Sequence[str]) -> bool:
        decided = (_decide(rules, _KNOWN[each], word) for each, word in overruled)
        return all(may is (rule[0] == "+") for may in decided)

    if says_the_same(rules):
        return user
    kept = [each for each in rules if each[1:] != rule[1:] and _split(each)[1:] not in overruled]
    if not says_the_same(kept):
        kept.append(rule)
    return replace(user, command_rules=tuple(kept), _decisions={})
