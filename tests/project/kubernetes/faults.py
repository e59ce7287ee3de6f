"""Each fault of a pod's surroundings: its memory, its machine, DNS, and a first install that fails.

``make kubernetes`` runs these: see ``__main__.py``. The file's name keeps them out of other runs.
"""

from __future__ import annotations

import itertools
import json
import os
import signal

import pytest
import redis

from tests.project.kubernetes.control_plane import wait_until
from tests.project.kubernetes.network import Dns
from tests.project.kubernetes.steps import cli, images_of, manual_commands, take_down
from tests.project.kubernetes.users import Application


def exits_of(release):
    return {name: pod.slots["kv"].exits for name, pod in release.nodes().items()}


def secondaries_of(release):
    return sorted({*release.nodes()} - {release.status()["primary"]})


def test_oom_killed_container_restarts_and_rejoins_the_cluster(store, shop, release):
    release.install({"memory": "512Mi"})
    application, victim = Application(shop, release), secondaries_of(release)[0]
    ask = "from kvstore.state.memory_budget import *; print(process_memory_limit_bytes())"

    assert int(store.execute(victim, "kv", "python", "-c", ask)) == 512 << 20
    assert "The system allows only" not in store.log(victim, "kv")

    hog = "import signal; held = b'x' * (512 << 20); signal.pause()"
    store.pod(victim).slots["kv"].container.execute(["python", "-c", hog]).communicate()

    def last_state():
        return store.get(f"pods/{victim}")["status"]["containerStatuses"][0]["lastState"]

    ended = wait_until(last_state, "the container has ended")["terminated"]

    assert (ended["reason"], ended["exitCode"]) == ("OOMKilled", 137)

    release.await_rollout()

    release.assert_voters(3)
    assert exits_of(release) == {name: [137] * (name == victim) for name in release.nodes()}
    application.finish()


def test_pod_at_maxmemory_installs_a_snapshot_without_being_oom_killed(store, release):
    """It has missed more than the log holds, so it gets a snapshot while it has its old data."""
    release.install({"memory": "512Mi", "maxMemoryPolicy": "allkeys-lru"})
    away, address = (
        secondaries_of(release)[0],
        store.pod(release.status()["primary"]).sandbox.address,
    )
    numbers, value = itertools.count(), os.urandom(1 << 16)
    with redis.Redis(address, password=release.password, socket_timeout=60) as client:

        def write_mib():
            client.mset({f"page:{next(numbers)}": value for _ in range(16)})

        while not client.info("stats")["evicted_keys"]:
            write_mib()
        take_down(store, away)
        for _ in range(80):
            write_mib()
        store.kubelet.held.clear()

        def has_returned():
            assert not any(exits_of(release).values())
            return away in release.nodes() and store.pod(away).slots["kv"].is_ready

        wait_until(lambda: not store.pod(away).is_deleted, f"there is a new {away}")
        wait_until(has_returned, f"{away} is ready")

        assert "installed a snapshot" in store.log(away, "kv")
        assert int(cli(store, away, "DBSIZE")) == client.dbsize()


def test_pod_on_a_dead_machine_is_replaced_on_another_machine(store, release, application):
    lost = store.pod(release.status()["primary"])
    machine = lost.spec["nodeName"]

    def is_reported_ready():
        conditions = store.get(f"pods/{lost.name}")["status"]["conditions"]
        return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)

    store.kubelet.cut_power(machine)
    application.assert_writes(50)
    wait_until(lambda: not is_reported_ready(), "Kubernetes notices")

    assert store.pod(lost.name) is lost

    recipe = manual_commands("machine is lost")
    store.terminal(recipe.replace("MACHINE", machine).replace("kv-1", lost.name))
    wait_until(lambda: store.pod(lost.name) is not lost, f"there is a new {lost.name}")
    release.await_rollout()

    assert store.pod(lost.name).spec["nodeName"] != machine
    assert store.pod(lost.name).sandbox.volumes["data"] != lost.sandbox.volumes["data"]
    release.assert_voters(3)


@pytest.mark.parametrize("dns", [Dns.FAILS, Dns.IS_SILENT], ids=["fails", "is_silent"])
def test_nodes_serve_and_fail_over_during_a_dns_outage(store, shop, release, dns):
    """Open connections serve on. A new one needs the node's address in place of its name."""
    release.install()
    application, primary = Application(shop, release), release.status()["primary"]
    others = [store.pod(name) for name in secondaries_of(release)]
    store.kubelet.network.dns = dns
    application.assert_writes(50)
    rounds = application.finish()

    def write_at_new_primary():
        for pod in others:
            login = {"password": release.password, "retry": None, "socket_timeout": 60}
            with redis.Redis(pod.sandbox.address, **login) as client:
                if json.loads(client.execute_command("STATUS"))["role"] == "PRIMARY":
                    return client.incr("counter")
        return None

    store.pod(primary).slots["kv"].container.signal(signal.SIGKILL)

    assert wait_until(write_at_new_primary, "another node is the primary") == rounds + 1

    wait_until(
        lambda: "name resolution" in store.log(primary, "kv"), f"{primary} says why it waits"
    )
    store.kubelet.network.dns = Dns.WORKS
    release.await_rollout()

    release.assert_voters(3)
    assert exits_of(release) == {name: [137] * (name == primary) for name in release.nodes()}


def test_kubernetes_hooks_protect_the_quorum_during_a_dns_outage(store, release, application):
    take_down(store, "kv-0")
    before = release.nodes()
    store.kubelet.network.dns = Dns.FAILS

    store.kubectl("delete pod kv-1 --wait=false")
    refusal = release.upgrade("--set image=kv-store:next", fails=True)
    application.assert_writes(650)  # longer than a pod waits for a cluster that has no majority

    assert "can't ask right now" in refusal
    assert "can't ask right now" in store.log("kv-1", "kv")
    assert release.nodes() == before
    assert exits_of(release) == {"kv-1": [], "kv-2": []}

    store.kubelet.held.clear()
    wait_until(lambda: not store.pod("kv-0").is_deleted, "there is a new kv-0")
    application.assert_writes(50)
    store.kubelet.network.dns = Dns.WORKS
    wait_until(lambda: before["kv-1"].is_over, "kv-1 may go")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store"}
    release.assert_voters(3)


@pytest.mark.parametrize(
    ("mistake", "cure"),
    [
        pytest.param("--set image=kv-stroe", "--set image=kv-store", id="image"),
        pytest.param("--set extraArgs={--no-such-flag}", "--set-json extraArgs=[]", id="flag"),
        pytest.param("--set tls.existingSecret=absent", "--set tls.existingSecret=", id="secret"),
    ],
)
def test_helm_upgrade_repairs_a_failed_first_install(store, shop, release, mistake, cure):
    release.helm(f"install kv deploy/helm --wait --timeout=10s {mistake}", fails=True)
    password = release.password

    store.terminal(manual_commands("no pod is ready").replace("--set image=kv-store", cure))
    release.await_rollout()

    release.assert_voters(3)
    assert release.password == password
    Application(shop, release).finish()


def test_helm_reinstall_works_after_a_failed_first_install(store, shop, release):
    """Two nodes have started, and have waited for the third."""
    store.kubelet.held.add("kv-2")
    release.helm("install kv deploy/helm --wait --timeout=20s", fails=True)

    release.helm("uninstall kv")
    wait_until(lambda: not release.nodes(), "the pods are gone")
    store.kubelet.held.clear()
    release.install()

    release.assert_voters(3)
    Application(shop, release).finish()
