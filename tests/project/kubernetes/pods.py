"""Stands in for the kubelet's work on one pod: the order of its containers, probes, hooks, status.

Rule 1: init containers run one after the other. A sidecar must pass its startup probe first.
Rule 2: a deleted pod's containers get preStop, then SIGTERM, and SIGKILL when the grace period ends.
Sidecars stop after the others.
Rule 3: a container that ends starts again, at first at once, then after 10 s, 20 s and so on.
Rule 4: no container starts before the secrets of the pod's volumes exist.

The pod's thread does all but the probes and secrets, which have threads of their own.
"""

from __future__ import annotations

import http.client
import math
import signal
import ssl
import threading
import time

from tests.project.kubernetes.containers import Container
from tests.project.kubernetes.control_plane import say
from tests.project.kubernetes.sandbox import Sandbox

SECRET_SYNC_S = 60  # the kubelet's default
TICK_S = 0.2


def _now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class Slot:
    """A container of the pod, through all its restarts."""

    def __init__(self, spec, *, is_init):
        self.spec, self.name, self.is_init = spec, spec["name"], is_init
        self.is_sidecar = spec.get("restartPolicy") == "Always"
        self.container = None
        self.exits = []
        self.reason = ""  # of the last exit
        self.start_at_s = 0.0
        self.waiting = "PodInitializing"
        self.passes = {}  # by the kind of probe

    @property
    def has_started(self):
        return bool(self.container) and self.passes["startupProbe"]

    @property
    def is_ready(self):
        return self.has_started and self.passes["readinessProbe"]

    @property
    def lets_next_start(self):
        if self.is_sidecar:
            return self.has_started or bool(self.exits)
        return not self.is_init or self.exits[-1:] == [0]

    def status(self):
        state = {"running": {}} if self.container else {"waiting": {"reason": self.waiting}}
        last = self.exits and {"terminated": {"exitCode": self.exits[-1], "reason": self.reason}}
        if self.start_at_s == math.inf:
            state, last = last, None
        restarts = max(0, len(self.exits) - (not self.container))
        names = {"name": self.name, "image": self.spec["image"], "imageID": ""}
        states = {"state": state, "lastState": last or {}}
        return names | states | {"ready": self.is_ready, "restartCount": restarts}


