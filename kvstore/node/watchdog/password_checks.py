"""Checks that all nodes have the same *node passwords*, and removes stored copies of them.

A node password is a password for the user ``default`` that is configured on the node, by
``--password-file``, ``requirepass`` or an environment variable. It is not replicated.

Rule 1: nodes compare their passwords by a fingerprint, an HMAC that is keyed with the cluster
secret. It is sent only to other nodes. Clients learn just which nodes differ.

Rule 2: a node reports its own passwords as different if it disagrees with more than half of the
other nodes that it hears from.

Rule 3: data from below level 11 may have copies of node passwords in the replicated user
``default``. A copy keeps a password valid even after the operator removes it from the file, so the
primary deletes the copies. Deleting a copy must not lock clients out. So the primary first checks
that the password is configured on every node other than a witness.

``check`` runs on the thread ``watchdog``.
"""

import hmac
import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.node.access.copied_passwords import suspects, without_hashes
from kvstore.node.service.service import Service
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.system_keys import OLD_DEFAULT_USER, USER
from kvstore.text.progress_reports import pluralize
from raft.core.errors import RaftError
from raft.core.membership import Member, MemberId

log = logging.getLogger(__name__)

# The type of the peer message in which a node sends an HMAC of its configured passwords.
PASSWORDS_MESSAGE: Final = b"PASSWORDS"
# A node resends its passwords' fingerprint at this interval, for nodes that have missed it.
REPEAT_S: Final = 2.0


class PasswordChecks:
    """Compares this node's passwords with the other nodes', and with the user ``default``."""

    def __init__(self, service: Service, secrets: Callable[[], Sequence[bytes]]) -> None:
        """``secrets`` returns all accepted cluster secrets; this node uses the first."""
        self._service = service
        self._node = service.node
        self._secrets = secrets
        # The last password fingerprint from each member. The thread ``raft-loop`` writes it.
        self._received: dict[MemberId, bytes] = {}
        self._sent, self._sent_s = b"", -math.inf
        service.message_handlers[PASSWORDS_MESSAGE] = self._on_message

    def _on_message(self, member_id: bytes, fingerprint: bytes) -> None:
        self._received[member_id.decode()] = fingerprint

    def check(self) -> None:
        """Compare password fingerprints with the other nodes, and set or clear the alarms.

        If all nodes have the same passwords, the primary also deletes their copies from the
        replicated user ``default`` (rule 3).
        """
        service, me = self._service, self._node.identity.member_id
        hashes = service.access.node_hashes
        # Compute the fingerprint with each accepted cluster secret. While the secret is being
        # rotated, another node may use any of them.
        own = [_fingerprint(secret, hashes) for secret in self._secrets()]
        others = [each for each in self._node.membership.members if each.member_id != me]
        if self._service.settings.witness and not hashes:
            return  # a witness has no data to protect, so it may run without a password
        self._send(others, own[0])
        heard = {
            each: self._received[each.member_id] in own
            for each in others
            if each.member_id in self._received and self._node.peers.is_alive(each.member_id)
        }
        differing = sorted(each.node_id for each, agrees in heard.items() if not agrees)
        alarm = ""
        if 2 * len(differing) > len(heard):
            what = "its passwords differ from those of" if hashes else "it has no password, unlike"
            alarm = f"{what} {' and '.join(differing)}"
        service.health.set_alarm(Code.PASSWORDS_DIFFER, alarm)
        if service.has_caught_up:
            if self._node.is_leader and all(heard.get(each, each.witness) for each in others):
                with suppress(KVError, RaftError):  # the next check tries again
                    self._remove_copies(hashes)
            service.health.set_alarm(Code.PASSWORD_COPIED, self._copies_alarm() if hashes else "")

    def _send(self, others: Sequence[Member], fingerprint: bytes) -> None:
        now_s = self._service.clock.now_s()
        if fingerprint != self._sent or now_s >= self._sent_s + REPEAT_S:
            self._sent, self._sent_s = fingerprint, now_s
            args = PASSWORDS_MESSAGE, self._node.identity.member_id.encode(), fingerprint
            message = encode_payload(0, args)
            # Send to each member separately. ``peers.broadcast`` skips the witness, which must
            # compare its passwords too.
            for each in others:
                self._node.peers.send(each.member_id, message)

    def _remove_copies(self, hashes: Collection[str]) -> None:
        """Remove this node's configured passwords from the replicated user ``default``.

        Raises KVError or a RaftError.
        """
        if copies := suspects(self._service.store) & {*hashes}:
            for key in (USER + DEFAULT_USER.encode(), OLD_DEFAULT_USER):
                self._service.proposer.update_system_key(
                    key, partial(without_hashes, hashes=copies)
                )
            log.warning(
                "removed the copies of the nodes' own passwords from the user default count=%d: these "
                "passwords now end when they leave their file",
                len(copies),
            )

    def _copies_alarm(self) -> str:
        count = len(suspects(self._service.store))
        text = (
            f"the user default has {pluralize(count, 'stored password')} that an earlier release "
            "may have copied from a file, and no change of that file revokes a copy"
        )
        return text if count else ""


def _fingerprint(secret: bytes, hashes: Collection[str]) -> bytes:
    return hmac.digest(secret, " ".join(["passwords", *sorted({*hashes})]).encode(), "sha256")
