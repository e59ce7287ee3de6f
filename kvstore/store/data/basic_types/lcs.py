"""LCS: the longest common subsequence of two values.

The algorithm stores each row of the usual dynamic programming table as the bits of one Python
integer, so computing a row takes only a few additions. Source: H. Hyyrö, "Bit-parallel LCS-length
computation revisited", 2004.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import parse_int, syntax_error
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.block_strings import find_string
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import WrongTypeError

commands: Final = CommandGroup("string")

# The limit on the product of both lengths, as in Redis. At this limit the table takes 16 MiB.
CELLS_MAX: Final = 2**27


class LcsOptions(NamedTuple):
    """The options of LCS."""

    only_length: bool = False
    wants_indexes: bool = False  # IDX: the positions of the matches, instead of their text
    with_lengths: bool = False
    length_min: int = 0  # MINMATCHLEN: shorter matches are not reported


def parse_lcs(argv: Argv) -> LcsOptions:
    """The options of LCS. Raises BadRequestError."""
    options = LcsOptions()
    rest = iter(argv[3:])
    for arg in rest:
        match arg.upper():
            case b"LEN":
                options = options._replace(only_length=True)
            case b"IDX":
                options = options._replace(wants_indexes=True)
            case b"WITHMATCHLEN":
                options = options._replace(with_lengths=True)
            case b"MINMATCHLEN" if (length := next(rest, None)) is not None:
                options = options._replace(length_min=parse_int(length))
            case _:
                raise syntax_error()
    if options.only_length and options.wants_indexes:
        raise BadRequestError("If you want both the length and indexes, please just use IDX.")
    return options


@commands.read("LCS key key [LEN|IDX|MINMATCHLEN length|WITHMATCHLEN ...]", "7.0.0", parse_lcs)
def lcs(keys: Keyspace, names: Argv, options: LcsOptions) -> Reply:
    """Returns the longest common subsequence of two values, its length, or its positions."""
    try:
        one, another = (find_string(keys, key) or b"" for key in names[:2])
    except WrongTypeError:
        raise BadRequestError("The specified keys must contain string values") from None
    if len(one) * len(another) > CELLS_MAX:
        raise TooLargeError(f"LCS compares values whose lengths multiplied are {CELLS_MAX} at most")
    if not (len(one) and len(another)):
        one = another = b""
    keys.blocks.charge_read(len(one) + len(another))
    one, another = one[:], another[:]
    # The table has a row for each byte of ``one``, so it is faster if that is the shorter string.
    if options.only_length and len(one) > len(another):
        one, another = another, one
    rows = lcs_rows(one, another)
    length = rows[-1].bit_count()
    if options.only_length:
        return length
    pairs = list(backtrack_matches(one, another, rows))
    if not options.wants_indexes:
        return bytes(one[i] for i, _ in reversed(pairs))
    matches: list[Reply] = []
    for i, j, count in _contiguous_matches(pairs):
        if count >= options.length_min:
            span: list[Reply] = [[i, i + count - 1], [j, j + count - 1]]
            matches.append([*span, count] if options.with_lengths else span)
    return {b"matches": matches, b"len": length}


def lcs_rows(one: bytes, another: bytes) -> list[int]:
    """Return the dynamic programming table for the LCS, with each row as the bits of an integer.

    Row i is for ``one[:i]``. Its bit j is 1 if including ``another[j]`` makes the LCS longer. So
    the number of 1 bits in the last row is the length of the LCS.
    """
    all_bits = (1 << len(another)) - 1
    masks = {byte: _match_mask(another, byte) for byte in set(one)}
    # The latest row of the table, with its bits inverted: a 1 means that the LCS stays the same
    # length at that column.
    stays = all_bits
    rows = [0]
    for byte in one:
        matching = stays & masks[byte]
        stays = ((stays + matching) | (stays - matching)) & all_bits
        rows.append(stays ^ all_bits)
    return rows


def _match_mask(text: bytes, byte: int) -> int:
    """A bit mask of the positions of ``byte`` in ``text``; bit 0 is the first position."""
    digits = bytearray(b"0" * 256)
    digits[byte] = ord("1")
    return int(text[::-1].translate(digits) or b"0", 2)


def backtrack_matches(one: bytes, another: bytes, rows: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield (i, j) for each byte of the LCS: its positions in both strings, last byte first.

    There may be several longest common subsequences. This finds the same one as Redis.
    """
    i, j = len(one), len(another)
    while i and j:
        if one[i - 1] == another[j - 1]:
            i, j = i - 1, j - 1
            yield i, j
        elif rows[i] >> (j - 1) & 1:
            i -= 1
        else:
            # ``j`` has to decrease, and doing that one by one would be slow. Jump back to the
            # nearest ``j`` at which another branch of this loop applies: either the two bytes
            # match, or the LCS length in row ``i`` of the table changes.
            grows_at = (rows[i] & (1 << j) - 1).bit_length()
            j = max(grows_at, another.rfind(one[i - 1], grows_at, j) + 1)


def _contiguous_matches(pairs: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int, int]]:
    """Group matching positions into runs. Yield each run's start in both strings, and its length."""
    count = 1
    for (i, j), (next_i, next_j) in pairwise([*pairs, (-2, -2)]):
        if (next_i, next_j) == (i - 1, j - 1):
            count += 1
        else:
            yield i, j, count
            count = 1
