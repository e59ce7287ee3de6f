"""Each operation on the chart, with three real kubelets. README.md says how to run this."""

import json
import re
import shutil

import trustme

from tests.project.lab.counter import INCR_BY_SCRIPT
from tests.project.lab.manual import KUBERNETES, blocks, operation
from tests.project.lab.releases import TIMEOUT, Release
from tests.project.lab.site import archive, run, wait_until
from tests.raft.support.released import LAST_RELEASE, RELEASED
from tests.support.program import ROOT

OLD_IMAGE = f"kv-store:{LAST_RELEASE}"


def read_secrets(release):
    """Return the cluster's secret, its password, and all passwords that its nodes accept."""
    data = release.store.secret("kv-store")
    return data["cluster-secret"], data["password"], data["accepted-passwords"].split()


def logs_in(release, pod, password, user="default"):
    return release.ask(pod, f"--user {user} EXISTS app:key", password) == "0"


def issue_certificate(authority, store):
    """Put a new certificate, with the names that values.yaml asks for, into a secret."""
    issued = authority.issue_cert(f"*.kv.{store.name}.svc", f"kv-store.{store.name}.svc")
    parts = {
        "tls.crt": issued.cert_chain_pems[0],
        "tls.key": issued.private_key_pem,
        "ca.crt": authority.cert_pem,
    }
    files = {name: pem.bytes().decode() for name, pem in parts.items()}
    store.apply("Secret", "certificate", stringData=files)
    return files["tls.crt"].strip()


def served_certificates(release):
    program = "import ssl; print(ssl.get_server_certificate(('127.0.0.1', 6379)))"
    return {release.execute(pod, "python -I", program) for pod in release.pods()}


def assert_all_kinds_of_clients_write(release):
    """From the application's pod, use the service, and the addresses for Sentinel and Cluster clients."""
    script = f"""set -- $(redis-cli -h {release.host(0)} SENTINEL get-master-addr-by-name mymaster)
        redis-cli -h $1 -p $2 SET kind sentinel
        redis-cli -h kv-store.{release.store.name}.svc SET kind plain
        set -- $(redis-cli -h {release.host(1)} CLUSTER SLOTS)
        redis-cli -c -h $3 -p $4 SET kind cluster"""

    execute = "kubectl exec -i example -c application -- sh -e"
    names = " ".join(map(release.host, range(3)))
    resolve = f"for name in {names}; do until getent hosts $name; do sleep 2; done; done"
    release.shop.shell(execute, resolve)  # DNS may still have cached that a new pod is missing.

    output = release.shop.shell(execute, script)

    assert output.split() == ["OK"] * 3


def unpack_chart(release, version):
    """Returns the directory with that release's chart."""
    (directory := release.store.home / version).mkdir()
    run(["tar", "-x"], archive(f"{RELEASED[version].commit}:deploy/helm"), cwd=directory)
    return directory


# ---- Operations on a release with the defaults ---------------------------------------------------


def test_drain_moves_on_only_while_all_other_nodes_are_up(release, counter):
    """The volumes are local, so a drained pod waits for its machine."""
    first, second = release.machine("kv-1"), release.machine("kv-2")
    drain = operation("drain a machine", MACHINE="{}").format

    assert len({first, second, release.machine("kv-0")}) == 3
    try:
        release.shell(drain(first))

        assert "disruption budget" in release.shell(f"{drain(second)} --timeout=15s", fails=True)

        release.shell(f"kubectl uncordon {first} && {drain(second)}")
        counter.assert_counts()
    finally:
        release.shell(f"kubectl uncordon {first} {second}")


def test_node_with_a_lost_volume_is_replaced(release, counter):
    before = release.uids()["kv-1"]

    release.shell(operation("volume is lost"))
    wait_until(lambda: release.uids().get("kv-1", before) != before, "there is a new kv-1")

    release.assert_voters()
    assert_all_kinds_of_clients_write(release)


