"""Converts ACL command rules to and from their stored form, which uses the categories of 0.6.0.

Some commands are in other ACL categories in this version than in 0.6.0. A stored user must keep its
permissions, and nodes of both versions must agree on them. So wherever a list of rules would mean
different things in the two versions, a rule that names the command is added. This happens both when
a user is stored and when it is loaded.

This module does no I/O. ``kvstore/access/command_rules.py`` has the current categories.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvstore.access.command_rules import categories_of
from kvstore.commands import registry

_Categories = Mapping[str, Iterable[str]]  # the categories of each command or subcommand

# The categories in 0.6.0, where they differ. Some subcommands of CLUSTER differ too, but are left
# out because they only return an error.
_STORED_CATEGORIES: Final[_Categories] = {
    "delex": ("keyspace", "write", "fast"),
    **{
        f"memory|{name}": ("read", "slow")
        for name in ("doctor", "help", "malloc-stats", "purge", "stats")
    },
    **{
        f"{name}|help": ("admin", "dangerous", "slow")
        for name in ("config", "latency", "module", "slowlog")
    },
    "object|help": ("keyspace", "read", "slow"),
    "pubsub|help": ("pubsub", "slow"),
    "xgroup|help": ("stream", "write", "slow"),
    "xinfo|help": ("stream", "read", "slow"),
}
_CURRENT_CATEGORIES: Final[_Categories] = {
    name: categories_of(registry.COMMANDS[command], subcommand)
    for name in _STORED_CATEGORIES
    for command, _, subcommand in [name.upper().partition("|")]
}


def to_stored(rules: Sequence[str]) -> list[str]:
    """Convert rules to ones that allow the same commands under the categories of version 0.6.0."""
    return [*rules, *_category_fixup_rules(rules, _CURRENT_CATEGORIES, _STORED_CATEGORIES)]


def from_stored(rules: Sequence[str]) -> list[str]:
    """Convert stored rules, which use the categories of 0.6.0, to the current categories.

    The result allows the same commands, except that it may allow more HELP subcommands.
    """
    added = _category_fixup_rules(rules, _STORED_CATEGORIES, _CURRENT_CATEGORIES)
    # Don't add rules that deny HELP. Every user with -@dangerous would get four of them.
    return [*rules, *(rule for rule in added if rule[0] == "+" or not rule.endswith("|help"))]


def _category_fixup_rules(rules: Sequence[str], meant: _Categories, read: _Categories) -> list[str]:
    """Return the extra rules that keep the meaning of ``rules`` under other categories.

    ``rules`` were written for the categories ``meant``, and will be interpreted with ``read``.
    """
    positions = {rule[1:]: at for at, rule in enumerate(rules)}

    def deciding(name: str, categories: _Categories) -> int:
        targets = (name, name.partition("|")[0], *(f"@{each}" for each in categories[name]))
        return max(positions.get(target, 0) for target in targets)  # rule 0 is +@all or -@all

    added = []
    for name in _STORED_CATEGORIES:
        at, read_at = deciding(name, meant), deciding(name, read)
        if rules[at][0] != rules[read_at][0]:
            added.append(rules[at][0] + name)
        if at != read_at and rules[at][0] == "-":  # keep rules like +cmd|arg in force
            added += [rule for rule in rules[at:] if rule.startswith(f"+{name}|")]
    return added
