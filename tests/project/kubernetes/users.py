"""What the scenarios act through: an operator's release, and an application that uses it."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import yaml

from tests.project.kubernetes.control_plane import PATIENCE_S, say, wait_until
from tests.project.kubernetes.machines import NEVER_DRAINED
from tests.support.program import ROOT


class Namespace:
    """A new namespace that enforces the Pod Security Standard "restricted"."""

    def __init__(self, plane, kubelet, name):
        self.plane, self.kubelet, self.name = plane, kubelet, name
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.request("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        wait_until(lambda: self.get("serviceaccounts/default"), "pods can be created")

    def delete(self):
        path = f"/api/v1/namespaces/{self.name}"
        self.plane.request("DELETE", path)
        self.plane.request("DELETE", f"{path}/pods", {"gracePeriodSeconds": 0})
        wait_until(lambda: all(p.is_over for p in self.kubelet.pods(self.name)), "its pods end")

    def get(self, path):
        return self.plane.request("GET", f"/api/v1/namespaces/{self.name}/{path}")

    def kubectl(self, arguments, stdin="", *, fails=False):
        return self.plane.shell(f"kubectl -n {self.name} {arguments}", stdin, fails=fails)

    def terminal(self, commands):
        """Run commands of the manual, with this as the default namespace, beside deploy/."""
        home = self.plane.work / f"terminal.{self.name}"
        if not home.exists():
            home.mkdir()
            (home / "deploy").symlink_to(ROOT / "deploy")
        defaults = "".join(
            f'{name}() {{ command {name} -n {self.name} "$@"; }}; ' for name in ("helm", "kubectl")
        )
        return self.plane.shell(commands, prelude=f"cd {home}; {defaults}")

    def apply(self, manifest):
        self.kubectl("apply --validate=strict -f -", json.dumps(manifest))

    def secret(self, name):
        data = self.get(f"secrets/{name}")["data"]
        return {key: base64.b64decode(text).decode() for key, text in data.items()}

    def set_secret(self, name, files):
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
        self.apply(secret | {"stringData": files})

    def pod(self, name):
        return self.kubelet.pod(self.name, name)

    def log(self, pod, container):
        sandbox = self.pod(pod) and self.pod(pod).sandbox
        path = sandbox and sandbox.log_path(container)
        return path.read_text() if path and path.exists() else ""

    def execute(self, pod, container, *command):
        """Stands in for ``kubectl exec``. Returns the output of a command that must succeed."""
        process = self.pod(pod).slots[container].container.execute(command)
        output = process.communicate(timeout=PATIENCE_S)[0]
        assert process.returncode == 0, output
        return output


class Release:
    def __init__(self, namespace, name="kv"):
        self.namespace, self.name = namespace, name

    def helm(self, arguments, values=None, *, fails=False):
        command = f"helm -n {self.namespace.name} {arguments}"
        return self.namespace.plane.shell(command, json.dumps(values or {}), fails=fails)

    def install(self, values=None):
        """Returns the notes."""
        notes = self.helm(f"install {self.name} deploy/helm" + " -f -" * bool(values), values)
        self.await_rollout()
        return notes

    def upgrade(self, flags, values=None, *, fails=False):
        command = f"upgrade {self.name} deploy/helm --reuse-values {flags}"
        return self.helm(command, values, fails=fails)

    def await_rollout(self):
        self.namespace.kubectl(f"rollout status statefulset {self.name} --timeout={PATIENCE_S}s")

    @property
    def password(self):
        return self.namespace.secret(f"{self.name}-store")["password"]

    def host(self, ordinal):
        return f"{self.name}-{ordinal}.{self.name}.{self.namespace.name}.svc"

    def nodes(self):
        """The pods that exist, by name."""
        pods = self.namespace.kubelet.pods(self.namespace.name)
        return {
            pod.name: pod
            for pod in pods
            if pod.spec.get("subdomain") == self.name and not pod.is_over
        }

    def status(self, *flags, ordinal=0):
        command = "kv-cluster", "status", "--json", *flags
        return json.loads(self.namespace.execute(f"{self.name}-{ordinal}", "kv", *command))

    def assert_voters(self, size, *flags):
        """The first ``size`` pods are the members of one cluster, are up, and vote."""
        status = self.status("--wait", *flags)
        members = {member["node_id"]: member["voter"] for member in status["members"]}
        assert members == {f"{self.name}-{ordinal}": True for ordinal in range(size)}, status


class Application:
    """deploy/sidecar.yaml with ``writer.py`` as its application."""

    def __init__(self, namespace, release, authority=None):
        self.namespace = namespace
        namespace.set_secret("login", {"password": release.password, "ca.crt": authority or ""})
        pod = sidecar_example(release)
        mounts = [{"name": "login", "mountPath": "/etc/application"}]
        (proxy,), (application,) = pod["spec"]["initContainers"], pod["spec"]["containers"]
        source = Path(__file__).with_name("writer.py").read_text().replace("$", "$$")
        application |= {"command": ["python", "-c", source], "env": [], "volumeMounts": mounts}
        if authority:
            proxy["env"].append({"name": "KV_TLS_CA", "value": "/etc/application/ca.crt"})
            proxy["volumeMounts"] = mounts
        pod["spec"] |= {
            "volumes": [{"name": "login", "secret": {"secretName": "login"}}],
            "restartPolicy": "Never",
            "nodeName": NEVER_DRAINED,
        }
        namespace.apply(pod)
        self.assert_writes()

    def _log(self):
        return self.namespace.log("example", "application")

    def rounds(self):
        log = self._log()
        assert "Traceback" not in log, log[log.index("Traceback") :]
        return sum(line.isdecimal() for line in log.splitlines())

    def assert_writes(self, rounds=5):
        """There was no error so far, and so many more rounds, of 0.2 s or more, succeed."""
        goal = self.rounds() + rounds
        wait_until(lambda: self.rounds() >= goal, "the application writes")

    def switch_password(self, password):
        self.namespace.set_secret("login", {"password": password})
        self.namespace.pod("example").sandbox.update_secrets()
        wait_until(lambda: self._log().count("logged in") > 1 or not self.rounds(), "it logs in")

    def finish(self):
        """Stop it: it then compares the list with what it has written. Returns the rounds."""
        self.assert_writes()
        self.namespace.kubectl("delete pod example")
        say(self._log().splitlines()[-1])
        assert [slot.exits for slot in self.namespace.pod("example").slots.values()] == [[0], [0]]
        return self.rounds()


def sidecar_example(release):
    text = (ROOT / "deploy/sidecar.yaml").read_text()
    return yaml.safe_load(text.replace(".default.svc", f".{release.namespace.name}.svc"))
