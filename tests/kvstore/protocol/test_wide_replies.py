"""For replies with many elements, the optimized encoder and size agree with simple references."""

import math
import random
import sys
from collections.abc import Callable
from typing import Any

import pytest

from kvstore.errors import BadRequestError, KVError
from kvstore.protocol import resp
from kvstore.protocol.fast_path import ARG_BYTES_MAX
from kvstore.protocol.replies import (
    BULK_ITEMS_MIN,
    NULL_ARRAY,
    OK,
    REPLIES_BYTES_MAX,
    ChunkedBytes,
    DeduplicatedReply,
    Double,
    EncodedReply,
    LazyReply,
    MapReply,
    Pairs,
    Reply,
    SetReply,
    SimpleString,
    Verbatim,
    reply_size_bytes,
)
from tests.support.sampling import sample

Maker = Callable[[random.Random], Any]


def reference_encoding(reply: Any, protocol: int) -> bytes:
    """Encode by the RESP specification, one element at a time."""
    if isinstance(reply, LazyReply):
        return reference_encoding(reply.make(), protocol)
    if isinstance(reply, DeduplicatedReply):
        return reference_encoding(reply.reply, protocol)
    if isinstance(reply, ChunkedBytes):
        return reference_encoding(b"".join(reply), protocol)
    if not isinstance(reply, list | tuple | dict):
        return reference_scalar(reply, protocol)
    kind, items = "~" if isinstance(reply, SetReply) and protocol == 3 else "*", reply
    if isinstance(reply, (dict, MapReply if protocol == 3 else Pairs)):
        pairs = reply.items() if isinstance(reply, dict) else reply
        kind, items = "%" if protocol == 3 else "*", [each for pair in pairs for each in pair]
    head = f"{kind}{len(reply if kind == '%' else items)}\r\n".encode()
    return head + b"".join(reference_encoding(item, protocol) for item in items)


def reference_scalar(reply: Any, protocol: int) -> bytes:
    if isinstance(reply, EncodedReply):
        return reply.data
    if isinstance(reply, bytes):
        return f"${len(reply)}\r\n".encode() + reply + b"\r\n"
    if isinstance(reply, Double):
        text = reply.digits().decode()
        line = f",{text}" if protocol == 3 else f"${len(text)}\r\n{text}"
    elif isinstance(reply, Verbatim):
        head = f"={len(reply) + 4}\r\ntxt:" if protocol == 3 else f"${len(reply)}\r\n"
        line = head + reply
    elif reply is None or reply is NULL_ARRAY:
        line = "_" if protocol == 3 else "$-1" if reply is None else "*-1"
    elif isinstance(reply, KVError):
        line = f"-ERR {reply}"
    else:
        line = f"+{reply}" if isinstance(reply, SimpleString) else f":{int(reply)}"
    return f"{line}\r\n".encode()


def reference_size(reply: Any) -> int:
    """Compute a reply's size as all releases do. Sessions depend on it, so it must never change."""
    if isinstance(reply, bytes):
        return len(reply)
    if isinstance(reply, EncodedReply):
        return len(reply.data)
    if isinstance(reply, DeduplicatedReply):
        return reference_size(reply.reply)
    if isinstance(reply, LazyReply):
        return REPLIES_BYTES_MAX + 1
    if isinstance(reply, dict):
        return reference_size([*reply.items()])
    return sum(map(reference_size, reply)) if isinstance(reply, list | tuple) else 0


def string(rng: random.Random) -> bytes:
    return rng.choice((b"", b"\r\n", b"%b %d", rng.randbytes(rng.randrange(30))))


def double(rng: random.Random) -> Double:
    return Double(rng.choice((0.0, -0.0, math.inf, -math.inf, 1e300, 7, rng.uniform(-9, 9))))


def integer(rng: random.Random) -> int:
    return rng.choice((0, 1, -(2**63), rng.randrange(10**9)))


