"""Decides whether a transaction or script fits under the memory limit, before it writes anything.

How much a command adds depends on the commands before it, and the store can't roll back. So writes
that might not fit are first executed on an overlay: a throwaway, copy-on-write view of the store
(``kvstore/store/data/engine/overlay.py``). Then they are either refused together, or executed on the
store without further checks.

Rule 1: the request's own size does not count toward the limit. The node checked that size when it
accepted the request, as it does for a large SET.

Rule 2: writes that don't make the data larger always fit, even if the data is over the limit.

Rule 3: every node makes this decision for a transaction by itself, so all must reach the same
result. A change to this module therefore needs a new cluster level, so that it takes effect only
once all members have it. So does a change to which commands can create much data (the flag
``amplifies``). For a script, only the primary decides.

The caller holds the store lock.
"""

from collections.abc import Sequence
from typing import Final, Self

from kvstore.errors import KVError, OutOfMemoryError
from kvstore.protocol.replies import Argv
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.commands.registry import DECLARED
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_constants import SMALL_KEPT_BYTES_MAX
from kvstore.store.data.engine.memory_guard import MemoryGuard
from kvstore.store.data.engine.overlay import Overlay
from kvstore.store.state.entry_payload import Write
from kvstore.store.state.transactions import queued_commands_size_bound
from kvstore.version import COMMAND_REVISIONS_LEVEL

# A write is assumed to add at most this many times its own size to the data. The exceptions are
# commands such as COPY, which have the flag ``amplifies``.
_GROWTH_FACTOR: Final = 8
# ``queued_commands_size_bound`` counts a command's arguments as its log entry does, and adds 32
# bytes. The shortest command takes 10 bytes in an EXEC.
_BOUND_PER_ENTRY_BYTE: Final = 5

_WRITES: Final = {
    spec.name.encode(): COMMAND_FUNCTIONS[spec.name]
    for spec, _ in DECLARED
    if "write" in spec.flags
}
_AMPLIFYING: Final = frozenset(
    spec.name.encode() for spec, _ in DECLARED if "amplifies" in spec.flags
)


def is_write_on_keys(argv: Argv) -> bool:
    """Return whether a command can change keys. Reads and session commands can't."""
    return argv[0].upper() in _WRITES


def needs_dry_run(commands: Sequence[Argv], headroom_bytes: int) -> bool:
    """Return whether these commands might grow the data by more than ``headroom_bytes``."""
    return _GROWTH_FACTOR * queued_commands_size_bound(commands) > headroom_bytes or any(
        argv[0].upper() in _AMPLIFYING for argv in commands
    )


def surely_fits(commands: Sequence[Write], entry_bytes: int, headroom_bytes: int) -> bool:
    """Return True if the size of a transaction's log entry shows that it needs no dry run.

    This saves measuring each command. If it is True, then so is ``only_first_may_not_fit``.
    """
    for _, argv in commands:
        if argv[0].upper() in _AMPLIFYING:
            return False
    return _GROWTH_FACTOR * _BOUND_PER_ENTRY_BYTE * entry_bytes <= headroom_bytes


def only_first_may_not_fit(keys: Keyspace, writes: Sequence[Write]) -> bool:
    """Return True if all writes of a transaction but the first are sure to fit in memory.

    Such a transaction needs no dry run, because the first write checks the memory limit itself
    before it changes anything. Skipping the dry run saves time: for ZUNIONSTORE followed by EXPIRE,
    a dry run would compute the union a second time.
    """
    headroom_bytes = keys.blocks.memory_guard.bytes_max - keys.data_bytes
    return not needs_dry_run([argv for _, argv in writes[1:]], headroom_bytes)


def check_transaction(keys: Keyspace, writes: Sequence[Write]) -> None:
    """Raise OutOfMemoryError if a transaction's writes would exceed the memory limit.

    The limit comes from the log entry that is being applied, so it is the same on all nodes.
    """
    with DryRun(keys, keys.context.now_ms) as dry_run:
        dry_run.run(writes, keys.blocks.memory_guard.bytes_max, [argv for _, argv in writes])


class _RequestGuard(MemoryGuard):
    """Checks the memory limit against the total that a transaction or script has added so far."""

    start_bytes = 0  # the size of the data before the request

    def require(self, used_bytes: int, kept_bytes: int, temporary_bytes: int, now_ms: int) -> None:
        added_bytes = used_bytes - self.start_bytes + kept_bytes
        super().require(self.start_bytes, added_bytes, temporary_bytes, now_ms)


class DryRun:
    """Tries out writes on a scratch view of the store, to see whether they fit in memory.

    Each call of ``run`` sees the writes of the earlier calls.
    """

    def __init__(self, keys: Keyspace, now_ms: int) -> None:
        """``keys`` may be any one of the store's databases. The dry run covers all of them."""
        self._overlay = Overlay(keys)
        self._overlay.context.now_ms = now_ms
        self._store_guard = keys.blocks.memory_guard
        self._guard = self._overlay.blocks.memory_guard = _RequestGuard()
        self._guard.copy_wanted_from(self._store_guard)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # If the dry run ran out of memory, tell the store how much it needed. Eviction can then
        # make room for the client's retry.
        self._store_guard.copy_wanted_from(self._guard)
        self._overlay.close()

    def run(self, writes: Sequence[Write], bytes_max: int, admitted: Sequence[Argv]) -> None:
        """Try a transaction's or script's writes on a scratch view of the store.

        Raises OutOfMemoryError if they grow the data beyond the limit. The limit is ``bytes_max``,
        or the data's current size if that is larger. A ``bytes_max`` of 0 means no limit.

        ``admitted`` are the commands that the client sent. The limit is raised by their size,
        because the node checked that size when it accepted the request.
        """
        context, databases, guard = self._overlay.context, self._overlay.databases, self._guard
        context.next_revision = context.revision + 1
        guard.start_bytes = databases[0].data_bytes
        guard.bytes_max = bytes_max and max(bytes_max, guard.start_bytes)
        if bytes_max and admitted:
            guard.bytes_max += queued_commands_size_bound(admitted) + SMALL_KEPT_BYTES_MAX
        for number, (envelope, argv) in enumerate(writes, 1):
            name, keys = argv[0].upper(), databases[envelope.database]
            if context.level >= COMMAND_REVISIONS_LEVEL:
                context.next_revision = context.revision + 1
            try:
                if name in _WRITES:
                    _WRITES[name](keys, argv)
            except OutOfMemoryError:
                raise
            except KVError:
                pass  # a command that fails changes nothing
            # Most commands add little data, and don't check the memory limit themselves. But many
            # small writes add up, so check the total after the last write. Also check after each
            # command that can add much more than its arguments, such as COPY.
            if name in _AMPLIFYING or number == len(writes):
                guard.require(keys.data_bytes, 0, 0, context.now_ms)
