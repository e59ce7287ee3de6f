"""List commands.

The functions of the blocking commands never wait. As within MULTI in Redis, they return null if
there is no element. The waiting is done by ``kvstore/node/feeds/blocking/blocked_clients.py``.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    MultiPop,
    check_timeout,
    parse_block_timeout_ms,
    parse_int,
    parse_limit,
    parse_multi_pop,
    parse_pop_count,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import LIST

commands: Final = CommandGroup("list")

_ENDS: Final = frozenset((b"LEFT", b"RIGHT"))


def _open_list(keys: Keyspace, key: bytes) -> BlockList:
    """Return the list at a key, or an empty one if the key is missing. Raises WrongTypeError."""
    return keys.open(key, LIST, _from_parts)


def _from_parts(keys: Keyspace, parts: Sequence[bytes]) -> BlockList:
    return BlockList(keys.blocks, parts[0])


# ---- Reading -----------------------------------------------------------------------------------


@commands.read("LLEN key", "1.0.0 fast: RO")
def llen(keys: Keyspace, key: bytes) -> Reply:
    """Returns the length of a list."""
    return len(_open_list(keys, key))


def parse_range(argv: Argv) -> tuple[int, int]:
    """The first and the last index of LRANGE or LTRIM; raises BadRequestError."""
    return parse_int(argv[2]), parse_int(argv[3])


def _slice_bounds(indexes: tuple[int, int], length: int) -> tuple[int, int]:
    """Convert inclusive, possibly negative indexes to the bounds of a Python slice."""
    first, last = (index + length if index < 0 else index for index in indexes)
    return max(first, 0), last + 1


@commands.read("LRANGE key start stop", "1.0.0 brief", parse_range)
def lrange(keys: Keyspace, key: bytes, indexes: tuple[int, int]) -> Reply:
    """Returns the elements from start to stop. -1 is the last element."""
    elements = _open_list(keys, key)
    start, stop = _slice_bounds(indexes, len(elements))
    steps = keys.blocks.chunk_ranges(min(stop, len(elements)) - start)
    return keys.blocks.build_reply(elements.slice(start + a, start + b) for a, b in steps)


def _resolve_index(arg: bytes, elements: BlockList) -> int | None:
    """Resolve an index, which may count from the end; None if it is out of range."""
    index = parse_int(arg)
    index += len(elements) if index < 0 else 0
    return index if 0 <= index < len(elements) else None


@commands.read("LINDEX key index", "1.0.0 brief")
def lindex(keys: Keyspace, key: bytes, index: bytes) -> Reply:
    """Returns one element, or null."""
    elements = _open_list(keys, key)
    if not len(elements) or (at := _resolve_index(index, elements)) is None:
        return None
    return elements.slice(at, at + 1)[0]


class LposOptions(NamedTuple):
    """The options of LPOS."""

    # RANK: which match to report first. A negative rank searches from the tail.
    rank: int = 1
    # COUNT: the most positions to return; 0 means all. Without COUNT, the reply is one integer.
    limit: int | None = None
    # MAXLEN: how many elements to compare; 0 means all.
    length: int = 0


def parse_lpos(argv: Argv) -> LposOptions:
    """The options of LPOS; raises BadRequestError."""
    options = LposOptions()
    args = iter(argv[3:])
    for arg in args:
        value = next(args, None)
        match arg.upper():
            case b"RANK" if value is not None:
                options = options._replace(rank=parse_int(value))
                if not options.rank:
                    raise BadRequestError(_RANK_ZERO)
            case b"COUNT" if value is not None:
                options = options._replace(limit=parse_limit(value, "COUNT"))
            case b"MAXLEN" if value is not None:
                options = options._replace(length=parse_limit(value, "MAXLEN"))
            case _:
                raise syntax_error()
    return options


_RANK_ZERO: Final = (
    "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative "
    "to start from the end of the list"
)


@commands.read("LPOS key element [RANK rank] [COUNT count] [MAXLEN length]", "6.0.6", parse_lpos)
def lpos(keys: Keyspace, key: bytes, element: bytes, options: LposOptions) -> Reply:
    """Returns the position of an element, or several positions."""
    rank, limit, length = options
    positions = _open_list(keys, key).indexes(element, backwards=rank < 0, length=length or None)
    found = islice(positions, abs(rank) - 1, None)
    return next(found, None) if limit is None else [*islice(found, limit or None)]


# ---- Adding ------------------------------------------------------------------------------------


def _is_left(name: bytes) -> bool:
    """Return whether a command name such as LPUSH or RPOP refers to the head of the list."""
    return name[0] in b"lL"


@commands.write("LPUSH key element [element ...]", "1.0.0 fast: RW insert")
@commands.write("RPUSH key element [element ...]", "1.0.0 fast: RW insert")
@commands.write("LPUSHX key element [element ...]", "2.2.0 fast: RW insert")
@commands.write("RPUSHX key element [element ...]", "2.2.0 fast: RW insert")
def push(keys: Keyspace, argv: Argv) -> Reply:
    """Adds elements at the head of a list. Returns its new length.

    RPUSH: Adds elements at the tail of a list. Returns its new length.
    LPUSHX: Like LPUSH, but only if the list exists.
    RPUSHX: Like RPUSH, but only if the list exists.
    """
    key = argv[1]
    elements = _open_list(keys, key)
    if not elements.part and argv[0][-1] in b"xX":
        return 0
    left = _is_left(argv[0])
    if len(argv) == 3:
        elements.push_one(argv[2], left)
    else:
        elements.push(argv[2:], left=left)
    keys.update(key, LIST, (elements.part,), "lpush" if left else "rpush")
    return len(elements)


def parse_linsert(argv: Argv) -> int:
    """Return 0 for LINSERT BEFORE and 1 for AFTER. Raises BadRequestError."""
    try:
        return (b"BEFORE", b"AFTER").index(argv[2].upper())
    except ValueError:
        raise syntax_error() from None


@commands.write("LINSERT key BEFORE|AFTER pivot element", "2.2.0: RW insert", parse_linsert)
def linsert(keys: Keyspace, key: bytes, pivot: bytes, element: bytes, distance: int) -> Reply:
    """Inserts an element before or after another. Returns the new length, or -1 if that one is missing."""
    elements = _open_list(keys, key)
    if not len(elements):
        return 0
    index = next(elements.indexes(pivot), None)
    if index is None:
        return -1
    elements.insert(index + distance, element)
    keys.update(key, LIST, (elements.part,), "linsert")
    return len(elements)


@commands.write("LSET key index element", "1.0.0: RW update")
def lset(keys: Keyspace, key: bytes, index: bytes, element: bytes) -> Reply:
    """Replaces one element."""
    elements = _open_list(keys, key)
    if not len(elements):
        raise BadRequestError("no such key")
    at = _resolve_index(index, elements)
    if at is None:
        raise BadRequestError("index out of range")
    elements.replace(at, element)
    keys.update(key, LIST, (elements.part,), "lset")
    return OK


# ---- Removing ----------------------------------------------------------------------------------


def parse_lrem(argv: Argv) -> int:
    """Return LREM's count. A negative count removes from the tail, and 0 removes all matches.

    Raises BadRequestError.
    """
    return parse_int(argv[2])


@commands.write("LREM key count element", "1.0.0 allow_oom: RW delete", parse_lrem)
def lrem(keys: Keyspace, key: bytes, element: bytes, limit: int) -> Reply:
    """Removes elements with this value, from the tail if count is negative. Returns how many."""
    elements = _open_list(keys, key)
    count = elements.remove(element, abs(limit) or len(elements), backwards=limit < 0)
    if count:
        keys.update(key, LIST, (elements.part,), "lrem")
    return count


@commands.write("LTRIM key start stop", "1.0.0 allow_oom: RW delete", parse_range)
def ltrim(keys: Keyspace, key: bytes, indexes: tuple[int, int]) -> Reply:
    """Keeps only the elements from start to stop."""
    elements = _open_list(keys, key)
    length = len(elements)
    start, stop = _slice_bounds(indexes, length)
    elements.delete(max(start, stop), length)
    elements.delete(0, start)
    if len(elements) < length:
        keys.update(key, LIST, (elements.part,), "ltrim")
    elif length:
        keys.notify("ltrim", key)  # Redis emits the event even if nothing was trimmed
    return OK


def _pop(
    keys: Keyspace, key: bytes, elements: BlockList, count: int, *, left: bool
) -> Sequence[bytes]:
    """Pop ``count`` elements from one end, the outermost first."""
    if count == 1:
        found = [elements.pop(left)]
    elif left:
        found = elements.slice(0, count)
        elements.delete(0, count)
    else:
        length = len(elements)
        found = elements.slice(length - count, length)[::-1]
        elements.delete(length - count, length)
    keys.update(key, LIST, (elements.part,), "lpop" if left else "rpop")
    return found


def parse_pop(argv: Argv) -> int | None:
    """Return the count of LPOP or RPOP, or None. As in Redis, extra arguments are an arity error."""
    if len(argv) > 3:
        raise wrong_arity(argv[0].decode())
    return parse_pop_count(argv)


@commands.write("LPOP key [count]", "1.0.0 fast allow_oom takes: RW access delete", parse_pop)
@commands.write("RPOP key [count]", "1.0.0 fast allow_oom takes: RW access delete", parse_pop)
def pop(keys: Keyspace, key: bytes, argv: Argv, count: int | None) -> Reply:
    """Removes the first element, or several, and returns them.

    RPOP: Removes the last element, or several, and returns them.
    """
    elements = _open_list(keys, key)
    if not elements.part:
        return None if count is None else NULL_ARRAY
    if count == 0:
        return []
    found = _pop(keys, key, elements, count or 1, left=_is_left(argv[0]))
    return found[0] if count is None else found


@commands.write(
    "BLPOP key [key ...] timeout",
    "2.0.0 allow_oom takes: RW access delete",
    check=check_timeout,
)
@commands.write(
    "BRPOP key [key ...] timeout",
    "2.0.0 allow_oom takes: RW access delete",
    check=check_timeout,
)
def bpop(keys: Keyspace, argv: Argv) -> Reply:
    """Like LPOP, from the first list that is not empty. Waits up to timeout seconds for an element; 0: no
    limit.

    BRPOP: Like BLPOP, at the tail.
    """
    for key in argv[1:-1]:
        if (elements := _open_list(keys, key)).part:
            return [key, *_pop(keys, key, elements, 1, left=_is_left(argv[0][1:]))]
    return NULL_ARRAY


def parse_lmpop(argv: Argv) -> MultiPop:
    """The arguments of LMPOP; raises BadRequestError."""
    return parse_multi_pop(argv[1:], _ENDS)


def parse_blmpop(argv: Argv) -> MultiPop:
    """The arguments of BLMPOP; raises BadRequestError."""
    options = parse_multi_pop(argv[2:], _ENDS)
    parse_block_timeout_ms(argv[1])
    return options


@commands.write(
    "LMPOP numkeys key [key ...] LEFT|RIGHT [COUNT count]",
    "7.0.0 allow_oom takes: RW access delete",
    parse_lmpop,
)
@commands.write(
    "BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
    "7.0.0 allow_oom takes: RW access delete",
    parse_blmpop,
)
def lmpop(keys: Keyspace, options: MultiPop) -> Reply:
    """Removes elements from the first list that is not empty, and returns them.

    BLMPOP: Like LMPOP, but waits for an element as BLPOP does.
    """
    for key in options.keys:
        if len(elements := _open_list(keys, key)):
            return [key, _pop(keys, key, elements, options.limit, left=options.end == b"LEFT")]
    return NULL_ARRAY


# ---- Moving ------------------------------------------------------------------------------------


def parse_lmove(argv: Argv) -> tuple[bytes, bytes]:
    """Return LMOVE's source and destination ends, each LEFT or RIGHT. Raises BadRequestError."""
    ends = argv[3].upper(), argv[4].upper()
    if not _ENDS.issuperset(ends):
        raise syntax_error()
    return ends


