"""What a subscriber remembers, and what it sends to the next node."""

import pytest

from kvstore.failover.commands import unpack
from kvstore.failover.session import PENDING, Session
from tests.kvstore.failover.test_session import request, requests_in, session_with


def subscriber(*lines: str) -> Session:
    session = session_with(*lines)
    session.begin_streaming()
    session.next_batch()
    return session


def feed(session: Session, *lines: str) -> list[str]:
    """Give the session these frames, and return those that are for the application."""
    frames = [(line, line if line.startswith("POS") else line.encode().split()) for line in lines]
    return [line for line, frame in frames if session.on_reply(frame) is not PENDING]


def move(session: Session) -> list[str]:
    """Return the arguments of ONCE RESUBSCRIBE, and then the requests that are sent again."""
    resubscribe = session.subscriptions.resubscribe()
    session.resume()
    sent = [unpack(resubscribe)[2:] if resubscribe else [], *requests_in(session.next_batch())]
    return [b" ".join(each).decode() for each in sent]


def test_subscriber_continues_from_its_last_position_and_the_messages_since():
    session = subscriber("SUBSCRIBE a", "PSUBSCRIBE b*")
    feed(session, "POSITION 1", "subscribe a 1", "message a x", "POSITION 2", "psubscribe b* 2")
    feed(session, "message a y", "pmessage b* b z")

    assert move(session) == ["2 2 1 SUBSCRIBE a PSUBSCRIBE b*"]
    feed(session, "message a replayed")
    assert move(session) == ["2 3 2 SUBSCRIBE a PSUBSCRIBE b*"]


def test_application_gets_each_confirmation_once():
    session = subscriber("SUBSCRIBE a b", "PING")
    assert feed(session, "POSITION 1", "subscribe a 1") == ["subscribe a 1"]

    assert move(session) == ["1 0 1 SUBSCRIBE a", "SUBSCRIBE a b", "PING"]

    assert feed(session, "POSITION 2", "subscribe a 1", "subscribe b 2") == ["subscribe b 2"]
    assert session.subscriptions.unanswered == [request("PING")]


def test_unsubscribe_without_names_goes_on_with_the_remaining_channels():
    session = subscriber("SUBSCRIBE a b", "UNSUBSCRIBE")
    feed(session, "POSITION 1", "subscribe a 1", "subscribe b 2", "POSITION 2", "unsubscribe b 1")

    assert move(session) == ["2 0 1 SUBSCRIBE a", "UNSUBSCRIBE"]

    assert feed(session, "POSITION 3", "unsubscribe a 0") == ["unsubscribe a 0"]
    assert move(session) == [""]


@pytest.mark.parametrize(("line", "reply"), [("SUBSCRIBE a", "subscribe a 1"), ("MONITOR", "OK")])
def test_pushes_without_a_position_cannot_continue(line, reply):
    session = subscriber(line)
    assert session.subscriptions.can_continue

    feed(session, reply)

    assert not session.subscriptions.can_continue
