"""Each operation on the chart, while an application in another namespace writes.

``make kubernetes`` runs these: see ``__main__.py``. The file's name keeps them out of other runs.
The chart keeps its real timers, so most of the time goes to waiting.
"""

from __future__ import annotations

import json
import shlex
import shutil
import ssl
import sys
import uuid

import pytest
import redis
import trustme

from tests.project.kubernetes import images
from tests.project.kubernetes.control_plane import wait_until
from tests.project.kubernetes.fixtures import RELEASES
from tests.project.kubernetes.network import IPV6
from tests.project.kubernetes.steps import (
    cli,
    images_of,
    manual_blocks,
    manual_commands,
    replace,
    take_down,
)
from tests.project.kubernetes.users import Application, Release, sidecar_example
from tests.support.program import ROOT


def logs_in(pod, **login):
    try:
        with redis.Redis(pod.sandbox.address, retry=None, **login) as client:
            return client.ping()
    except redis.AuthenticationError:
        return False


def issue_certificate(authority, store):
    """Put a new certificate, with the names that values.yaml asks for, into a secret."""
    issued = authority.issue_cert(f"*.kv.{store.name}.svc", f"kv-store.{store.name}.svc")
    parts = {
        "tls.crt": issued.cert_chain_pems[0],
        "tls.key": issued.private_key_pem,
        "ca.crt": authority.cert_pem,
    }
    files = {name: pem.bytes().decode() for name, pem in parts.items()}
    store.set_secret("certificate", files)
    return files["tls.crt"]


def served_certificates(release):
    pods = release.nodes().values()
    return {ssl.get_server_certificate((pod.sandbox.address, 6379)) for pod in pods}


def assert_sentinel_and_cluster_clients_write(application, release):
    """Run redis-py with the application's address and DNS. A plain client uses the service."""
    hosts = [(release.host(ordinal), 6379) for ordinal in range(3)]
    program = f"""if True:
        import redis
        login = {{"password": {release.password!r}}}
        redis.Redis("kv-store.{release.namespace.name}.svc", **login).incr("clients")
        redis.Sentinel({hosts}).master_for("mymaster", **login).incr("clients")
        assert redis.RedisCluster(*{hosts[0]}, **login).incr("clients") == 3"""
    sandbox = application.namespace.pod("example").sandbox
    script = f'mount --bind {sandbox.directory}/resolv.conf /etc/resolv.conf; exec "$@"'
    enter = "nsenter", f"--net=/run/netns/{sandbox.network_name}", "unshare", "--mount"
    images.run(*enter, "sh", "-ec", script, "sh", sys.executable, "-c", program)


def test_helm_upgrade_and_rollback_work_while_an_application_writes(store, shop, release):
    notes = release.install()
    commands = [line.strip() for line in notes.splitlines() if line.startswith("  kubectl")]
    rollout, status, password = commands
    store.plane.shell(rollout)
    *_, pod, _, container = shlex.split(status.partition(" -- ")[0])
    assert "kv-2" in store.execute(pod, container, *shlex.split(status.partition(" -- ")[2]))
    assert store.plane.shell(password) == release.password
    assert (
        f"KV_ENDPOINTS={sidecar_example(release)['spec']['initContainers'][0]['env'][1]['value']}\n"
        in notes
    )
    application, secret = Application(shop, release), store.secret("kv-store")

    release.upgrade("--set image=kv-store:next")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store:next"}
    assert store.secret("kv-store") == secret

    release.helm("rollback kv")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store"}
    assert store.secret("kv-store") == secret
    release.assert_voters(3)
    application.finish()


