"""A cluster of the last release is upgraded one node after the other, while clients write."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Final

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.version import PROGRAM
from tests.chaos.links import Network
from tests.chaos.plain import PlainClients
from tests.chaos.stage import ChaosCluster
from tests.chaos.workloads import Load, Notes
from tests.support.older_server import older_program

RELEASE: Final = "0.4.0"
SEED: Final = 7
# A program with the client library of the release, as ``PlainClients`` wants it.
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


@pytest.mark.cluster
@pytest.mark.proof
def test_upgrade_when_clients_write_then_nothing_is_lost_and_in_the_end_every_node_serves(
    tmp_path: Path,
) -> None:
    """Until all members know the new way, secondaries send clients to the primary. Then none does."""
    older = older_program(tmp_path, RELEASE)
    network = Network(SEED)
    cluster = ChaosCluster(network, nodes=3, server_script=older)
    notes = Notes()
    programs = {"older-client": (sys.executable, "-c", OLDER_CLIENT, older.parent)}
    plain = PlainClients(cluster, notes, SEED, programs)

    def await_more() -> None:
        """Wait until clients have had more answers, in each way."""
        kinds = [f"{plain.name}: {kind}" for kind in plain.kinds]
        goals = {kind: notes.done[kind] + 20 for kind in kinds}
        cluster.eventually(
            lambda: all(notes.done[kind] >= goal for kind, goal in goals.items()), "clients go on"
        )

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
        cluster.in_step()
        with cluster.client() as final:
            assert load.check(final) == []
    finally:
        cluster.close()
        network.close()
