"""The conversion of RESP replies to JSON."""

import json

import pytest

from kvstore.errors import BadRequestError, NotPrimaryError
from kvstore.protocol.replies import NULL_ARRAY, OK, Double, Pairs, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.protocol.resp_to_json import RespToJsonConverter


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
@pytest.mark.parametrize(
    ("reply", "value"),
    [
        (OK, "OK"),
        (b"", ""),
        (b"words\r\n$5\r\n", "words\r\n$5\r\n"),
        ("aé€𝄞".encode(), "aé€𝄞"),
        (b"\xff\xf0\x9d\x84", "\udcff\udcf0\udc9d\udc84"),  # invalid and truncated UTF-8
        (b"\xed\xb3\xbf", "\udced\udcb3\udcbf"),  # a lone surrogate
        (b'{"a": 1.10}', '{"a": 1.10}'),  # stored JSON stays a string, so 1.10 is kept
        (-(2**63), -(2**63)),
        (Double(2.5), "2.5"),
        (Double("inf"), "inf"),
        (None, None),
        (NULL_ARRAY, None),
        ([], []),
        ([[], [b"a", [1, None, []]], b"b"], [[], ["a", [1, None, []]], "b"]),
        (Pairs([(b"a", Double(1))]), ["a", "1"]),
        (
            [1, BadRequestError("no")],
            [1, {"status": "ERROR", "code": "BAD_REQUEST", "message": "no"}],
        ),
    ],
)
def test_resp_to_json_conversion_does_not_depend_on_chunk_boundaries(
    reply: Reply, value: object, size: int
) -> None:
    assert json.loads(fed(encode_reply(reply), size)) == {"status": "OK", "value": value}


def test_error_reply_converts_to_a_json_object_with_code_and_message() -> None:
    error = NotPrimaryError("node2", "10.0.0.2", 6379)
    found = json.loads(fed(encode_reply(error), 1000))
    assert (found["status"], found["code"]) == ("ERROR", "NOT_PRIMARY")
    assert "10.0.0.2:6379" in found["message"]


def fed(data: bytes, size: int) -> bytes:
    """Feed the reply to the converter in chunks of this size, and return the JSON."""
    reply = RespToJsonConverter()
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    return b"".join(map(reply.feed, pieces))
