"""Converts ACL rules to and from the format in which users are stored.

Stored rules always use the ACL categories of cluster level 7, so that the data of every level means
the same permissions. But some commands are in other categories today. A rule such as ``+@read``
therefore covers different commands in the stored format than in ACL SETUSER.

To make up for that, the conversion appends an explicit rule, such as ``-memory|stats``, for each
affected command.

This module does no I/O. ``kvstore/node/access/command_rules.py`` has the current categories.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvstore.node.access.command_rules import categories_of
from kvstore.store.commands import registry

_Categories = Mapping[str, Iterable[str]]  # the categories of each command or subcommand

# The commands that have other ACL categories in the stored format, with those categories. Some
# CLUSTER subcommands differ too, but are not listed because they only return an error.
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
    """Convert ACL rules for storage, so that they allow the same commands in the stored format.

    That format puts some commands into other ACL categories, so ``+@read`` alone would differ.
    """
    return [*rules, *_category_fixup_rules(rules, _CURRENT_CATEGORIES, _STORED_CATEGORIES)]


def from_stored(rules: Sequence[str]) -> list[str]:
    """Convert stored ACL rules so that they allow the same commands with today's categories.

    As an exception, the result may allow more HELP subcommands, such as CONFIG HELP.
    """
    added = _category_fixup_rules(rules, _STORED_CATEGORIES, _CURRENT_CATEGORIES)
    # Leave out denials of HELP subcommands, such as ``-config|help``. In the stored format,
    # -@dangerous denies four of them. Preserving that would add four rules to every user who has it.
    return [*rules, *(rule for rule in added if rule[0] == "+" or not rule.endswith("|help"))]


def _category_fixup_rules(rules: Sequence[str], meant: _Categories, read: _Categories) -> list[str]:
    """Return the extra ACL rules that keep the meaning of ``rules`` in the other format.

    The two formats may put a command into different ACL categories. ``rules`` were written for the
    categories in ``meant``, but will be interpreted with the categories in ``read``.
    """
    positions = {rule[1:]: at for at, rule in enumerate(rules)}

    def deciding(name: str, categories: _Categories) -> int:
        targets = (name, name.partition("|")[0], *(f"@{each}" for each in categories[name]))
        # The last matching rule decides. The fallback is rule 0, which is +@all or -@all.
        return max(positions.get(target, 0) for target in targets)

    added = []
    for name in _STORED_CATEGORIES:
        at, read_at = deciding(name, meant), deciding(name, read)
        if rules[at][0] != rules[read_at][0]:
            added.append(rules[at][0] + name)
        # In the other format, a later denial such as ``-delex`` could override a rule that allows
        # one first argument, such as ``+delex|key``. So repeat those narrower rules at the end.
        if at != read_at and rules[at][0] == "-":
            added += [rule for rule in rules[at:] if rule.startswith(f"+{name}|")]
    return added
