"""Decides whether a transaction or script fits under the memory ceiling, before it writes anything.

What a command creates depends on the commands before it, and a store can't roll back. So writes that
might not fit are first executed on an overlay (``kvstore/data/engine/overlay.py``). They are then
refused together, or executed without any check.

Rule 1: the size of a request does not count toward the ceiling: admission has seen it, as it sees
that of a large SET.
Rule 2: writes that leave the data no larger than it was fit, even beyond the ceiling.
Rule 3: every node decides a transaction for itself, so all must decide alike. Nothing here changes
without a new level, nor does the flag ``amplifies`` of a command. Only the primary decides a script.

The caller holds the store lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Self

from kvstore.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.commands.registry import DECLARED
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.memory_constants import SMALL_KEPT_BYTES_MAX
from kvstore.data.engine.memory_guard import MemoryGuard
from kvstore.data.engine.overlay import Overlay
from kvstore.errors import KVError, OutOfMemoryError
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import Write
from kvstore.state.transactions import queued_commands_size_bound

# A write without the flag ``amplifies`` is taken to add at most this multiple of its request.
_GROWTH_FACTOR: Final = 8

_WRITES: Final = {
    spec.name.encode(): COMMAND_FUNCTIONS[spec.name]
    for spec, _ in DECLARED
    if "write" in spec.flags
}
_AMPLIFYING: Final = frozenset(
    spec.name.encode() for spec, _ in DECLARED if "amplifies" in spec.flags
)


def is_write_on_keys(argv: Argv) -> bool:
    """Whether a command can change keys, rather than read them or concern a session."""
    return argv[0].upper() in _WRITES


def needs_dry_run(commands: Sequence[Argv], headroom_bytes: int) -> bool:
    """Whether these commands might add more than ``headroom_bytes``."""
    return _GROWTH_FACTOR * queued_commands_size_bound(commands) > headroom_bytes or any(
        argv[0].upper() in _AMPLIFYING for argv in commands
    )


def only_first_may_not_fit(keys: Keyspace, writes: Sequence[Write]) -> bool:
    """Whether the first write's own check, which comes before any change, is enough for all.

    So ZUNIONSTORE followed by DEL or EXPIRE is not computed twice.
    """
    headroom_bytes = keys.blocks.memory_guard.bytes_max - keys.data_bytes
    return not needs_dry_run([argv for _, argv in writes[1:]], headroom_bytes)


def check_transaction(keys: Keyspace, writes: Sequence[Write]) -> None:
    """Raises OutOfMemoryError unless the writes fit under the limit of the running entry."""
    with DryRun(keys, keys.context.now_ms) as dry_run:
        dry_run.run(writes, keys.blocks.memory_guard.bytes_max, [argv for _, argv in writes])


class _RequestGuard(MemoryGuard):
    """A memory guard that charges a command with all that its request has added so far."""

    start_bytes = 0  # the data before the request

    def require(self, used_bytes: int, kept_bytes: int, temporary_bytes: int, now_ms: int) -> None:
        added_bytes = used_bytes - self.start_bytes + kept_bytes
        super().require(self.start_bytes, added_bytes, temporary_bytes, now_ms)


class DryRun:
    """Executes requests on an overlay of the store, each after the previous ones."""

    def __init__(self, keys: Keyspace, now_ms: int) -> None:
        """``keys`` is any database of the store."""
        self._overlay = Overlay(keys)
        self._overlay.context.now_ms = now_ms
        self._store_guard = keys.blocks.memory_guard
        self._guard = self._overlay.blocks.memory_guard = _RequestGuard()
        self._guard.copy_wanted_from(self._store_guard)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._store_guard.copy_wanted_from(self._guard)  # so that a cache makes room for a retry
        self._overlay.close()

    def run(self, writes: Sequence[Write], bytes_max: int, admitted: Sequence[Argv]) -> None:
        """Execute one request's writes. Raises OutOfMemoryError if the data exceeds ``bytes_max``.

        0 means no limit. ``admitted`` are the commands whose size does not count: see rule 1.
        """
        context, databases, guard = self._overlay.context, self._overlay.databases, self._guard
        context.next_revision = context.revision + 1
        guard.start_bytes = databases[0].data_bytes
        guard.bytes_max = bytes_max and max(bytes_max, guard.start_bytes)
        if bytes_max and admitted:
            guard.bytes_max += queued_commands_size_bound(admitted) + SMALL_KEPT_BYTES_MAX
        for number, (envelope, argv) in enumerate(writes, 1):
            name, keys = argv[0].upper(), databases[envelope.database]
            try:
                if name in _WRITES:
                    _WRITES[name](keys, argv)
            except OutOfMemoryError:
                raise
            except KVError:
                pass  # its reply, which changes nothing
            # A command does not check small amounts itself, and they add up.
            if name in _AMPLIFYING or number == len(writes):
                guard.require(keys.data_bytes, 0, 0, context.now_ms)
