"""Once an administrative command has answered, its change holds at every node that serves.

The tests run on the simulator. Delays in its network hold open the gap between a commit and the
moment at which a secondary applies it.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from kvstore.node.client_state.client import Client
from kvstore.node.feeds.blocking.pop_acks import PopAcks
from tests.simulated.whole_system.cluster import (
    PROXY_ADDRESS,
    Cluster,
    Node,
    eventually,
)
from tests.simulated.whole_system.connections import Connection, Error, encode
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import (  # noqa: F401
    simulated,
    simulated_fixture,
    simulator,
)

pytestmark = pytest.mark.proof

NO_CHANNELS = ("ACL", "SETUSER", "u", "resetchannels")
PUBLISH = ("PUBLISH", "news", "secret")


class Site(NamedTuple):
    """Three nodes with the user ``u``, who may do everything."""

    cluster: Cluster
    primary: Node
    near: Node  # a secondary
    far: Node  # the other secondary

    def log_in(self, node: Node) -> Connection:
        client = node.connect()
        assert client.call("AUTH", "u", "p") == "OK"
        return client

    def subscribe(self, node: Node) -> Connection:
        client = self.log_in(node)
        client.call("SUBSCRIBE", "news")
        return client

    @contextmanager
    def lagging(self, for_s: float) -> Iterator[None]:
        """Keep the primary's entries from ``far`` during the block, and for at least ``for_s``."""
        until_s = time.monotonic() + for_s
        with network.cut((self.primary.machine, self.far.machine)):
            yield
            time.sleep(max(0.0, until_s - time.monotonic()))

    def slow_down_commits(self) -> None:
        """Make each commit take about 0.1 s, while clients still reach the nodes at once."""
        for node in self.cluster.nodes:
            node.disk.sync_s = 0.1


@simulated_fixture
def site() -> Site:
    cluster = Cluster.found("--replica-reads=stale")
    primary = cluster.primary()
    assert primary.call("ACL", "SETUSER", "u", "on", ">p", "~*", "&*", "+@all") == "OK"
    cluster.await_in_sync()
    return Site(cluster, primary, *cluster.secondaries())


def code_of(reply: object) -> object:
    return reply.code if isinstance(reply, Error) else reply


def send_all(client: Connection, commands: Sequence[Sequence[object]]) -> None:
    client.sock.sendall(b"".join(map(encode, commands)))


def seconds_for(client: Connection, *commands: Sequence[object]) -> float:
    began_s = time.monotonic()
    assert client.pipeline(commands) == ["OK"] * len(commands)
    return time.monotonic() - began_s


def assert_is_closed(client: Connection) -> None:
    with pytest.raises(ConnectionError):
        client.read()


# ---- Users, pauses and settings ----


@simulated
def test_acl_change_holds_at_a_secondary_on_every_request_path(site: Site) -> None:
    admin = site.primary.connect()
    for commands in (
        [NO_CHANNELS],
        [("ACL", "WHOAMI"), NO_CHANNELS, ("ACL", "WHOAMI")],
        [("MULTI",), NO_CHANNELS, ("EXEC",)],
        [("ACL", "DELUSER", "u")],
    ):
        subscriber = site.subscribe(site.far)

        admin.pipeline(commands)

        assert site.far.call("PUBLISH", "news", "secret") == 0
        assert_is_closed(subscriber)
        assert admin.call("ACL", "SETUSER", "u", "&*") == "OK"


@simulated
def test_acl_change_is_not_answered_while_a_secondary_has_yet_to_hear_of_it(site: Site) -> None:
    admin, subscriber = site.primary.connect(), site.subscribe(site.far)

    with network.cut(*((node.machine, site.far.machine) for node in (site.primary, site.near))):
        admin.send(*NO_CHANNELS)
        admin.sock.settimeout(0.15)
        with pytest.raises(TimeoutError):
            admin.read()
    admin.sock.settimeout(5)

    assert admin.read() == "OK"
    assert site.far.call("PUBLISH", "news", "secret") == 0
    assert_is_closed(subscriber)


@simulated
def test_grant_and_revocation_hold_for_an_open_connection_at_a_secondary(site: Site) -> None:
    admin, user = site.near.connect(), site.log_in(site.far)
    for rule, command, expected in (
        ("-publish", PUBLISH, "NOPERM"),
        ("+publish", PUBLISH, 0),
        ("-eval", ("EVAL", "return 1", 0), "NOPERM"),
        ("resetkeys", ("GET", "k"), "NOPERM"),
        ("~k", ("GET", "k"), None),
    ):
        assert admin.call("ACL", "SETUSER", "u", rule) == "OK"
        assert code_of(user.call(*command)) == expected


