"""The parts of ``kvstore.redis`` that have no I/O."""

from __future__ import annotations

import pytest
from redis import DataError, ResponseError

from kvstore.commands import registry
from kvstore.redis import ReplyLostError, commands
from kvstore.redis.commands import pack, split_requests, unpack
from kvstore.redis.errors import OutcomeUnknownError
from kvstore.redis.nodes import shared_cluster
from kvstore.redis.session import PENDING, Session


def session_with(*lines: str) -> Session:
    session = Session(shared_cluster("a", 1, ()), 0, make_connection=object)
    session.submit(split_requests([pack(*line.encode().split()) for line in lines]))
    return session


def sent(data: bytes) -> list[bytes]:
    """Each request's name, with the subcommand of ONCE."""
    return [unpack(each)[1] if name == b"ONCE" else name for name, each in split_requests(data)]


def test_commands_without_a_header_never_write():
    for name in commands.REPEATABLE:
        spec = registry.SPECS_BY_NAME[name]
        assert not ({"write", "script"} & set(spec.flags) or spec.write_subcommands), name


def test_client_knows_all_blocking_commands():
    blocking = {name for name, spec in registry.SPECS_BY_NAME.items() if "blocking" in spec.flags}

    assert {name.upper() for name in blocking} <= commands.BLOCKING


def test_next_batch_waits_for_all_replies():
    session = session_with("INCR n")
    assert sent(session.next_batch()) == [b"BATCH", b"INCR"]
    session.submit([(b"GET", pack(b"GET", b"n"))])

    assert session.next_batch() == b""
    session.on_reply(1)
    assert sent(session.next_batch()) == [b"GET"]


def test_resume_names_the_first_unanswered_request():
    session = session_with("INCR a", "INCR b", "INCR c")
    session.next_batch()
    session.on_reply(1)

    for attempt in (b"1", b"2"):
        assert unpack(session.resume())[4:] == [attempt, b"1", b"2"]


def test_pop_is_sent_again_if_its_element_was_requeued_or_its_reply_lost():
    session = session_with("BLPOP queue 0", "INCR n")
    steps = [
        (b"BLPOP", ReplyLostError()),
        *((b"BLPOP", "first"), (b"ACK", 0)),
        (b"BLPOP", "second"),
    ]
    for name, reply in steps:
        assert sent(session.next_batch()) == [b"BATCH", name]
        assert session.on_reply(reply) is PENDING

    assert sent(session.next_batch()) == [b"BATCH", b"ACK"]
    assert session.on_reply(1) == "second"


def test_expired_resumption_restarts_only_what_is_safe():
    pop, write = session_with("BLPOP queue 0"), session_with("LPOP queue")
    pop.next_batch()
    write.next_batch()

    pop.on_resume_expired()
    assert sent(pop.next_batch()) == [b"BATCH", b"BLPOP"]
    with pytest.raises(OutcomeUnknownError):
        write.on_resume_expired()


def test_session_with_a_request_in_flight_is_not_reused():
    session = session_with("INCR n")
    session.next_batch()
    session.close()

    assert not shared_cluster("a", 1, ()).idle_sessions


def test_transaction_with_a_refused_request_is_reopened_as_failed():
    session = session_with("MULTI", "INCR a", "SET b 1")
    session.next_batch()
    for reply in (b"OK", b"QUEUED", ResponseError("OOM")):
        session.on_reply(reply)

    ((batch, count),) = session.transaction_batches()
    assert (sent(batch), count) == ([b"BATCH", b"MULTI", b"INCR", b"GET"], 3)


@pytest.mark.parametrize("lines", [["client reply off"], ["INCR n", "SUBSCRIBE news"]])
def test_requests_whose_replies_can_not_be_counted_are_refused(lines):
    with pytest.raises(DataError):
        session_with(*lines)


@pytest.mark.parametrize("data", [b"PING\r\n", b"*1\r\n$4\r\nPI", b"*0\r\n", b"*1\r\n$-1\r\n"])
def test_malformed_packed_request_is_refused(data):
    with pytest.raises(DataError):
        split_requests(data)
