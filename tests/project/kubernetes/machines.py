"""Stands in for the machines: their Nodes and heartbeats, and the scheduler that chooses one.

The real controllers notice that a machine has died, by their own timers.
"""

from __future__ import annotations

import time
from collections import Counter

NAMES = ("m0", "m1", "m2")
NEVER_DRAINED = "never-drained"  # only for pods that name it
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
HEARTBEAT_S = 10  # the kubelet's default


class Machines:
    def __init__(self, plane, address, kubelet_port):
        self._plane = plane
        self.dead = set()
        self._heartbeat_at_s = 0.0
        self._status = {
            "addresses": [{"type": "InternalIP", "address": address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_port}},
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        for name in (*NAMES, NEVER_DRAINED):
            self._register(name)

    def _register(self, name):
        meta = {"metadata": {"name": name}}
        self._plane.request("POST", "/api/v1/nodes", meta | {"status": self._status})
        self._plane.request("POST", LEASES, meta)

    def replace_dead(self):
        for name in [*self.dead]:
            self._plane.request("DELETE", f"/api/v1/nodes/{name}")
            self._register(name)
            self.dead.remove(name)

    def send_heartbeats(self):
        if time.monotonic() >= self._heartbeat_at_s:
            self._heartbeat_at_s = time.monotonic() + HEARTBEAT_S
            spec = {"renewTime": time.strftime("%Y-%m-%dT%H:%M:%S.000000Z", time.gmtime())}
            for name in {*NAMES, NEVER_DRAINED} - self.dead:
                self._plane.request("PATCH", f"{LEASES}/{name}", {"spec": spec})

    def schedule(self, pod, all_pods):
        """Bind it, once its claims exist, to the usable machine with the fewest of its namespace."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        path = f"/api/v1/namespaces/{namespace}"
        for volume in pod["spec"].get("volumes", ()):
            if source := volume.get("persistentVolumeClaim"):
                claims = f"{path}/persistentvolumeclaims"
                claim = self._plane.request("GET", f"{claims}/{source['claimName']}")
                if not claim or "deletionTimestamp" in claim["metadata"]:
                    return
        load = Counter(
            each["spec"].get("nodeName")
            for each in all_pods
            if each["metadata"]["namespace"] == namespace
        )
        usable = [
            node["metadata"]["name"]
            for node in self._plane.request("GET", "/api/v1/nodes")["items"]
            if node["metadata"]["name"] in NAMES
            and not (node["spec"].get("unschedulable") or node["spec"].get("taints"))
        ]
        if machine := min(usable, key=load.__getitem__, default=None):
            binding = {"metadata": {"name": name}, "target": {"name": machine}}
            self._plane.request("POST", f"{path}/pods/{name}/binding", binding)
            pod["spec"]["nodeName"] = machine
