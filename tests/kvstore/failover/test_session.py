"""Sessions and connection state: what is sent, sent again and restored."""

import os

import pytest

from kvstore.failover import commands
from kvstore.failover import session as sessions
from kvstore.failover.commands import pack, parse_request, unpack
from kvstore.failover.errors import RefusedError, ReplyError, UnresumableError
from kvstore.failover.nodes import KnownCluster, KnownNode
from kvstore.failover.session import PENDING, Session
from kvstore.store.commands import registry


def request(line: str):
    arguments = line.encode().split()
    return arguments[0].upper(), pack(*arguments)


def session_with(*lines: str, cluster: KnownCluster | None = None) -> Session:
    session = Session(cluster or KnownCluster([KnownNode("a", 1)]))
    session.submit([*map(request, lines)])
    return session


def requests_in(data: bytes) -> list[list[bytes]]:
    found, at = [], 0
    while at < len(data):
        arguments, at = parse_request(data, at)
        found.append(arguments)
    return found


def sent(data: bytes) -> list[bytes]:
    """Return the command name of each request in ``data``. For ONCE, return the subcommand."""
    return [each[1] if each[0] == b"ONCE" else each[0] for each in requests_in(data)]


def test_commands_considered_safe_to_repeat_are_all_read_only():
    for name in commands.REPEATABLE:
        spec = registry.SPECS_BY_NAME[name]
        assert not ({"write", "script"} & set(spec.flags) or spec.write_subcommands), name


def test_clients_list_of_blocking_commands_is_complete():
    blocking = {name for name, spec in registry.SPECS_BY_NAME.items() if "blocking" in spec.flags}

    assert {name.upper() for name in blocking} <= commands.BLOCKING


def test_client_sends_the_next_batch_only_after_the_previous_batch_is_answered():
    session = session_with("INCR n")
    assert sent(session.next_batch()) == [b"BATCH", b"INCR"]
    session.submit([(b"GET", pack(b"GET", b"n"))])

    assert session.next_batch() == b""
    session.on_reply(1)
    assert sent(session.next_batch()) == [b"GET"]


def test_retry_tells_the_node_how_many_replies_the_client_has_received():
    session = session_with("INCR a", "INCR b", "INCR c")
    session.next_batch()
    session.on_reply(1)

    for attempt in (b"1", b"2"):
        assert unpack(session.resume())[4:] == [attempt, b"1", b"2"]


def test_client_repeats_a_blpop_if_the_element_was_requeued():
    session = session_with("BLPOP queue 0", "INCR n")
    steps = [
        (b"BLPOP", ReplyError("REPLYLOST the reply was not kept")),
        *((b"BLPOP", "first"), (b"ACK", 0)),
        (b"BLPOP", "second"),
    ]
    for name, reply in steps:
        assert sent(session.next_batch()) == [b"BATCH", name]
        assert session.on_reply(reply) is PENDING

    assert sent(session.next_batch()) == [b"BATCH", b"ACK"]
    assert session.on_reply(1) == "second"


def test_client_resends_blpop_but_not_lpop_after_a_very_long_outage():
    pop, write = session_with("BLPOP queue 0"), session_with("LPOP queue")
    pop.next_batch()
    write.next_batch()

    pop.on_resume_expired()
    assert sent(pop.next_batch()) == [b"BATCH", b"BLPOP"]
    with pytest.raises(UnresumableError):
        write.on_resume_expired()


def test_session_with_a_request_in_flight_is_not_reused():
    cluster = KnownCluster([KnownNode("a", 1)])
    session = session_with("INCR n", cluster=cluster)
    session.next_batch()
    session.close()

    assert not cluster.idle_sessions


