"""Requeues the elements that a blocking command has popped."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, cast

from kvstore.protocol.replies import Argv, Double, Reply
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.commands.registry import command_name
from kvstore.store.data.engine.execution_context import ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import LIST, WrongTypeError

_PUSHES: Final = {b"LEFT": b"LPUSH", b"RIGHT": b"RPUSH"}


def undo_pop_command(argv: Argv, reply: Reply) -> Argv:
    """Return the command that puts back the elements that a blocking pop has returned in ``reply``.

    Return an empty list if there is nothing to put back.
    """
    name = command_name(argv[0])
    if name == "BLMOVE":
        return [b"LMOVE", *argv[2:0:-1], argv[4].upper(), argv[3].upper(), cast("bytes", reply)]
    if name == "BRPOPLPUSH":
        return [b"LMOVE", *argv[2:0:-1], b"LEFT", b"RIGHT", cast("bytes", reply)]
    # XREADGROUP needs no undo, because its entries stay pending in the consumer group.
    if not isinstance(reply, list) or name == "XREADGROUP":
        return []
    key, *taken = reply
    if name in ("BLPOP", "BRPOP"):
        return [b"LPUSH" if name == "BLPOP" else b"RPUSH", key, *taken]
    if name == "BLMPOP":
        (elements,) = taken
        return [_PUSHES[argv[3 + int(argv[2])].upper()], key, *elements[::-1]]
    pairs: Sequence[tuple[bytes, Double]]
    pairs = taken[0] if name == "BZMPOP" else [cast("tuple[bytes, Double]", taken)]
    return [b"ZADD", key, b"NX", *chain(*((score.digits(), member) for member, score in pairs))]


def keys_of_undo(undo: Argv) -> Sequence[bytes]:
    """Return the keys of a command that ``undo_pop_command`` has built.

    The last one gets the elements back. For a move, the first is the list that holds the element.
    """
    return undo[1:3] if undo[0] == b"LMOVE" else undo[1:2]


def requeue(
    undo: Argv, holder: Keyspace, target: Keyspace, expires_at: ExpiryTime | None
) -> Iterator[tuple[int, Argv, Reply]]:
    """Put popped elements back, by executing a command that ``undo_pop_command`` has built.

    ``target`` is the database of the key that gets the elements. If that key has to be created, it
    gets the expiry ``expires_at``. For a move, ``holder`` is the database of the other list.

    Yield (database, command, reply) for each command that is executed. Undoing a BLMOVE or
    BRPOPLPUSH begins with an LREM. Do nothing if a key has changed its type since the pop.
    """
    key = keys_of_undo(undo)[-1]
    with suppress(WrongTypeError):
        if undo[0] == b"LMOVE":
            _, source, _, source_end, end, value = undo
            target.parts(key, LIST)  # raises WrongTypeError before anything is removed
            # Undo the move with LREM rather than with a pop. Since the move, other clients may have
            # pushed onto the same end of the list, or removed the element.
            count = b"1" if source_end == b"LEFT" else b"-1"
            removal = [b"LREM", source, count, value]
            if not (removed := COMMAND_FUNCTIONS["LREM"](holder, removal)):
                return
            yield holder.number, removal, removed
            undo = [_PUSHES[end], key, value]
        is_new = key not in target
        yield target.number, undo, COMMAND_FUNCTIONS[undo[0].decode()](target, undo)
        if is_new and expires_at is not None:
            context = target.context
            target.put(key, target.peek(key), expires_at, "expire")
            unix_ms = context.to_cluster_ms(expires_at) + context.clock_offset_ms
            yield target.number, [b"PEXPIREAT", key, b"%d" % unix_ms], 1