@simulated
def test_message_behind_a_revocation_in_one_request_misses_the_subscriber(site: Site) -> None:
    admin, subscriber = site.primary.connect(), site.subscribe(site.far)

    *_, queued, executed = admin.pipeline([("MULTI",), NO_CHANNELS, PUBLISH, ("EXEC",)])
    admin.pipeline([NO_CHANNELS, PUBLISH])

    assert (code_of(queued), code_of(executed)) == ("ERR", "EXECABORT")
    assert_is_closed(subscriber)


@simulated
def test_pause_holds_publishers_and_stale_readers_at_a_secondary(site: Site) -> None:
    admin, client = site.primary.connect(), site.far.connect()
    client.call("READONLY")
    for mode, command in (("WRITE", PUBLISH), ("ALL", ("GET", "k")), ("ALL", ("PING",))):
        began_s = time.monotonic()
        assert admin.call("CLIENT", "PAUSE", 500, mode) == "OK"

        client.call(*command)

        assert time.monotonic() > began_s + 0.45


@simulated
def test_script_that_reaches_the_primary_during_a_pause_publishes_after_it(site: Site) -> None:
    script = ("EVAL", "return redis.call('PUBLISH', 'news', 'late')", 0)
    client = site.far.connect()
    client.call(*script)
    subscriber = site.subscribe(site.primary)
    began_s = time.monotonic()

    with network.cut((site.far.machine, site.primary.machine)):
        client.send(*script)
        time.sleep(0.01)
        assert site.near.call("CLIENT", "PAUSE", 3000, "WRITE") == "OK"

    assert subscriber.read()[2] == b"late"
    assert time.monotonic() > began_s + 2.9


@simulated
def test_setting_and_script_flush_hold_at_a_secondary(site: Site) -> None:
    admin, client = site.primary.connect(), site.far.connect()
    sha = client.call("SCRIPT", "LOAD", "return 1")

    assert admin.call("SCRIPT", "FLUSH") == "OK"
    assert client.call("ONCE", "SCRIPTS", sha) == [0]
    assert admin.call("CONFIG", "SET", "maxmemory", "123456789") == "OK"
    assert b"maxmemory:123456789" in client.call("INFO", "memory")


@simulated
def test_pipeline_of_acl_changes_waits_for_a_distant_node_only_once(site: Site) -> None:
    network.extra_delay_s[site.far.machine] = 0.05
    commands = [("ACL", "SETUSER", f"user{number}", "on") for number in range(30)]

    assert seconds_for(site.primary.connect(), *commands) < 1.0


# ---- Nodes that miss the wait ----


@simulated
def test_hung_node_delays_one_command_and_wakes_with_the_new_rules(site: Site) -> None:
    admin, publishers = site.primary.connect(), [site.log_in(site.far) for _ in range(10)]
    subscriber, request = site.subscribe(site.far), encode(PUBLISH)

    with site.far.frozen():
        # The start of each request arrives first, so the clients' sockets are ready before the peers'.
        for publisher in publishers:
            publisher.sock.sendall(request[:1])
        assert seconds_for(admin, ("CONFIG", "SET", "timeout", 1000)) < 1.2
        assert seconds_for(admin, NO_CHANNELS) < 0.1
        site.near.call(*PUBLISH)
        for publisher in publishers:
            publisher.sock.sendall(request[1:])
        time.sleep(0.1)

    assert {code_of(publisher.read()) for publisher in publishers} == {"NOPERM"}
    assert_is_closed(subscriber)


@simulated
def test_dead_node_delays_no_command(site: Site) -> None:
    site.far.kill()

    assert seconds_for(site.primary.connect(), NO_CHANNELS) < 0.1


@simulated
def test_node_that_was_silent_is_waited_for_again_after_its_restart(site: Site) -> None:
    admin = site.primary.connect()
    with site.far.frozen():
        admin.call("CONFIG", "SET", "timeout", 1000)
        site.far.kill()
    site.far.start()
    site.cluster.await_ready()
    subscriber = site.subscribe(site.far)
    network.extra_delay_s[site.far.machine] = 0.02  # Its answer is the last to arrive.

    assert admin.call("CLIENT", "KILL", "USER", "u") == 1
    assert_is_closed(subscriber)


