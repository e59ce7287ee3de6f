"""Converts ACL command rules to and from their stored form, which has 0.6.0's categories.

Some commands have changed their categories since. A stored user must keep its permissions, and
nodes of both versions must agree on them. So wherever the two readings of a list of rules differ, a
rule that names the command is added: on the way into the state, and on the way out.

Pure. ``kvstore/access/command_rules.py`` has today's categories.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvstore.access.command_rules import categories_of
from kvstore.commands import registry

_Categories = Mapping[str, Iterable[str]]  # by command or subcommand

# Subcommands of CLUSTER that have become @admin are not here: they only answer with an error.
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
    """The rules that mean the same with the categories of version 0.6.0."""
    return [*rules, *_category_fixup_rules(rules, _CURRENT_CATEGORIES, _STORED_CATEGORIES)]


def from_stored(rules: Sequence[str]) -> list[str]:
    """The rules that mean today what stored ones meant in version 0.6.0. They may allow more HELP."""
    added = _category_fixup_rules(rules, _STORED_CATEGORIES, _CURRENT_CATEGORIES)
    # Else every user with -@dangerous would show four more rules, only to be denied some help texts.
    return [*rules, *(rule for rule in added if rule[0] == "+" or not rule.endswith("|help"))]


def _category_fixup_rules(rules: Sequence[str], meant: _Categories, read: _Categories) -> list[str]:
    """What to append to rules that are meant with one set of categories and read with another."""
    positions = {rule[1:]: at for at, rule in enumerate(rules)}

    def deciding(name: str, categories: _Categories) -> int:
        targets = (name, name.partition("|")[0], *(f"@{each}" for each in categories[name]))
        return max(positions.get(target, 0) for target in targets)  # the first rule is for @all

    added = []
    for name in _STORED_CATEGORIES:
        at, read_at = deciding(name, meant), deciding(name, read)
        if rules[at][0] != rules[read_at][0]:
            added.append(rules[at][0] + name)
        if at != read_at and rules[at][0] == "-":  # allowed first arguments must stay allowed
            added += [rule for rule in rules[at:] if rule.startswith(f"+{name}|")]
    return added
