"""Stands in for the kubelets of all machines: runs the API server's pods."""

from __future__ import annotations

import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.project.kubernetes.machines import Machines
from tests.project.kubernetes.network import Dns
from tests.project.kubernetes.pods import Pod

POLL_S = 0.5


class Kubelet:
    def __init__(self, plane, network, images):
        self._plane, self.network, self._images = plane, network, images
        self._machines = Machines(plane, network.family.gateway, self._serve_logs())
        self.held = set()  # the names of pods that can't be scheduled
        self._pods = {}  # by uid, oldest first
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kubelet", daemon=True)

    def start(self):
        self._thread.start()

    def stop(self):
        self._stopping.set()
        self._thread.join()

    def cut_power(self, machine):
        """Its pods fall silent. Nobody reports that, or confirms their deletion."""
        self._machines.dead.add(machine)
        for pod in [*self._pods.values()]:
            if pod.spec["nodeName"] == machine and not pod.is_over:
                pod.lose_power()

    def end_faults(self):
        self.held.clear()
        self.network.dns = Dns.WORKS
        self._machines.replace_dead()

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
            self._machines.send_heartbeats()
            listed = {pod["metadata"]["uid"]: pod for pod in self._list("/api/v1/pods")}
            for uid, pod in listed.items():
                if "nodeName" not in pod["spec"]:
                    if pod["metadata"]["name"] not in self.held:
                        self._machines.schedule(pod, listed.values())
                elif uid not in self._pods and pod["spec"]["nodeName"] not in self._machines.dead:
                    self._pods[uid] = Pod(pod, self._plane, self.network, self._images)
                    threading.Thread(target=self._pods[uid].run, name="pod", daemon=True).start()
            for uid, pod in self._pods.items():
                if uid not in listed:
                    pod.delete(0)
                elif "deletionTimestamp" in (meta := listed[uid]["metadata"]):
                    pod.delete(meta["deletionGracePeriodSeconds"])
            slices = self._list("/apis/discovery.k8s.io/v1/endpointslices")
            self.network.update(self._list("/api/v1/services"), slices)
            time.sleep(POLL_S)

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
            address_family = self.network.family.socket_family

        server = Server((self.network.family.gateway, 0), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._plane.certificate, self._plane.key)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, name="logs", daemon=True).start()
        return server.server_port
