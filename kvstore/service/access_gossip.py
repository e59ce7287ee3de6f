"""Gossip of key access (LRU/LFU) between nodes, several times a second.

It makes OBJECT agree on all nodes, and lets the primary, which alone chooses what to evict, see
reads on other nodes.

A message has a kind, a flag for whether the sender counts accesses (LFU), and two columns. A broken
link may lose it. Everything known is then resent in chunks, which also informs a node that has just
started.

    NEW    fingerprints of keys accessed just now, with counts under LFU
    KNOWN  fingerprints, each with its access time or count
    SINCE  the time since which the data is complete, and the points of ``RevisionTimes``
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

from kvstore.data.engine.key_access import KeyUses
from kvstore.state.entry_payload import encode_payload
from kvstore.state.state_machine import StoreMachine
from kvstore.version import KEY_USES_LEVEL
from raft.core.membership import MemberId
from raft.node import RaftNode

USES: Final = b"USES"  # the app message's type
_NEW, _KNOWN, _SINCE = b"N", b"K", b"S"
_TOGETHER_MAX: Final = 5000  # so that heartbeats are not delayed
_COUNT_MAX: Final = 255  # a byte


class UseNotices:
    """Sends this node's key accesses to its peers, and merges theirs."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node = node
        self._machine = machine
        self._gaps: Mapping[MemberId, int] = {}  # the node's counts of possible message losses
        self._untold: Sequence[int] | None = None  # fingerprints; None: nothing to resend

    def look(self) -> None:
        """Broadcast new key accesses. Called several times a second, by one thread."""
        uses, store, clock = self._machine.uses, self._machine.store, self._node.cluster_clock
        if not clock.is_sure:
            return
        used = uses.settle(clock.now_ms(), store.revision, len(store))
        if store.agreement.level < KEY_USES_LEVEL:
            uses.forget()  # older nodes send none, and would crash on this message
            return
        gaps = self._node.peers.notice_gaps
        if not gaps:
            return  # there is no other node
        marks = [*used]
        for at in range(0, len(marks), _TOGETHER_MAX):
            part, counts = marks[at : at + _TOGETHER_MAX], b""
            if uses.counts:
                counts = bytes(min(used[mark], _COUNT_MAX) for mark in part)
            self._tell(uses, _NEW, _packed("I", part), counts)
        if gaps != self._gaps:
            self._gaps, self._untold = gaps, uses.marks()
        if self._untold is not None:
            self._tell_again(uses, self._untold)

    def _tell_again(self, uses: KeyUses, untold: Sequence[int]) -> None:
        part, self._untold = untold[:_TOGETHER_MAX], untold[_TOGETHER_MAX:]
        if part:
            self._tell(uses, _KNOWN, _packed("I", part), _packed("Q", uses.known(part)))
        else:
            self._untold = None
            points = [*chain.from_iterable(uses.changes.points())]
            self._tell(uses, _SINCE, _packed("Q", [uses.since_ms]), _packed("Q", points))

    def _tell(self, uses: KeyUses, kind: bytes, one: bytes, other: bytes) -> None:
        head = kind + b"%d" % uses.counts
        # An older version started here by mistake must survive long enough to report that.
        notice = encode_payload(0, [USES, head + one, other])
        self._node.peers.tell_others(notice, level=KEY_USES_LEVEL)

    def hear(self, one: bytes, other: bytes) -> None:
        """Merge a peer's key access message."""
        uses, kind, counts, one = self._machine.uses, one[:1], one[1:2], one[2:]
        if kind == _NEW:
            value = 1 if uses.counts else self._node.cluster_clock.now_ms()
            used = dict.fromkeys(_unpacked("I", one), value)
            if uses.counts and other:
                used.update(zip(used, other, strict=True))
            uses.hear(used)
        elif counts != b"%d" % uses.counts:
            return  # the peer has another eviction policy, so its data is useless here
        elif kind == _KNOWN:
            uses.learn(_unpacked("I", one), _unpacked("Q", other))
        elif kind == _SINCE:
            numbers = iter(_unpacked("Q", other))
            uses.changes.learn(zip(numbers, numbers, strict=True))
            uses.learn_since(*_unpacked("Q", one))


def _packed(letter: str, numbers: Sequence[int]) -> bytes:
    return struct.pack(f">{len(numbers)}{letter}", *numbers)


def _unpacked(letter: str, data: bytes) -> Sequence[int]:
    return struct.unpack(f">{len(data) // struct.calcsize('>' + letter)}{letter}", data)
