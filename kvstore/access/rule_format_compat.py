"""Converts ACL rules to and from their stored form, which is what version 0.6.0 understands.

Some commands have moved to other ACL categories since 0.6.0. A rule such as ``+@read`` therefore
allows different commands in the two versions. But a stored user must keep its permissions, and
nodes of both versions must agree on them.

The conversion appends a rule such as ``-memory|stats`` for each command that would differ. It runs
both when a user is stored and when it is loaded.

This module does no I/O. ``kvstore/access/command_rules.py`` has the current categories.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvstore.access.command_rules import categories_of
from kvstore.commands import registry

_Categories = Mapping[str, Iterable[str]]  # the categories of each command or subcommand

# The commands whose ACL categories have changed since version 0.6.0, with their categories in
# 0.6.0. Some CLUSTER subcommands have changed too, but are not listed because they only return an
# error.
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
    """Convert ACL rules to their stored form, which uses the categories of version 0.6.0.

    The result allows the same commands as ``rules``.
    """
    return [*rules, *_category_fixup_rules(rules, _CURRENT_CATEGORIES, _STORED_CATEGORIES)]


def from_stored(rules: Sequence[str]) -> list[str]:
    """Convert ACL rules from their stored form, which uses the categories of version 0.6.0.

    The result uses the current categories, and allows the same commands. The only difference is
    that it may also allow subcommands such as CONFIG HELP.
    """
    added = _category_fixup_rules(rules, _STORED_CATEGORIES, _CURRENT_CATEGORIES)
    # In 0.6.0, -@dangerous also denies four HELP subcommands, such as CONFIG HELP. Denying them
    # here too would add four rules like ``-config|help`` to every user with -@dangerous. So leave
    # those rules out.
    return [*rules, *(rule for rule in added if rule[0] == "+" or not rule.endswith("|help"))]


def _category_fixup_rules(rules: Sequence[str], meant: _Categories, read: _Categories) -> list[str]:
    """Return the rules to append so that ``rules`` allow the same commands in another version.

    ``meant`` has each command's ACL categories in the version for which ``rules`` were written.
    ``read`` has the categories in the version that will interpret them.
    """
    positions = {rule[1:]: at for at, rule in enumerate(rules)}

    def deciding(name: str, categories: _Categories) -> int:
        targets = (name, name.partition("|")[0], *(f"@{each}" for each in categories[name]))
        # The last matching rule decides. If none matches, the first rule (+@all or -@all) does.
        return max(positions.get(target, 0) for target in targets)

    added = []
    for name in _STORED_CATEGORIES:
        at, read_at = deciding(name, meant), deciding(name, read)
        if rules[at][0] != rules[read_at][0]:
            added.append(rules[at][0] + name)
        # The lines above may have appended ``-cmd``. That would override an exception such as
        # ``+cmd|arg`` in ``rules``, so repeat those exceptions after it.
        if at != read_at and rules[at][0] == "-":
            added += [rule for rule in rules[at:] if rule.startswith(f"+{name}|")]
    return added
