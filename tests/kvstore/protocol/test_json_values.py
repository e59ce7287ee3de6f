"""Values are classified as JSON or text, and both kinds come back as they were stored."""

import copy
import json
import math
import statistics
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.protocol.json_values import (
    FloatWithSourceText,
    check_json,
    json_or_text,
    text_or_json_bytes,
)
from tests.kvstore.store.commands.test_request_parser import is_linear

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda part: st.lists(part, max_size=4) | st.dictionaries(st.text(), part, max_size=4),
    max_leaves=10,
)  # fmt: skip
TRICKY_TEXTS = st.sampled_from(
    ["", "1", "-0", "null", "NaN", '"x"', '"', "{}", "[1", " 1 ", "1e999", "\udc80", "\ud800",
     '"\udcff"', "\udcc3\udca9", "\ufeff1", "[" * 5000, "[" * 300 + "]" * 300, "9" * 5000, "\x00",
     '{"a": 1, "a": 2}', "true\n", " null"]
)  # fmt: skip
# JSON numbers in any valid spelling, such as 1.10, 1E3, -0, 0e12345 or 31 digits.
NUMBER_TEXTS = st.from_regex(
    r"-?(0|[1-9][0-9]{0,30})(\.[0-9]{1,30})?([eE][+-]?[0-9]{1,5})?", fullmatch=True
)


@pytest.mark.slow
@given(JSON_VALUES | TRICKY_TEXTS | NUMBER_TEXTS)
def test_json_value_round_trips_with_its_type(value: object) -> None:
    """``"1"`` stays text, and 1 stays a number. Plain text is stored as it is."""
    stored = text_or_json_bytes(value)
    found = json_or_text(stored)

    assert (found, type(found)) == (value, type(value))
    if isinstance(value, str) and value.isalpha() and value not in ("null", "true", "false", "NaN"):
        assert stored == value.encode()


@given(st.binary(max_size=30))
def test_value_that_is_not_json_can_be_read_and_stored_again_unchanged(data: bytes) -> None:
    found = json_or_text(data)

    assert json_or_text(text_or_json_bytes(found)) == found
    if isinstance(found, str) and not is_json(data):
        assert text_or_json_bytes(found) == data


def is_json(data: bytes) -> bool:
    try:
        json.loads(data.decode())
    except ValueError:
        return False
    return True


@pytest.mark.slow
@given(NUMBER_TEXTS)
def test_stored_number_prints_exactly_as_it_was_spelled(
    text: str,
) -> None:
    """A price of 1.10, an id of 0e12345 or thirty decimals come back as they were stored."""
    found = json_or_text(text.encode())

    assert str(found) == text


def test_decoded_float_keeps_its_trailing_zero_when_printed() -> None:
    """Programs compute with 19.90 as with 19.95, and a version 1.10 does not become 1.1."""
    price = json_or_text(b"19.90")

    assert isinstance(price, float)
    assert (price, hash(price), price * 2) == (19.9, hash(19.9), 39.8)
    assert (str(price), f"{price}", f"{price:.1f}", repr([price])) == (
        *("19.90", "19.90", "19.9", "[19.90]"),
    )
    assert json.dumps(price) == "19.9"  # the json module ignores the subclass's spelling
    assert (mean := statistics.mean([price, price])) == price
    assert type(mean) is float


@pytest.mark.parametrize(
    "stored",
    [b"19.90", b"-0.00", b"3.14159265358979323846264338327950288", b"123456789012345678901234567890.5"],
)  # fmt: skip
def test_decimal_that_is_read_and_stored_again_keeps_all_digits(stored: bytes) -> None:
    value = json_or_text(stored)

    assert text_or_json_bytes(value) == text_or_json_bytes(copy.deepcopy(value)) == stored
    assert text_or_json_bytes({"\u00e9": [value, 0.5]}) == b'{"\xc3\xa9":[' + stored + b",0.5]}"


def test_decimal_inside_a_json_document_is_read_as_a_plain_float() -> None:
    """Encoders such as orjson refuse subclasses of float, and applications pass documents to them."""
    found = json_or_text(b"[19.90]")

    assert isinstance(found, list)
    assert (type(found[0]), str(found[0])) == (float, "19.9")


@pytest.mark.parametrize("text", ["nan", "inf", "1_0.5", " 1.5", "1e999", "\u0661.5", ".5"])
def test_float_wrapper_rejects_numbers_that_are_not_valid_json(text: str) -> None:
    """Python's ``float`` accepts all of these texts."""
    with pytest.raises(ValueError):
        FloatWithSourceText(text)


