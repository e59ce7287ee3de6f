"""Faults of a pod's memory, its machine and DNS, and a first install that fails. See README.md."""

import json
from contextlib import contextmanager

import pytest

from tests.project.lab.manual import operation
from tests.project.lab.releases import TIMEOUT
from tests.project.lab.site import wait_until

# This script stays within Lua's memory limit, but its worker also keeps the values it has read.
GREEDY_SCRIPT = """redis.call('INCR', 'runs')
    local held = {}
    for n, key in ipairs(redis.call('KEYS', 'key:*')) do held[n % 300] = redis.call('GET', key) .. n end"""


@contextmanager
def dns_outage(release):
    """Move the cluster's DNS service to another port, so that no query gets an answer."""

    def move(port):
        patch = json.dumps([{"op": "replace", "path": "/spec/ports/0/port", "value": port}])
        release.shell(f"kubectl -n kube-system patch service kube-dns --type json -p '{patch}'")

    move(54)
    try:
        lookup = "getent hosts kubernetes.default.svc || true"
        for pod in (pod for pod in release.pods() if release.container(pod).get("ready")):
            wait_until(lambda pod=pod: not release.execute(pod, lookup), f"DNS fails in {pod}")
        yield
    finally:
        move(53)


def secondaries_of(release):
    return sorted({*release.pods()} - {release.status()["primary"]})


def write_mib(release, pod, count):
    flags = f"-q -t set -d {1 << 18} -r 1000000000 -n {4 * count} -c 2"
    release.execute(pod, f"redis-benchmark -a $(cat /etc/kv-store/password) {flags}")


# ---- DNS -----------------------------------------------------------------------------------------


def test_nodes_serve_and_fail_over_during_a_dns_outage(release):
    """Open connections keep working. New ones can't resolve the nodes' names."""
    counter, primary = release.start_counter(), release.status()["primary"]
    others, restarts = secondaries_of(release), release.restarts()

    def find_primary():
        return next(
            (pod for pod in others if '"role": "PRIMARY"' in release.ask(pod, "STATUS")), None
        )

    with dns_outage(release):
        counter.assert_counts(for_s=10)
        count = counter.finish()
        release.shell(f"kubectl exec {primary} -c kv -- sh -c 'kill -9 -1' || true")

        assert (
            int(release.ask(wait_until(find_primary, "there is a primary"), "INCR counter")) > count
        )

        wait_until(lambda: "name resolution" in release.store.log(primary), "it says why it waits")

    release.shell(f"kubectl wait --for=condition=Ready pod/{primary} {TIMEOUT}")
    release.assert_voters()
    assert release.restarts() == restarts | {primary: restarts[primary] + 1}


def test_needed_pod_keeps_running_during_a_dns_outage(release, counter):
    restarts = release.restarts()
    with release.without("kv-1"), dns_outage(release):
        before = release.uids()

        release.shell("kubectl delete pod kv-2 --wait=false")
        refusal = release.upgrade("--set cpu=500m", fails=True)
        counter.assert_counts(
            for_s=130
        )  # longer than a pod waits for a cluster that has no majority

        assert "can't ask right now" in refusal
        assert "can't ask right now" in release.store.log("kv-2")
        assert release.uids() == before and release.restarts()["kv-2"] == restarts["kv-2"]

    wait_until(lambda: release.uids().get("kv-2") not in (None, before["kv-2"]), "kv-2 is new")


# ---- Machines ------------------------------------------------------------------------------------


