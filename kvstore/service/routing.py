"""Routing information: the advertised master, and the target shards after a migration.

A full node reads both from its store. A witness has no store, but must give the same Sentinel and
Cluster replies. So the leader sends them to it, repeatedly, because an app message can be lost.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.shards import Shard
from kvstore.state.entry_payload import encode_payload
from kvstore.state.internal_entries import ANNOUNCED_MASTER
from kvstore.state.migration import HANDOVER, Handover
from kvstore.state.state_machine import StoreMachine
from kvstore.version import WITNESS_LEVEL
from raft.core.membership import MemberId
from raft.node import RaftNode

SIGNPOSTS: Final = b"SIGNPOSTS"  # the app message's type
REPEAT_S: Final = 0.5


class _Heard(NamedTuple):
    """The routing information last received from a leader."""

    applied_index: int
    master: MemberId
    other_shards: Sequence[Shard]


class Signposts:
    """This node's view of where to send clients. Any thread may read it."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node = node
        self._machine = machine
        self._heard: _Heard | None = None  # on a witness
        self._told: Sequence[bytes] = ()  # on a leader
        self._told_s = 0.0

    @property
    def are_known(self) -> bool:
        """False on a witness that has just started."""
        return self._heard is not None or not self._node.disk.is_witness

    @property
    def master(self) -> MemberId:
        """The advertised master, or "" if there is none."""
        if self._heard is not None:
            return self._heard.master
        return (self._machine.store.system_text(ANNOUNCED_MASTER) or b"").decode()

    @property
    def other_shards(self) -> Sequence[Shard]:
        """The shards of the store that all keys have migrated to. Empty if the keys are here."""
        return self._machine.store.other_shards if self._heard is None else self._heard.other_shards

    def look(self) -> None:
        """If this node leads, send the routing to the witness. Called several times a second."""
        witness_id = self._node.membership.witness_id
        if witness_id is None or not self._node.is_leader:
            return
        store = self._machine.store
        applied_index = store.applied_index  # first, so that the values are at least this recent
        texts = [store.system_text(name) or b"" for name in (ANNOUNCED_MASTER, HANDOVER)]
        if texts != self._told or time.monotonic() > self._told_s + REPEAT_S:
            self._told, self._told_s = texts, time.monotonic()
            notice = encode_payload(0, [SIGNPOSTS, b"%d" % applied_index, *texts])
            self._node.peers.tell(witness_id, notice, level=WITNESS_LEVEL)

    def hear(self, applied_index: bytes, master: bytes, handover_text: bytes) -> None:
        """Store routing sent to this witness, unless it is older: the sender may be a deposed leader."""
        if self._heard is None or self._heard.applied_index <= int(applied_index):
            handover = Handover.decode(handover_text)
            shards = handover.shards if handover else ()
            self._heard = _Heard(int(applied_index), master.decode(), shards)
