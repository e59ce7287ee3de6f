"""ACL categories, and the rules that allow or deny commands, such as ``+get`` or ``-@admin``.

A rule is a sign and a *target*, in lower case. A target is a category, a command, a subcommand, or
a command with its first argument (``select|0``, which can only be allowed).

Rule 1: the last rule that covers a command decides. If none does, the command is denied.

Rule 2: rules may name commands of Redis and Valkey that this server lacks. They are kept, so that
they apply if a later version adds the command.

Rule 3: rules about modules are accepted and dropped, since this server never loads a module.

Rule 4: a rule that denies a command of Redis also denies our own command for the same thing, so
``-del`` denies DELETE. A rule that allows a command allows only that one.

This module does no I/O. ``kvstore/node/access/users.py`` handles the other kinds of ACL rules.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import decode_arg
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.unsupported_commands import (
    MISSING_COMMANDS,
    MODULE_CATEGORIES,
)
from kvstore.store.commands import registry

# The categories that ACL CAT lists.
CATEGORIES: Final[Sequence[str]] = [
    *("keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap"),
    *("hyperloglog", "geo", "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous"),
    *("connection", "transaction", "scripting"),
]
# A command's ACL category normally has the same name as the command's group. This table lists the
# exceptions, by command or by group.
_OWN_CATEGORIES: Final = {
    **dict.fromkeys(("SORT", "SORT_RO"), "list"),
    "generic": "keyspace",
    "session": "keyspace",
    "transactions": "transaction",
    "server": "",
    "sorted-set": "sortedset",
}
# A HELP subcommand does not inherit these categories from its command.
_NOT_FOR_HELP: Final = frozenset(("read", "write", "admin", "dangerous", "pubsub"))


def categories_of(spec: CommandSpec, subcommand: str = "") -> set[str]:
    """The categories of a command, or of one of its subcommands (in upper case)."""
    if subcommand.encode() in spec.node_subcommands or "publishes" in spec.flags:
        spec = spec.node_spec
    name, flags = spec.name, spec.flags
    group_category = _OWN_CATEGORIES.get(spec.group, spec.group)
    found = {_OWN_CATEGORIES.get(name, group_category)} - {""}
    found.add("fast" if "fast" in flags else "slow")
    found |= flags & {"read", "write", "blocking"}
    if "admin" in flags or subcommand in spec.admin_subcommands:
        found |= {"admin", "dangerous"}
    if subcommand in spec.write_subcommands:
        found.add("write")
    found |= spec.extra_categories
    # A HELP subcommand normally loses categories such as @admin, so that ordinary users may run it.
    # Commands that expose all data (flag ``reads_all``) keep their categories even for HELP.
    return found - _NOT_FOR_HELP if subcommand == "HELP" and "reads_all" not in flags else found


def _all_commands() -> Iterator[tuple[str, Iterable[str]]]:
    """Each command and subcommand that a rule may name, with its categories."""
    for name, categories in MISSING_COMMANDS.items():
        yield name.lower(), categories
    for spec in registry.TABLE:
        yield spec.name.lower(), categories_of(spec)
        for subcommand in spec.subcommands:
            yield f"{spec.name}|{subcommand}".lower(), categories_of(spec, subcommand)


def _build_rule_target_table() -> dict[str, frozenset[str]]:
    covered: dict[str, set[str]] = {}
    for name, categories in _all_commands():
        for target in ("@all", name, name.partition("|")[0], *(f"@{each}" for each in categories)):
            covered.setdefault(target, set()).add(name)
    return {target: frozenset(names) for target, names in covered.items()}


# Maps each name that can follow + or - in an ACL rule, such as ``@read`` or ``config``, to the
# commands and subcommands that it covers. Names like ``select|0``, which match an argument, are not
# listed.
_COVERED: Final[Mapping[str, frozenset[str]]] = _build_rule_target_table()
# Our own commands that can do what a command of Redis does, by the name of that command (rule 4).
_OWN_EQUIVALENTS: Final = {
    "del": "delete",
    "get": "gets",
    "set": "cas",
    "restore": "mrestore",
    "sync": "backup",
    "psync": "backup",
}
_CONTAINERS: Final = frozenset(name.partition("|")[0] for name in _COVERED if "|" in name)
# By convention the commands of a module have a prefix with a dot: json.get, _ft.config|get.
_MODULE_COMMAND: Final = re.compile(r"\w+\.[\w.|-]+")


def parse_rule(arg: bytes) -> str | None:
    """Validate a rule such as ``+GET`` or ``-@admin``, and return it in lower case.

    Returns None if it names a command or category of a Redis module, because such rules are
    dropped. Raises BadRequestError.
    """
    rule = decode_arg(arg.lower())
    target = rule[1:]
    if target in _COVERED:
        return rule
    if _MODULE_COMMAND.fullmatch(target) or (target[:1] == "@" and target[1:] in MODULE_CATEGORIES):
        return None
    name, _, argument = target.rpartition("|")
    if rule[0] == "+" and name in _COVERED and name[0] != "@":
        if "|" in name:
            raise BadRequestError("Allowing first-arg of a subcommand is not supported")
        if not argument or re.search(rb"[\s\0]", arg):
            raise BadRequestError("Syntax error")
        if name not in _CONTAINERS:
            return rule
    raise BadRequestError("Unknown command or category name in ACL")


def level_of_rule(rule: str) -> int:
    """Return the cluster level that an ACL rule such as ``+get`` needs: that of its command.

    A node ignores a rule that names a command unknown to it, and any selector with that rule.
    """
    spec = registry.COMMANDS.get(rule[1:].partition("|")[0].upper())
    return spec.level if spec else 0


def simplify_rules(rules: Sequence[str]) -> tuple[str, ...]:
    """Remove the rules that later rules override, and those that have no effect.

    ``rules`` begins with +@all or -@all, and so does the result.
    """
    first, *others = rules
    decided: set[str] = set()
    effective = []
    for rule in reversed(others):
        if not _includes_rule_target(decided, rule[1:]):
            effective.append(rule)
            decided |= _commands_of_rule_target(rule[1:])
    kept, allowed = [first], commands_allowed_by([first])
    # Nodes of level 11 lack rule 4, and read the same stored rules. A denial must be kept as
    # long as they need it, as ``-delete`` after ``-del``.
    allowed_at_level_11 = allowed.copy()
    for rule in reversed(effective):
        if rule[0] == "+" and not _includes_rule_target(allowed, rule[1:]):
            kept.append(rule)
            allowed |= _commands_of_rule_target(rule[1:])
            allowed_at_level_11 |= _commands_of_rule_target(rule[1:])
        elif rule[0] == "-" and not allowed_at_level_11.isdisjoint(_commands_denied_by(rule[1:])):
            kept.append(rule)
            allowed -= _commands_denied_by(rule[1:])
            allowed_at_level_11 -= _commands_of_rule_target(rule[1:])
    return tuple(kept)


def commands_allowed_by(rules: Iterable[str]) -> set[str]:
    """Apply ACL rules such as ``+@read`` and ``-get`` in order, and return what they allow.

    The result has names such as ``get``, ``config|get`` and ``select|0``. ``rules`` must come from
    ``simplify_rules``.
    """
    allowed: set[str] = set()
    for rule in rules:
        if rule[0] == "+":
            allowed |= _commands_of_rule_target(rule[1:])
        else:
            allowed -= _commands_denied_by(rule[1:])
    return allowed


def is_allowed(allowed: set[str], spec: CommandSpec, first_argument: bytes) -> bool:
    """Return whether ``allowed``, a result of ``commands_allowed_by``, permits this request."""
    name = spec.name.lower()
    if name in allowed and not spec.subcommands:
        return True
    full_name = f"{name}|{decode_arg(first_argument.lower())}"
    # An unknown subcommand is allowed if its parent command is allowed.
    return full_name in allowed or (name in allowed and full_name not in _COVERED)


def _commands_of_rule_target(target: str) -> frozenset[str]:
    return _COVERED.get(target) or frozenset((target,))


def _commands_denied_by(target: str) -> frozenset[str]:
    named, own = _commands_of_rule_target(target), _OWN_EQUIVALENTS.get(target)
    return named if own is None else named | _COVERED[own]


def _includes_rule_target(names: set[str], target: str) -> bool:
    """Return whether ``names`` has every command that ``target`` stands for.

    ``target`` is an ACL rule without its sign, such as ``@read`` or ``get``. For the target
    ``select|0``, it is enough that ``names`` has ``select``.
    """
    if target in _COVERED:
        return _COVERED[target] <= names
    return target in names or target.partition("|")[0] in names
