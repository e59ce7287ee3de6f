"""Subscriptions in the log, and subscribers that continue on another connection: the server's side.

Here one node is both the old and the new one.
"""

import random
import socket
from contextlib import ExitStack
from itertools import takewhile
from unittest.mock import Mock

import pytest

from kvstore.node.connections.client_mover import GRACE_S, ClientMover
from kvstore.node.feeds import subscribers
from kvstore.node.feeds.feeds import DRAIN_S_MAX, Feeds
from kvstore.node.feeds.message_backlog import MessageBacklog
from kvstore.node.feeds.subscriber_proposals import LINGER_S
from kvstore.node.peers.stopping_nodes import StoppingNodes
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.store.state.entry_payload import encode_payload
from raft.core.errors import NoLeaderError, NoSpaceError
from raft.internal import InternalApi
from tests.kvstore.proxy.application import Application
from tests.raft.support.waits import in_thread
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import eventually


@pytest.fixture
def dial(server, node, monkeypatch):
    """Yield a function that opens a connection and sends the given requests."""
    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: True)
    node.machine.apply(())
    with ExitStack() as stack:

        def dial(*lines: str, is_plain: bool = False) -> Application:
            app = stack.enter_context(Application(server.socket.getsockname()[1]))
            app.ask_all("PING" if is_plain else "ONCE HELLO", *lines)
            return app

        yield dial


@pytest.fixture
def from_peer(server):
    return lambda *args: server.service.on_app_message(encode_payload(0, args))


@pytest.fixture
def commit(node):
    """Return a function that commits a command, as another node would."""
    return lambda *args: node.propose([encode_payload(node.stamp_ms(), args)])


def subscribe(app: Application, *lines: str) -> str:
    """Send commands that have one name each, with positions. Return the last position."""
    for line in lines:
        position = position_in(app.ask(line))
        assert app.read()[0] == line.split()[0].lower().encode()
    return position


def position_in(frame: bytes) -> str:
    return frame.decode().removeprefix("POSITION ")


def count_at(app: Application, channel: str = "a") -> int:
    return app.ask(f"PUBLISH {channel} x")


def is_closed(app: Application) -> bool:
    return app.sock.recv(1) == b""


def hang_up(server, app: Application) -> None:
    count = len(server.service.clients)
    app.sock.shutdown(socket.SHUT_RDWR)
    eventually(lambda: len(server.service.clients) < count, "the end of the connection")


def mover_of(server) -> ClientMover:
    return ClientMover(server.service, server._list_connections)


def rest_of(app: Application) -> list:
    """Send PING, and return all frames that arrive before its reply."""
    app.send("PING")
    return [*iter(app.read, [b"pong", b""])]


# ---- The table ----


def test_publish_counts_the_subscriptions_of_all_nodes(dial, commit, node):
    publisher, revision = dial(is_plain=True), node.store.revision
    dial("SUBSCRIBE a", "PSUBSCRIBE [ab]", is_plain=True)
    commit(b"SUBSCRIBER", b"ADD", b"i", b"0", b"1", b"p q", b"0", b":a", b"s:a")

    assert [count_at(publisher, each) for each in "abc"] == [3, 1, 0]
    assert publisher.ask("SPUBLISH a x") == 1
    assert node.store.revision == revision


def test_subscriptions_of_all_clients_leave_most_memory_to_the_keys(dial, node):
    other = dial("CONFIG SET maxmemory 16mb", "SET key value", is_plain=True)
    names = [f"{number:04}" * 1000 for number in range(700)]  # three quarters of the allowed 8 MiB
    first, second = dial(is_plain=True), dial(is_plain=True)
    first.send(f"SUBSCRIBE {' '.join(names)}")
    assert [first.read()[2] for _ in names][-1] == len(names)

    refusal = second.ask(f"SUBSCRIBE {' '.join(names)}")

    assert "the subscriptions of all clients" in str(refusal)
    assert first.ask(f"SUBSCRIBE {names[0]}")[2] == len(names)
    assert count_at(other, names[0]) == 1
    assert first.read()[0] == b"message"
    first.ask("RESET")
    assert node.store.subscriptions.size_bytes == 0
    assert second.ask(f"SUBSCRIBE {' '.join(names)}")[2] == 1


