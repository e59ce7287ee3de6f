"""Set commands. A set is stored as a ``BlockMap`` whose values are empty."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence, Sized
from functools import reduce
from itertools import chain, repeat, zip_longest
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    parse_canonical_int,
    parse_limit,
    parse_numkeys,
    parse_pop_count,
    parse_sample_count,
    syntax_error,
)
from kvstore.protocol.replies import Argv, Reply, SetReply
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import SINGLE_READ_COST
from kvstore.store.data.engine.bulk_load import (
    ExternalSort,
    partitions,
    require_to_load,
    split_if_large,
)
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_guard import read_bytes
from kvstore.store.data.engine.rng import DeterministicRng, random_ranks_for_read
from kvstore.store.data.engine.scan_options import check_cursor, scan_collection
from kvstore.store.data.engine.value_types import SET

commands: Final = CommandGroup("set")

# Redis stores a set of up to this many integers as a sorted intset, and replies in that order.
_INTSET_ENTRIES_MAX: Final = 512
# An integer of up to this many characters always fits into 64 bits.
_SHORT_INTEGER_BYTES_MAX: Final = 18
_INTEGERS: Final = re.compile(rb"(?:(?:-?[1-9][0-9]*|0),)*")


def _open_set(keys: Keyspace, key: bytes) -> BlockMap:
    """Return the set at a key, or an empty one if the key is missing. Raises WrongTypeError."""
    return keys.open(key, SET, _from_parts)


def _from_parts(keys: Keyspace, parts: Sequence[bytes]) -> BlockMap:
    return BlockMap(keys.blocks, parts[0])


def _save(keys: Keyspace, key: bytes, members: BlockMap, event: str) -> None:
    keys.update(key, SET, (members.part,), event)


def _as_reply(names: list[bytes]) -> Reply:
    if 1 < len(names) <= _INTSET_ENTRIES_MAX and _are_integers(names):
        names = sorted(names, key=int)
    return SetReply(names)


def _are_integers(names: list[bytes]) -> bool:
    if parse_canonical_int(names[0]) is None:
        return False
    if max(map(len, names)) <= _SHORT_INTEGER_BYTES_MAX:
        joined = b",".join(names) + b","
        return joined.count(b",") == len(names) and _INTEGERS.fullmatch(joined) is not None
    return None not in map(parse_canonical_int, names)


# ---- One set -------------------------------------------------------------------------------------


@commands.read("SCARD key", "1.0.0 fast: RO")
def scard(keys: Keyspace, key: bytes) -> Reply:
    """Returns the number of members."""
    return len(_open_set(keys, key))


@commands.read("SMEMBERS key", "1.0.0 brief")
def smembers(keys: Keyspace, key: bytes) -> Reply:
    """Returns all members of a set."""
    groups = _open_set(keys, key).flat_item_chunks()
    return keys.blocks.build_reply(_as_reply(flat[::2]) for flat in groups)


@commands.read("SISMEMBER key member", "1.0.0 fast: RO")
def sismember(keys: Keyspace, key: bytes, member: bytes) -> Reply:
    """Returns 1 if a set has this member, else 0."""
    return int(member in _open_set(keys, key))


@commands.read("SMISMEMBER key member [member ...]", "6.2.0 fast")
def smismember(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Like SISMEMBER, for several members."""
    return [0 if value is None else 1 for value in _open_set(keys, key).values_of(names)]


