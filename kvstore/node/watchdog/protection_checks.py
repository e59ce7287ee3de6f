"""Keeps the record of the protections that the cluster requires.

``kvstore/node/access/protections.py`` has the rules. Each node with data tells the primary which
protections it enforces, and the primary writes the record. ``check`` runs on the thread ``watchdog``.
"""

import logging
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from kvstore.errors import KVError
from kvstore.node.access.protections import REQUIRED, Protection
from kvstore.node.service.service import Service
from kvstore.node.service.user_writer import UserWriter
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.entry_payload import encode_payload
from kvstore.version import PASSWORD_RECORD_LEVEL
from raft.core.errors import RaftError
from raft.core.membership import Member, MemberId

log = logging.getLogger(__name__)

# The type of the peer message in which a node lists the system keys of its protections.
PROTECTIONS_MESSAGE: Final = b"PROTECTIONS"
REPORT_INTERVAL_S: Final = 2.0
REPORT_EXPIRY_S: Final = 2.5 * REPORT_INTERVAL_S
# A closed node hands over at most this often, because --preferred-primary may send the role back.
HANDOVER_INTERVAL_S: Final = 30.0


class ProtectionChecks:
    """Compares the nodes' protections with the record."""

    def __init__(self, service: Service) -> None:
        self._service, self._node = service, service.node
        self._saved_record = self._read_record()
        self._handover_s = -math.inf  # when this node last handed over because it is closed
        # The time and content of each member's last report. The thread ``raft-loop`` writes it.
        self._received: dict[MemberId, tuple[float, Collection[bytes]]] = {}
        self._sent_term, self._sent_s = 0, -math.inf
        self._following_s = service.clock.now_s()  # when this node last was not the primary
        service.message_handlers[PROTECTIONS_MESSAGE] = self._on_message

    def _on_message(self, member_id: bytes, *keys: bytes) -> None:
        self._received[member_id.decode()] = self._service.clock.now_s(), keys

    def check(self) -> None:
        """Report this node's protections, or update the record if it is the primary."""
        service = self._service
        if service.settings.witness:
            return
        # After a crash, a node without a majority can't apply its log, and would not know the record.
        if (record := self._read_record()) != self._saved_record:
            with suppress(OSError):  # a failed save raises the alarm SAVE_FAILS anyway
                self._node.save_state()
                self._saved_record = record
        if not self._node.is_leader:
            self._following_s = service.clock.now_s()
            self._report()
        elif service.has_caught_up and service.store.cluster_level.level >= PASSWORD_RECORD_LEVEL:
            with suppress(KVError, RaftError):  # the next check tries again
                for each in Protection:
                    self._update_record(each)
                self._hand_over_if_closed()

    def _read_record(self) -> list[Protection]:
        return [each for each in Protection if self._service.store.system_value(each.key)]

    def _list_own_keys(self) -> list[bytes]:
        settings, default = self._service.settings, UserWriter(self._service).find(DEFAULT_USER)
        is_stored = default is not None and default.is_on and default.needs_password
        return [p.key for p in Protection if p.is_enforced(settings, has_stored_password=is_stored)]

    def _hand_over_if_closed(self) -> None:
        """Let a voter lead that serves, since tools need the primary. Raises a RaftError."""
        service, now_s = self._service, self._service.clock.now_s()
        if now_s < self._handover_s + HANDOVER_INTERVAL_S or not service.access.explain_closure():
            return
        required = {each.key for each in self._read_record()}
        for member_id, keys in self._collect_reports().items():
            if member_id in self._node.membership.voters and required.issubset(keys):
                self._handover_s = now_s
                self._node.transfer_leadership(member_id)
                return

    def _report(self) -> None:
        node, now_s = self._node, self._service.clock.now_s()
        keys = self._list_own_keys()
        is_due = node.term != self._sent_term or now_s >= self._sent_s + REPORT_INTERVAL_S
        if is_due and (keys or self._read_record()) and (leader := node.status().leader):
            self._sent_term, self._sent_s = node.term, now_s
            args = PROTECTIONS_MESSAGE, node.identity.member_id.encode(), *keys
            node.peers.send(leader.member_id, encode_payload(0, args))

    def _update_record(self, protection: Protection) -> None:
        """Begin or stop requiring a protection, if that is due. Raises KVError or a RaftError."""
        service, reports = self._service, self._collect_reports()
        members = [each for each in self._node.membership.members if not each.witness]
        enforcing = [each for each in members if protection.key in reports.get(each.member_id, ())]
        silent = [each for each in members if each.member_id not in reports]
        voters_count = sum(each.voter for each in members)
        value = service.store.system_value(protection.key)
        if value != REQUIRED and 2 * sum(each.voter for each in enforcing) >= voters_count:
            service.proposer.update_system_key(protection.key, lambda _: REQUIRED)
            # A node that lags has not seen the record yet, and may pass writes on. The store refuses
            # those that were admitted before the last change of their user.
            if protection is not Protection.LOGIN:
                UserWriter(service).rewrite(DEFAULT_USER)
            log.info("the cluster requires %s at every node", protection.noun)
        elif value and not (enforcing or any(map(self._is_awaited, silent))):
            service.proposer.update_system_key(protection.key, lambda _: b"")
            log.info("the cluster no longer requires %s: no node does", protection.noun)

    def _collect_reports(self) -> Mapping[MemberId, Collection[bytes]]:
        """Return the keys of each member's protections, as far as they are known."""
        oldest_s = self._service.clock.now_s() - REPORT_EXPIRY_S
        received = self._received.copy().items()
        reports = {member_id: keys for member_id, (at_s, keys) in received if at_s > oldest_s}
        return reports | {self._node.identity.member_id: self._list_own_keys()}

    def _is_awaited(self, member: Member) -> bool:
        """Whether a protection must stay until this member has reported.

        A learner that is away is not waited for, because it may never return.
        """
        is_new_primary = self._service.clock.now_s() < self._following_s + REPORT_EXPIRY_S
        return member.voter or is_new_primary or self._node.peers.is_alive(member.member_id)