@simulated
def test_kill_waits_for_a_node_that_takes_seconds_to_close_its_clients(site: Site) -> None:
    """A busy node takes that long for thousands of clients."""
    victims, kill = [site.log_in(site.far) for _ in range(30)], Client.kill

    with patch.object(Client, "kill", lambda *args: time.sleep(0.1) or kill(*args)):
        assert site.primary.connect().call("CLIENT", "KILL", "USER", "u") == len(victims)

    for victim in victims:
        assert_is_closed(victim)


@simulated
def test_restarted_node_catches_up_before_it_publishes(site: Site) -> None:
    site.far.stop()
    site.primary.call(*NO_CHANNELS)
    with site.primary.frozen():
        site.far.start()
        site.far.await_log("Ready to accept connections")
        publisher = site.log_in(site.far)
        publisher.send(*PUBLISH)
        time.sleep(0.05)

    assert code_of(publisher.read()) == "NOPERM"


@simulated
def test_lagging_node_holds_commands_and_messages_until_it_has_the_change(site: Site) -> None:
    admin, publisher, reader = site.near.connect(), site.log_in(site.far), site.log_in(site.far)
    revoked, allowed = site.subscribe(site.far), site.far.connect()
    allowed.call("SUBSCRIBE", "news")
    reader.call("READONLY")

    with site.lagging(for_s=1.0):
        assert seconds_for(admin, (*NO_CHANNELS, "resetkeys")) < 0.7
        assert seconds_for(admin, ("CONFIG", "SET", "timeout", 1000)) < 0.1
        admin.call(*PUBLISH)
        publisher.send(*PUBLISH)
        reader.send("GET", "k")
        assert site.far.call("PING") == "PONG"

    assert [code_of(publisher.read()), code_of(reader.read())] == ["NOPERM", "NOPERM"]
    assert_is_closed(revoked)
    assert allowed.read() == [b"message", b"news", b"secret"]


@simulated
def test_node_hears_of_a_change_from_any_node_that_it_reaches(site: Site) -> None:
    reader = site.log_in(site.far)
    reader.call("READONLY")

    with site.lagging(for_s=0.0):
        site.primary.call("ACL", "SETUSER", "u", "resetkeys")
        reader.send("GET", "k")
        time.sleep(0.1)

    assert code_of(reader.read()) == "NOPERM"


# ---- CLIENT KILL and UNBLOCK ----


@simulated
def test_nothing_of_a_killed_client_lands_after_the_answer(site: Site) -> None:
    script = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n")
    killer, reader = site.near.connect(), site.primary.connect()
    reader.call(*script)
    site.slow_down_commits()
    for node in (site.primary, site.near, site.far):
        for filters, commands in (
            (None, [("INCR", "n")]),
            (("USER", "u"), [script]),
            (None, [("MULTI",), ("INCR", "n"), ("EXEC",)]),
            (("USER", "u"), [("INCR", "n"), ("CLIENT", "ID")] * 100),
        ):
            victim = site.log_in(node)
            filters = filters or ("ID", victim.call("CLIENT", "ID"))
            send_all(victim, commands)
            time.sleep(0.02)

            assert killer.call("CLIENT", "KILL", *filters) == 1

            value = reader.call("GET", "n")
            time.sleep(0.5)
            assert reader.call("GET", "n") == value


@simulated
def test_element_popped_for_a_killed_client_is_back_before_the_answer(site: Site) -> None:
    killer, victim = site.primary.connect(), site.log_in(site.far)
    killer.call("RPUSH", "jobs", "job")
    site.slow_down_commits()
    victim.send("BLPOP", "jobs", 0)
    time.sleep(0.02)
    until_s, requeue = time.monotonic() + 1.0, PopAcks._propose_requeues

    def requeue_late(*args: Any) -> None:
        """Keep the element out of its list for a second, long after the victim has finished."""
        if time.monotonic() > until_s:
            requeue(*args)

    with patch.object(PopAcks, "_propose_requeues", requeue_late):
        assert killer.call("CLIENT", "KILL", "USER", "u") == 1

        assert killer.call("LRANGE", "jobs", 0, -1) == [b"job"]
    assert time.monotonic() > until_s


