"""A cluster of an older release is upgraded one node after the other, while clients write."""

import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.version import PROGRAM
from tests.cluster.chaos.links import Network
from tests.cluster.chaos.redis_clients import PlainClients
from tests.cluster.chaos.stage import ChaosCluster
from tests.cluster.chaos.workloads import Load, Observations
from tests.raft.support.released import sampled
from tests.support.processes.older_server import PEERS, older_program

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
@pytest.mark.parametrize("version", sampled(PEERS))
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
