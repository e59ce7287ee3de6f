"""Glob matching agrees with a simple reference matcher, and its cost is bounded."""

import functools
from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import TooLargeError
from kvstore.protocol.glob_patterns import (
    PATTERN_BYTES_MAX,
    SEGMENT_CHARS_MAX,
    SHORT_BYTES_MAX,
    compile_subscribed_glob,
    glob_match,
)


@functools.lru_cache(maxsize=100_000)
def reference_glob(pattern: bytes, text: bytes) -> bool:
    """Match as Redis' ``stringmatchlen`` does, with no optimization."""
    if not pattern:
        return not text
    char, rest = pattern[:1], pattern[1:]
    if char == b"*":
        return any(reference_glob(rest, text[skip:]) for skip in range(len(text) + 1))
    if not text:
        return False
    if char == b"[":
        fits, rest = reference_class(rest, text[0])
    elif char == b"\\" and rest:
        fits, rest = rest[0] == text[0], rest[1:]
    else:
        fits = char in (b"?", text[:1])
    return fits and reference_glob(rest, text[1:])


def reference_class(rest: bytes, byte: int) -> tuple[bool, bytes]:
    negated = rest.startswith(b"^")
    rest = rest[negated:]
    fits = False
    while rest and not rest.startswith(b"]"):
        if rest[:1] == b"\\" and len(rest) >= 2:
            fits |= rest[1] == byte
            rest = rest[2:]
        elif len(rest) >= 3 and rest[1:2] == b"-":
            low, high = sorted((rest[0], rest[2]))
            fits |= low <= byte <= high
            rest = rest[3:]
        else:
            fits |= rest[0] == byte
            rest = rest[1:]
    return fits != negated, rest[1:]


GLOB_BYTES = st.lists(st.sampled_from(list(b"ab*?[]^-\\!.\n"))).map(bytes)


@pytest.mark.slow
@given(GLOB_BYTES.map(lambda p: p[:8]), GLOB_BYTES.map(lambda t: t[:6]))
def test_glob_matching_agrees_with_the_redis_algorithm(pattern: bytes, text: bytes) -> None:
    """Source: redis util.c, stringmatchlen."""
    assert glob_match(pattern, text) is reference_glob(pattern, text)
    assert bool(compile_subscribed_glob(pattern)(text)) == reference_glob(pattern, text)


@pytest.mark.slow
def test_glob_with_only_stars_agrees_with_the_redis_algorithm() -> None:
    patterns = [bytes(each) for n in range(6) for each in product(b"ab*", repeat=n)]
    texts = [bytes(each) for n in range(6) for each in product(b"ab", repeat=n)]

    for pattern, text in product(patterns, texts):
        assert glob_match(pattern, text) is reference_glob(pattern, text), (pattern, text)


def test_glob_with_only_stars_compiles_no_regex() -> None:
    with patch("re.compile", side_effect=AssertionError):
        assert glob_match(b"no:*:regex:*", b"no:1:regex:2")


@pytest.mark.parametrize("head", [b"", b"?"])
def test_glob_with_many_stars_does_not_backtrack_exponentially(head: bytes) -> None:
    """A backtracking matcher would not end this test: 20 stars over 20,000 bytes."""
    assert not glob_match(head + b"*a" * 20 + b"*b", b"a" * 20_000)
    assert glob_match(head + b"*a" * 20 + b"*b", b"a" * 20_000 + b"b")


@pytest.mark.slow
@pytest.mark.parametrize("tail", [b"b", b"b*"])
@pytest.mark.parametrize("head", [b"*", b"?*"])
def test_glob_with_a_long_near_match_does_not_take_quadratic_time(head: bytes, tail: bytes) -> None:
    """A quadratic matcher would need over 10^10 steps here, while no other thread can run."""
    assert not glob_match(head + b"a" * 4000 + tail, b"a" * 2**23)
    assert glob_match(head + b"a" * 4000 + tail, b"a" * 2**23 + b"b")


@pytest.mark.slow
@given(GLOB_BYTES.map(lambda p: p[:8]), GLOB_BYTES.map(lambda t: t[:6]), st.integers(0, 9000))
def test_glob_matching_of_long_texts_agrees_with_the_redis_algorithm(
    pattern: bytes, text: bytes, more: int
) -> None:
    """Long texts take a separate code path. Only ``?`` and ``*`` can match the ``~`` padding."""
    if b"[" in pattern or pattern.endswith(b"\\"):
        return  # an open class or escape would swallow the suffix added below
    pattern = pattern + b"*c?[ab]*" + pattern
    end = text + b"cab" + text
    expected = reference_glob(pattern, text + b"~" * len(pattern) + end)
    assert glob_match(pattern, text + b"~" * (SHORT_BYTES_MAX + more) + end) is expected


@pytest.mark.parametrize(
    "pattern", [b"a" * (PATTERN_BYTES_MAX + 1), b"*" + b"?" * (SEGMENT_CHARS_MAX + 1) + b"*"]
)
def test_overlong_glob_pattern_is_refused(pattern: bytes) -> None:
    with pytest.raises(TooLargeError):
        glob_match(pattern, b"a")
