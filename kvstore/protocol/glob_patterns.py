"""Glob patterns, as KEYS takes them.

A pattern whose only wildcard is the star is matched by string searches. Any other is compiled to
regular expressions, at about 12 ms for each KiB. These hold the GIL while they match, so one slow
match stalls the whole node. This module therefore avoids the usual worst case, in which the time
grows with the pattern's length times the key's length.
"""

import functools
import operator
import re
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.errors import TooLargeError

# The longest allowed pattern. Each byte costs time and memory to compile, and a pattern need not be
# longer than the keys that it matches.
PATTERN_BYTES_MAX: Final = 4096
# The length limit for a segment (the text between two stars) that contains ``?`` or ``[...]``. Each
# of its characters is compared with every position of a name. The longest such segment in practice
# is probably a UUID, with 36 characters.
SEGMENT_CHARS_MAX: Final = 64
SHORT_BYTES_MAX: Final = 256  # names up to this length are matched by a single regex
_WINDOW_BYTES: Final = 4096
# The memory of a matcher of literal segments, and that of a compiled regex.
_MATCHER_OVERHEAD_BYTES, _SEGMENT_BYTES = 400, 48
_REGEX_OVERHEAD_BYTES, _REGEX_BYTES_PER_BYTE = 600, 20
_SPECIAL: Final = re.compile(rb"[*?[\\]")

Matcher = Callable[[bytes], object]  # returns a true value if the whole text matches
Segment = list[bytes]  # one regular expression for each character


def glob_match(pattern: bytes, text: bytes) -> bool:
    """Whether a pattern matches all of ``text``; see ``compile_glob``."""
    return bool(compile_glob(pattern)(text))


@functools.lru_cache(maxsize=64)
def compile_glob(pattern: bytes) -> Matcher:
    r"""Compile a Redis glob (``* ? [abc] [^a] [a-c] \x``) into a match function.

    The first match of a segment between two stars is as good as any later one, so the matcher never
    backtracks to a star. Otherwise a few stars could keep it busy for years.

    Raises TooLargeError. Source: redis ``util.c``, stringmatchlen.
    """
    if not needs_regex(pattern):
        _check_length(pattern)
        return _literals_matcher(*pattern.split(b"*"))
    first, *others = split_at_stars(pattern)
    if not others:
        return _compile(first).fullmatch
    *middle, last = others
    middle = [segment for segment in middle if segment]
    # The last segment must match at the end of the text. The star before it consumes everything,
    # and a lookbehind checks the segment.
    end = [b"(?>.{%d,})(?<=%b)" % (len(last), b"".join(last))]
    begin = [*first, *(b"(?>.*?%b)" % b"".join(segment) for segment in middle)]
    match = _compile([*begin, *end]).fullmatch if last else _compile(begin).match
    if not middle:
        return match
    match_long = _long_text_matcher(first, middle, end)
    return lambda text: match(text) if len(text) <= SHORT_BYTES_MAX else match_long(text)


def measure_pattern_bytes(pattern: bytes) -> int:
    """Estimate the memory of a compiled pattern, without compiling it."""
    if needs_regex(pattern):
        return _REGEX_OVERHEAD_BYTES + _REGEX_BYTES_PER_BYTE * len(pattern)
    return _MATCHER_OVERHEAD_BYTES + len(pattern) + _SEGMENT_BYTES * pattern.count(b"*")


def compile_subscribed_glob(pattern: bytes) -> Matcher:
    """Compile a pattern of PSUBSCRIBE, of which there may be one for each user of an application.

    Those differ only in their literal beginning, so they share one compiled regex for the rest.
    """
    rest = find_regex_part(pattern)
    if not rest or rest == pattern:
        return compile_glob(pattern)
    _check_length(pattern)
    first, match_rest = pattern.removesuffix(rest), compile_glob(rest)
    return lambda text: text.startswith(first) and match_rest(text[len(first) :])


def find_regex_part(pattern: bytes) -> bytes:
    """Return a pattern from its first special character on if it needs a regex, or else b""."""
    special = _SPECIAL.search(pattern)
    return pattern[special.start() :] if special and needs_regex(pattern) else b""


def needs_regex(pattern: bytes) -> bool:
    """Whether the pattern has another special character than the star, and so is slow to compile."""
    return b"?" in pattern or b"[" in pattern or b"\\" in pattern


def _literals_matcher(first: bytes, *others: bytes) -> Matcher:
    """Build a matcher for literal segments that are separated by stars."""
    if not others:
        return functools.partial(operator.eq, first)
    if not any(others):
        return operator.methodcaller("startswith", first)
    *middle, last = others

    def matches(text: bytes) -> bool:
        if not (text.endswith(last) and text.startswith(first)):
            return False
        at = len(first)
        for segment in middle:
            at = text.find(segment, at)
            if at < 0:
                return False
            at += len(segment)
        return at <= len(text) - len(last)

    return matches