# Outliers to put into a reply whose other elements all have one type.
ODD_ONES: tuple[Reply, ...] = (
    *(None, NULL_ARRAY, OK, True, 5, Double(0.5), b"x", [], [b"a"], (b"a", b"b"), {b"k": b"v"}),
    *(b"x" * ARG_BYTES_MAX, b"x" * (ARG_BYTES_MAX + 1), ChunkedBytes((b"a", b"bc"))),
    *(Verbatim("text"), BadRequestError("no"), EncodedReply(b":1\r\n"), LazyReply(lambda: [b"a"])),
    *(DeduplicatedReply([b"a"], 7), SetReply([b"a", b"b"]), Pairs([(b"a", 1), (b"b", 2)])),
)
ELEMENTS: dict[str, Maker] = {
    "strings": string,
    "integers": integer,
    "doubles": double,
    "strings and nulls": lambda rng: rng.choice((string(rng), None)),
    "doubles and nulls": lambda rng: rng.choice((double(rng), None)),
    "empty arrays": lambda rng: [],
    "scores": lambda rng: (string(rng), double(rng)),
    "stream entries": lambda rng: [string(rng), [string(rng) for _ in range(4)]],
    "uneven entries": lambda rng: [string(rng), [string(rng)] * rng.choice((0, 2, 18))],
    "deleted entries": lambda rng: [string(rng), rng.choice(([b"a", b"b"], NULL_ARRAY))],
    "pending entries": lambda rng: [string(rng), string(rng), integer(rng), integer(rng)],
    "long arrays": lambda rng: [string(rng)] * 17,
    "anything": lambda rng: rng.choice(ODD_ONES),
}
AGGREGATES: dict[str, Callable[[list[Any]], Reply]] = {
    "array": list,
    "tuple": tuple,
    "set": SetReply,
    "map": lambda items: {b"%d" % at: item for at, item in enumerate(items)},
    "pairs": lambda items: Pairs((b"%d" % at, item) for at, item in enumerate(items)),
    "map reply": lambda items: MapReply((b"key", item) for item in items),
    "transaction": lambda items: [OK, items, 1],
}


def assert_like_reference(reply: Reply) -> None:
    assert reply_size_bytes(reply) == reference_size(reply)
    for protocol in (2, 3):
        expected = reference_encoding(reply, protocol)
        assert resp.encode_reply(reply, protocol) == expected
        assert b"".join(resp.encode_chunked(reply, protocol)) == expected
        assert resp.encode_short_replies([(reply, 0)] * 2, protocol) in (b"", expected * 2)


@pytest.mark.slow
@pytest.mark.parametrize("element", ELEMENTS)
def test_optimized_and_simple_encoders_agree_on_every_kind_of_reply(element: str) -> None:
    rng = random.Random(element)
    for aggregate in AGGREGATES.values():
        for count in (0, 1, BULK_ITEMS_MIN - 1, BULK_ITEMS_MIN, 13):
            assert_like_reference(aggregate([ELEMENTS[element](rng) for _ in range(count)]))


@pytest.mark.parametrize("element", ["strings", "integers", "doubles", "scores"])
def test_array_of_mixed_types_is_encoded_correctly(element: str) -> None:
    rng = random.Random(element)
    for odd_one in ODD_ONES:
        for at in (0, 3, -1):
            items = [ELEMENTS[element](rng) for _ in range(BULK_ITEMS_MIN + 1)]
            items[at] = odd_one
            assert_like_reference(items)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(len(ELEMENTS) * len(AGGREGATES)), every=16))
def test_optimized_and_simple_encoders_agree_on_long_replies(seed: int) -> None:
    rng = random.Random(seed)
    element = [*ELEMENTS.values()][seed % len(ELEMENTS)]
    aggregate = [*AGGREGATES.values()][seed // len(ELEMENTS)]
    for count in (500, 501, 1007):
        items = [element(rng) for _ in range(count)]
        assert_like_reference(aggregate(items))
        items[rng.randrange(count)] = rng.choice(ODD_ONES)
        assert_like_reference(aggregate(items))


def count_python_calls(function: Callable[[], object]) -> int:
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _arg: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
    return events.count("call")


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("aggregate", AGGREGATES)
@pytest.mark.parametrize(
    "element", ["strings", "integers", "strings and nulls", "scores", "stream entries"]
)
def test_reply_of_same_type_elements_needs_no_python_call_per_element(
    element: str, aggregate: str, protocol: int
) -> None:
    rng = random.Random(1)
    reply = AGGREGATES[aggregate]([ELEMENTS[element](rng) for _ in range(200)])

    assert count_python_calls(lambda: resp.encode_reply(reply, protocol)) < 50
    assert count_python_calls(lambda: reply_size_bytes(reply)) < 50


@pytest.mark.parametrize("argc", [64, 65, 1024, 1025])
def test_request_with_many_arguments_is_parsed_completely(argc: int) -> None:
    argv = [b"MGET", *(b"%d" % number for number in range(1, argc))]
    data, items = resp.encode_request(argv), list[Any]()

    assert resp.RequestScanner(len(data)).scan(data, items) == len(data)
    assert items == [argv]
    assert resp.scan_complete_requests(data) == ([argv] if argc <= 1024 else [])