def test_backups_reach_s3_and_a_new_install_restores_them(store, shop, release, s3):
    """The manual's commands as they are, but for the bucket's address and keys, and the interval."""
    set_up, list_backups, restore = manual_blocks("Back up to S3 and restore")
    guide = (ROOT / "docs/PRODUCTION.md").read_text()
    settings = guide[guide.index("[s3]\n") :].partition("END_OF_FILE")[0]
    set_up = f"cat > rclone.conf <<END_OF_FILE\n{settings}END_OF_FILE\n{set_up}"
    for example, real in {
        "https://s3.example.com": s3.endpoint,
        "ACCESS_KEY": s3.access_key,
        "SECRET_KEY": s3.secret_key,
    }.items():
        set_up = set_up.replace(example, real)
    store.terminal(set_up.replace("helm install", "helm install --set backups.every=10s"))
    application = Application(shop, release)

    def backups():
        return store.terminal(list_backups).split()

    def problems():
        return json.dumps(release.status()["problems"])

    wait_until(backups, "a backup is in the bucket")
    rounds, count = application.finish(), len(backups())
    wait_until(lambda: len(backups()) > count + 2, "a backup has the last write")
    original = release.status()["cluster_id"]

    assert "BACKUP" not in problems()

    s3.stop()
    wait_until(lambda: "BACKUP_COPY_FAILS" in problems(), "the status shows that S3 is down")
    release.helm("uninstall kv")
    store.kubectl("delete pvc,secret --all")
    s3.start()
    store.terminal(restore)
    release.await_rollout()

    release.assert_voters(3)
    restored = release.status()["cluster_id"]
    assert restored != original
    for pod in release.nodes():
        assert cli(store, pod, "LRANGE", "numbers", "0", "-1").split() == [
            str(number + 1) for number in range(rounds)
        ]

    wait_until(lambda: restored in backups()[-1], "the new cluster's backup is in the bucket")
    cli(store, "kv-0", "SET", "after", "restore")  # a write that no backup has yet
    s3.stop()
    store.kubectl("delete pvc data-kv-2 --wait=false")
    replace(release, "kv-2")

    assert cli(store, "kv-2", "GET", "after") == "restore"
    assert release.status()["cluster_id"] == restored


def test_helm_release_of_0_9_0_upgrades_in_place(store, shop, release, tmp_path):
    chart = images.run("git", "-C", ROOT, "archive", f"{RELEASES['0.9.0']}:deploy/helm")
    images.run("tar", "-xC", tmp_path, stdin=chart)
    values = {"image": "kv-store:0.9.0", "users": {"rules": ["user app on >one ~app:* +@all"]}}
    release.helm(f"install kv {tmp_path} -f -", values)
    release.await_rollout()
    application = Application(shop, release)

    def lasting():
        claims = [each["metadata"]["uid"] for each in store.get("persistentvolumeclaims")["items"]]
        address = store.get("services/kv-store")["spec"]["clusterIP"]
        return claims, address, store.secret("kv-store"), release.status()["cluster_id"]

    before = lasting()

    release.upgrade("--set image=kv-store")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store"}
    assert lasting() == before
    assert logs_in(store.pod("kv-0"), username="app", password="one")
    release.assert_voters(3)
    assert_sentinel_and_cluster_clients_write(application, release)
    application.finish()


def test_helm_chart_works_as_a_subchart(store, release, tmp_path):
    """The parent has a service with the release's name. The user is one as OpenShift assigns it."""
    user = 1000650000
    sidecar = {
        "name": "sidecar",
        "image": "kv-store",
        "command": ["tini", "--", "sleep", "infinity"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "data", "mountPath": "/node", "readOnly": True}],
    }
    values = {
        "nameOverride": "kv",
        "podSecurityContext": {"runAsUser": user, "fsGroup": user},
        "extraContainers": [sidecar],
    }
    spec = {"selector": {"app": "shop"}, "ports": [{"port": 80}]}
    files = {
        "Chart.yaml": {"apiVersion": "v2", "name": "shop", "version": "1.0.0"},
        "values.yaml": {"kv-store": values},
        "templates/service.yaml": {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "shop"},
            "spec": spec,
        },
    }
    shutil.copytree(ROOT / "deploy/helm", tmp_path / "charts/kv-store")
    (tmp_path / "templates").mkdir()
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content))
    subchart = Release(store, "shop-kv")

    release.helm(f"install shop {tmp_path} --wait")
    cli(store, "shop-kv-0", "SET", "key", "value")
    release.helm(f"upgrade shop {tmp_path} --set kv-store.size=5")
    subchart.await_rollout()

    subchart.assert_voters(5)
    assert cli(store, "shop-kv-4", "GET", "key") == "value"
    owner = store.execute("shop-kv-0", "sidecar", "stat", "--format=%u", "/node/identity.json")
    assert int(owner) == user
    assert store.get("services/shop")["spec"]["selector"] == spec["selector"]


