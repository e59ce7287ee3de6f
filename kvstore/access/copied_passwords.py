"""The stored passwords of ``default`` that may be copies from a node's password file.

Up to 0.9.0, every ``ACL SETUSER default`` stored the node's own passwords in the replicated user.
Such a copy looks like a password that the command was given. So when the cluster reaches
PASSWORD_SOURCES_LEVEL, the store keeps that user's text of then in ``OLD_DEFAULT_USER``. Its passwords
are *suspects* until they are removed, or a command gives them again.

Pure. ``kvstore/watchdog/password_checks.py`` removes the certain copies, and reports the other suspects.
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
    """The hashes of the stored passwords of ``default`` that may be copies."""
    stored = _hashes(store.system_value(USER + _DEFAULT))
    if store.cluster_level.level >= PASSWORD_SOURCES_LEVEL:
        return stored & _hashes(store.system_value(OLD_DEFAULT_USER))
    return set() if store.is_first_user(_DEFAULT) else stored


def without_hashes(text: bytes, hashes: Collection[str]) -> bytes | None:
    """A stored user's text without these passwords; None if it has none of them."""
    rules = {b"#" + each.encode() for each in hashes}
    kept = b" ".join(rule for rule in text.split(b" ") if rule not in rules)
    return None if kept == text else kept


def _hashes(text: bytes | None) -> set[str]:
    return {rule[1:].decode() for rule in (text or b"").split(b" ") if rule[:1] == b"#"}
