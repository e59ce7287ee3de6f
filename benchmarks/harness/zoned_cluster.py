"""A cluster behind the relay of ``tests/cluster/chaos/links.py``, which delays what it forwards."""

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness.systems import HOST, NODES, ROOT, discard_report, primary_of
from cluster_manager import ClusterManager
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.settings.address import Address
from tests.cluster.chaos.links import CLIENT, OUTSIDE, LinkConditions, Network


class ZonedCluster:
    """Three nodes, which their clients reach only through a slow network."""

    def __init__(self, directory: Path, tree: Path = ROOT) -> None:
        self._network = Network(seed=0)
        self._manager = ClusterManager(
            NODES,
            None,
            directory,
            [f"--advertise-host={OUTSIDE}"],
            spawn=self._spawn,
            server_script=tree / SERVER_SCRIPT.name,
        )

    def _spawn(self, command: Sequence[str], **more: Any) -> psutil.Popen:
        (node,) = (node for node in self._manager.nodes if f"--node-id={node.node_id}" in command)
        self._network.serve(node.node_id, node.port, node.peer_port)
        return psutil.Popen(command, **more)

    def start(self, round_trip_s: float, *, are_nodes_apart: bool) -> None:
        """Start the nodes. If they are apart, the links between them are as slow as a client's."""
        self._manager.start(report=discard_report)
        names = [CLIENT, *(node.node_id for node in self._manager.nodes)]
        links = [
            link for link in itertools.permutations(names, 2) if are_nodes_apart or CLIENT in link
        ]
        self._network.change(links, LinkConditions(delay_s=round_trip_s / 2))

    def addresses(self) -> dict[str, Address]:
        """The distant addresses of the primary and of a secondary, by these words."""
        primary = primary_of(self._manager)
        secondary = next(node for node in self._manager.nodes if node != primary)
        return {
            "primary": Address(OUTSIDE, primary.port),
            "secondary": Address(OUTSIDE, secondary.port),
        }

    def near_addresses(self) -> list[Address]:
        """The addresses at which the nodes answer without a delay."""
        return [Address(HOST, node.port) for node in self._manager.nodes]

    def close(self) -> None:
        self._network.heal()
        self._manager.stop(report=discard_report)
        self._network.close()