def test_rolling_update_waits_while_a_node_is_down(store, release, application):
    take_down(store, "kv-0")
    before = release.nodes()

    refusal = release.upgrade("--set image=kv-store:next", fails=True)

    assert "nothing was changed" in refusal
    assert "kv-0" in store.kubectl("logs job/kv-before-upgrade")
    assert not any(pod.is_deleted for pod in before.values())

    store.kubectl("rollout restart statefulset kv")
    wait_until(lambda: "keeps running" in store.log("kv-2", "kv"), "kv-2 waits")
    application.assert_writes(200)  # longer than the default grace period

    assert release.nodes() == before

    store.kubelet.held.clear()
    release.await_rollout()

    assert all(pod.is_over for pod in before.values())
    release.assert_voters(3)


def test_helm_upgrade_with_a_wrong_image_name_stops_at_most_one_node(store, release, application):
    before = release.nodes()

    release.upgrade("--set image=kv-stroe --timeout=20s", fails=True)

    assert release.nodes() == before

    release.upgrade("--set image=kv-stroe --no-hooks")
    wait_until(lambda: images_of(release).get("kv-2") == "kv-stroe", "kv-2 is replaced")
    application.assert_writes(100)
    release.helm("rollback kv 1")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store"}
    assert not before["kv-0"].is_deleted
    assert not before["kv-1"].is_deleted
    release.assert_voters(3)


def test_helm_scales_the_cluster_between_three_and_five_voters(store, release, application):
    for size in (5, 3, 5):
        release.upgrade(f"--set size={size}")
        release.await_rollout()
        wait_until(lambda size=size: len(release.nodes()) == size, "the other pods are gone")

        release.assert_voters(size)
        application.assert_writes()

    assert "identity.json" in store.execute("kv-4", "kv", "ls", "/data/removed")

    release.helm("rollback kv")
    release.await_rollout()

    release.assert_voters(3)


def test_scaling_with_kubectl_does_not_change_the_number_of_voters(store, release, application):
    store.kubectl("scale statefulset kv --replicas=5")
    for pod in ("kv-3", "kv-4"):
        wait_until(lambda pod=pod: "does not join" in store.log(pod, "before-start"), "it refuses")

    release.assert_voters(3)

    store.kubectl("scale statefulset kv --replicas=3")
    release.upgrade("--set size=5 --force-conflicts")  # kubectl has come to own the replicas
    release.await_rollout()

    release.assert_voters(5)

    store.kubectl("scale statefulset kv --replicas=3")
    wait_until(lambda: len(release.nodes()) == 3, "two voters are gone")
    machine = store.pod("kv-0").spec["nodeName"]
    try:
        assert "disruption budget" in store.kubectl(f"drain {machine} --timeout=15s", fails=True)
    finally:
        store.kubectl(f"uncordon {machine}")
    release.upgrade("--set size=3 --force-conflicts")
    release.await_rollout()

    release.assert_voters(3)