@pytest.mark.parametrize("line", ["UNSUBSCRIBE", "UNSUBSCRIBE a", "RESET", "QUIT"])
def test_subscriber_is_not_counted_once_its_leaving_is_confirmed(dial, node, line):
    dial("SUBSCRIBE a", line, is_plain=True)

    assert not node.store.subscriptions.rows
    assert count_at(dial(is_plain=True)) == 0


def test_late_command_of_an_earlier_attempt_is_ignored(dial, commit):
    commit(b"SUBSCRIBER", b"ADD", b"i", b"0", b"1", b"p q", b"1", b":a")
    commit(b"SUBSCRIBER", b"TAKE", b"i", b"2", b"1", b"r s", b"1", b":a")

    commit(b"SUBSCRIBER", b"TAKE", b"i", b"1", b"1", b"t u", b"1", b":b")
    commit(b"SUBSCRIBER", b"REMOVE", b"i", b"0", b"2", b"p q", b"1", b":a")
    commit(b"SUBSCRIBER", b"DROP", b"i", b"0", b"0", b"", b"0")

    assert [count_at(dial(is_plain=True), each) for each in "ab"] == [1, 0]


def test_pipelined_subscribes_share_a_log_entry(dial, node):
    app = dial("ACL SETUSER ann on nopass +@all &a &b", "AUTH ann any", is_plain=True)
    node.entries.clear()

    first, second, third = app.ask_all("SUBSCRIBE a", "SUBSCRIBE b", "SUBSCRIBE c")

    assert [first, second] == [[b"subscribe", b"a", 1], [b"subscribe", b"b", 2]]
    assert third.startswith("NOPERM")
    assert len(node.entries) == 1


@pytest.mark.parametrize("seed", range(20))
def test_any_mix_of_subscription_commands_shares_a_log_entry_and_acts_as_one_by_one(
    dial, node, seed
):
    rng = random.Random(seed)
    lines = []
    for _ in range(rng.randint(2, 25)):
        kind, is_subscribe = rng.choice(["", "", "P", "S"]), rng.random() < 0.5
        names = rng.sample("abcd", rng.randint(is_subscribe, 2))
        lines.append(" ".join([f"{kind}{'' if is_subscribe else 'UN'}SUBSCRIBE", *names]))
    publisher = dial(is_plain=True)

    def run(*pipelines: list[str]) -> tuple:
        """Return the client's frames, what PUBLISH counts for it, and the entries of the changes."""
        app, frames = dial("SUBSCRIBE a", "PSUBSCRIBE b", is_plain=True), []
        node.entries.clear()
        for pipeline in pipelines:
            app.send(*pipeline, "PING end")
            frames += takewhile(
                lambda each: each not in (b"end", [b"pong", b"end"]), iter(app.read, 0)
            )
        entries_count = len(node.entries)
        counts = publisher.ask_all(*(f"{s}PUBLISH {c} x" for s in ("", "S") for c in "abcd"))
        app.send("RESET")
        frames += iter(app.read, b"RESET")
        return frames, counts, entries_count

    *together, entries_count = run(lines)
    *one_by_one, _ = run(*([line] for line in lines))

    assert together == one_by_one
    assert entries_count <= 1


def test_unsubscribe_is_confirmed_although_a_full_disk_refuses_the_subscribes_around_it(
    dial, node, monkeypatch
):
    app = dial("SUBSCRIBE a", "SUBSCRIBE b", is_plain=True)
    monkeypatch.setattr(node, "propose_later", Mock(side_effect=NoSpaceError("the disk is full")))

    first, second, third = app.ask_all("SUBSCRIBE c", "UNSUBSCRIBE a", "SUBSCRIBE d")

    assert "the disk is full" in first
    assert second == [b"unsubscribe", b"a", 1]
    assert third == first


