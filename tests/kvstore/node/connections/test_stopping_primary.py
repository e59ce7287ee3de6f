"""A primary that gets SIGTERM hands its clients over to other nodes, on the simulator."""

import signal
import threading
from contextlib import ExitStack, closing

import pytest

from kvstore.node.connections.client_mover import STEP_S
from kvstore.redis import Redis
from tests.kvstore.node.execution.test_resume import Wire
from tests.raft.support.waits import eventually, in_thread
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S

pytestmark = pytest.mark.proof


@simulated
def test_clients_lose_no_write_when_the_primary_gets_sigterm():
    cluster = Cluster.found(*SHORT_TIMERS)
    with ExitStack() as stack:
        primary, is_over = cluster.primary(), threading.Event()
        hosts = ",".join(f"{n.host}:{n.port}" for n in (primary, *cluster.secondaries()))
        client = stack.enter_context(closing(Redis.from_url(f"redis://{hosts}")))
        # Open so many connections that the primary needs two seconds to disconnect them one by one.
        wires = [Wire(primary.port, host=primary.host) for _ in range(round(2 / STEP_S))]
        prober = Wire(primary.port, "ONCE PROBE STATE", host=primary.host)
        for wire in (*wires, prober):
            stack.enter_context(wire.sock)

        def count() -> int:
            done = client.incr("n")
            while not is_over.wait(0.005):
                done += 1
                assert client.incr("n") == done
            return done

        counted = in_thread(count)
        stack.callback(is_over.set)
        eventually(lambda: wires[-1].ask("GET n") != [None] or None, "the first write")
        primary.program.send_signal(signal.SIGTERM)

        assert wires[-1].read(1) == []
        assert prober.ask("ONCE PROBE STATE") == [["STOPPING"]]
        assert prober.read(1) == []
        is_over.set()
        assert counted.result(WAIT_TIMEOUT_S) == int(client.get("n"))
