"""Operates the Helm chart through ``kubectl`` and ``helm``. Also a pytest plugin with its fixtures."""

import base64
import json
import os
import re
import secrets
import shlex
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.project.lab.counter import INCR, REPEAT, Counter
from tests.project.lab.site import PATIENCE_S, say
from tests.support.program import ROOT

TIMEOUT = f"--timeout={PATIENCE_S}s"


class Namespace:
    """A new namespace that enforces the Pod Security Standard "restricted", and a shell for it."""

    def __init__(self, site, name):
        self.site, self.name = site, f"{name}-{secrets.token_hex(2)}"
        self.home = Path(os.environ["KV_LAB_WORK"], "scratch", self.name)
        self.home.mkdir()
        (self.home / "deploy").symlink_to(ROOT / "deploy")
        self._last_commands = ""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.apply("Namespace", self.name, labels=labels)
        self.shell("kubectl wait --for=create serviceaccount/default")

    def shell(self, commands, stdin="", *, fails=False):
        """Return the output of commands that must succeed, or with ``fails``, fail."""
        if commands != self._last_commands and not commands.startswith("kubectl get"):
            say(f"$ {commands.strip().splitlines()[0][:150]}")
        self._last_commands = commands  # so that polling logs them only once
        defaults = "".join(
            f'{name}() {{ command {name} -n {self.name} "$@"; }}; ' for name in ("helm", "kubectl")
        )
        variables = {"PATH": os.environ["PATH"], "HOME": self.home}
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", defaults + self.site.fill_in_bucket(commands)],
            cwd=self.home,
            env={**variables, "KUBECONFIG": self.site.kubeconfig},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE_S,
        )
        assert bool(done.returncode) == fails, f"{commands}\n{done.stdout}{done.stderr}"
        return (done.stdout + done.stderr if fails else done.stdout).strip()

    def get(self, what):
        return json.loads(self.shell(f"kubectl get {what} -o json"))

    def apply(self, kind, name, labels=None, **fields):
        metadata = {"name": name, "labels": labels or {}}
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        self.shell("kubectl apply -f -", json.dumps(manifest))

    def secret(self, name):
        data = self.get(f"secret {name}")["data"]
        return {key: base64.b64decode(text).decode() for key, text in data.items()}

    def log(self, pod, container="kv"):
        return self.shell(f"kubectl logs {pod} -c {container} || true")

    def delete(self):
        """Save the events and logs, to explain a failure. Then delete the namespace."""
        report = """kubectl get pods -o wide; kubectl events
            for pod in $(kubectl get pods -o name); do
                kubectl logs $pod --all-containers --prefix --tail=100 || true
            done"""
        (self.home.parents[1] / f"{self.name}.log").write_text(self.shell(report))
        # Delete the pods first: once a pod's stop hook runs, a shorter grace period has no effect.
        self.shell(f"""kubectl delete services,statefulsets,jobs --all --cascade=orphan
            kubectl delete pods --all --grace-period=1 {TIMEOUT}
            kubectl delete namespace {self.name} --wait=false""")


