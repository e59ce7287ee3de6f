"""Requeues the elements that a blocking command has popped."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, cast

from kvstore.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.commands.registry import command_name
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import LIST, WrongTypeError
from kvstore.protocol.replies import Argv, Double, Reply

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


def requeue(keys: Keyspace, argv: Argv) -> Iterator[tuple[Argv, Reply]]:
    """Put popped elements back, by executing a command that ``undo_pop_command`` has built.

    Yield (command, reply) for each command that is executed. Undoing a BLMOVE or BRPOPLPUSH
    executes two commands: an LREM and a push. Do nothing if the key has changed its type since the
    pop.
    """
    with suppress(WrongTypeError):
        if argv[0] == b"LMOVE":
            _, source, key, source_end, end, value = argv
            keys.parts(key, LIST)  # raises WrongTypeError before anything is removed
            # Undo the move with LREM rather than with a pop. Since the move, other clients may have
            # pushed onto the same end of the list, or removed the element.
            count = b"1" if source_end == b"LEFT" else b"-1"
            removal = [b"LREM", source, count, value]
            if not (removed := COMMAND_FUNCTIONS["LREM"](keys, removal)):
                return
            yield removal, removed
            argv = [_PUSHES[end], key, value]
        yield argv, COMMAND_FUNCTIONS[argv[0].decode()](keys, argv)