def test_subscriber_that_ends_its_last_subscription_and_begins_another_gets_a_position(dial):
    app = dial("ONCE POSITIONS")
    subscribe(app, "SUBSCRIBE a")

    app.send("UNSUBSCRIBE a", "SUBSCRIBE b")
    _, ended, position, begun = (app.read() for _ in range(4))
    count_at(dial(is_plain=True), "b")
    successor = dial()

    assert [ended, begun] == [[b"unsubscribe", b"a", 0], [b"subscribe", b"b", 1]]
    assert successor.ask(f"ONCE RESUBSCRIBE {position_in(position)} 0 1 SUBSCRIBE b") == b"OK"
    assert rest_of(successor)[0] == [b"message", b"b", b"x"]


def test_subscribers_that_leave_together_share_log_entries(server, dial, node, monkeypatch):
    apps, calls = [dial("SUBSCRIBE a", is_plain=True) for _ in range(5)], []
    monkeypatch.setattr(node, "call_soon", calls.append)
    for app in apps:
        hang_up(server, app)
    node.entries.clear()

    calls.pop()()

    assert len(node.entries) == 1
    assert not node.store.subscriptions.rows


@pytest.mark.parametrize(
    ("is_running", "counts"), [(True, [2, 2]), (None, [2, 0]), (False, [1, 0])]
)
def test_primary_drops_the_subscribers_of_a_process_that_is_gone(
    server, dial, commit, node, clock, monkeypatch, is_running, counts
):
    monkeypatch.setattr(node.peers, "is_process_running", lambda *_: is_running)
    commit(b"SUBSCRIBER", b"ADD", b"plain", b"0", b"1", b"p q", b"0", b":a")
    commit(b"SUBSCRIBER", b"ADD", b"resumable", b"0", b"1", b"p q", b"1", b":a")
    own, found = server.service.feeds.subscribers, []

    for wait_s in 0, FAILOVER_TIMEOUT_S:
        clock.skip(wait_s)
        eventually(lambda: own.proposals.is_empty, "the commit")
        own.proposals.cron()
        eventually(lambda: own.proposals.is_empty, "the commit")
        found.append(count_at(dial(is_plain=True)))

    assert found == counts


@pytest.mark.parametrize("cause", ["drop", "renew", "snapshot"])
def test_subscriber_that_may_miss_messages_is_closed(dial, commit, node, cause):
    subscriber = dial("SUBSCRIBE a", is_plain=True)
    sentinel_client = dial("SUBSCRIBE +switch-master", is_plain=True)

    if cause == "drop":
        commit(b"SUBSCRIBER", b"DROP", *node.store.subscriptions.rows, b"0", b"0", b"", b"0")
    elif cause == "renew":
        commit(b"RENEW", b"1")
    else:
        node.store.restart_observers()

    assert is_closed(subscriber)
    assert rest_of(sentinel_client) == []
    eventually(lambda: not node.store.subscriptions.rows, "the removal of its rows")


def test_without_a_majority_only_sentinels_channels_can_be_subscribed(
    server, dial, node, clock, monkeypatch
):
    subscriber = dial("SUBSCRIBE a", "SUBSCRIBE b", is_plain=True)
    with monkeypatch.context() as outage:
        outage.setattr(subscribers, "COMMIT_WAIT_S", 0)
        outage.setattr(node, "refusals", 99)

        assert "needs a majority" in subscriber.ask("SUBSCRIBE c")
        assert dial(is_plain=True).ask("SUBSCRIBE +switch-master")[0] == b"subscribe"

    publisher = dial(is_plain=True)
    eventually(
        lambda: clock.advance(0.1) or server.service.feeds.subscribers.proposals.is_empty,
        "the commit",
    )
    assert [count_at(publisher, each) for each in "abc"] == [1, 1, 0]


def test_unsubscribe_closes_the_connection_if_messages_may_be_missing(dial, node, monkeypatch):
    subscriber = dial("SUBSCRIBE a", "SUBSCRIBE b", is_plain=True)
    monkeypatch.setattr(subscribers, "FAILOVER_TIMEOUT_S", 0)
    monkeypatch.setattr(node, "refusals", 99)

    subscriber.send("UNSUBSCRIBE a")

    assert is_closed(subscriber)


