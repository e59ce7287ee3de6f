"""The *protections* of the clients' port that depend on a node's own settings.

The settings are local, so a flag can be forgotten at one node. The replicated state therefore
records which protections the cluster *requires*.

Rule 1: a node that lacks a required protection is *closed*: it serves no client, and says which flag
to add. A missing password does not count if the user ``default`` needs one anyway, or is off.

Rule 2: ``--access-optional`` has no effect on a protection while the cluster requires it. So that
flag opens nothing if it is left on one node.

Rule 3: the cluster begins to require a protection when at least half of its voters enforce it. It
stops when no member does. So among three voters, one node's mistake neither opens the cluster nor
closes the others.

This module does no I/O. ``kvstore/node/access/access_control.py`` applies rules 1 and 2, and
``kvstore/node/watchdog/protection_checks.py`` applies rule 3.
"""

from collections.abc import Callable, Iterator
from enum import Enum
from typing import Final

from kvstore.settings.config import Settings
from kvstore.store.state.system_keys import HAS_NODE_PASSWORD, NEEDS_CERTIFICATE, NEEDS_LOGIN

# The value of a protection's system key while the cluster requires it. Version 0.15.0 has written
# "yes" for a password, even while ``--access-optional`` let clients in without it.
REQUIRED: Final = b"required"

# Returns the value of a system key, or None if the key is not set.
type ReadSystemKey = Callable[[bytes], bytes | None]


class Protection(Enum):
    """A kind of protection, with its system key, its name in messages, and its flag."""

    PASSWORD = HAS_NODE_PASSWORD, "a password", "--password-file FILE"
    CERTIFICATE = NEEDS_CERTIFICATE, "client certificates", "--tls-auth-clients yes"
    # Every node has the stored password of ``default``, so only rule 2 concerns it.
    LOGIN = NEEDS_LOGIN, "a login", ""

    def __init__(self, key: bytes, noun: str, flag: str) -> None:
        self.key, self.noun, self.flag = key, noun, flag

    def is_configured(self, settings: Settings) -> bool:
        """Whether the node has this protection, even if ``--access-optional`` suspends it."""
        if self is Protection.PASSWORD:
            return settings.has_password
        return self is Protection.LOGIN or settings.tls_auth_clients

    def is_enforced(self, settings: Settings, *, has_stored_password: bool = False) -> bool:
        """Whether the node keeps out the clients that don't meet this protection, by itself.

        ``has_stored_password`` says that the replicated user ``default`` needs a password.
        """
        is_in_use = (
            has_stored_password if self is Protection.LOGIN else self.is_configured(settings)
        )
        return is_in_use and not settings.access_optional


def iter_required(settings: Settings, read: ReadSystemKey) -> Iterator[Protection]:
    """Yield the protections that a cluster with this state requires of a node."""
    for each in Protection:
        value = read(each.key)
        if value == REQUIRED or (value and not settings.access_optional):
            yield each
