"""Keyspace events: their configuration flags, and a comparison with Redis 7.0.15."""

from unittest.mock import patch

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.output_buffers import OutputBuffer
from kvstore.protocol.keyspace_events import (
    event_messages,
    format_event_classes,
    parse_event_classes,
)
from kvstore.store.data.engine.execution_context import KeyspaceEvent
from tests.support.in_process.prompt_node import RawClient


@pytest.mark.parametrize(
    ("text", "shown"),
    [("", ""), ("KEA", "AKE"), ("KEn", "nKE"), ("$lg", "g$l"), ("KEg$lshzxetd", "AKE")],
)
def test_keyspace_event_flags_are_shown_in_the_same_order_as_in_redis(
    text: str, shown: str
) -> None:
    assert format_event_classes(parse_event_classes(text)) == shown


def test_unknown_keyspace_event_flag_is_refused() -> None:
    """Redis accepts ``m`` (key misses). This server never sends such events, so it refuses ``m``."""
    with pytest.raises(ValueError, match="Invalid event class character"):
        parse_event_classes("KEQ")
    with pytest.raises(ValueError, match="m is not supported"):
        parse_event_classes("KEAm")


def test_keyspace_event_is_published_only_on_the_configured_channels() -> None:
    events = [
        KeyspaceEvent("set", 3, b"a"),
        KeyspaceEvent("del", 3, b"a"),
        KeyspaceEvent("expired", 0, b"b"),
    ]

    assert list(event_messages(events, parse_event_classes("K$x"))) == [
        (b"__keyspace@3__:a", b"set"),
        (b"__keyspace@0__:b", b"expired"),
    ]
    assert list(event_messages(events, parse_event_classes("Eg"))) == [
        (b"__keyevent@3__:del", b"a")
    ]


# Commands in order, each with the events that Redis 7.0.15 sends for it under the flags KAn.
REDIS: list[tuple[str, str]] = [
    ("SET a 1", "new set"),
    ("SET a 1 EX 100", "set expire"),
    ("SET a 1 NX", ""),
    ("SETEX a 100 1", "set expire"),
    ("GETSET a 2", "set"),
    ("SETNX a 1", ""),
    ("MSET a 1", "set"),
    ("APPEND a 1", "append"),
    ("INCR a", "incrby"),
    ("DECRBY a 5", "incrby"),
    ("EXPIRE a 100", "expire"),
    ("EXPIRE a 100 NX", ""),
    ("PERSIST a", "persist"),
    ("PERSIST a", ""),
    ("EXPIRE a -1", "del"),
    ("DEL a", ""),
    ("SET a 1 PXAT 5", "new set expire expired"),
    ("SET a 1", "new set"),
    ("SET a 1 PXAT 5", "set expire expired"),
    ("SETNX a 1", "new set"),
    ("GETDEL a", "del"),
    ("APPEND a 1", "new append"),
    ("UNLINK a", "del"),
    ("SET a 1", "new set"),
    ("FLUSHALL", ""),
    ("SADD a 1 2", "new sadd"),
    ("SADD a 1", ""),
    ("SREM a 1", "srem"),
    ("SPOP a", "spop del"),
    ("ZADD a 1 a 2 b 3 c", "new zadd"),
    ("ZADD a 1 a", ""),
    ("ZADD a XX 1 d", ""),
    ("ZADD a INCR 1 a", "zincr"),
    ("ZINCRBY a 0 a", ""),
    ("ZREM a a d", "zrem"),
    ("ZPOPMIN a", "zpopmin"),
    ("ZPOPMIN a 0", ""),
    ("ZPOPMAX a", "zpopmax del"),
    ("ZADD a 1 a 2 b 3 c 4 d 5 e", "new zadd"),
    ("ZMPOP 1 a MAX", "zpopmax"),
    ("BZPOPMIN a 1", "zpopmin"),
    ("ZREMRANGEBYRANK a 0 0", "zremrangebyrank"),
    ("ZREMRANGEBYSCORE a 9 9", ""),
    ("ZREMRANGEBYSCORE a 0 9", "zremrangebyscore del"),
    ("ZADD a 1 a 2 b", "new zadd"),
    ("ZREMRANGEBYLEX a [b +", "zremrangebylex"),
    ("ZRANGESTORE a a 0 0", "zrangestore"),
    ("ZUNIONSTORE a 1 a", "zunionstore"),
    ("ZINTERSTORE a 1 a", "zinterstore"),
    ("ZDIFFSTORE a 1 a", "zdiffstore"),
    ("ZINTERSTORE a 2 a missing", "del"),
    ("RPUSH a 3 1 2 3 4 5 6 7", "new rpush"),
    ("LPOP a", "lpop"),
    ("RPOP a 2", "rpop"),
    ("LPOP a 0", ""),
    ("LSET a 0 1", "lset"),
    ("LINSERT a BEFORE 1 0", "linsert"),
    ("LINSERT a BEFORE x 0", ""),
    ("LREM a 0 1", "lrem"),
    ("LREM a 0 1", ""),
    ("LTRIM a 0 -1", "ltrim"),
    ("LMOVE a a LEFT RIGHT", "rpush lpop"),
    ("BLPOP a 1", "lpop"),
    ("LMPOP 1 a RIGHT", "rpop"),
    ("SORT a STORE a", "sortstore"),
    ("LTRIM a 9 9", "ltrim del"),
    ("PFADD a 1", "new pfadd"),
    ("PFADD a 1", ""),
    ("DEL a", "del"),
    ("XADD a 1 a 1", "new xadd"),
    ("XADD a MAXLEN 1 2 a 2", "xadd xtrim"),
    ("XADD a MAXLEN 9 3 a 3", "xadd"),
    ("XTRIM a MAXLEN 1", "xtrim"),
    ("XTRIM a MAXLEN 1", ""),
    ("XDEL a 3", "xdel"),
    ("XSETID a 3", "xsetid"),
    ("XGROUP CREATE a g 0", "xgroup-create"),
    ("XGROUP SETID a g 0", "xgroup-setid"),
    ("XGROUP CREATECONSUMER a g ann", "xgroup-createconsumer"),
    ("XGROUP DELCONSUMER a g ann", "xgroup-delconsumer"),
    ("XGROUP DESTROY a g", "xgroup-destroy"),
    ("XGROUP DESTROY a g", ""),
]


def test_commands_send_the_same_keyspace_events_as_in_redis(server: TCPServer) -> None:
    client = RawClient(server, 3)
    client.send_lines("CONFIG SET notify-keyspace-events KAn", "PSUBSCRIBE __key*", "ECHO .")
    client.expect("+OK >3 $10 psubscribe $6 __key* :1 $1 .")

    for request, events in REDIS:
        client.send_lines(request, "ECHO .")
        for event in events.split():
            client.expect(f">4 $8 pmessage $6 __key* $16 __keyspace@0__:a ${len(event)} {event}")
        while (line := client.file.readline()) != b".\r\n":
            assert line[:1] not in b"->", (request, line)


def test_keyspace_events_of_one_log_entry_reach_a_subscriber_in_one_push(server: TCPServer) -> None:
    client = RawClient(server, 3)
    client.send_lines("CONFIG SET notify-keyspace-events KA", "PSUBSCRIBE __key*", "ECHO .")
    client.expect("+OK >3 $10 psubscribe $6 __key* :1 $1 .")

    with patch.object(OutputBuffer, "push") as push:
        client.send_lines("MSET a 1 b 2 c 3")
        client.expect("+OK")

    assert [call.args[0].count(b"pmessage") for call in push.mock_calls] == [3]
