"""The nodes tell each other which keys their clients use, several times a second.

So OBJECT says the same everywhere, and the primary, which alone chooses what is evicted, knows of reads at other
nodes.

A notice has a kind, whether its sender counts uses, and two columns. It may be lost with a broken link. Then all
that is known is told again, a part at a time. So a node that has just started learns it too.

    NEW    marks of keys that were used just now, and how often if uses are counted
    KNOWN  marks, and the time or number that belongs to each: see ``KeyUses``
    SINCE  the time since which all of it is known, and points of ``RevisionTimes``, each with its time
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

USES: Final = b"USES"  # the first word of such a notice
_NEW, _KNOWN, _SINCE = b"N", b"K", b"S"
_TOGETHER_MAX: Final = 5000  # so that heartbeats between them are not late
_COUNT_MAX: Final = 255  # a byte


class UseNotices:
    """What this node says to others, and hears from them."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node = node
        self._machine = machine
        self._gaps: Mapping[MemberId, int] = {}  # as the node has counted them
        self._untold: Sequence[int] | None = None  # marks to tell again; None: all was told

    def look(self) -> None:
        """Tell what is new. Called several times a second, by one thread."""
        uses, store, clock = self._machine.uses, self._machine.store, self._node.cluster_clock
        if not clock.is_sure:
            return
        used = uses.settle(clock.now_ms(), store.revision, len(store))
        if store.agreement.level < KEY_USES_LEVEL:
            uses.forget()  # older nodes tell nothing, and would end at such a notice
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
        # An older program that is started here by mistake has to live to say so.
        notice = encode_payload(0, [USES, head + one, other])
        self._node.peers.tell_others(notice, level=KEY_USES_LEVEL)

    def hear(self, one: bytes, other: bytes) -> None:
        """Another node has told this."""
        uses, kind, counts, one = self._machine.uses, one[:1], one[1:2], one[2:]
        if kind == _NEW:
            value = 1 if uses.counts else self._node.cluster_clock.now_ms()
            used = dict.fromkeys(_unpacked("I", one), value)
            if uses.counts and other:
                used.update(zip(used, other, strict=True))
            uses.hear(used)
        elif counts != b"%d" % uses.counts:
            return  # its policy is another one, so it knows nothing that would help here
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
