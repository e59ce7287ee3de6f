"""Finds passwords of the ``default`` user that were replicated by mistake, below cluster level 11.

A node's password file is meant to be local. But in data from below level 11, ``ACL SETUSER default``
has copied its passwords into the replicated state. The copies look just like passwords that were
set on purpose. So if that user was changed below level 11, each of its passwords is a *suspect*.

When the cluster level reaches 11 (PASSWORD_SOURCES_LEVEL), the store takes a snapshot of the
``default`` user, under the system key ``OLD_DEFAULT_USER``. The passwords in that snapshot are the
suspects. Each stays a suspect until it is removed, or a command sets it again.

This module does no I/O. ``kvstore/node/watchdog/password_checks.py`` removes the suspects that are
certainly copies, and reports the others.
"""

from collections.abc import Collection
from typing import Final

from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import OLD_DEFAULT_USER, USER
from kvstore.version import PASSWORD_SOURCES_LEVEL

_DEFAULT: Final = DEFAULT_USER.encode()


def suspects(store: KeyValueStore) -> set[str]:
    """Return the password hashes of the ``default`` user that may be accidental copies.

    This also works on a store that is still below level 11, and so has no snapshot of that user.
    """
    stored = _hashes(store.system_value(USER + _DEFAULT))
    if store.cluster_level.level >= PASSWORD_SOURCES_LEVEL:
        return stored & _hashes(store.system_value(OLD_DEFAULT_USER))
    return set() if store.is_first_user(_DEFAULT) else stored


def without_hashes(text: bytes, hashes: Collection[str]) -> bytes | None:
    """Remove these password hashes from a user's stored rules. Returns None if it has none of them."""
    rules = {b"#" + each.encode() for each in hashes}
    kept = b" ".join(rule for rule in text.split(b" ") if rule not in rules)
    return None if kept == text else kept


def _hashes(text: bytes | None) -> set[str]:
    return {rule[1:].decode() for rule in (text or b"").split(b" ") if rule[:1] == b"#"}
