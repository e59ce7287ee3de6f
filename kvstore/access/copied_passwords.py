"""Finds stored passwords of ``default`` that may be copies from a node's password file.

In versions up to 0.9.0, ``ACL SETUSER default`` also stores the node's own passwords in the
replicated user. Such a copy can't be told from a password that was set on purpose. So once all
members run a newer version (cluster level PASSWORD_SOURCES_LEVEL), the store saves that user's
rules under the system key ``OLD_DEFAULT_USER``. The passwords in those rules are *suspects* until
they are removed, or a command sets them again.

This module does no I/O. ``kvstore/watchdog/password_checks.py`` removes the suspects that are
certainly copies, and reports the others.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvstore.settings.passwords import DEFAULT_USER
from kvstore.state.store import KeyValueStore
from kvstore.state.system_keys import OLD_DEFAULT_USER, USER
from kvstore.version import PASSWORD_SOURCES_LEVEL

_DEFAULT: Final = DEFAULT_USER.encode()


def suspects(store: KeyValueStore) -> set[str]:
    """Return the hashes of the stored passwords of ``default`` that may be unintended copies.

    Versions up to 0.9.0 copy the passwords from a node's password file into the replicated user.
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
