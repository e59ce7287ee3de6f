"""Nodes tell each other which keys were accessed (for LRU and LFU), several times a second.

This makes OBJECT give the same answers on all nodes. It also lets the primary, which alone chooses
the keys to evict, take reads on other nodes into account.

A message has a kind, a flag that says whether the sender uses LFU, and two arrays of numbers. Keys
are sent as *fingerprints*, which are short hashes. There are three kinds:

- NEW lists the keys that were accessed just now. Under LFU it also says how often.
- KNOWN lists keys with their last access time or their access count.
- SINCE gives the time from which the sender's record of accesses is complete. It also says when the
  store's write counter had certain values. From those, a node estimates when a key was written
  (``RevisionTimes``).

A message can be lost when a connection breaks. The node then resends everything that it knows, as
KNOWN messages and a final SINCE. That also informs a node that has just started.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Final

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.state.entry_payload import encode_payload
from raft.core.membership import MemberId
from raft.node import RaftNode

KEY_ACCESS_MESSAGE: Final = b"USES"  # the app message's type
_NEW, _KNOWN, _SINCE = b"N", b"K", b"S"
_KEYS_PER_MESSAGE_MAX: Final = 5000  # a longer message would delay Raft's heartbeats
_COUNT_MAX: Final = 255  # a count is sent as one byte


class KeyAccessGossip:
    """Sends this node's key accesses to its peers, and merges theirs."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node = node
        self._machine = machine
        # A counter for each peer, which the transport raises whenever messages to that peer may
        # have been lost. If the transport's counters differ from this copy, we resend the LRU/LFU
        # data of all keys.
        self._gaps: Mapping[MemberId, int] = {}
        # The hashes of the keys whose LRU/LFU data has yet to be resent, or None if no resend is
        # under way.
        self._to_resend: Iterator[int] | None = None

    @property
    def is_resending(self) -> bool:
        """Whether all LRU/LFU data is being resent to nodes that may have missed messages."""
        return self._to_resend is not None

    def cron(self) -> None:
        """Broadcast new key accesses. Called several times a second, by one thread."""
        key_access, store, clock = (
            self._machine.key_access,
            self._machine.store,
            self._node.cluster_clock,
        )
        if not clock.is_synchronized:
            return
        used = key_access.flush(clock.now_ms(), store.revision, len(store))
        gaps = self._node.peers.message_gaps
        if not gaps:
            return  # there is no other node
        marks = [*used]
        for at in range(0, len(marks), _KEYS_PER_MESSAGE_MAX):
            chunk, counts = marks[at : at + _KEYS_PER_MESSAGE_MAX], b""
            if key_access.is_lfu:
                counts = bytes(min(used[mark], _COUNT_MAX) for mark in chunk)
            self._broadcast(key_access, _NEW, _pack_numbers("I", chunk), counts)
        if gaps != self._gaps:
            self._gaps, self._to_resend = gaps, key_access.all_fingerprints()
        if self._to_resend is not None:
            self._resend_chunk(key_access, self._to_resend)

    def _resend_chunk(self, key_access: KeyAccessTracker, to_resend: Iterator[int]) -> None:
        if chunk := [*islice(to_resend, _KEYS_PER_MESSAGE_MAX)]:
            self._broadcast(
                key_access,
                _KNOWN,
                _pack_numbers("I", chunk),
                _pack_numbers("Q", key_access.export_history(chunk)),
            )
        else:
            self._to_resend = None
            points = [*chain.from_iterable(key_access.revision_times.points())]
            self._broadcast(
                key_access,
                _SINCE,
                _pack_numbers("Q", [key_access.since_ms]),
                _pack_numbers("Q", points),
            )

    def _broadcast(
        self, key_access: KeyAccessTracker, kind: bytes, first_column: bytes, second_column: bytes
    ) -> None:
        head = kind + b"%d" % key_access.is_lfu
        message = encode_payload(0, [KEY_ACCESS_MESSAGE, head + first_column, second_column])
        self._node.peers.broadcast(message)

    def on_message(self, first_column: bytes, second_column: bytes) -> None:
        """Merge a peer's key access message."""
        key_access, kind, counts, first_column = (
            self._machine.key_access,
            first_column[:1],
            first_column[1:2],
            first_column[2:],
        )
        if kind == _NEW:
            value = 1 if key_access.is_lfu else self._node.cluster_clock.now_ms()
            used = dict.fromkeys(_unpack_numbers("I", first_column), value)
            if key_access.is_lfu and second_column:
                used.update(zip(used, second_column, strict=True))
            key_access.merge_recent(used)
        elif counts != b"%d" % key_access.is_lfu:
            return  # the peer has another eviction policy, so its data is useless here
        elif kind == _KNOWN:
            key_access.merge_history(
                _unpack_numbers("I", first_column), _unpack_numbers("Q", second_column)
            )
        elif kind == _SINCE:
            numbers = iter(_unpack_numbers("Q", second_column))
            key_access.revision_times.merge(zip(numbers, numbers, strict=True))
            key_access.extend_history_to(*_unpack_numbers("Q", first_column))


def _pack_numbers(letter: str, numbers: Sequence[int]) -> bytes:
    return struct.pack(f">{len(numbers)}{letter}", *numbers)


def _unpack_numbers(letter: str, data: bytes) -> Sequence[int]:
    return struct.unpack(f">{len(data) // struct.calcsize('>' + letter)}{letter}", data)