class Pod:
    def __init__(self, pod, plane, network, images):
        self._pod, self._plane, self._network, self._images = pod, plane, network, images
        meta, self.spec = pod["metadata"], pod["spec"]
        self.name, self.namespace, self.uid = meta["name"], meta["namespace"], meta["uid"]
        self._path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.slots = {
            each["name"]: Slot(each, is_init=kind == "initContainers")
            for kind in ("initContainers", "containers")
            for each in self.spec.get(kind, ())
        }
        self.sandbox = None
        self.is_over = False
        self._kill_at_s = math.inf
        self._is_quiet = False  # once the API server has forgotten it
        self._has_power = True
        self._reported, self._is_ready, self._ready_changed = None, False, _now()

    @property
    def is_deleted(self):
        return self._kill_at_s < math.inf

    def delete(self, grace_s):
        self._is_quiet |= not grace_s
        if not self.is_deleted:
            self._say("is deleted")
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + grace_s)

    def lose_power(self):
        self._say("loses its machine")
        self._has_power, self._is_quiet = False, True
        self._network.unplug(self.sandbox.network_name)
        self.delete(0)

    def _say(self, text):
        if not self._is_quiet:
            say(f"  {self.namespace}/{self.name} {text}")

    def run(self):
        self.sandbox = Sandbox(self._pod, self._plane, self._network)
        while not (self.is_deleted or self.sandbox.update_secrets()):
            self._report("Pending")
            time.sleep(TICK_S)
        threading.Thread(target=self._sync_secrets, name="secrets", daemon=True).start()
        main = [slot for slot in self.slots.values() if not slot.is_init]
        while not self.is_deleted and any(slot.start_at_s < math.inf for slot in main):
            for slot in self.slots.values():
                self._keep_running(slot)
                if not slot.lets_next_start:
                    break
            self._report("Running" if any(s.container or s.exits for s in main) else "Pending")
            time.sleep(TICK_S)
        for slot in reversed(self.slots.values()):
            if slot.container:
                self._stop(slot, self.spec["terminationGracePeriodSeconds"])
        self.sandbox.close()
        self._report("Succeeded" if all(slot.exits[-1:] == [0] for slot in main) else "Failed")
        while not self.is_deleted:
            time.sleep(TICK_S)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        if self._has_power:
            self._plane.request("DELETE", self._path, options)
        self.is_over = True

    def _keep_running(self, slot):
        if slot.container and not slot.passes["livenessProbe"]:
            self._say("fails its liveness probe")
            grace = "terminationGracePeriodSeconds"
            self._stop(slot, slot.spec["livenessProbe"].get(grace, self.spec[grace]))
        elif slot.container and slot.container.status is not None:
            self._note_exit(slot)
        elif not slot.container and time.monotonic() >= slot.start_at_s:
            if image := self._images.get(slot.spec["image"]):
                self._start(slot, image)
            else:
                slot.waiting = "ImagePullBackOff"

    def _start(self, slot, image):
        slot.passes = {kind: kind not in slot.spec for kind in ("startupProbe", "readinessProbe")}
        slot.passes["livenessProbe"] = True
        slot.container = Container(slot.spec, image, self.sandbox)
        for kind in slot.passes.keys() & slot.spec.keys():
            args = slot, slot.container, slot.passes, kind
            threading.Thread(target=self._probe, args=args, name=kind, daemon=True).start()

    def _note_exit(self, slot):
        container, slot.container = slot.container, None
        status = container.status
        slot.reason = "OOMKilled" if container.is_oom_killed else "Error" if status else "Completed"
        if status:
            self._say(f"has a container that exits with {status} ({slot.reason}): {slot.name}")
        delay_s = min(300, 5 * 2 ** len(slot.exits)) if slot.exits else 0
        slot.exits.append(status)
        is_final = self.spec["restartPolicy"] == "Never" or (slot.is_init and not status)
        is_final = self.is_deleted or (is_final and not slot.is_sidecar)
        slot.start_at_s = math.inf if is_final else time.monotonic() + delay_s
        slot.waiting = "CrashLoopBackOff"

    def _stop(self, slot, grace_s):
        container, deadline = slot.container, time.monotonic() + grace_s

        def wait_while(is_running):
            while is_running() and time.monotonic() < min(deadline, self._kill_at_s):
                self._report("Running")
                time.sleep(TICK_S)

        if self._has_power and (pre_stop := slot.spec.get("lifecycle", {}).get("preStop")):
            hook = container.execute(pre_stop["exec"]["command"])
            wait_while(lambda: hook.poll() is None)
            if hook.poll():
                self._say(f"has a preStop hook that fails: {hook.communicate()[0]}")
        container.signal(signal.SIGTERM)
        wait_while(lambda: container.status is None)
        container.signal(signal.SIGKILL)
        while container.status is None:
            time.sleep(TICK_S)
        self._note_exit(slot)

    def _report(self, phase):
        serving = [slot for slot in self.slots.values() if slot.is_sidecar or not slot.is_init]
        if (is_ready := all(slot.is_ready for slot in serving)) != self._is_ready:
            self._is_ready, self._ready_changed = is_ready, _now()
            self._say("is ready" if is_ready else "is not ready")
        ready = {"status": str(is_ready), "lastTransitionTime": self._ready_changed}
        status = {
            "phase": phase,
            "conditions": [{"type": kind, **ready} for kind in ("Ready", "ContainersReady")],
            "podIP": self.sandbox.address,
            "podIPs": [{"ip": self.sandbox.address}],
            "initContainerStatuses": [s.status() for s in self.slots.values() if s.is_init],
            "containerStatuses": [s.status() for s in self.slots.values() if not s.is_init],
        }
        if self._has_power and status != self._reported:
            patch = {"metadata": {"uid": self.uid}, "status": status}
            self._plane.request("PATCH", f"{self._path}/status", patch)
            self._reported = status

    # ---- Threads of their own ----

    def _sync_secrets(self):
        time.sleep(SECRET_SYNC_S)
        while not self.is_deleted:
            self.sandbox.update_secrets()
            time.sleep(SECRET_SYNC_S)

    def _probe(self, slot, container, passes, kind):
        probe, failures = slot.spec[kind], 0
        while slot.container is container and not (kind == "startupProbe" and passes[kind]):
            failures = 0 if self._answers(probe) else failures + 1
            if not failures or failures >= probe["failureThreshold"]:
                passes[kind] = not failures
            time.sleep(probe["periodSeconds"])

    def _answers(self, probe):
        target = probe["httpGet"]
        where = {"host": self.sandbox.address, "port": target["port"]}
        connection = http.client.HTTPConnection(**where, timeout=probe["timeoutSeconds"])
        if target["scheme"] == "HTTPS":
            # Like the kubelet, it has no certificate and checks none.
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(
                **where, timeout=probe["timeoutSeconds"], context=tls
            )
        try:
            connection.request("GET", target["path"])
            return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
