"""XDELEX and XACKDEL, which delete stream entries, and XNACK, which releases pending entries."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    INT64_MAX,
    parse_canonical_int,
    parse_int,
    printable,
    syntax_error,
)
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.stream.consumer_groups import NO_CONSUMER, PendingEntry, find_group
from kvstore.store.data.stream.delete_policies import DELETE_POLICIES, GroupReferences
from kvstore.store.data.stream.group_commands import open_group
from kvstore.store.data.stream.ids import parse_id
from kvstore.store.data.stream.stream_state import Stream, open_stream

commands: Final = CommandGroup("stream")

# ---- Deleting ----------------------------------------------------------------------------------

# The reply codes of XDELEX and XACKDEL for each id.
_MISSING: Final = -1
_DELETED: Final = 1
_REFERENCED: Final = 2

DeleteArgs = tuple[bytes, list[int]]  # one of DELETE_POLICIES, and the entry ids


def parse_xdelex(argv: Argv) -> DeleteArgs:
    """The policy and the ids of XDELEX. Raises BadRequestError."""
    return _parse_deletion(argv, 2)


def parse_xackdel(argv: Argv) -> DeleteArgs:
    """The policy and the ids of XACKDEL. Raises BadRequestError."""
    return _parse_deletion(argv, 3)


def _parse_deletion(argv: Argv, at: int) -> DeleteArgs:
    policy = b""
    ids: Argv = ()
    while at < len(argv):
        option = argv[at].upper()
        if option in DELETE_POLICIES and not policy:
            policy = option
            at += 1
        elif option == b"IDS" and at + 1 < len(argv):
            ids = _parse_ids_clause(
                argv,
                at,
                "Number of IDs must be a positive integer",
                "The `numids` parameter must match the number of arguments",
            )
            at += 2 + len(ids)
        else:
            raise syntax_error()
    if not ids:
        raise BadRequestError("IDS option is required")
    return policy or b"KEEPREF", [*map(parse_id, ids)]


def _parse_ids_clause(argv: Argv, at: int, not_positive: str, too_few: str) -> Argv:
    """Return the ids of the clause ``IDS numids id ...`` that begins at index ``at``.

    Raises BadRequestError, with ``not_positive`` or ``too_few`` as its message.
    """
    count = parse_canonical_int(argv[at + 1])
    if count is None or count < 1:
        raise BadRequestError(not_positive)
    if at + 2 + count > len(argv):
        raise BadRequestError(too_few)
    return argv[at + 2 : at + 2 + count]


@commands.write(
    "XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
    "8.2.0 fast allow_oom: RW delete",
    parse_xdelex,
)
def xdelex(keys: Keyspace, key: bytes, parsed: DeleteArgs) -> Reply:
    """Deletes entries. Returns a code for each id: 1 deleted, -1 not found, 2 kept by ACKED."""
    policy, entry_ids = parsed
    stream = open_stream(keys, key)
    kept, deleted = _delete_entries(stream, policy, entry_ids, is_changed=False)
    return _deletion_reply_codes(entry_ids, dict.fromkeys(deleted, _DELETED), kept)


@commands.write(
    "XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
    "8.2.0 fast allow_oom: RW update delete",
    parse_xackdel,
)
def xackdel(keys: Keyspace, key: bytes, group: bytes, parsed: DeleteArgs) -> Reply:
    """Acknowledges entries and deletes them.

    Returns a code for each id: 1 if deleted, -1 if not pending, 2 if the option ACKED has kept it.
    """
    policy, entry_ids = parsed
    stream = open_stream(keys, key)
    found = find_group(stream, group)
    pending = [each.id for each in found.find_all_pending(entry_ids)] if found else []
    if not (found and pending):
        return [_MISSING] * len(entry_ids)
    found.acknowledge(pending)
    kept, _ = _delete_entries(stream, policy, pending, is_changed=True)
    return _deletion_reply_codes(
        entry_ids, {each: _REFERENCED if each in kept else _DELETED for each in pending}
    )


def _delete_entries(
    stream: Stream, policy: bytes, entry_ids: Sequence[int], *, is_changed: bool
) -> tuple[set[int], list[int]]:
    """Delete entries under the policy KEEPREF, DELREF or ACKED, and save the stream if it changed.

    Return (the ids that ACKED kept because a group still needs them, the ids that were deleted).
    Pass ``is_changed`` if the caller has changed the stream too, so that it is saved in any case.
    """
    kept = GroupReferences(stream).referenced_among(entry_ids) if policy == b"ACKED" else set()
    if policy == b"DELREF" and GroupReferences(stream).remove(entry_ids):
        is_changed = True
    deleted = stream.delete(entry_id for entry_id in entry_ids if entry_id not in kept)
    if deleted or is_changed:
        stream.save("xdel" if deleted else "")
    return kept, deleted


def _deletion_reply_codes(
    entry_ids: Sequence[int], first: dict[int, int], kept: Collection[int] = ()
) -> Reply:
    """Return the reply of XDELEX or XACKDEL, which has a code for each requested id.

    An id in ``kept`` gets _REFERENCED, because a group still needs that entry. ``first`` maps an id
    to the code for its first occurrence in the request. Its repeats, and all other ids, get
    _MISSING.
    """
    return [_REFERENCED if each in kept else first.pop(each, _MISSING) for each in entry_ids]


# ---- Releasing ---------------------------------------------------------------------------------


@dataclass(slots=True)
class NackOptions:
    """The arguments of XNACK."""

    mode: bytes  # SILENT, FAIL or FATAL
    entry_ids: Sequence[int] = ()
    deliveries: int | None = None  # RETRYCOUNT
    is_forced: bool = False

    def new_delivery_count(self, deliveries: int) -> int:
        """Return the delivery count of an entry after XNACK, given its count before."""
        if self.deliveries is not None:
            return self.deliveries
        if self.mode == b"FATAL":
            return INT64_MAX
        return max(deliveries - 1, 0) if self.mode == b"SILENT" else deliveries


def parse_xnack(argv: Argv) -> NackOptions:
    """The arguments of XNACK. Raises BadRequestError."""
    options = NackOptions(argv[3].upper())
    if options.mode not in (b"SILENT", b"FAIL", b"FATAL"):
        raise BadRequestError("mode must be SILENT, FAIL, or FATAL")
    ids: Argv = ()
    at = 4
    while at < len(argv):
        option, has_value = argv[at].upper(), at + 1 < len(argv)
        if option == b"FORCE":
            options.is_forced = True
            at += 1
        elif option == b"IDS" and has_value:
            ids = _parse_ids_clause(
                argv, at, "numids must be a positive integer", "number of IDs doesn't match numids"
            )
            at += 2 + len(ids)
        elif option == b"RETRYCOUNT" and has_value:
            options.deliveries = parse_int(argv[at + 1])
            if options.deliveries < 0:
                raise BadRequestError("Invalid RETRYCOUNT value, must be >= 0")
            at += 2
        else:
            raise BadRequestError(f"Unrecognized XNACK option '{printable(argv[at])}'")
    if not ids:
        raise BadRequestError("syntax error, expected IDS keyword")
    options.entry_ids = [*map(parse_id, ids)]
    return options


@commands.write(
    "XNACK key group SILENT|FAIL|FATAL IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
    "8.8.0 fast allow_oom: RW update",
    parse_xnack,
)
def xnack(keys: Keyspace, key: bytes, group: bytes, options: NackOptions) -> Reply:
    """Releases pending entries, so that any consumer can claim them at once. Returns how many."""
    stream, found = open_group(keys, key, group)
    former = found.find_all_pending(options.entry_ids)
    counts = {each.id: each.deliveries for each in former}
    # The order of this dict is the order in which XREADGROUP CLAIM will deliver the entries.
    released: dict[int, PendingEntry] = {}
    released_count = 0
    for entry_id in options.entry_ids:
        if entry_id in counts or (options.is_forced and stream.entries.find(entry_id)):
            counts[entry_id] = options.new_delivery_count(counts.get(entry_id, 0))
            released.pop(entry_id, None)
            released[entry_id] = PendingEntry(entry_id, NO_CONSUMER, 0, counts[entry_id])
            released_count += 1
    if released:
        found.build_idle_index()
        found.deliver([*released.values()], former)
        stream.save("")
    return released_count