def test_unsubscribe_on_a_full_disk_is_confirmed_only_after_all_earlier_messages(
    dial, commit, node, monkeypatch
):
    subscriber = dial("SUBSCRIBE a", "SUBSCRIBE b", is_plain=True)
    monkeypatch.setattr(node, "propose_later", Mock(side_effect=NoSpaceError("the disk is full")))
    read_later = node.read_later

    def catch_up(on_done):
        commit(b"PUBLISH", b"a", b"late")
        read_later(on_done)

    # ``commit`` waits for the event loop, which is the caller of ``read_later``.
    monkeypatch.setattr(node, "read_later", lambda done, **_: in_thread(lambda: catch_up(done)))

    assert subscriber.ask("UNSUBSCRIBE a") == [b"message", b"a", b"late"]
    assert subscriber.read() == [b"unsubscribe", b"a", 1]

    monkeypatch.setattr(node, "read_later", Mock(side_effect=NoLeaderError("no leader")))
    subscriber.send("UNSUBSCRIBE b")

    assert is_closed(subscriber)


def test_subscribe_reports_a_full_disk_at_once(dial, node, monkeypatch):
    monkeypatch.setattr(node, "propose_later", Mock(side_effect=NoSpaceError("the disk is full")))

    assert "the disk is full" in dial(is_plain=True).ask("SUBSCRIBE a")


def test_subscriber_enters_the_table_when_the_level_rises(tmp_path):
    with (
        serving(node := PromptNode(), tmp_path, level=11) as server,
        Application(server.socket.getsockname()[1]) as app,
    ):
        assert app.ask_all("ONCE HELLO", "ONCE POSITIONS", "SUBSCRIBE a")[2][0] == b"subscribe"
        node.propose([encode_payload(0, [b"LEVEL", b"12", b"x"])])
        node.propose([encode_payload(0, [b"PUBLISH", b"a", b"x"])])
        server.service.cron()

        assert app.read() == [b"message", b"a", b"x"]
        assert app.read().startswith(b"POSITION ")
        assert node.store.subscriptions.resumable_count == 1


# ---- Resuming ----


@pytest.mark.parametrize("read_count", [0, 2, 5])
def test_subscriber_continues_after_the_messages_that_it_has_read(dial, read_count):
    publisher = dial("CONFIG SET notify-keyspace-events K$", is_plain=True)
    old, new = dial("ONCE POSITIONS"), dial()
    lines = "SUBSCRIBE a", "PSUBSCRIBE a*", "PSUBSCRIBE ?", "SSUBSCRIBE s", "PSUBSCRIBE __k*"
    position = subscribe(old, *lines)
    publisher.ask_all("PUBLISH a 1", "PUBLISH bb 2", "SPUBLISH a 3", "SET k v", "SPUBLISH s 4")
    messages = rest_of(old)
    assert len(messages) == 5

    assert new.ask(f"ONCE RESUBSCRIBE {position} {read_count} 1 {' '.join(lines[::-1])}") == b"OK"

    assert publisher.ask("SPUBLISH s 5") == 1
    *missed, new_position, live = rest_of(new)
    assert missed == messages[read_count:]
    assert new_position.startswith(b"POSITION ")
    assert live == [b"smessage", b"s", b"5"]
    assert is_closed(old)


def test_position_accounts_for_a_message_that_is_not_in_the_log(dial, from_peer):
    old, new, publisher = dial("ONCE POSITIONS"), dial(), dial(is_plain=True)
    subscribe(old, "SUBSCRIBE a")
    from_peer(b"", b"a", b"broadcast", b"peer", b"1")
    publisher.ask_all("PUBLISH a read", "PUBLISH a missed")
    position = position_in(old.read())

    assert new.ask(f"ONCE RESUBSCRIBE {position} 2 1 SUBSCRIBE a") == b"OK"
    assert rest_of(new)[:-1] == [[b"message", b"a", b"missed"]]


