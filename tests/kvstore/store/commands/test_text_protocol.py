"""The plain-text protocol: how keys, values and whole replies are encoded in a line."""

import json
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import BusyError
from kvstore.protocol.replies import OK, Reply, Verbatim
from kvstore.store.commands.text_protocol import (
    JSON_BYTES_MAX,
    JSONText,
    encode_line,
    key_to_json,
    value_to_json,
)
from tests.kvstore.protocol.test_json_values import NUMBER_TEXTS


@pytest.mark.parametrize(
    ("reply", "shown"),
    [
        (b'{"a": 1}', '{"a": 1}'),
        (b'{"price": 10.00, "price":  1E3}', '{"price": 10.00, "price":  1E3}'),
        (b'{\r\n  "a": ["\\n"]\n}\n', '{    "a": ["\\n"] } '),
        (b"7", "7"),
        (b"1.10", "1.10"),
        (b"1e3", '"1e3"'),
        (b"9" * 5000, '"%s"' % ("9" * 5000)),
        (b"[1e999]", '"[1e999]"'),
        (b"[NaN]", '"[NaN]"'),
        (b'"caf\\u00e9 \\ud800"', '"caf\\u00e9 \\ud800"'),
        (b"plain\n", '"plain\\n"'),
        (b"\xff\x00", '{"base64": "/wA="}'),
        (b'{"base64": "/wA="}', '"{\\"base64\\": \\"/wA=\\"}"'),
        ([b"1", None, 7, OK, []], '[1, null, 7, "OK", []]'),
        ({b"k": Verbatim("text"), b"1": b"[1,2]"}, '{"k": "text", "1": [1,2]}'),
        ([BusyError("later")], '[{"code": "BUSY", "message": "later"}]'),
    ],
)
def test_plain_text_reply_encodes_a_value_as_json_with_base64_for_binary_data(
    reply: Reply, shown: str
) -> None:
    """A JSON object whose only field is "base64" always stands for bytes that are not UTF-8."""
    assert value_to_json(reply) == shown


# JSON documents in any spelling: unusual numbers, extra spaces and duplicate keys.
DOCUMENTS = st.recursive(
    NUMBER_TEXTS.filter(lambda text: math.isfinite(float(text))) | st.text().map(json.dumps),
    lambda part: (
        st.lists(part, max_size=4).map(lambda parts: f"[{', '.join(parts)} ]")
        | st.lists(part, max_size=4).map(
            lambda parts: "{" + ",\n".join(f'"a": {part}' for part in parts) + "\r\n}"
        )
    ),
).filter(lambda text: text[0] in "[{")


@pytest.mark.proof
@given(DOCUMENTS)
def test_plain_text_reply_preserves_stored_json_except_for_line_breaks(document: str) -> None:
    """Line breaks become spaces, which is safe because a JSON string can't contain a raw one."""
    line = encode_line({"value": value_to_json(document.encode())})

    shown = document.replace("\r", " ").replace("\n", " ")
    assert line.decode() == f'{{"value": {shown}}}\n'


def test_plain_text_reply_shows_very_large_json_as_a_string() -> None:
    """Parsing a large JSON document would hold the GIL and stall the node's other threads."""
    digits = JSON_BYTES_MAX // 2
    document, larger = b"[%b]" % (b" " * (JSON_BYTES_MAX - 2)), b'"%b"' % (b"1" * digits)

    assert value_to_json(document) == document.decode()
    assert value_to_json(document + b" ") == json.dumps(document.decode() + " ")
    assert value_to_json([larger, b"1"]) == f"[{larger.decode()}, 1]"
    assert json.loads(value_to_json([larger, larger, b"1"])) == [
        larger.decode(),
        larger.decode(),
        "1",
    ]


def test_numeric_key_stays_a_string_in_a_json_reply() -> None:
    assert [key_to_json(key) for key in (b"1", b"a b", b"\xff")] == ["1", "a b", {"base64": "/w=="}]


@pytest.mark.slow
@given(st.dictionaries(st.text(), st.binary(max_size=20) | st.text(), max_size=4))
def test_plain_text_reply_is_always_one_line_of_valid_json(values: dict[str, bytes | str]) -> None:
    fields = {
        name: value_to_json(value) if isinstance(value, bytes) else value
        for name, value in values.items()
    }

    line = encode_line(fields)

    assert line.endswith(b"\n")
    assert line.count(b"\n") == 1
    assert json.loads(line) == {
        name: json.loads(field) if isinstance(field, JSONText) else field
        for name, field in fields.items()
    }


def test_json_reply_does_not_escape_non_ascii_text() -> None:
    """Text is written as UTF-8. Only a lone surrogate is escaped."""
    assert (
        encode_line({"status": "OK", "value": "\u00e9"})
        == b'{"status": "OK", "value": "\xc3\xa9"}\n'
    )
    assert encode_line({"value": "\ud800"}) == b'{"value": "\\ud800"}\n'
