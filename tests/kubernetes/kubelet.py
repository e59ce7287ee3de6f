"""Stands in for the scheduler and the kubelets of three machines: runs the API server's pods."""

from __future__ import annotations

import ssl
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.kubernetes.pods import Pod

MACHINES = ("m0", "m1", "m2")
POLL_S = 0.5


class Kubelet:
    def __init__(self, plane, network, images):
        self._plane, self._network, self._images = plane, network, images
        self.held = set()  # the names of pods that can't be scheduled
        self._pods = {}  # by uid, oldest first
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kubelet", daemon=True)

    def start(self):
        status = {
            "addresses": [{"type": "InternalIP", "address": self._network.family.gateway}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self._serve_logs()}},
        }
        for name in MACHINES:
            node = {"metadata": {"name": name}, "status": status}
            self._plane.request("POST", "/api/v1/nodes", node)
        self._thread.start()

    def stop(self):
        self._stopping.set()
        self._thread.join()

    def pods(self, namespace):
        """All that it has run there, oldest first."""
        return [pod for pod in [*self._pods.values()] if pod.namespace == namespace]

    def pod(self, namespace, name):
        """The newest of this name, or None."""
        return next((pod for pod in reversed(self.pods(namespace)) if pod.name == name), None)

    def _list(self, path):
        return self._plane.request("GET", path)["items"]

    def _run(self):
        while not self._stopping.is_set():
            listed = {pod["metadata"]["uid"]: pod for pod in self._list("/api/v1/pods")}
            for uid, pod in listed.items():
                if "nodeName" not in pod["spec"]:
                    self._schedule(pod, listed.values())
                elif uid not in self._pods:
                    self._pods[uid] = Pod(pod, self._plane, self._network, self._images)
                    threading.Thread(target=self._pods[uid].run, name="pod", daemon=True).start()
            for uid, pod in self._pods.items():
                if uid not in listed:
                    pod.delete(0)
                elif "deletionTimestamp" in (meta := listed[uid]["metadata"]):
                    pod.delete(meta["deletionGracePeriodSeconds"])
            slices = self._list("/apis/discovery.k8s.io/v1/endpointslices")
            self._network.update(self._list("/api/v1/services"), slices)
            time.sleep(POLL_S)

    def _schedule(self, pod, all_pods):
        """Bind it to the machine that has the fewest pods of its namespace, and is not cordoned."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        if name in self.held:
            return
        load = Counter(
            each["spec"].get("nodeName")
            for each in all_pods
            if each["metadata"]["namespace"] == namespace
        )
        nodes = [n for n in self._list("/api/v1/nodes") if not n["spec"].get("unschedulable")]
        machine = min((node["metadata"]["name"] for node in nodes), key=load.__getitem__)
        binding = {"metadata": {"name": name}, "target": {"name": machine}}
        self._plane.request("POST", f"/api/v1/namespaces/{namespace}/pods/{name}/binding", binding)
        pod["spec"]["nodeName"] = machine

    def _serve_logs(self):
        """Answer ``kubectl logs``, and Helm, which shows why a hook failed. Returns the port."""
        find = self.pod

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                namespace, name, container = self.path.partition("?")[0].split("/")[2:]
                log = find(namespace, name).sandbox.log_path(container)
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
                self.wfile.write(log.read_bytes() if log.exists() else b"")

        class Server(HTTPServer):
            address_family = self._network.family.socket_family

        server = Server((self._network.family.gateway, 0), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._plane.certificate, self._plane.key)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, name="logs", daemon=True).start()
        return server.server_port