def nested(depth: int, value: object) -> object:
    """Wrap ``value`` in ``depth`` nested lists."""
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    ("data", "found"),
    [
        (b'{"a": [1, 2.5, null]}', {"a": [1, 2.5, None]}),
        (b' "x" ', "x"),
        (b"-7", -7),
        (b"1.5", 1.5),
        (b"1e+16", 1e16),
        (b"1.10", FloatWithSourceText("1.10")),
        (b"-0.0", -0.0),
        (b"1e3", "1e3"),
        (b"007", "007"),
        (b"+1.5", "+1.5"),
        (b".5", ".5"),
        (b"0e12345", "0e12345"),
        (b"-0", "-0"),
        (b"5\n", "5\n"),
        (b"true", True),
        (b" true", " true"),
        (b'{"price": 1.10}', {"price": 1.1}),
        (b'[{"a": 1, "a": 2}]', '[{"a": 1, "a": 2}]'),
        (b"hello", "hello"),
        (b"NaN", "NaN"),
        (b"[Infinity]", "[Infinity]"),
        (b"1e999", "1e999"),
        (b"01", "01"),
        (b"9" * 5000, "9" * 5000),
        (b"[" * 100_000, "[" * 100_000),
        (b"[" * 300 + b"]" * 300, "[" * 300 + "]" * 300),
        (b"[" * 256 + b"1" + b"]" * 256, nested(256, 1)),
        (b"[" * 257 + b"1" + b"]" * 257, "[" * 257 + "1" + "]" * 257),
        (b"[" * 257 + b"]" * 257, nested(256, [])),
        (b'{"a":' * 257 + b"{ }" + b"}" * 257, '{"a":' * 257 + "{ }" + "}" * 257),
        (b"[" + b"[[1]]," * 300 + b"{}]", [[[1]]] * 300 + [{}]),
        (b'["' + b'\\"[' * 300 + b'"]', ['"[' * 300]),
        (b'"\\\\", ' + b"[" * 300, '"\\\\", ' + "[" * 300),
        (b'"\xff"', '"\udcff"'),
        (b"", ""),
    ],
)
def test_value_that_cannot_be_safely_parsed_as_json_is_returned_as_text(
    data: bytes, found: object
) -> None:
    """Python's json module accepts NaN, and fails on deep nesting and very long integers."""
    assert json_or_text(data) == found
    assert type(json_or_text(data)) is type(found)


@pytest.mark.parametrize("text", ["[" * 258, '[{"a":' * 15_000, '["]",' * 300, "[1, " * 257 + "]"])
def test_too_deeply_nested_json_never_reaches_the_recursive_decoder(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The decoder's own limit depends on the thread's stack, so nodes could disagree."""
    reader = Mock()
    monkeypatch.setattr("kvstore.protocol.json_values._JSON_WITHOUT_LOSS", reader)

    assert json_or_text(text.encode()) == text
    assert not reader.decode.called


@pytest.mark.parametrize("tail", [(b'"', b'\\"'), (b"[ " * 200, b" "), (b'"\\', b"")])
def test_json_with_many_brackets_is_read_in_linear_time(tail: tuple[bytes, bytes]) -> None:
    """An unterminated string full of escaped quotes must be searched only once."""
    begin, more = tail

    def read(count: int) -> None:
        data = b"[" + b"[]," * 300 + begin + more * count
        assert json_or_text(data) == data.decode()

    assert is_linear(read, 500_000)


def test_too_deeply_nested_value_never_reaches_the_recursive_json_encoder(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The recursive encoder could overflow the thread's stack."""
    writer = Mock()
    monkeypatch.setattr("kvstore.protocol.json_values._COMPACT_JSON", writer)
    endless: list[object] = []
    endless += [endless, endless]
    for value in (nested(20_000, []), endless):
        with pytest.raises(ValueError, match="nested more than 256 deep"):
            text_or_json_bytes(value)
    assert not writer.encode.called


def test_value_that_json_cannot_represent_is_refused() -> None:
    for value in (math.nan, [math.inf], nested(300, []), nested(5300, []), 10**5000):
        with pytest.raises(ValueError):
            text_or_json_bytes(value)
    with pytest.raises(TypeError):
        text_or_json_bytes({1, 2})


@pytest.mark.parametrize("padding", [0, 2000])
@pytest.mark.parametrize(
    ("number", "is_json"),
    [
        *((each, True) for each in ("1.5", "1e-999", "1E+308", "9" * 308 + ".5", "9" * 400)),
        *(
            (each, False)
            for each in ("1e309", "-1E+999", "9" * 309 + ".5", "9" * 400 + "e-1", "NaN")
        ),
    ],
    ids=lambda each: str(each)[-8:],
)
def test_short_and_long_documents_are_checked_alike(
    padding: int, number: str, *, is_json: bool
) -> None:
    text = f'{{"a": [1e-5, {number}]{" " * padding}}}'

    with nullcontext() if is_json else pytest.raises(ValueError):
        found = check_json(text)
        assert isinstance(found, dict)
        assert [*found] == ["a"]