def test_helm_grows_and_shrinks_the_cluster(release, counter):
    for size in (5, 3, 5):
        release.shell(operation("scale to 5", **{"size=5": f"size={size}"}))
        wait_until(lambda size=size: len(release.pods()) == size, f"there are {size} pods")

        release.assert_voters(size)
        counter.assert_counts()

    assert "identity.json" in release.execute("kv-4", "ls /data/removed")

    release.shell("helm rollback kv")
    wait_until(lambda: len(release.pods()) == 3, "there are 3 pods")


def test_kubectl_scale_does_not_change_the_number_of_voters(release, counter):
    release.shell("kubectl scale statefulset kv --replicas=4")
    wait_until(lambda: "does not join" in release.store.log("kv-3", "before-start"), "it refuses")

    assert len(release.status()["members"]) == 3

    release.shell("kubectl scale statefulset kv --replicas=3")
    release.upgrade("--set size=5 --force-conflicts")  # kubectl now owns the replicas field.
    release.assert_voters(5)
    release.shell("kubectl scale statefulset kv --replicas=3")
    wait_until(lambda: len(release.pods()) == 3, "two voters are gone")
    machine = release.machine("kv-1")
    try:
        drain = f"kubectl drain {machine} --pod-selector app=kv --timeout=15s"
        assert "disruption budget" in release.shell(drain, fails=True)
    finally:
        release.shell(f"kubectl uncordon {machine}")
    release.upgrade("--set size=3 --force-conflicts")


def test_rolling_update_waits_while_a_node_is_down(release, counter):
    with release.without("kv-1"):
        before = release.uids()

        assert "nothing was changed" in release.upgrade(f"--set image={OLD_IMAGE}", fails=True)
        assert "kv-1" in release.shell("kubectl logs job/kv-before-upgrade")

        release.shell("kubectl delete pod kv-2 --wait=false")
        wait_until(lambda: "keeps running" in release.store.log("kv-2"), "kv-2 waits")
        counter.assert_counts(for_s=40)  # longer than the default grace period

        assert release.uids() == before

    wait_until(lambda: release.uids().get("kv-2") not in (None, before["kv-2"]), "kv-2 is new")


def test_wrong_image_name_stops_at_most_one_node(release, counter):
    before, revision = release.uids(), json.loads(release.shell("helm history kv -o json"))

    release.upgrade("--set image=kv-stroe --timeout=20s", fails=True)

    assert release.uids() == before

    release.upgrade("--set image=kv-stroe --no-hooks")
    wait_until(lambda: release.images().get("kv-2") == "kv-stroe", "kv-2 is replaced")
    counter.assert_counts(for_s=20)
    good = [each["revision"] for each in revision if each["status"] == "deployed"][-1]
    release.shell(f"helm rollback kv {good}")
    release.await_rollout()

    assert {*release.images().values()} == {"kv-store"}
    assert {name for name, uid in release.uids().items() if uid != before[name]} == {"kv-2"}


def test_backup_needs_no_writable_root_file_system(release, counter):
    """With this many keys, SQLite uses temporary files."""
    keys = [[f"visitor:{batch}:{n:032}" for n in range(1000)] for batch in range(80)]
    cli = "REDISCLI_AUTH=$(cat /etc/kv-store/password) redis-cli"
    release.execute("kv-0", cli, "".join(f"MSET {' x '.join(each)} x\n" for each in keys))
    release.shell(operation("copy a backup out"))
    release.execute("kv-0", cli, "".join(f"DEL {' '.join(each)}\n" for each in keys))

    assert (release.store.home / "now.kv").stat().st_size > 100_000
    assert "holds" in release.execute("kv-0", "kv-cluster backup /data/after")
    assert "Read-only" in release.execute("kv-0", "touch /tmp/x", fails=True)