def test_forked_process_does_not_reuse_the_session_id_of_its_parent(monkeypatch):
    """uWSGI forks without running Python's fork hooks, so only the process id reveals the fork."""
    cluster = KnownCluster([KnownNode("a", 1)])

    def session_of_a_connection():
        session = session_with("INCR n", cluster=cluster)
        header = unpack(session.next_batch())
        session.on_reply(1)
        session.close()
        return header[2]

    first, second = session_of_a_connection(), session_of_a_connection()
    monkeypatch.setattr(os, "getpid", lambda: -1)

    assert first == second != session_of_a_connection()


def test_transaction_with_a_refused_command_stays_aborted_after_a_reconnect():
    session = session_with("MULTI", "INCR a", "SET b 1")
    session.next_batch()
    for reply in (b"OK", b"QUEUED", ReplyError("OOM")):
        session.on_reply(reply)

    ((batch, count),) = session.transaction_batches()
    assert (sent(batch), count) == ([b"BATCH", b"MULTI", b"INCR", b"GET"], 3)


@pytest.mark.parametrize(
    ("line", "rest"),
    [
        ("BLPOP a b 5", "BLPOP a b 3.000"),
        ("BLMOVE a b LEFT LEFT 2.5", "BLMOVE a b LEFT LEFT 0.500"),
        ("BZPOPMIN a 1", "BZPOPMIN a 0.001"),
        ("BLMPOP 5 1 a LEFT COUNT 9", "BLMPOP 3.000 1 a LEFT COUNT 9"),
        ("XREAD block 5000 STREAMS block 7", "XREAD block 3000 STREAMS block 7"),
        (
            "XREADGROUP GROUP block 9 BLOCK 5000 STREAMS s >",
            "XREADGROUP GROUP block 9 BLOCK 3000 STREAMS s >",
        ),
        ("WAIT 1 5000", "WAIT 1 3000"),
        *(
            (line, line)
            for line in ("BLPOP a 0", "BLPOP a -1", "BLPOP a nan", "BLPOP a x", "BLPOP")
        ),
        *((line, line) for line in ("XREAD STREAMS block 5000", "WAIT 1 5000.5", "INCRBY a 5")),
    ],
)
def test_resent_blocking_command_gets_only_its_remaining_timeout(monkeypatch, line, rest):
    monkeypatch.setattr(sessions, "now_s", lambda: 100.0)
    session = session_with(line)
    assert requests_in(session.next_batch())[-1] == line.encode().split()

    monkeypatch.setattr(sessions, "now_s", lambda: 102.0)

    assert requests_in(session.resume() or session.next_batch())[-1] == rest.encode().split()


@pytest.mark.parametrize(
    ("lines", "replayed"),
    [
        (["AUTH old", "CLIENT SETNAME a", "AUTH new"], ["AUTH new", "CLIENT SETNAME a"]),
        (["HELLO 3 AUTH ann old", "AUTH ann new"], ["AUTH ann new", "HELLO 3"]),
        (
            ["HELLO 3 SETNAME a AUTH ann p", "HELLO", "HELLO 2"],
            ["AUTH ann p", "HELLO 3 SETNAME a", "HELLO 2"],
        ),
        (["HELLO 3 AUTH ann p", "RESET", "AUTH q"], ["RESET", "AUTH q"]),
    ],
)
def test_client_uses_only_its_latest_credentials_after_reconnecting(lines, replayed):
    session = session_with(*lines)
    session.next_batch()
    for _ in lines:
        session.on_reply(b"OK")

    assert session.state.settings == [request(line)[1] for line in replayed]


@pytest.mark.parametrize(
    ("line", "is_safe"),
    [
        *(
            (line, True)
            for line in ("INCR n", "EVAL return 0", "CLIENT SETNAME me", "XREAD STREAMS s 0")
        ),
        *((line, True) for line in ("PUBLISH c m", "EVAL redis.call('PUBLISH') 0")),
        *((line, False) for line in ("CLIENT kill id 1", "XREAD STREAMS s $", "ACL DELUSER u")),
    ],
)
def test_pending_request_may_move_to_another_node_only_if_it_is_safe_to_retry(line, is_safe):
    session = session_with(line)
    session.next_batch()

    assert session.is_safe_to_move is is_safe