@commands.read(
    "SSCAN key cursor [MATCH pattern] [COUNT count]", "2.8.0 brief pages", check=check_cursor
)
def sscan(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the next cursor, and some members.

    Each member that is there from the first call of a scan to the last is in one of the replies.
    """
    cursor, pairs = scan_collection(_open_set(keys, argv[1]), argv)
    return [cursor, [name for name, _ in pairs]]


def parse_srandmember(argv: Argv) -> int | None:
    """Return SRANDMEMBER's count, or None if it has none. Raises BadRequestError."""
    if len(argv) > 3:
        raise syntax_error()
    return parse_sample_count(argv, b"")[0]


@commands.read("SRANDMEMBER key [count]", "1.0.0 brief repeats", parse_srandmember)
def srandmember(keys: Keyspace, key: bytes, count: int | None) -> Reply:
    """Returns one random member, or several. With a negative count, members can repeat."""
    members = _open_set(keys, key)
    ranks = random_ranks_for_read(keys, len(members), count)
    names = [name for name, _ in members.sample(ranks)]
    return names if count is not None else names[0] if names else None


@commands.write("SADD key member [member ...]", "1.0.0 fast: RW insert")
def sadd(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Adds members to a set. Returns how many are new."""
    members = _open_set(keys, key)
    if len(names) == 1:  # the common case
        count = 1 if members.put(names[0]) else 0
    else:
        count = members.put_all(dict.fromkeys(names, b"").items())
    if count:
        _save(keys, key, members, "sadd")
    return count


@commands.write("SREM key member [member ...]", "1.0.0 fast allow_oom: RW delete")
def srem(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Removes members. Returns how many existed."""
    members = _open_set(keys, key)
    count = members.remove_all(names)
    if count:
        _save(keys, key, members, "srem")
    return count


@commands.write(
    "SMOVE source destination member", "1.0.0 fast allow_oom: RW access delete, RW insert"
)
def smove(keys: Keyspace, source: bytes, destination: bytes, member: bytes) -> Reply:
    """Moves a member to another set. Returns 1, or 0 if it does not exist."""
    members = _open_set(keys, source)
    if not len(members):
        return 0
    others = _open_set(keys, destination)
    if source == destination or member not in members:
        return int(member in members)
    members.remove(member)
    _save(keys, source, members, "srem")
    if others.put(member):
        _save(keys, destination, others, "sadd")
    return 1


@commands.write("SPOP key [count]", "1.0.0 fast allow_oom takes: RW access delete", parse_pop_count)
def spop(keys: Keyspace, key: bytes, count: int | None) -> Reply:
    """Removes one random member, or several, and returns them."""
    members = _open_set(keys, key)
    names = []
    if len(members) and count != 0:
        rng = DeterministicRng.for_write(keys.context, key, len(members))
        names = [name for name, _ in members.pop_sample(rng.sample_ranks(len(members), count or 1))]
        _save(keys, key, members, "spop")
    return SetReply(names) if count is not None else names[0] if names else None


# ---- Several sets --------------------------------------------------------------------------------


def _open_sets(keys: Keyspace, names: Sequence[bytes]) -> list[BlockMap]:
    """Open the set at each key, skipping duplicates within ``names[1:]``.

    A repeat of the first key is kept, because ``SDIFF a a`` must subtract the set from itself.
    """
    keys.report_expired(names)
    sets = [_open_set(keys, name) for name in (names[0], *dict.fromkeys(names[1:]))]
    charge_inline_sets(keys, sets)
    return sets


def charge_inline_sets(keys: Keyspace, sets: Iterable[BlockMap]) -> None:
    """Charge the members of the small sets in ``sets`` to ``Blocks.read_budget``.

    That budget limits how long a read holds the store lock. Large sets are charged automatically,
    but small ones are not, and a command may name very many of them.
    """
    keys.blocks.charge_read(sum([len(members) for members in sets if members.is_inline]))


def _filter_members(names: Collection[bytes], members: BlockMap) -> list[bytes]:
    """The names that are members of the set."""
    if len(members) < SINGLE_READ_COST * len(names):
        held: Collection[bytes] = {*names}.intersection(members.iter_names())
    else:
        held = members.get_all(names)
    return [*filter(held.__contains__, names)]


def _intersect(sets: Sequence[BlockMap]) -> list[bytes]:
    smallest, *others = sorted(sets, key=len)
    names = smallest.names()
    for members in others:
        names = _filter_members(names, members)
    return names


def intersection_size(sets: Sequence[BlockMap], limit: int | None) -> int:
    """Return the size of the intersection, but stop counting at ``limit``."""
    if limit is None:
        return len(_intersect(sets))
    smallest, *others = sorted(sets, key=len)
    count = 0
    for names in smallest.name_slices():
        count += len(reduce(_filter_members, others, names))
        if count >= limit:
            return limit
    return count


def _union(sets: Sequence[BlockMap]) -> list[bytes]:
    return [*dict.fromkeys(chain.from_iterable(members.names() for members in sets))]


def _diff(sets: Sequence[BlockMap]) -> list[bytes]:
    names = dict.fromkeys(sets[0].names())
    for members in sets[1:]:
        is_smaller = len(members) < len(names)
        gone = members.iter_names() if is_smaller else _filter_members(names, members)
        for name in gone:
            names.pop(name, None)
    return [*names]


def require_memory_to_read(keys: Keyspace, members: BlockMap, copies: int = 2) -> None:
    """Raise OutOfMemoryError unless there is room to hold ``copies`` decoded copies of a set."""
    keys.require_memory(0, copies * read_bytes(len(members), members.size_bytes))


def each_that_fits(keys: Keyspace, sets: Iterable[BlockMap], union: Sized) -> Iterator[BlockMap]:
    """Yield each set, after checking that adding it to ``union`` stays within the memory limit.

    The caller must add each set to ``union`` before it takes the next. Raises OutOfMemoryError.
    """
    union_bytes = 0
    for members in sets:
        count, size_bytes = len(union), members.size_bytes
        keys.require_memory(0, read_bytes(count + len(members), union_bytes + size_bytes))
        yield members
        union_bytes += size_bytes * (len(union) - count) // max(len(members), 1)


def _store(keys: Keyspace, key: bytes, event: str, parts: Iterable[Iterable[bytes]]) -> Reply:
    """Replace a key with a new set, and return the set's size.

    ``parts`` yields the members in batches. No member may occur twice.
    """
    members = BlockMap(keys.blocks)
    found = split_if_large(keys, chain.from_iterable(parts), len)
    if isinstance(found, list):
        keys.require_collection(len(found), sum(map(len, found)))
        members.fill(zip(found, repeat(b"")))
    else:
        waiting = ExternalSort()
        for part in found:
            waiting.add(zip(part, repeat(b"")))
            require_to_load(keys, waiting.stored_bytes)
        waiting.load_into(members)
    keys.replace(key, SET, (members.part,), event)
    return len(members)


@commands.read("SINTER key [key ...]", "1.0.0")
def sinter(keys: Keyspace, names: Argv) -> Reply:
    """Returns the members that all of these sets have."""
    return _as_reply(_intersect(_open_sets(keys, names)))


@commands.write("SINTERSTORE destination key [key ...]", "1.0.0 amplifies: RW update, RO access")
def sinterstore(keys: Keyspace, destination: bytes, names: Argv) -> Reply:
    """Stores the result of SINTER in a key. Returns its size."""

    def intersect(sets: Sequence[BlockMap]) -> list[bytes]:
        require_memory_to_read(keys, min(sets, key=len))
        return _intersect(sets)

    sets = _open_sets(keys, names)
    parts = partitions(keys, sets, [min(sets, key=len)])
    return _store(keys, destination, "sinterstore", map(intersect, parts))


@commands.read("SUNION key [key ...]", "1.0.0")
def sunion(keys: Keyspace, names: Argv) -> Reply:
    """Returns the members that any of these sets has."""
    return _as_reply(_union(_open_sets(keys, names)))


@commands.write("SUNIONSTORE destination key [key ...]", "1.0.0 amplifies: OW update, RO access")
def sunionstore(keys: Keyspace, destination: bytes, names: Argv) -> Reply:
    """Stores the result of SUNION in a key. Returns its size."""

    def unite(sets: Sequence[BlockMap]) -> list[bytes]:
        found: dict[bytes, None] = {}
        for members in each_that_fits(keys, sets, found):
            found.update(zip(members.iter_names(), repeat(None)))
        return [*found]

    sets = _open_sets(keys, names)
    return _store(keys, destination, "sunionstore", map(unite, partitions(keys, sets, sets)))


@commands.read("SDIFF key [key ...]", "1.0.0")
def sdiff(keys: Keyspace, names: Argv) -> Reply:
    """Returns the members of the first set that no other set has."""
    return _as_reply(_diff(_open_sets(keys, names)))


@commands.write("SDIFFSTORE destination key [key ...]", "1.0.0 amplifies: OW update, RO access")
def sdiffstore(keys: Keyspace, destination: bytes, names: Argv) -> Reply:
    """Stores the result of SDIFF in a key. Returns its size."""

    def subtract(sets: Sequence[BlockMap]) -> list[bytes]:
        require_memory_to_read(keys, sets[0])
        return _diff(sets)

    sets = _open_sets(keys, names)
    return _store(keys, destination, "sdiffstore", map(subtract, partitions(keys, sets, sets[:1])))


def parse_sintercard(argv: Argv) -> tuple[Sequence[bytes], int | None]:
    """Return the keys of SINTERCARD, and its LIMIT or None. Raises BadRequestError."""
    count = parse_numkeys(argv[1])
    names, options = argv[2 : 2 + count], argv[2 + count :]
    if len(names) < count:
        raise BadRequestError("Number of keys can't be greater than number of args")
    limit = 0
    for arg, value in zip_longest(options[::2], options[1::2]):
        if arg.upper() != b"LIMIT" or value is None:
            raise syntax_error()
        limit = parse_limit(value, "LIMIT")
    return names, limit or None


@commands.read("SINTERCARD numkeys key [key ...] [LIMIT limit]", "7.0.0", parse_sintercard)
def sintercard(keys: Keyspace, parsed: tuple[Argv, int | None]) -> Reply:
    """Returns how many members all of these sets have in common."""
    names, limit = parsed
    return intersection_size(_open_sets(keys, names), limit)