@simulated
def test_kill_does_not_wait_long_for_clients_that_only_wait(site: Site) -> None:
    killer = site.near.connect()
    commands = ("BLPOP", "k", 0), ("WAIT", 9, 0), ("SUBSCRIBE", "a"), ("MONITOR",), ("FOLLOW", "*")
    victims = [site.log_in(site.far) for _ in range(len(commands) + 2)]
    for victim, command in zip(victims, (*commands, ("SYNC",)), strict=False):
        victim.send(*command)
    time.sleep(1.0)
    killer.call("CLIENT", "PAUSE", 60_000, "WRITE")
    victims[-1].send("SET", "k", "v")
    time.sleep(0.1)
    began_s = time.monotonic()

    assert killer.call("CLIENT", "KILL", "USER", "u") == len(victims)

    assert time.monotonic() < began_s + 1.2
    assert b"user=u " not in killer.call("CLIENT", "LIST")


@simulated
def test_clients_that_kill_each_other_do_not_wait_for_each_other(site: Site) -> None:
    clients = [site.log_in(site.near), site.log_in(site.far)]
    ids = [each.call("CLIENT", "ID") for each in clients]
    for client, other_id in zip(clients, reversed(ids), strict=True):
        send_all(client, [("MULTI",), ("INCR", "n"), ("CLIENT", "KILL", "ID", other_id), ("EXEC",)])

    time.sleep(0.5)

    assert b"user=u " not in site.primary.call("CLIENT", "LIST")


@simulated
def test_kill_answers_unknown_if_the_victims_node_falls_silent(site: Site) -> None:
    killer, victim = site.primary.connect(), site.log_in(site.far)
    site.slow_down_commits()
    victim.send("INCR", "n")
    time.sleep(0.01)
    killer.send("CLIENT", "KILL", "USER", "u")
    time.sleep(0.01)

    with site.far.frozen():
        assert code_of(killer.read()) == "UNKNOWN"


@simulated
def test_kill_by_a_filter_names_a_node_that_does_not_answer(site: Site) -> None:
    killer, reached, missed = site.primary.connect(), site.log_in(site.near), site.log_in(site.far)

    with site.far.frozen():
        for _ in range(2):  # The second time, the node is known to be silent.
            reply = killer.call("CLIENT", "KILL", "USER", "u")
            assert code_of(reply) == "UNKNOWN"
            assert "did not answer" in str(reply)
        assert_is_closed(reached)

    eventually(
        lambda: code_of(killer.call("CLIENT", "KILL", "USER", "u")) != "UNKNOWN", "it is back"
    )
    assert_is_closed(missed)
    site.far.kill()
    eventually(
        lambda: killer.call("CLIENT", "KILL", "USER", "u") == 0, "a dead node has no clients"
    )


@simulated
def test_unblock_answers_0_if_a_pop_in_flight_serves_the_client(site: Site) -> None:
    admin, worker = site.primary.connect(), site.far.connect()
    worker_id = worker.call("CLIENT", "ID")
    worker.send("BLPOP", "jobs", 0)
    time.sleep(0.1)
    assert admin.call("CLIENT", "UNBLOCK", worker_id) == 1
    admin.call("RPUSH", "jobs", "job")
    assert worker.read() is None
    site.slow_down_commits()
    worker.send("BLPOP", "jobs", 0)
    time.sleep(0.02)

    assert admin.call("CLIENT", "UNBLOCK", worker_id) == 0

    assert worker.read() == [b"jobs", b"job"]


@pytest.mark.parametrize("flags", [[], ["--pool"]])
@simulated
def test_nothing_of_a_killed_client_behind_the_proxy_lands_after_the_answer(
    site: Site, flags: list[str]
) -> None:
    site.cluster.start_proxy(own_program().machine, *flags)
    eventually(lambda: Connection(PROXY_ADDRESS).call("PING") == "PONG", "the proxy serves")
    killer, victim = site.primary.connect(), Connection(PROXY_ADDRESS)
    assert victim.pipeline([("AUTH", "u", "p"), ("INCR", "n")]) == ["OK", 1]
    time.sleep(1.0)
    site.slow_down_commits()
    victim.send("INCR", "n")
    time.sleep(0.02)

    assert killer.call("CLIENT", "KILL", "USER", "u") >= 1

    value = killer.call("GET", "n")
    time.sleep(2.0)
    assert killer.call("GET", "n") == value
    assert_is_closed(victim)
