"""ONCE PROBE STATE: a node reports at once whether its clients should move to another node."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvstore.node.connections.client_threads import ClientThread
from kvstore.testing import Cluster
from raft.status import Availability, availability
from tests.kvstore.node.execution.test_resume import Wire
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, serving

PROBE = "ONCE PROBE STATE"


def test_health_probe_is_answered_without_auth_and_during_client_pause(server, monkeypatch):
    with client_of(server) as operator:
        operator.execute_command("ACL", "SETUSER", "default", ">secret")
        operator.client_pause(600_000)
    monkeypatch.setattr(ClientThread, "submit", lambda *_: pytest.fail("a thread was woken"))
    prober = RawClient(server, pings=False)

    with prober.sock, prober.file:
        prober.send_lines(PROBE, f"{PROBE} c:other:1:x")
        prober.expect("*1 +SERVING *2 $-1 +SERVING")
        server.service.is_stopping = True
        prober.send_lines(PROBE)
        prober.expect("*1 +STOPPING")
    assert not server.service.access.denials
    monkeypatch.undo()


@pytest.mark.slow
def test_health_probe_reports_unavailable_if_the_node_refuses_client_sessions(
    tmp_path, monkeypatch
):
    node = PromptNode()
    with serving(node, tmp_path, "--secondaries", "refuse") as server:
        monkeypatch.setattr(node.internal, "availability", lambda: Availability.SERVING)
        node.is_leader = False
        with client_of(server) as client:
            assert client.execute_command(*PROBE.split()) == ["UNAVAILABLE"]


def test_stopping_node_that_is_cut_off_sends_its_clients_away(server, node, monkeypatch):
    monkeypatch.setattr(node.internal, "availability", lambda: Availability.UNAVAILABLE)
    with client_of(server) as client:
        client.ping()
        monkeypatch.setattr(server.service, "is_stopping", True)

        assert client.execute_command(*PROBE.split()) == ["UNAVAILABLE"]


def test_health_probe_never_keeps_a_client_at_a_witness(server, node, monkeypatch):
    monkeypatch.setattr(node.internal, "availability", lambda: Availability.ELECTING)
    with client_of(server) as client:
        assert client.execute_command(*PROBE.split()) == ["ELECTING"]

        monkeypatch.setattr(
            server.service, "settings", replace(server.service.settings, witness=True)
        )

        assert client.execute_command(*PROBE.split()) == ["UNAVAILABLE"]


def test_health_checks_cannot_open_unlimited_connections_beyond_maxclients(tmp_path):
    (tmp_path / "password").write_text("secret\n")
    flags = "--max-clients", "4", "--password-file", str(tmp_path / "password")
    with serving(PromptNode(), tmp_path, *flags) as server, ExitStack() as stack:
        probers = []
        for _ in range(5):
            probers.append(prober := RawClient(server, pings=False))
            stack.enter_context(prober.sock), stack.enter_context(prober.file)
            prober.send_lines(PROBE)
            prober.expect("*1 +SERVING")

        assert probers[1].file.read() == b""
        probers[0].send_lines(PROBE)
        probers[0].expect("*1 +SERVING")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as running:
        yield running


def await_state(wire: Wire, state: str) -> None:
    eventually(lambda: wire.ask(PROBE) == [[state]] or None, state)


@pytest.mark.cluster
@pytest.mark.parametrize("is_primary", [True, False])
def test_health_probe_reports_unavailable_until_a_partition_heals(cluster, is_primary):
    cluster.reset()
    primary = cluster.primary()
    node = next(each for each in cluster.nodes if (each is primary) == is_primary)
    wire = Wire(node.port)
    with wire.sock:
        await_state(wire, "SERVING")
        cluster.partition(node)
        await_state(wire, "UNAVAILABLE")
        cluster.heal()
        await_state(wire, "SERVING")


@pytest.mark.cluster
def test_health_check_on_a_follower_shows_when_an_election_is_in_progress(cluster):
    cluster.reset()
    primary = cluster.primary()
    wire = Wire(next(each for each in cluster.nodes if each is not primary).port)
    with wire.sock:
        await_state(wire, "SERVING")
        cluster.freeze(primary)
        await_state(wire, "ELECTING")
        await_state(wire, "SERVING")


@pytest.mark.parametrize("level", [1])  # A witness applies no entries.
def test_witness_answers_a_health_probe_instead_of_redirecting(server, monkeypatch):
    monkeypatch.setattr(server.service, "settings", replace(server.service.settings, witness=True))

    with client_of(server) as client:
        assert client.execute_command(*PROBE.split()) == ["UNAVAILABLE"]


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        ("core", "is_witness", True),
        ("applier", "halt_reason", "halted"),
        ("hash_check", "halt_reason", "halted"),
        ("disk_health", "is_stuck", True),
        ("snapshotter", "is_installing", True),
        ("tracker", "is_refusing", True),
    ],
)
@pytest.mark.slow
def test_raft_node_reports_unavailable_in_every_state_that_refuses_requests(
    server, node, monkeypatch, part, name, value
):
    driver = node.driver
    driver.core.leader_id = "another"
    monkeypatch.setattr(type(driver), "has_caught_up_once", False)
    assert availability(driver) is Availability.UNAVAILABLE
    monkeypatch.setattr(type(driver), "has_caught_up_once", True)
    assert availability(driver) is Availability.SERVING

    monkeypatch.setattr(type(getattr(driver, part)), name, property(lambda _: value), raising=False)

    assert availability(driver) is Availability.UNAVAILABLE


@pytest.mark.slow
def test_follower_is_unavailable_until_it_has_applied_its_backlog(server, node, monkeypatch):
    """A proxy that moved to such a follower would wait for seconds while it catches up."""
    driver = node.driver
    monkeypatch.setattr(type(driver), "has_caught_up_once", True)
    driver.core.leader_id = "another"
    driver.core.leaders_commit_index = driver.applied_index + 1
    assert availability(driver) is Availability.UNAVAILABLE

    driver.backlog.is_applied = True

    assert availability(driver) is Availability.SERVING