def _long_text_matcher(first: Segment, middle: Sequence[Segment], end: Segment) -> Matcher:
    """Build a matcher for long texts, for which a single regex would be too slow."""
    match_first, match_end = _compile(first).match, _compile(end).fullmatch
    finders = [_segment_finder(segment) for segment in middle]

    def matches(text: bytes) -> object:
        if match_first(text) is None:
            return None
        at = len(first)
        for find in finders:
            at = find(text, at)
            if at < 0:
                return None
        return match_end(text, at)

    return matches


def _segment_finder(segment: Segment) -> Callable[[bytes, int], int]:
    """Build a function that finds ``segment`` from an offset on, and returns its end or -1."""
    if not _has_wildcard(segment):
        search = _compile(segment).search  # linear time for a literal

        def find_literal(text: bytes, at: int) -> int:
            found = search(text, at)
            return found.end() if found else -1

        return find_literal

    # ``segment`` is the part of a pattern between two stars. Build a ``bytes.translate`` table for
    # each character or ``[...]`` class in it. The table maps matching bytes to 1, and others to 0.
    #
    # ``offsets`` maps each table to its positions in the segment. The positions are multiplied by
    # 8, so that ``find`` can use them as bit shifts.
    offsets: dict[bytes, list[int]] = {}
    for number, char in enumerate(segment):
        if char != b".":
            fits = re.compile(char, re.DOTALL).match
            table = bytes(fits(bytes([byte])) is not None for byte in range(256))
            offsets.setdefault(table, []).append(8 * number)

    def find(text: bytes, at: int) -> int:
        """Return where the first match at or after ``at`` ends, or -1 if there is none.

        The text is searched _WINDOW_BYTES start positions at a time. ``found`` is a big integer
        with one byte for each of these positions, nonzero while a match may start there. For each
        character of the pattern, one AND zeroes the positions where that character does not match.
        """
        for begin in range(at, len(text) - len(segment) + 1, _WINDOW_BYTES):
            window = text[begin : begin + _WINDOW_BYTES + len(segment) - 1]
            found = (1 << 8 * (len(window) - len(segment) + 1)) - 1
            for table, shifts in offsets.items():
                fitting = int.from_bytes(window.translate(table), "little")
                for shift in shifts:
                    found &= fitting >> shift
            if found:
                return begin + (found & -found).bit_length() // 8 + len(segment)
        return -1

    return find


def _has_wildcard(segment: Segment) -> bool:
    return any(char[:1] in (b".", b"[") for char in segment)


def _compile(segment: Segment) -> re.Pattern[bytes]:
    return re.compile(b"".join(segment), re.DOTALL)


def _check_length(pattern: bytes) -> None:
    if len(pattern) > PATTERN_BYTES_MAX:
        raise TooLargeError(f"a pattern may have {PATTERN_BYTES_MAX} bytes at most")


def split_at_stars(pattern: bytes) -> list[Segment]:
    """The segments between the stars of a pattern. Raises TooLargeError."""
    _check_length(pattern)
    segments: list[Segment] = [[]]
    at = 0
    while at < len(pattern):
        char = pattern[at : at + 1]
        at += 1
        if char == b"*":
            segments.append([])
        elif char == b"?":
            segments[-1].append(b".")
        elif char == b"[":
            piece, at = _translate_class(pattern, at)
            segments[-1].append(piece)
        else:
            if char == b"\\" and at < len(pattern):
                char = pattern[at : at + 1]
                at += 1
            segments[-1].append(re.escape(char))
    for segment in segments[1:-1]:
        if len(segment) > SEGMENT_CHARS_MAX and _has_wildcard(segment):
            raise TooLargeError(
                f"the part of a pattern between two stars may have {SEGMENT_CHARS_MAX} characters at "
                "most, if one of them is ? or [...]"
            )
    return segments


# Matches nothing. It is one character wide, because a lookbehind needs a fixed width.
_NOTHING: Final = rb"[^\x00-\xff]"


def _translate_class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Translate the character class that starts at ``at``, just after its ``[``, into a regex.

    Returns the regex and the position after the class. Without a closing bracket, the class extends
    to the end of the pattern. An empty class matches nothing.
    """
    is_negated = pattern[at : at + 1] == b"^"
    at += is_negated
    ranges = []
    while at < len(pattern) and pattern[at] != 0x5D:  # "]"
        if pattern[at] == 0x5C and at + 1 < len(pattern):  # a backslash
            ranges.append((pattern[at + 1], pattern[at + 1]))
            at += 2
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            ranges.append((pattern[at], pattern[at + 2]))
            at += 3
        else:
            ranges.append((pattern[at], pattern[at]))
            at += 1
    if not ranges:
        return (b"." if is_negated else _NOTHING), at + 1
    inside = b"".join(b"\\x%02x-\\x%02x" % (min(pair), max(pair)) for pair in ranges)
    return b"[%b%b]" % (b"^" if is_negated else b"", inside), at + 1