def test_password_rotates_without_a_restart(release):
    old, before, counter = release.password, release.uids(), release.start_counter()

    def all_nodes(password, *, accept):
        return all(logs_in(release, pod, password) == accept for pod in before)

    release.shell(operation("change the password", NEW="the-new-password"))
    wait_until(lambda: all_nodes("the-new-password", accept=True), "the new password works")

    assert all_nodes(old, accept=True)

    counter.finish()
    counter = release.start_counter()
    release.shell(operation("revoke the old password"))
    wait_until(lambda: all_nodes(old, accept=False), "the old password is refused")
    release.upgrade("--set auth.password=a-third-password")
    wait_until(lambda: all_nodes("a-third-password", accept=True), "the third password works")

    assert all_nodes("the-new-password", accept=True)
    assert release.uids() == before

    release.replace(release.status()["primary"])
    counter.finish()
    # The overlap also ends without an upgrade. Move its expiry into the past, to save a day.
    read = "kubectl get secret kv-store -o jsonpath='{.data.accepted-passwords}' | base64 -d"
    lines, count = re.subn(r"expires=\d{4}", "expires=2000", release.shell(read))
    patch = json.dumps({"stringData": {"accepted-passwords": lines}})
    release.shell(f"kubectl patch secret kv-store -p '{patch}'")
    wait_until(lambda: all_nodes("the-new-password", accept=False), "the overlap has ended")

    assert count == 1 and all_nodes("a-third-password", accept=True)

    release.upgrade("--force-conflicts")  # This gives the patched field back to Helm.


def test_uninstallation_ends_and_a_new_installation_has_the_data(release):
    """The lab's DNS answers SERVFAIL for names outside the cluster."""
    password, count = release.password, release.start_counter().finish()

    release.shell("helm uninstall kv")
    # This timeout depends on the DNS cache, not on the speed of the guests.
    release.shell("kubectl wait --for=delete pods -l app=kv --timeout=60s")
    release.install()

    assert release.password == password
    assert release.start_counter().finish() > count


# ---- Installations and upgrades ------------------------------------------------------------------


def test_installation_with_tls_users_and_the_sidecar(new_release):
    release, authority, rule = new_release, trustme.CA(), "user app on >{} ~app:* +@all"
    certificate = issue_certificate(authority, release.store)
    values = {"tls": {"existingSecret": "certificate"}, "networkPolicy": {"enabled": True}}
    notes = release.install(values | {"users": {"rules": [rule.format("one")]}})
    counter, before = (
        release.start_counter(None, authority.cert_pem.bytes().decode()),
        release.uids(),
    )

    output = release.shell("\n".join(re.findall(r"(?m)^  kubectl .*", notes)))

    assert "3 nodes tolerate 1 failure" in output and output.endswith(release.password)
    assert f"KV_ENDPOINTS={','.join(f'{release.host(n)}:6379' for n in range(3))}" in notes
    assert served_certificates(release) == {certificate}
    assert logs_in(release, "kv-0", "one", "app")

    certificate = issue_certificate(authority, release.store)
    release.upgrade(values={"users": {"rules": [rule.format("two")]}})
    wait_until(lambda: served_certificates(release) == {certificate}, "the certificate is renewed")

    assert logs_in(release, "kv-0", "two", "app") and not logs_in(release, "kv-0", "one", "app")
    assert release.uids() == before and not any(release.restarts().values())

    release.replace(release.status()["primary"])
    release.assert_voters()
    counter.finish()


def test_last_release_is_upgraded_and_rolled_back(new_release):
    release = new_release
    release.shell(f"helm install kv {unpack_chart(release, LAST_RELEASE)} --set image={OLD_IMAGE}")
    release.await_rollout()
    counter, secrets = release.start_counter(request=INCR_BY_SCRIPT), read_secrets(release)
    hold, let_go = blocks(KUBERNETES, "Try a release first")[0].splitlines()
    upgrade = operation("upgrade, or change", **{"kv-store:NEW": "kv-store"})

    release.shell(f"{hold}\n{upgrade}")
    release.await_rollout()

    assert [*release.images().values()] == [OLD_IMAGE, "kv-store", "kv-store"]

    release.shell(f"{operation('roll back')}\n{let_go}")
    release.await_rollout()

    assert {*release.images().values()} == {OLD_IMAGE}

    release.shell(upgrade)
    release.assert_voters()

    assert {*release.images().values()} == {"kv-store"}
    assert read_secrets(release) == secrets
    counter.finish()