def parse_blmove(argv: Argv) -> tuple[bytes, bytes]:
    """Like ``parse_lmove``, and validate the timeout of BLMOVE."""
    ends = parse_lmove(argv)
    parse_block_timeout_ms(argv[5])
    return ends


@commands.write(
    "LMOVE source destination LEFT|RIGHT LEFT|RIGHT",
    "6.2.0 allow_oom takes: RW access delete, RW insert",
    parse_lmove,
)
@commands.write(
    "BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout",
    "6.2.0 allow_oom takes: RW access delete, RW insert",
    parse_blmove,
)
def lmove(keys: Keyspace, source: bytes, destination: bytes, ends: tuple[bytes, bytes]) -> Reply:
    """Moves an element from one end of a list to an end of another list, and returns it.

    BLMOVE: Like LMOVE, but waits for an element as BLPOP does.
    """
    return _move(keys, source, destination, ends[0] == b"LEFT", ends[1] == b"LEFT")


@commands.write(
    "RPOPLPUSH source destination", "1.2.0 allow_oom takes: RW access delete, RW insert"
)
@commands.write(
    "BRPOPLPUSH source destination timeout",
    "2.2.0 allow_oom takes: RW access delete, RW insert",
    check=check_timeout,
)
def rpoplpush(keys: Keyspace, source: bytes, destination: bytes) -> Reply:
    """Moves the last element of a list to the head of another list, and returns it.

    BRPOPLPUSH: Like RPOPLPUSH, but waits for an element as BLPOP does.
    """
    return _move(keys, source, destination, from_left=False, to_left=True)


def _move(
    keys: Keyspace, source: bytes, destination: bytes, from_left: bool, to_left: bool
) -> Reply:
    """Pop an element from ``source``, push it to ``destination``, and return it.

    Both may be the same list. Return None if the source is empty.
    """
    elements = _open_list(keys, source)
    if not elements.part:
        return None
    others = elements if source == destination else _open_list(keys, destination)
    value = elements.pop(from_left)
    others.push_one(value, to_left)
    keys.update(destination, LIST, (others.part,), "lpush" if to_left else "rpush")
    event = "lpop" if from_left else "rpop"
    if elements is others:
        keys.notify(event, source)
    else:
        keys.update(source, LIST, (elements.part,), event)
    return value
