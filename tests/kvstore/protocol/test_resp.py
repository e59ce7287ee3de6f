"""The RESP reply encoder and parser, with the bytes split into chunks in any way."""

from collections.abc import Iterable
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import (
    AnswerForgottenError,
    BadRequestError,
    BusyError,
    KVError,
    MismatchError,
    NoPrimaryError,
    NoSessionError,
    NoSpaceError,
    NotPrimaryError,
    OutcomeUnknownError,
    OutOfMemoryError,
    ProtocolError,
)
from kvstore.protocol import resp
from kvstore.protocol.inline import LINE_BYTES_MAX
from kvstore.protocol.replies import (
    OK,
    DeduplicatedReply,
    Pairs,
    Reply,
    SimpleString,
    Verbatim,
    reply_size_bytes,
)
from kvstore.protocol.resp import ReplyParser, encode_reply, encode_short_replies
from kvstore.store.commands.request_parser import RequestParser
from tests.kvstore.store.commands.test_request_parser import is_linear, split_into_chunks


@pytest.mark.parametrize(
    ("reply", "resp2", "resp3"),
    [
        (OK, b"+OK\r\n", b"+OK\r\n"),
        (SimpleString("OK"), b"+OK\r\n", b"+OK\r\n"),
        (SimpleString("a\r\nb"), b"+a  b\r\n", b"+a  b\r\n"),
        (b"", b"$0\r\n\r\n", b"$0\r\n\r\n"),
        (b"a\r\n", b"$3\r\na\r\n\r\n", b"$3\r\na\r\n\r\n"),
        (-5, b":-5\r\n", b":-5\r\n"),
        (None, b"$-1\r\n", b"_\r\n"),
        (Verbatim("r\u00e9"), b"$3\r\nr\xc3\xa9\r\n", b"=7\r\ntxt:r\xc3\xa9\r\n"),
        ([], b"*0\r\n", b"*0\r\n"),
        ((1, [None]), b"*2\r\n:1\r\n*1\r\n$-1\r\n", b"*2\r\n:1\r\n*1\r\n_\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
        (Pairs([(b"a", 1)]), b"*2\r\n$1\r\na\r\n:1\r\n", b"*1\r\n*2\r\n$1\r\na\r\n:1\r\n"),
        (BadRequestError("no\nway"), b"-ERR no way\r\n", b"-ERR no way\r\n"),
        (MismatchError("changed", 7), b"-MISMATCH 7 changed\r\n", b"-MISMATCH 7 changed\r\n"),
        (NoPrimaryError(), b"-CLUSTERDOWN no primary is known\r\n",
         b"-CLUSTERDOWN no primary is known\r\n"),
        ([NotPrimaryError("n2", "::1", 6380)], b"*1\r\n-MOVED 99 ::1:6380\r\n",
         b"*1\r\n-MOVED 99 ::1:6380\r\n"),
        (DeduplicatedReply(None, 7), b"$-1\r\n", b"_\r\n"),
        (DeduplicatedReply(MismatchError("x", 7), 9), b"-MISMATCH 7 x\r\n", b"-MISMATCH 7 x\r\n"),
    ],
)  # fmt: skip
def test_replies_are_encoded_as_in_redis_in_resp2_and_resp3(
    reply: Reply, resp2: bytes, resp3: bytes
) -> None:
    """RESP2 and RESP3 differ in null, maps and verbatim text."""
    assert encode_reply(reply, 2, slot=99) == resp2
    assert encode_reply(reply, 3, slot=99) == resp3


def shape(reply: Reply) -> object:
    """Make a reply comparable by type and value. Plain ``==`` would treat ``OK`` as ``"OK"``."""
    match reply:
        case KVError():
            return type(reply), str(reply)
        case list() | tuple():
            return [shape(item) for item in reply]
        case dict():
            return {key: shape(value) for key, value in reply.items()}
        case _:
            return type(reply), reply


def in_resp2(reply: Reply) -> Reply:
    """Convert a reply to what RESP2 can express: no maps and no verbatim strings."""
    match reply:
        case Verbatim():
            return reply.encode()
        case list() | tuple():
            return [in_resp2(item) for item in reply]
        case dict():
            return [part for key, value in reply.items() for part in (key, in_resp2(value))]
        case _:
            return reply


ONE_LINE = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\r\n"))
SCALARS = (
    st.none()
    | st.integers(-(2**63), 2**63 - 1)
    | st.binary(max_size=20)
    | ONE_LINE.map(SimpleString)
    | ONE_LINE.map(Verbatim)
    | ONE_LINE.map(BadRequestError)
    | ONE_LINE.map(OutcomeUnknownError)
    | st.builds(MismatchError, ONE_LINE, st.integers(0, 2**63 - 1))
)
REPLIES = st.recursive(
    SCALARS,
    lambda part: (
        st.lists(part, max_size=4) | st.dictionaries(st.binary(max_size=5), part, max_size=3)
    ),
    max_leaves=8,
)


def replies_of(chunks: Iterable[bytes]) -> list[object]:
    """Parse the replies in ``chunks``. The text of a protocol error, if any, is the last item."""
    parser = ReplyParser()
    replies: list[object] = []
    try:
        for chunk in chunks:
            parser.feed(chunk)
            replies += map(shape, parser.take())
        replies += map(shape, parser.take())
    except ProtocolError as error:
        assert parser.broken
        replies.append(str(error))
    return replies


@pytest.mark.slow
@given(st.lists(REPLIES, max_size=4), st.integers(1, 9))
def test_reply_round_trips_through_the_resp_encoder_and_parser(
    replies: list[Reply], size: int
) -> None:
    resp2 = b"".join(encode_reply(reply, 2) for reply in replies)
    resp3 = b"".join(encode_reply(reply, 3) for reply in replies)

    assert (
        replies_of([resp3])
        == replies_of(split_into_chunks(resp3, size))
        == list(map(shape, replies))
    )
    assert replies_of([resp2]) == [shape(in_resp2(reply)) for reply in replies]


@pytest.mark.slow
@given(st.lists(REPLIES, min_size=1, max_size=4), st.sampled_from((2, 3)))
def test_batch_encoding_of_short_replies_equals_encoding_each_alone(
    replies: list[Reply], protocol: int
) -> None:
    """The batch encoder may also return nothing, which leaves the replies to the normal encoder."""
    encoded = encode_short_replies([(reply, 0) for reply in replies], protocol)

    assert encoded in (b"", b"".join(encode_reply(reply, protocol) for reply in replies))


def test_fast_path_encodes_small_array_replies_but_not_large_ones() -> None:
    entries: Reply = [[b"stream", [[b"1-0", [b"field", b"value"]]]]]

    assert encode_short_replies([(entries, 0)], 2) == encode_reply(entries)
    assert encode_short_replies([([b"x" * 40_000] * 2, 0)], 2) == b""


@pytest.mark.parametrize(
    ("line", "kind", "text"),
    [
        ("ERR no such thing", BadRequestError, "no such thing"),
        ("CLUSTERDOWN no primary is known", NoPrimaryError, "no primary is known"),
        ("UNKNOWN may be done", OutcomeUnknownError, "may be done"),
        ("NOSPACE disk is full", NoSpaceError, "disk is full"),
        ("OOM too much", OutOfMemoryError, "too much"),
        ("BUSY later", BusyError, "later"),
        ("NOSESSION gone", NoSessionError, "gone"),
        ("FORGOTTEN was done", AnswerForgottenError, "was done"),
        ("WRONGTYPE Operation against", BadRequestError, "WRONGTYPE Operation against"),
        ("MOVED nonsense", BadRequestError, "MOVED nonsense"),
        ("MISMATCH x y", BadRequestError, "MISMATCH x y"),
        ("", BadRequestError, ""),
    ],
)
def test_reply_parser_maps_each_error_code_to_its_exception_class(
    line: str, kind: type[KVError], text: str
) -> None:
    assert replies_of([b"-" + line.encode() + b"\r\n"]) == [(kind, text)]


def test_reply_parser_extracts_the_address_from_a_moved_error() -> None:
    parser = ReplyParser()
    parser.feed(b"-MOVED 866 ::1:6381\r\n-MISMATCH 12 other version\r\n")

    moved, mismatch = parser.take()

    assert isinstance(moved, NotPrimaryError)
    assert (moved.node_id, moved.host, moved.port) == ("", "::1", 6381)
    assert isinstance(mismatch, MismatchError)
    assert (mismatch.version, str(mismatch)) == (12, "other version")


def test_reply_parser_drops_resp3_pushes_and_attributes() -> None:
    data = (
        b">2\r\n+message\r\n$1\r\nx\r\n"
        b"|1\r\n+ttl\r\n:3\r\n*2\r\n|1\r\n+a\r\n*1\r\n:1\r\n:1\r\n#t\r\n"
        b"~1\r\n,1.5\r\n%1\r\n+k\r\n#f\r\n(12345678901234567890\r\n!7\r\nERR bad\r\n*-1\r\n>0\r\n"
    )

    replies = [
        [(int, 1), (int, 1)],
        [(bytes, b"1.5")],
        {b"k": (int, 0)},
        (int, 12345678901234567890),
        (BadRequestError, "bad"),
        (type(None), None),
    ]
    assert replies_of([data]) == replies
    assert replies_of(split_into_chunks(data, 1)) == replies


@pytest.mark.parametrize(
    "data",
    [b"HTTP/1.1 400\r\n", b"?\r\n", b":x\r\n", b"$x\r\n", b"$-2\r\n", b"*+1\r\n", b"\r\n",
     b"*1\r\n" * 1000, b"%1\r\n:1\r\n:2\r\n", b"+" + b"x" * (LINE_BYTES_MAX + 2),
     b":" + b"9" * 5000 + b"\r\n", b"-MOVED 1 h:" + b"9" * 5000 + b"\r\n"],
)  # fmt: skip
def test_reply_parser_returns_earlier_replies_before_raising_on_invalid_resp(data: bytes) -> None:
    parser = ReplyParser()
    parser.feed(b"+OK\r\n" + data)

    assert parser.take() == [OK]
    for _ in range(2):
        parser.feed(b"+OK\r\n")
        with pytest.raises(ProtocolError):
            parser.take()


@pytest.mark.slow
@given(
    st.lists(
        st.sampled_from([b"*2\r\n", b"%1\r\n", b">1\r\n", b"|1\r\n", b"$2\r\n", b"$-1\r\n", b"=5\r\n",
                         b"!3\r\n", b"ab\r\n", b":1\r\n", b"+OK\r\n", b"-ERR x\r\n", b"_\r\n", b"*0\r\n"])
        | st.binary(max_size=6)
    ).map(b"".join),
    st.integers(1, 9),
)  # fmt: skip
def test_reply_parser_turns_any_input_into_replies_or_a_protocol_error(
    data: bytes, size: int
) -> None:
    replies = replies_of([data])

    assert replies_of(split_into_chunks(data, size)) == replies
    with mock.patch.object(resp, "_UNSPLIT_BYTES_MAX", 0):
        assert replies_of([data]) == replies
        assert replies_of(split_into_chunks(data, size)) == replies


@pytest.mark.slow
def test_reply_parser_reads_a_large_array_in_linear_time() -> None:
    def receive(count: int) -> None:
        keys: list[Reply] = [b"key:%d" % i for i in range(count)]
        (reply,) = replies_of(split_into_chunks(encode_reply(keys), 256))
        assert reply == shape(keys)

    assert is_linear(receive, 20_000)


def test_replayed_reply_is_counted_at_the_same_size_as_the_original() -> None:
    values: Reply = [b"12345", 7, None, [b"678"]]

    assert reply_size_bytes(values) == reply_size_bytes(DeduplicatedReply(values, 9)) == 8


@pytest.mark.parametrize("piece_bytes", [1, 2, 7, 1000])
def test_request_without_room_is_skipped_however_it_is_cut(piece_bytes):
    requests = [[b"PING"], [b"SET", b"k", b"x\r\n" * 40, b"NX"], [b"GET", b"k"]]
    data, items = b"".join(map(resp.encode_request, requests)), []
    with (
        mock.patch.object(resp, "SMALL_REQUEST_BYTES", 50),
        mock.patch("kvstore.protocol.limits.SMALL_REQUEST_BYTES", 50),
    ):
        parser = RequestParser(1 << 20, find_room_bytes=lambda: 60)
        for at in range(0, len(data), piece_bytes):
            parser.feed(data[at : at + piece_bytes])
            items += parser.take()

    assert [items[0], items[1].resp_code, *items[2:]] == [[b"PING"], "OOM", [b"GET", b"k"]]


@pytest.mark.parametrize(("values", "fits"), [([b"x" * 800], True), ([b"xx"] * 100, False)])
def test_many_small_arguments_need_more_room_than_one_of_their_size(values, fits):
    with (
        mock.patch.object(resp, "SMALL_REQUEST_BYTES", 50),
        mock.patch("kvstore.protocol.limits.SMALL_REQUEST_BYTES", 50),
    ):
        parser = RequestParser(1 << 20, find_room_bytes=lambda: 1000)
        data = resp.encode_request([b"RPUSH", b"k", *values])
        parser.feed(data[:-1])
        assert parser.take() == []
        parser.feed(data[-1:])
        (item,) = parser.take()

    assert isinstance(item, list) == fits
