"""A real etcd, kube-apiserver and kube-controller-manager, and their clients."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from contextlib import suppress

from tests.project.kubernetes.images import run

CONTROLLERS = (
    "statefulset,job,disruption,endpointslice,garbagecollector,namespace,serviceaccount,"
    "pvc-protection,nodelifecycle,taint-eviction-controller,podgc"
)
ETCD = "http://127.0.0.1:2379"
PATIENCE_S = 400


def say(text):
    print(time.strftime("%H:%M:%S"), text, flush=True)


def wait_until(condition, what):
    """The condition's first true result."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.5)
    return result


class ControlPlane:
    def __init__(self, work, family):
        self.work, self._family = work, family
        self.certificate, self.key = work / "pki/apiserver.crt", work / "pki/apiserver.key"
        self._token = secrets.token_hex()
        self._variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(work),
            "KUBECONFIG": str(work / "kubeconfig"),
        }
        self._processes, self._last_command = [], ""
        self._connections = threading.local()

    def start(self):
        work, accounts = self.work, self.work / "accounts.key"
        (work / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", accounts, "2048")
        self._spawn("etcd", f"--data-dir={work}/etcd", "--unsafe-no-fsync")
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            "--bind-address=127.0.0.1",
            f"--advertise-address={self._family.gateway}",
            f"--cert-dir={work}/pki",
            f"--token-auth-file={work}/tokens.csv",
            "--authorization-mode=RBAC",
            f"--service-cluster-ip-range={self._family.services}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={accounts}",
            f"--service-account-signing-key-file={accounts}",
        )
        server = {"server": "https://127.0.0.1:6443", "certificate-authority": "pki/apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        (work / "kubeconfig").touch(0o600)
        (work / "kubeconfig").write_text(json.dumps(config))
        wait_until(self._is_ready, "the API server is ready")
        self._spawn(
            "kube-controller-manager",
            f"--kubeconfig={work}/kubeconfig",
            "--leader-elect=false",
            "--secure-port=0",
            f"--controllers={CONTROLLERS}",
        )

    def stop(self):
        for process in self._processes:
            process.kill()
            process.wait()

    def _spawn(self, *command):
        with (self.work / f"{command[0]}.log").open("w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=self._variables)
        self._processes.append(process)

    def _is_ready(self):
        assert all(each.poll() is None for each in self._processes), f"see the logs in {self.work}"
        with suppress(OSError):
            return self.request("GET", "/api/v1/namespaces/default/services/kubernetes")

    def request(self, method, path, body=None):
        """The API server's reply, or None if the object is gone or has been replaced."""
        if not hasattr(self._connections, "own"):
            tls = ssl.create_default_context(cafile=self.certificate)
            self._connections.own = http.client.HTTPSConnection("127.0.0.1", 6443, context=tls)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection = self._connections.own
        for is_last in (False, True):
            try:
                connection.request(method, path, body and json.dumps(body), headers)
                response = connection.getresponse()
                break
            except OSError:  # the server closes idle connections
                connection.close()
                if is_last:
                    raise
        reply = json.load(response)
        if response.status in (404, 409) or "metadata.uid" in reply.get("message", ""):
            return None
        if response.status >= 300:
            raise OSError(f"{method} {path}: {reply}")
        return reply

    def shell(self, command, stdin="", *, fails=False, prelude=""):
        """What a command line with kubectl or helm prints. It must succeed, or with ``fails``, fail."""
        if command != self._last_command:  # a wait may repeat it
            say(f"$ {command.strip()}")
        self._last_command = command
        done = subprocess.run(
            ["sh", "-ec", prelude + command],
            input=stdin,
            capture_output=True,
            text=True,
            env=self._variables,
            timeout=2 * PATIENCE_S,
        )
        assert bool(done.returncode) == fails, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr if fails else done.stdout
