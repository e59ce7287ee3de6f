"""A cluster of an older release is upgraded one node after the other, while clients write."""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.ports import find_free_ports
from kvstore.server_commands.admin_commands import NO_WITNESS_YET
from kvstore.text.progress_reports import silent
from kvstore.version import PROGRAM
from tests.cluster.chaos.links import INSIDE, Network
from tests.cluster.chaos.redis_clients import PlainClients
from tests.cluster.chaos.stage import ChaosCluster
from tests.cluster.chaos.workloads import Load, Observations
from tests.raft.support.released import RELEASED, sampled
from tests.support.processes.cluster import SHORT_TIMERS, Process, ask
from tests.support.processes.older_server import older_program

SEED: Final = 7
# A client that uses the old release's library, and prints its calls for ``PlainClients``.
OLDER_CLIENT: Final = """
import itertools, json, select, sys, time
sys.path.insert(0, sys.argv[1])
from kvstore import KVStoreClient
from kvstore.errors import KVError, OutcomeUnknownError

since_s = time.monotonic()
with KVStoreClient(sys.argv[2:], timeout_s=30) as client:
    for number in itertools.count():
        if select.select([sys.stdin], [], [], 0.02)[0]:
            break
        call = {"address": "", "way": "increment", "key": f"older:{number}"}
        call |= {"since_s": since_s, "began_s": time.monotonic()}
        try:
            client.incr(call["key"])
        except KVError as error:
            call["error"] = f"{error.code} {error}"
            call["is_reply"] = not isinstance(error, OutcomeUnknownError)
        call["ended_s"] = time.monotonic()
        print(json.dumps(call), flush=True)
"""


def await_answers(cluster: ChaosCluster, plain: PlainClients, count: int = 20) -> None:
    """Wait until the clients have received ``count`` more replies of each request kind."""
    done = plain.notes.done
    kinds = [f"{plain.name}: {kind}" for kind in plain.kinds]
    goals = {kind: done[kind] + count for kind in kinds}
    cluster.eventually(
        lambda: all(done[kind] >= goal for kind, goal in goals.items()), "clients go on"
    )


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("version", sampled(["0.4.0", *[*RELEASED][4:]]))
def test_rolling_upgrade_under_load_loses_no_write(tmp_path: Path, version: str) -> None:
    older = older_program(tmp_path, version)
    network = Network(SEED)
    cluster = ChaosCluster(network, nodes=3, server_script=older)
    notes = Observations()
    programs = {"older-client": (sys.executable, "-c", OLDER_CLIENT, older.parent)}
    plain = PlainClients(cluster, notes, SEED, programs)
    await_more = partial(await_answers, cluster, plain)
    try:
        cluster.heal()
        with Load(notes, [plain]) as load:
            await_more()
            cluster.run_program(SERVER_SCRIPT)
            for node_id in (*cluster.secondaries(), cluster.primary()):
                cluster.kill(node_id)
                await_more()
                cluster.heal()
                await_more()
            cluster.eventually(
                lambda: (
                    {(cluster.status(n) or {}).get("level") for n in cluster.node_ids}
                    == {PROGRAM.level}
                ),
                "all members know the new level",
            )
            plain.serves_since_s = time.monotonic()
            await_more()
            cluster.ask(cluster.primary(), "FAILOVER")
            await_more()
            cluster.kill(cluster.primary())
            await_more()
            cluster.heal()
        cluster.await_in_sync()
        with cluster.client() as final:
            assert load.check(final) == []
    finally:
        cluster.close()
        network.close()


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.exhaustive
def test_witness_joins_an_old_cluster_only_after_all_nodes_are_upgraded(
    tmp_path: Path,
) -> None:
    """After the witness has joined, each of the three members is killed in turn."""
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network(SEED)))
        older = older_program(tmp_path, "0.5.0")
        cluster = stack.enter_context(ChaosCluster(network, nodes=3, server_script=older))
        plain = PlainClients(cluster, Observations(), SEED, {})
        plain.addresses = plain.addresses[:2]  # node3 is removed later.
        await_more = partial(await_answers, cluster, plain, 5)
        (port,) = find_free_ports(1)
        join = ",".join(map(str, cluster.manager.addresses))
        flags = ("--witness", f"--port={port}", f"--join={join}", "--data-dir=witness")
        witness = Process(cluster.directory, *flags, *SHORT_TIMERS)
        stack.callback(witness.popen.wait)
        stack.callback(witness.popen.kill)

        def await_voters(voters: int) -> None:
            def is_whole() -> bool:
                status = cluster.status(cluster.primary()) or {}
                return (status.get("voters"), status.get("failures_tolerated")) == (voters, 1)

            cluster.eventually(is_whole, f"{voters} nodes vote, and one may fail")

        with Load(plain.notes, [plain]) as load:
            witness.await_output(NO_WITNESS_YET)
            cluster.run_program(SERVER_SCRIPT)
            for node_id in cluster.node_ids:
                await_more()
                waiting = ask((INSIDE, port), "STATUS")
                assert (waiting["role"], waiting["cluster_id"]) == ("WITNESS", None)
                cluster.kill(node_id)
                cluster.heal()
            await_voters(4)
            cluster.manager.remove("node3", report=silent)
            for kills_primary in (True, False):
                await_voters(3)
                cluster.kill(cluster.primary() if kills_primary else cluster.secondaries()[0])
                await_more()
                cluster.heal()
            await_voters(3)
            witness.popen.kill()
            await_more()
        cluster.await_in_sync()
        with cluster.client() as final:
            assert load.check(final) == []
