"""A node avoids making a failover client send the same command twice."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated
def test_publish_that_waits_for_a_primary_is_dropped_if_its_client_leaves() -> None:
    cluster = Cluster.found()
    primary, (node, other) = cluster.primary(), cluster.secondaries()
    subscriber = other.connect()
    subscriber.call("SUBSCRIBE", "news")
    node.stop()

    with primary.frozen():
        node.start()
        node.await_log("Ready to accept connections")
        patient = node.connect()
        with node.connect() as impatient:
            impatient.call("ONCE", "HELLO")
            impatient.send("PUBLISH", "news", "given up")
            time.sleep(0.05)
            patient.send("PUBLISH", "news", "awaited")
    primary.call("SET", "key", "so that the node hears from its primary")

    assert patient.read() == 1
    assert subscriber.read()[2] == b"awaited"
    patient.call("PUBLISH", "news", "last")
    assert subscriber.read()[2] == b"last"


@simulated
def test_former_primary_that_refuses_clients_still_answers_health_probes() -> None:
    cluster = Cluster.found("--secondaries=refuse")
    primary = cluster.primary()
    prober, plain = primary.connect(), primary.connect()
    assert prober.call("ONCE", "PROBE", "STATE") == ["SERVING"]
    assert plain.call("PING") == "PONG"

    cluster.run_tool("failover", cluster.secondaries()[0].name)

    assert prober.call("ONCE", "PROBE", "STATE") == ["UNAVAILABLE"]
    with pytest.raises(ConnectionError):
        plain.read()