def test_resume_is_refused_if_a_message_outside_the_log_was_not_read(dial, from_peer):
    old, new = dial("ONCE POSITIONS"), dial()
    subscribe(old, "SUBSCRIBE a")
    from_peer(b"", b"a", b"broadcast", b"peer", b"1")
    position = position_in(old.read())

    assert "not in the log" in new.ask(f"ONCE RESUBSCRIBE {position} 0 1 SUBSCRIBE a")


def test_subscriber_resumes_although_its_last_unsubscribe_was_committed(dial):
    old, new = dial("ONCE POSITIONS"), dial()
    position = subscribe(old, "SUBSCRIBE a")
    subscribe(old, "UNSUBSCRIBE a")
    assert count_at(dial(is_plain=True)) == 0

    assert new.ask(f"ONCE RESUBSCRIBE {position} 0 1 SUBSCRIBE a") == b"OK"
    assert rest_of(new)[:-1] == [[b"message", b"a", b"x"]]


def test_unsubscribe_that_is_not_committed_gets_a_position_too(dial, node, monkeypatch):
    old, new, publisher = dial("ONCE POSITIONS"), dial(), dial(is_plain=True)
    subscribe(old, "SUBSCRIBE a", "SUBSCRIBE b")
    count_at(publisher, "a")
    assert old.read() == [b"message", b"a", b"x"]
    with monkeypatch.context() as outage:
        outage.setattr(node, "propose_later", Mock(side_effect=NoSpaceError("the disk is full")))
        # From the earlier position, the message on "a" would be counted as one on "b".
        position = subscribe(old, "UNSUBSCRIBE a")
    count_at(publisher, "b")

    assert new.ask(f"ONCE RESUBSCRIBE {position} 0 1 SUBSCRIBE b") == b"OK"
    assert rest_of(new)[:-1] == [[b"message", b"b", b"x"]]


def test_replays_share_one_pass_over_the_backlog():
    backlog, matches = MessageBacklog(1 << 20, 1), Mock(side_effect=b"b".__eq__)
    messages = [(SubscriptionKind.CHANNEL, name.encode(), b"x") for name in "abcabcab"]
    for index, message in enumerate(messages[:-1], 1):
        backlog.add(index, [message])

    assert backlog.list_from(4, [b"a"], [matches]) == [messages[at] for at in (3, 4, 6)]
    assert matches.call_count == 2  # It is called for each other channel, not for each message.
    assert backlog.list_from(1, [b"c"], []) == [messages[2], messages[5]]
    assert backlog.list_from(4, [b"c"], []) == [messages[5]]
    backlog.add(8, messages[-1:])
    assert backlog.list_from(6, [b"b"], []) == messages[-1:]


@pytest.mark.parametrize(
    "cause", ["full", "snapshot", "late", "user", "earlier", "count", "attempt", "permission"]
)
def test_resume_is_refused_if_it_is_not_safe(server, dial, node, clock, cause):
    operator = dial("ACL SETUSER ann on nopass +@all &a", "PUBLISH a secret", is_plain=True)
    old, new = dial("ONCE POSITIONS"), dial()
    position, count, name = subscribe(old, "SUBSCRIBE a"), 0, "a"
    own = server.service.feeds.subscribers
    if cause == "full":
        own.backlog.bytes_max = 1000
        operator.ask_all(*["PUBLISH a x"] * 4)
    elif cause == "snapshot":
        node.store.restart_observers()
    elif cause == "late":
        hang_up(server, old)
        assert count_at(operator) == 1
        clock.advance(LINGER_S + 0.1)
        eventually(lambda: count_at(operator) == 0, "the removal of its rows")
    elif cause == "earlier":
        own.backlog.first_index, position = 0, position.split("-")[0] + "-1-0"
    elif cause == "count":
        count = 1
    elif cause == "attempt":
        assert dial().ask(f"ONCE RESUBSCRIBE {position} 0 2 SUBSCRIBE a") == b"OK"
    else:
        new.ask("AUTH ann any")
        name = "b" if cause == "permission" else "a"

    reply = new.ask(f"ONCE RESUBSCRIBE {position} {count} 1 SUBSCRIBE {name}")

    assert reply.split()[0] == ("NOPERM" if cause == "permission" else "GONE")
    assert new.ask("PING") == b"PONG"