def test_kubernetes_evicts_only_one_pod_at_a_time_when_machines_are_drained(
    store, release, application
):
    first, second = (store.pod(name).spec["nodeName"] for name in ("kv-0", "kv-1"))
    store.kubelet.held.add("kv-0")
    try:
        store.terminal(manual_commands("drain a machine").replace("MACHINE", first))
        wait_until(lambda: store.pod("kv-0").is_over, "kv-0 is gone")

        assert "disruption budget" in store.kubectl(f"drain {second} --timeout=15s", fails=True)
        assert not store.pod("kv-1").is_deleted

        store.kubelet.held.clear()
        store.kubectl(f"drain {second}")
        release.await_rollout()
    finally:
        store.kubectl(f"uncordon {first} {second}")

    assert not {first, second} & {pod.spec["nodeName"] for pod in release.nodes().values()}

    store.terminal(manual_commands("volume is lost").replace("kv-1", "kv-2"))
    wait_until(lambda: not store.pod("kv-2").is_deleted, "there is a new kv-2")
    release.await_rollout()

    release.assert_voters(3)


def test_password_rotates_without_a_restart(store, release, application):
    old, before = release.password, release.nodes()

    def all_nodes(password, *, accept):
        return all(logs_in(pod, password=password) == accept for pod in before.values())

    release.upgrade("--set auth.password=the-new-password")
    wait_until(lambda: all_nodes("the-new-password", accept=True), "the new password works")

    assert all_nodes(old, accept=True)

    application.switch_password("the-new-password")
    release.upgrade("--set auth.acceptPrevious=false")
    wait_until(lambda: all_nodes(old, accept=False), "the old password is refused")

    release.upgrade("--set auth.password=a-third-password")
    wait_until(lambda: all_nodes("a-third-password", accept=True), "the third password works")

    assert all_nodes("the-new-password", accept=True)
    assert release.nodes() == before
    replace(release, release.status()["primary"])
    release.assert_voters(3)


def test_pods_serve_a_renewed_tls_certificate_without_a_restart(store, shop, release):
    authority = trustme.CA()
    certificate = issue_certificate(authority, store)
    release.install({"tls": {"existingSecret": "certificate"}})
    application = Application(shop, release, authority.cert_pem.bytes().decode())
    before = release.nodes()

    assert served_certificates(release) == {certificate}

    certificate = issue_certificate(authority, store)
    wait_until(
        lambda: served_certificates(release) == {certificate}, "all nodes have the new certificate"
    )

    assert not any(pod.slots["kv"].exits for pod in before.values())

    release.upgrade("--set image=kv-store:next")
    release.await_rollout()

    release.assert_voters(3)
    application.finish()


def test_helm_upgrade_enables_tls_while_a_plaintext_client_keeps_writing(
    store, release, application
):
    certificate = issue_certificate(trustme.CA(), store)
    values = {"tls": {"existingSecret": "certificate"}, "extraArgs": ["--access-optional"]}

    release.upgrade("--no-hooks -f -", values)
    release.await_rollout()

    release.assert_voters(3)
    assert served_certificates(release) == {certificate}


def test_helm_reinstall_keeps_the_data_and_the_password(store, shop, release):
    release.install()
    password, rounds = release.password, Application(shop, release).finish()

    release.helm("uninstall kv")
    wait_until(lambda: not release.nodes(), "the pods are gone")
    release.install()

    release.assert_voters(3)
    assert release.password == password
    assert cli(store, "kv-0", "GET", "counter") == str(rounds)