def test_helm_release_of_level_10_is_stopped_and_upgraded_and_gets_tls(new_release):
    release = new_release
    values = {"image": "kv-store:0.9.0", "users": {"rules": ["user app on >one ~app:* +@all"]}}
    release.shell(f"helm install kv {unpack_chart(release, '0.9.0')} -f -", json.dumps(values))
    release.await_rollout()
    release.ask("kv-0", "SET counter 1000")

    def lasting():
        claims = [each["metadata"]["uid"] for each in release.store.get("pvc")["items"]]
        address = release.store.get("service kv-store")["spec"]["clusterIP"]
        return claims, address, read_secrets(release), release.status()["cluster_id"]

    before, pods = lasting(), release.uids()

    release.upgrade("--set image=kv-store", fails=True)

    assert operation("too old") in release.shell("kubectl logs job/kv-before-upgrade")
    assert release.uids() == pods

    release.shell(operation("too old"))
    release.upgrade("--set image=kv-store")
    release.assert_voters()
    counter = release.start_counter()

    assert counter.first == 1000
    assert {*release.images().values()} == {"kv-store"}
    assert lasting() == before
    assert logs_in(release, "kv-0", "one", "app")
    assert_all_kinds_of_clients_write(release)

    certificate = issue_certificate(trustme.CA(), release.store)
    values = {"tls": {"existingSecret": "certificate"}, "extraArgs": ["--access-optional"]}
    release.upgrade("--no-hooks", values)
    release.assert_voters()

    assert served_certificates(release) == {certificate}
    counter.finish()


def test_manifest_upgrades_that_of_the_last_release(new_release):
    release, (create,) = new_release, blocks(KUBERNETES, "Without Helm")
    old = run(["git", "show", f"{RELEASED[LAST_RELEASE].commit}:deploy/kubernetes.yaml"]).decode()
    old = old.replace("image: kv-store", f"image: {OLD_IMAGE}")
    release.shell(create.replace("deploy/kubernetes.yaml", "-"), old)
    release.await_rollout()
    counter = release.start_counter()

    release.shell(create.splitlines()[-1])
    release.assert_voters()

    assert {*release.images().values()} == {"kv-store"}
    assert_all_kinds_of_clients_write(release)
    counter.finish()