class Release:
    """A release of the chart in the namespace ``store``. Its applications run in ``shop``."""

    def __init__(self, store, shop, name="kv"):
        self.store, self.shop, self.name = store, shop, name
        self.shell = store.shell

    def install(self, values=None):
        """Install the chart, and return Helm's output."""
        notes = self.shell(f"helm install {self.name} deploy/helm -f -", json.dumps(values or {}))
        self.await_rollout()
        return notes

    def upgrade(self, flags="", values=None, *, fails=False):
        command = f"helm upgrade {self.name} deploy/helm --reuse-values {flags} -f -"
        return self.shell(command, json.dumps(values or {}), fails=fails)

    def await_rollout(self):
        self.shell(f"kubectl rollout status statefulset {self.name} {TIMEOUT}")

    @property
    def password(self):
        return self.store.secret(f"{self.name}-store")["password"]

    def host(self, ordinal):
        return f"{self.name}-{ordinal}.{self.name}.{self.store.name}.svc"

    def pods(self):
        items = self.store.get(f"pods -l app={self.name}")["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def uids(self):
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def images(self):
        return {name: pod["spec"]["containers"][0]["image"] for name, pod in self.pods().items()}

    def machine(self, pod):
        return self.pods()[pod]["spec"]["nodeName"]

    def container(self, pod):
        """The status of the node's container, or {} before the pod has one."""
        statuses = self.pods().get(pod, {}).get("status", {}).get("containerStatuses", ())
        return next((each for each in statuses if each["name"] == "kv"), {})

    def restarts(self):
        return {pod: self.container(pod).get("restartCount", 0) for pod in self.pods()}

    def execute(self, pod, script, stdin="", *, fails=False):
        command = f"kubectl exec -i {pod} -c kv -- sh -c {shlex.quote(script)}"
        return self.shell(command, stdin, fails=fails)

    def ask(self, pod, command, password="$(cat /etc/kv-store/password)"):
        """The reply of that pod's node."""
        tls = "${KV_TLS_CA:+--tls --insecure}"
        return self.execute(pod, f"REDISCLI_AUTH={password} redis-cli {tls} {command} 2>&1")

    def status(self, flags=""):
        return json.loads(self.execute(f"{self.name}-0", f"kv-cluster status --json {flags}"))

    def assert_voters(self, size=3):
        """The rollout ends, and the first ``size`` pods are the members of one cluster, and vote."""
        self.await_rollout()
        status = self.status("--wait")
        members = {member["node_id"]: member["voter"] for member in status["members"]}
        assert members == {f"{self.name}-{ordinal}": True for ordinal in range(size)}, status

    def replace(self, pod):
        """Delete a pod, and wait until its successor is ready."""
        self.shell(f"kubectl delete pod {pod} {TIMEOUT} && kubectl wait --for=create pod/{pod}")
        self.shell(f"kubectl wait --for=condition=Ready pod/{pod} {TIMEOUT}")

    @contextmanager
    def without(self, pod):
        """Keep a pod down. Its successor can't start, because its volume's machine is cordoned."""
        machine = self.machine(pod)
        self.shell(f"kubectl cordon {machine}")
        try:
            self.shell(f"kubectl delete pod {pod} {TIMEOUT}")
            yield
        finally:
            self.shell(f"kubectl uncordon {machine}")

    def start_counter(self, machine=None, authority=None, request=INCR):
        """Start deploy/sidecar.yaml in the other namespace, with a faster count."""
        files = {"password": self.password, "ca.crt": authority or ""}
        self.shop.apply("Secret", "kv-store", stringData=files)
        text = (ROOT / "deploy/sidecar.yaml").read_text()
        text = re.sub(r"kv-(\d)\.kv\.default\.svc", lambda found: self.host(found[1]), text)
        spec = yaml.safe_load(text)["spec"]
        (proxy,), (application,) = spec["initContainers"], spec["containers"]
        application["command"] = ["tini", "--", "redis-cli", *shlex.split(f"{REPEAT} {request}")]
        if authority:
            proxy["env"].append({"name": "KV_TLS_CA", "value": "/etc/login/ca.crt"})
            proxy["volumeMounts"] = [{"name": "login", "mountPath": "/etc/login"}]
            spec["volumes"] = [{"name": "login", "secret": {"secretName": "kv-store"}}]
        first = int(self.ask(f"{self.name}-0", "GET counter") or 0)
        self.shop.apply(
            "Pod", "example", spec=spec | {"nodeName": machine, "restartPolicy": "Never"}
        )
        self.shop.shell(f"kubectl wait --for=condition=Ready pod/example {TIMEOUT}")
        return Counter(
            lambda: self.shop.shell("kubectl logs example -c application") + "\n",
            lambda: self.shop.shell(f"kubectl delete pod example {TIMEOUT}"),
            first,
        )


@contextmanager
def not_installed(site):
    store, shop = Namespace(site, "store"), Namespace(site, "shop")
    try:
        yield Release(store, shop)
    finally:
        shop.delete()
        store.delete()


@contextmanager
def installed(site):
    with not_installed(site) as release:
        release.install()
        yield release


@pytest.fixture
def new_release(shared, kubernetes_site):
    """A release that the scenario installs itself."""
    shared.discard()
    with not_installed(kubernetes_site) as release:
        yield release


@pytest.fixture
def release(shared, kubernetes_site):
    """A shared release with the chart's defaults, which the scenario must leave in place."""
    return shared.get(installed, kubernetes_site)


@pytest.fixture
def counter(release):
    """A client on the machine of kv-0, which must have seen no error at the end."""
    counter = release.start_counter(release.machine("kv-0"))
    yield counter
    release.assert_voters()
    counter.finish()