# ---- Abandoned writes ----


@pytest.mark.parametrize(
    ("line", "is_fenced"),
    [("INCR n", True), ("EVAL x 0", True), ("GET n", False), ("BLPOP q 0", False)],
)
def test_client_cancels_an_abandoned_write_before_sending_a_new_write(line, is_fenced):
    cluster = KnownCluster([KnownNode("a", 1)])
    abandoned = session_with(line, cluster=cluster)
    header = requests_in(abandoned.next_batch())[0]
    abandoned.close()
    pinger, writer = (session_with(each, cluster=cluster) for each in ("PING", "BLPOP q 0"))

    assert sent(pinger.next_batch()) == [b"PING"]
    if is_fenced:
        ((*name, session_id, batch),) = requests_in(writer.next_batch())
        assert (name, int(session_id), int(batch)) == ([b"ONCE", b"FENCE"], *map(int, header[2:4]))
        assert writer.is_popping and [*writer.unanswered()] == [False]
        assert writer.on_reply(b"OK") is PENDING
    assert sent(writer.next_batch()) == [b"BATCH", b"BLPOP"]
    assert not cluster.abandoned


@pytest.mark.parametrize("reply", [b"OK", ReplyError("NOSPACE the disk is full")], ids=str)
def test_client_can_still_read_if_cancelling_a_timed_out_write_fails(reply):
    session = session_with("GET n")
    session._cluster.abandoned[1] = 2

    assert sent(session.next_batch()) == [b"FENCE"]
    assert session.on_reply(reply) is PENDING
    assert sent(session.next_batch()) == [b"GET"]
    assert bool(session._cluster.abandoned) is isinstance(reply, ReplyError)


def test_client_cancels_all_abandoned_writes_in_slices_before_it_writes():
    session = session_with("INCR n")
    session._cluster.abandoned.update(dict.fromkeys(range(1, 2501), 2))
    counts = []

    while sent(data := session.next_batch()) == [b"FENCE"]:
        counts.append(len(requests_in(data)[0][2:]) // 2)
        assert session.on_reply(b"OK") is PENDING

    assert (counts, sent(data)) == ([1000, 1000, 500], [b"BATCH", b"INCR"])
    assert not session._cluster.abandoned


def test_read_in_readonly_mode_does_not_wait_for_an_earlier_timed_out_write():
    """A READONLY read may be stale anyway, and must work without a quorum."""
    session = session_with("READONLY")
    session.next_batch()
    session.on_reply(b"OK")
    session._cluster.abandoned[1] = 2

    session.submit([request("GET n")])

    assert sent(session.next_batch()) == [b"GET"]


def test_request_to_cancel_a_write_is_resent_after_a_temporary_refusal():
    session = session_with("INCR n")
    session._cluster.abandoned[1] = 2
    assert sent(session.next_batch()) == [b"FENCE"]
    with pytest.raises(RefusedError):
        session.on_reply(ReplyError("NOSPACE the disk is full"))

    assert session.resume() == b""
    assert sent(session.next_batch()) == [b"FENCE"]
    assert session.on_reply(b"OK 0") is PENDING
    assert sent(session.next_batch()) == [b"BATCH", b"INCR"]


def test_ids_for_a_pipelined_xread_are_looked_up_after_the_requests_before_it():
    session = session_with("GET k", "XREAD BLOCK 0 STREAMS a b c $ $ $")
    assert sent(session.next_batch()) == [b"GET"]
    session.on_reply(None)

    assert sent(session.next_batch()) == [b"XREVRANGE"] * 3
    assert [*session.unanswered()] == [False]
    for reply in ([[b"5-1", []]], [], ReplyError("NOPERM no")):
        assert session.on_reply(reply) is PENDING

    assert requests_in(session.next_batch())[0][-3:] == [b"5-1", b"0-0", b"$"]