def test_subscriber_is_kept_while_a_new_primary_waits_out_a_lease(
    server, dial, node, clock, monkeypatch
):
    old, proposals = dial("ONCE POSITIONS"), server.service.feeds.subscribers.proposals
    subscribe(old, "SUBSCRIBE a")
    hang_up(server, old)
    monkeypatch.setattr(node._core, "term", node.term + 1)
    counts = []

    for wait_s in 0, LINGER_S + 1, FAILOVER_TIMEOUT_S:
        clock.skip(wait_s)
        proposals.cron()
        eventually(lambda: proposals.is_empty, "the commit")
        counts.append(count_at(dial(is_plain=True)))

    assert counts == [1, 1, 0]


@pytest.mark.parametrize(
    "args",
    ["x 0 1 SUBSCRIBE a", "P -1 1 SUBSCRIBE a", "P 0 0 SUBSCRIBE a", "P 0 1 GET a", "P 0 1 a"],
)
def test_malformed_resume_gets_an_error(dial, args):
    args = args.replace("P ", 32 * "a" + "-1-0 ")
    assert dial().ask(f"ONCE RESUBSCRIBE {args}").startswith("ERR ")


def test_quiet_subscriber_gets_positions_that_stay_in_the_backlog(server, dial):
    server.service.feeds.subscribers.backlog.bytes_max = 4000
    old, publisher = dial("ONCE POSITIONS"), dial(is_plain=True)
    subscribe(old, "SUBSCRIBE a")
    for _ in range(20):
        count_at(publisher, "b")

    positions = rest_of(old)

    assert len(positions) == 5
    assert dial().ask(f"ONCE RESUBSCRIBE {position_in(positions[-1])} 0 1 SUBSCRIBE a") == b"OK"


def test_node_that_starts_makes_all_nodes_send_positions(server, dial):
    subscriber = dial("ONCE POSITIONS")
    position = subscribe(subscriber, "SUBSCRIBE a")

    server.service.cron()

    assert position_in(subscriber.read()) != position


# ---- A planned stop ----


def test_shutdown_waits_for_a_proxied_subscriber_to_disconnect(server, dial):
    subscriber, mover = dial("ONCE PROXY", "ONCE POSITIONS"), mover_of(server)
    subscribe(subscriber, "SUBSCRIBE a")

    assert mover.step() and mover.step()
    assert subscriber.read().startswith(b"POSITION ")
    assert subscriber.read().startswith("RESUME this node is stopping")
    subscriber.sock.close()

    eventually(lambda: not mover.step(), "the end of the move")


@pytest.mark.parametrize("has_returned", [False, True])
def test_shutdown_waits_briefly_for_another_node_that_can_take_over_subscribers(
    server, dial, node, clock, monkeypatch, has_returned
):
    subscriber, mover = dial("ONCE POSITIONS"), mover_of(server)
    subscribe(subscriber, "SUBSCRIBE a")
    monkeypatch.setattr(node.peers, "other_nodes", lambda: {"p": "node2"})
    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: False)
    assert mover.step()

    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: has_returned)
    clock.skip(GRACE_S + 0.1)

    assert not mover.step()
    assert len(rest_of(subscriber)) == 2 * has_returned


@pytest.mark.parametrize(("slow_s", "waited_s"), [(0, 0), (0.5, 0.5), (60, DRAIN_S_MAX)])
def test_stopping_node_waits_briefly_for_unsent_pubsub_messages_to_peers(server, slow_s, waited_s):
    now_s = [0.0]

    class SlowLink:
        has_unsent = property(lambda _: now_s[0] < slow_s)

    node = Mock(boot_id="b")
    node.internal = InternalApi(Mock(links={"p": SlowLink()}))
    node.clock.now_s = lambda: now_s[0]
    node.clock.wait_until = lambda until_s, _: now_s.insert(0, until_s)

    Feeds(node, server.service.machine, Mock(), 0, Mock()).drain()

    assert now_s[0] == pytest.approx(waited_s, abs=0.01)