def test_helm_install_restores_a_scheduled_backup_into_a_new_cluster(store, shop, release):
    """The backup command leaves an orphan each time, which PID 1 has to reap."""
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}
    store.apply({"apiVersion": "v1", **claim})
    volume = {"persistentVolumeClaim": {"claimName": "backups"}}
    command = "--backup-command=sh -c 'sleep 60 & echo $1 >> /backups/copied' sh {}"
    release.install(
        {"backups": {"every": "10s", "keep": 100, "volume": volume}, "extraArgs": [command]}
    )
    rounds = Application(shop, release).finish()

    def copied():
        return store.execute("kv-0", "kv", "sh", "-c", "cat /backups/copied || :").splitlines()

    count = len(copied())
    cli(store, "kv-0", "SET", "last", "write")
    wait_until(lambda: len(copied()) > count + 1, "two more backups are made")
    for pod in release.nodes():
        states = "sh", "-c", "cat /proc/[0-9]*/status || :"
        wait_until(lambda p=pod, s=states: "zombie" not in store.execute(p, "kv", *s), "no zombie")
    file, original = copied()[-1].removeprefix("/backups/"), release.status()["cluster_id"]

    restored = Release(store, "kv2")
    backups = {"every": "1d", "volume": volume}
    restored.install({"restore": {"file": file, "volume": volume}, "backups": backups})

    restored.assert_voters(3)
    assert restored.status()["cluster_id"] != original
    cli(store, "kv2-0", "INCR", "counter")
    for pod in restored.nodes():
        assert cli(store, pod, "GET", "counter") == str(rounds + 1)
        assert cli(store, pod, "LLEN", "numbers") == str(rounds)


def test_kubernetes_manifest_upgrades_a_0_8_0_deployment(store, shop, release):
    old = images.run(
        "git", "-C", ROOT, "show", f"{RELEASES['0.8.0']}:deploy/kubernetes.yaml"
    ).decode()
    store.set_secret("kv-store", {"password": "the-password", "cluster-secret": "0123456789" * 4})
    store.kubectl("apply -f -", old.replace("image: kv-store", "image: kv-store:0.8.0"))
    release.await_rollout()
    application = Application(shop, release)

    store.kubectl("apply --validate=strict -f deploy/kubernetes.yaml")
    release.await_rollout()

    assert {*images_of(release).values()} == {"kv-store"}
    release.assert_voters(3)
    assert_sentinel_and_cluster_clients_write(application, release)
    application.finish()


def test_all_kinds_of_redis_clients_work_from_another_kubernetes_namespace(store, shop, release):
    """Also: users, the NetworkPolicy (which nothing enforces here), and the sidecar's example."""
    rule = "user app on >{} ~app:* +@all"
    release.install({"users": {"rules": [rule.format("one")]}, "networkPolicy": {"enabled": True}})
    application = Application(shop, release)

    assert_sentinel_and_cluster_clients_write(application, release)
    assert logs_in(store.pod("kv-0"), username="app", password="one")

    release.upgrade("-f -", {"users": {"rules": [rule.format("two")]}})

    assert logs_in(store.pod("kv-0"), username="app", password="two")
    assert not logs_in(store.pod("kv-0"), username="app", password="one")

    store.apply(sidecar_example(release))
    wait_until(lambda: int(cli(store, "kv-0", "GET", "example") or 0) > 2, "the example counts")

    assert not store.pod("example").slots["application"].exits
    application.finish()


def test_backup_needs_no_writable_root_file_system(store, release, application):
    batches = [[f"visitor:{uuid.uuid4()}" for _ in range(1000)] for _ in range(80)]
    with redis.Redis(store.pod("kv-0").sandbox.address, password=release.password) as client:
        for keys in batches:
            client.mset(dict.fromkeys(keys, "x"))
        store.execute("kv-0", "kv", "kv-cluster", "backup", "/data/before")
        for keys in batches:
            client.delete(*keys)

    assert "holds" in store.execute("kv-0", "kv", "kv-cluster", "backup", "/data/after")
    assert "Read-only" in store.execute("kv-0", "kv", "sh", "-c", "! touch /tmp/x")


@pytest.mark.parametrize("cluster", [IPV6], indirect=True, ids=["only"])
def test_helm_chart_works_in_an_ipv6_only_cluster(store, release, application):
    assert_sentinel_and_cluster_clients_write(application, release)

    release.upgrade("--set image=kv-store:next")
    release.await_rollout()

    release.assert_voters(3)