def test_pod_of_a_lost_machine_is_replaced_on_another(shared, release):
    lost = release.status()["primary"]
    machine, before = release.machine(lost), release.uids()[lost]
    counter = release.start_counter(release.machine(secondaries_of(release)[0]))

    release.store.site.power("off", machine)
    try:
        counter.assert_counts(for_s=10)
        release.shell(f"kubectl wait --for=condition=Ready=False pod/{lost} {TIMEOUT}")

        assert release.uids()[lost] == before

        release.shell(operation("machine is lost", MACHINE=machine, **{"kv-1": lost}))
        wait_until(lambda: release.uids().get(lost, before) != before, f"there is a new {lost}")
        release.shell(f"kubectl wait --for=condition=Ready pod/{lost} {TIMEOUT}")

        release.assert_voters()
        assert release.machine(lost) != machine
        counter.finish()
    finally:
        shared.discard()  # Two of its pods share a machine now.
        release.store.site.power("on", machine)
    release.shell(f"kubectl wait --for=create node/{machine} {TIMEOUT}")
    release.shell(f"kubectl wait --for=condition=Ready node/{machine} {TIMEOUT}")


# ---- Memory --------------------------------------------------------------------------------------


def test_full_pods_survive_a_snapshot_and_a_greedy_script(new_release):
    release = new_release
    release.install({"memory": "512Mi", "maxMemoryPolicy": "allkeys-lru"})
    away, primary = secondaries_of(release)[0], release.status()["primary"]
    counter = release.start_counter(release.machine(primary))
    write_mib(release, primary, 330)

    assert "evicted_keys:0" not in release.ask(primary, "INFO stats")

    # The pod misses more than the log holds, so it gets a snapshot on top of its old data.
    with release.without(away):
        write_mib(release, primary, 80)
    release.shell(f"kubectl wait --for=condition=Ready pod/{away} {TIMEOUT}")

    assert "installed a snapshot" in release.store.log(away)
    assert "The system allows only" not in release.store.log(away)

    # If the script got the primary killed, the proxy would resend it to each new primary.
    assert release.ask(primary, "CONFIG SET busy-reply-threshold 600000") == "OK"
    assert release.execute(primary, "cat /sys/fs/cgroup/memory.oom.group") == "1"
    evaluate = "kubectl exec example -c application -- redis-cli EVAL"

    assert "too much memory" in release.shop.shell(f'{evaluate} "{GREEDY_SCRIPT}" 0')
    assert release.shop.shell(f"""{evaluate} "return redis.call('INCR', 'runs')" 0""") == "1"
    assert not any(release.restarts().values())

    # If any other process exceeds the memory limit, the whole container is killed.
    hog = "python -c \"held = b'x' * (512 << 20)\""
    release.execute(away, hog, fails=True)
    # The kubelet may delete the dead container at once, and with it the reason of its end.
    wait_until(lambda: release.restarts()[away], "the container has restarted")
    release.shell(f"kubectl wait --for=condition=Ready pod/{away} {TIMEOUT}")

    assert sum(release.restarts().values()) == 1
    release.assert_voters()
    counter.finish()


# ---- A first installation that fails -------------------------------------------------------------


@pytest.mark.parametrize(
    ("mistake", "cure"),
    [
        pytest.param("--set image=kv-stroe", "--set image=kv-store", id="image"),
        pytest.param("--set extraArgs={--no-such-flag}", "--set-json extraArgs=[]", id="flag"),
        pytest.param("--set tls.existingSecret=absent", "--set tls.existingSecret=", id="secret"),
    ],
)
def test_upgrade_repairs_a_failed_first_installation(new_release, mistake, cure):
    release = new_release
    release.shell(f"helm install kv deploy/helm --wait --timeout=30s {mistake}", fails=True)
    password = release.password

    release.shell(operation("no pod is ready", **{"--set image=kv-store": cure}))

    release.assert_voters()
    assert release.password == password
    release.start_counter().finish()


def test_installation_works_after_one_that_lacked_a_pod(new_release):
    """A quota lets only two nodes start, which wait for the third."""
    release = new_release
    release.shell("kubectl create quota two --hard=pods=2 && helm install kv deploy/helm")
    wait_until(lambda: "waiting" in release.store.log("kv-0"), "kv-0 waits for the third node")

    release.shell("helm uninstall kv && kubectl delete quota two")
    release.shell(f"kubectl wait --for=delete pods -l app=kv {TIMEOUT}")
    release.install()

    release.assert_voters()
    release.start_counter().finish()