def test_chart_works_as_a_subchart(new_release):
    """The parent chart has a service named like the release. The user id is as on OpenShift."""
    user, parent = 1000650000, new_release.store.home / "shop"
    sidecar = {
        "name": "sidecar",
        "image": "kv-store",
        "imagePullPolicy": "IfNotPresent",
        "command": ["tini", "--", "sleep", "infinity"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "data", "mountPath": "/node", "readOnly": True}],
    }
    ids = {"runAsUser": user, "fsGroup": user}
    values = {"nameOverride": "kv", "podSecurityContext": ids, "extraContainers": [sidecar]}
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop"}}
    spec = {"selector": {"app": "shop"}, "ports": [{"port": 80}]}
    shutil.copytree(ROOT / "deploy/helm", parent / "charts/kv-store")
    (parent / "templates").mkdir()
    (parent / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    (parent / "values.yaml").write_text(json.dumps({"kv-store": values}))
    (parent / "templates/service.yaml").write_text(json.dumps(service | {"spec": spec}))
    release = Release(new_release.store, new_release.shop, "shop-kv")

    release.shell(f"helm install shop {parent} --wait {TIMEOUT}")
    counter = release.start_counter()
    release.shell(f"helm upgrade shop {parent} --set kv-store.size=5")

    release.assert_voters(5)
    owner = release.shell("kubectl exec shop-kv-0 -c sidecar -- stat -c %u /node/identity.json")
    assert int(owner) == user
    assert release.store.get("service shop")["spec"]["selector"] == spec["selector"]
    counter.finish()


# ---- Restores ------------------------------------------------------------------------------------


def test_backups_reach_s3_and_a_new_installation_restores_them(new_release, s3):
    """Runs the manual's commands, with another bucket address, keys and backup interval."""
    release = new_release
    set_up, list_backups, restore = blocks(KUBERNETES, "Back up to S3 and restore")
    settings = re.search(r"(?s)\[s3\]\n.*?\n(?=END)", (ROOT / "docs/PRODUCTION.md").read_text())[0]
    release.shell(f"cat > rclone.conf <<END\n{settings}END")
    release.shell(set_up.replace("helm install", "helm install --set backups.every=20s"))
    count, original = release.start_counter().finish(), release.status()["cluster_id"]

    def backups():
        return sorted(release.shell(list_backups).split())

    def cut_off_the_bucket():
        wrong = settings.replace("https://s3.example.com", "http://127.0.0.1:9")
        release.store.apply("Secret", "rclone", stringData={"rclone.conf": wrong})

    def problems():
        return json.dumps(release.status()["problems"])

    known = len(backups())
    wait_until(lambda: len(backups()) > known + 2, "a backup has the last write")

    assert "BACKUP" not in problems()

    release.shell(
        operation("drain a machine", MACHINE=release.machine("kv-0")) + " --dry-run=server"
    )
    cut_off_the_bucket()
    wait_until(lambda: "BACKUP_COPY_FAILS" in problems(), "the status shows that S3 is down")
    release.shell(f"helm uninstall kv && kubectl delete pvc,secret --all {TIMEOUT}")
    release.shell(restore)
    release.assert_voters()
    restored, counter = release.status()["cluster_id"], release.start_counter()

    assert restored != original and counter.first >= count

    wait_until(lambda: restored in backups()[-1], "the new cluster's backup is in the bucket")
    cut_off_the_bucket()
    release.shell("kubectl delete pvc data-kv-2 --wait=false")
    release.replace("kv-2")

    assert release.status()["cluster_id"] == restored
    counter.finish()


def test_new_installation_restores_a_scheduled_backup_from_a_volume(new_release):
    """The pods share the volume's machine. The backup command leaves orphans for PID 1 to reap."""
    release, volume = new_release, {"persistentVolumeClaim": {"claimName": "backups"}}
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    release.store.apply("PersistentVolumeClaim", "backups", spec=spec)
    command = "--backup-command=sh -c 'sleep 60 & echo $1 >> /backups/copied' sh {}"
    machine = {
        "kubernetes.io/hostname": release.store.get("nodes")["items"][-1]["metadata"]["name"]
    }
    backups = {"every": "20s", "keep": 100, "volume": volume}
    release.install({"backups": backups, "extraArgs": [command], "nodeSelector": machine})
    count, original = release.start_counter().finish(), release.status()["cluster_id"]

    def copied():
        return release.execute("kv-0", "cat /backups/copied || true").splitlines()

    def has_zombies(pod):
        return "zombie" in release.execute(pod, "cat /proc/[0-9]*/status || true")

    known = len(copied())
    wait_until(lambda: len(copied()) > known + 1, "two more backups are made")
    wait_until(lambda: not any(map(has_zombies, release.pods())), "no pod has a zombie")
    file = copied()[-1].removeprefix("/backups/")
    release.shell("helm uninstall kv")

    release.shell(operation("restore a backup", FILE=file, CLAIM="backups"))

    restored = Release(release.store, release.shop, "kv2")
    restored.assert_voters()
    counter = restored.start_counter()
    assert restored.status()["cluster_id"] != original and counter.first >= count
    counter.finish()
