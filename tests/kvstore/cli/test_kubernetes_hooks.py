"""The Helm chart's hooks and restore flags, without Kubernetes. ``make lab`` runs them in pods."""

import itertools
import socket
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

import pytest

from kvstore.cli import kubernetes_hooks as hooks
from kvstore.client.login import Login
from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.reports import MemberReport, NodeReport
from kvstore.manager import node_client
from kvstore.manager.pod_cluster import PodCluster
from kvstore.manager.ports import find_free_ports
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.settings.address import Address
from kvstore.settings.config import EXIT_REMOVED
from kvstore.text.progress_reports import ManagerError, silent
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Process, ask, eventually


def status_of(size, down=(), *, has_primary=True):
    members = tuple(MemberReport(f"kv-{n}", f"m{n}", "h", n, True) for n in range(size))
    up = {"alive": True, "role": "SECONDARY", "cluster_id": "c", "voters": size}
    nodes = tuple(
        NodeReport(f"kv-{n}", n, **({} if n in down else {**up, "follows": has_primary}))
        for n in range(size)
    )
    primary = "kv-1" if has_primary else None
    return ClusterStatus(has_primary, primary, 0, "c", nodes, members if has_primary else ())


@pytest.mark.parametrize(
    ("status", "must_wait"),
    [
        pytest.param(status_of(3), False, id="all up"),
        pytest.param(status_of(3, [0]), True, id="another is down"),
        pytest.param(status_of(3, [2]), False, id="itself is down"),
        pytest.param(status_of(5, [0]), False, id="one of five is down"),
        pytest.param(status_of(5, [3, 4]), True, id="two of five are down"),
        pytest.param(status_of(3, [0], has_primary=False), True, id="an election"),
        pytest.param(status_of(3, [0, 1], has_primary=False), False, id="no majority"),
        pytest.param(status_of(2, [0]), False, id="no member"),
    ],
)
def test_stop_hook_delays_shutdown_only_while_the_majority_needs_the_node(status, must_wait):
    assert bool(hooks.stop_risk(status, "kv-2")) == must_wait


def wait_through(statuses, **options):
    """Run the preStop hook of kv-2 through ``statuses``. Return its wait time and its messages."""
    now, said = [0.0], []

    def sleep(seconds):
        now[0] += seconds

    hooks.before_stop(
        iter(statuses).__next__, "kv-2", said.append, clock=lambda: now[0], sleep=sleep, **options
    )
    return now[0], said


def test_prestop_hook_waits_while_stopping_would_break_the_majority():
    seconds, said = wait_through([*[status_of(3, [0])] * 1000, status_of(3)])

    assert seconds == 1000
    assert said == ["kv-2 keeps running for now: it takes 2 of 3 voters, and 1 would be left."]


def test_prestop_hook_gives_up_soon_if_the_cluster_has_no_primary():
    seconds, _ = wait_through(itertools.repeat(status_of(3, has_primary=False)))

    assert seconds == hooks.OUTAGE_S_MAX + hooks.POLL_S


def test_prestop_hook_keeps_waiting_while_another_voter_is_loading_its_data():
    down = status_of(3, [0], has_primary=False)
    rows = (replace(down.nodes[0], loading=count / 1000) for count in range(1000))
    loading = [replace(down, nodes=(row, *down.nodes[1:])) for row in rows]

    seconds, _ = wait_through([*loading, status_of(3)])

    assert seconds == 1000


@pytest.mark.parametrize(
    ("node_id", "expected"),
    [("kv-2", False), ("kv-3", True), ("kv-10", True), ("10.0.0.1-6379", False), ("kv-a-4", False)],
)
def test_scale_down_selects_only_the_surplus_pods_of_the_stateful_set(node_id, expected):
    assert hooks.is_beyond(node_id, "kv", 3) == expected


def test_new_pod_beyond_the_replica_count_does_not_join(tmp_path):
    hooks.before_start(ClusterOperator(), "kv-2", 3, tmp_path, silent)

    with pytest.raises(ManagerError, match="kv-3 does not join, because the size is 3"):
        hooks.before_start(ClusterOperator(), "kv-3", 3, tmp_path, silent)


class Pods:
    """Local processes that stand in for pods, started with the chart's flags."""

    def __init__(self, stack, directory):
        self._stack, self.directory = stack, directory
        self.addresses = [Address("127.0.0.1", port) for port in find_free_ports(4)]
        self.cluster = ClusterOperator(self.addresses[:3], timeout_s=WAIT_TIMEOUT_S)
        self.secret = directory / "cluster-secret"
        self.secret.write_text("sixteen letters or more")

    def start(self, number, *flags, size=3):
        process = Process(
            self.directory,
            f"--node-id=kv-{number}",
            f"--port={self.addresses[number].port}",
            f"--data-dir=kv-{number}",
            f"--bootstrap-expect={size}",
            *flags,
            f"--cluster-secret-file={self.secret}",
            "--join=" + ",".join(map(str, self.addresses[:size])),
        )
        self._stack.enter_context(process.popen)
        self._stack.callback(process.popen.kill)
        return process

    def await_members(self, count):
        def have_joined():
            return self.cluster.status().voters == count

        eventually(have_joined, f"{count} nodes vote")
        return self.cluster.await_ready()

    def ask_primary(self, line):
        def answer():
            with suppress(OSError, StopIteration):
                status = self.cluster.status()
                found = ask(status.node(status.primary).address, line)
                return found["status"] != "ERROR" and found
            return None

        return eventually(answer, line)


@pytest.fixture(autouse=True)
def _restore_login(monkeypatch):
    """Restore the login and the secret after the test, because the hooks set them globally."""
    monkeypatch.setattr(node_client, "_secret", None)
    monkeypatch.setattr(node_client, "_login", Login())


@pytest.fixture
def pods(tmp_path):
    with ExitStack() as stack:
        yield Pods(stack, tmp_path)


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--primary",)], ids=["alone", "with primary"])
def test_pods_that_all_restore_the_same_backup_form_one_cluster(pods, flags):
    old = pods.start(0, "--data-dir=old", size=1)
    pods.ask_primary("SET old data")
    pods.cluster.backup(pods.directory / "monday.kv", silent)
    old.popen.kill()
    old.exit_status()

    for number in (2, 1):
        pods.start(number, "--restore-from=monday.kv", *flags).await_output("waiting for")
    pods.start(0, "--restore-from=monday.kv", *flags)

    status = pods.await_members(3)
    assert len({node.cluster_id for node in status.nodes}) == 1
    assert pods.ask_primary("GET old")["value"] == "data"


@pytest.mark.cluster
def test_hooks_delete_the_users_that_the_values_no_longer_list(pods):
    acl, said = pods.directory / "users.acl", []
    acl.write_text("user one on >pw +@all\nuser two on >pw +@all\n")
    for number in range(3):
        pods.start(number, f"--acl-file={acl}", f"--password-file={pods.secret}")
    pods.cluster = PodCluster(pods.addresses[:3], pods.secret, WAIT_TIMEOUT_S)
    pods.await_members(3)

    acl.write_text("user one on >pw +@all\nuser three on >pw +@all\n")
    pods.cluster.set_users(acl, said.append)
    for _ in range(2):
        pods.cluster.delete_users(acl, said.append)

    assert [each.rpartition(": ")[2] for each in said[1:]] == ["two.", "one, three."]


@pytest.mark.cluster
@pytest.mark.slow
def test_pod_removed_by_scaling_down_rejoins_as_a_new_member_after_scaling_up(pods):
    """This also covers removing the primary, a disabled default user, and jobs that run twice."""
    *_, last = [pods.start(number) for number in range(4)]
    old_id = pods.await_members(4).member("kv-3").member_id
    data = pods.directory / "kv-3"
    hooks.before_start(pods.cluster, "kv-3", 3, data, silent)  # a member may always start

    pods.cluster.failover("kv-3", silent)
    pods.cluster = PodCluster(pods.addresses[:3], pods.secret, WAIT_TIMEOUT_S)
    acl = pods.directory / "users.acl"
    acl.write_text("user default off\nuser admin on >the-password ~* &* +@all\n")

    for _ in range(2):
        pods.cluster.set_users(acl, silent)
        hooks.shrink(pods.cluster, "kv", 3, silent, needs_all=True)

    assert ask(pods.addresses[0], "GET a")["code"] == "AUTH"
    assert last.exit_status() == EXIT_REMOVED
    pods.await_members(3)

    def is_refused():
        try:
            hooks.before_start(pods.cluster, "kv-3", 3, data, silent)
        except ManagerError:
            return True
        return False

    eventually(is_refused, "it is beyond the size")
    assert [each.name for each in data.iterdir()] == ["removed"]
    hooks.before_start(pods.cluster, "kv-3", 5, data, silent)
    pods.start(3)
    assert pods.await_members(4).member("kv-3").member_id != old_id


@pytest.mark.parametrize(("needs_all", "size"), [(True, 5), (False, 3)], ids=["upgrade", "shrink"])
def test_helm_upgrade_is_refused_while_a_node_that_must_stay_is_down(monkeypatch, needs_all, size):
    status = status_of(5, [0])
    down = replace(status.nodes[0], problem="does not answer")
    cluster = ClusterOperator(timeout_s=-1)
    monkeypatch.setattr(cluster, "status", lambda: replace(status, nodes=(down,)))

    # a rollback may be what fixes the node, so it is allowed
    hooks.shrink(cluster, "kv", 5, silent, needs_all=False)
    with pytest.raises(
        ManagerError, match=r"nothing was changed.*kv-0 does not answer.*--no-hooks"
    ):
        hooks.shrink(cluster, "kv", size, silent, needs_all=needs_all)


def test_helm_upgrade_is_refused_while_nodes_below_level_11_run(monkeypatch):
    status = status_of(3, [0, 1, 2])
    old = tuple(replace(node, version="0.9.0") for node in status.nodes)
    cluster = ClusterOperator(timeout_s=-1)
    monkeypatch.setattr(cluster, "status", lambda: replace(status, nodes=old))

    with pytest.raises(ManagerError, match=r"nothing was changed.*delete pods -l app=kv "):
        hooks.shrink(cluster, "kv", 3, silent, needs_all=True)


def test_helm_rollback_may_not_remove_members_while_the_cluster_has_no_primary(monkeypatch):
    cluster = ClusterOperator(timeout_s=-1)
    monkeypatch.setattr(cluster, "status", lambda: status_of(5, has_primary=False))

    hooks.shrink(cluster, "kv", 5, silent, needs_all=False)
    with pytest.raises(ManagerError, match="nothing was changed"):
        hooks.shrink(cluster, "kv", 3, silent, needs_all=False)


# ---- No cluster yet, can't ask, no majority ------------------------------------------------------

DNS_ERRORS = {"unknown": socket.EAI_NONAME, "fails": socket.EAI_AGAIN}


@pytest.fixture
def run_hook(monkeypatch, tmp_path, capsys):
    """Return a function that runs a hook with a fake DNS and a state for each pod.

    A pod is "unknown" to DNS or "down", or its DNS "fails" or is "empty". A pair gives separate
    states for the pod's relative and absolute names.
    """
    monkeypatch.setattr(hooks, "PodCluster", partial(PodCluster, timeout_s=-1))
    monkeypatch.setenv("POD", "kv-2")
    monkeypatch.setenv("KV_ENDPOINTS", ",".join(f"kv-{n}.kv.shop.svc:6379" for n in range(3)))
    monkeypatch.setenv("KV_PASSWORD_FILE", str(tmp_path / "password"))

    def run(hook, states, *variables, has_secret=True):
        def resolve(host, *_, **__):
            state = states[int(host[3])] if host.startswith("kv-") else None
            if isinstance(state, tuple):
                state = state[host.endswith(".shop.svc.example.org.")]
            if "empty" in states or state in DNS_ERRORS:
                raise socket.gaierror(DNS_ERRORS.get(state, socket.EAI_NONAME), "no address")
            if state == "down":
                raise ConnectionRefusedError("connection refused")
            return [
                (socket.AF_INET, socket.SOCK_STREAM, 0, f"{host}.example.org", ("127.0.0.1", 0))
            ]

        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        for name in variables:
            monkeypatch.setenv(name, "yes")
        for name in ("password", "cluster-secret") * has_secret:
            (tmp_path / name).write_text("sixteen-letters-or-more")
        return hooks.main([hook, "--size=3"]), "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("hook", "states", "status", "text"),
    [
        ("before-upgrade", ["unknown"] * 3, 0, "no cluster yet"),
        ("before-rollback", ["unknown"] * 3, 0, "no cluster yet"),
        ("before-upgrade", ["fails"] * 3, 1, "can't ask right now"),
        ("before-rollback", ["fails"] * 3, 1, "can't ask right now"),
        ("before-upgrade", ["unknown", "unknown", "fails"], 1, "can't ask right now"),
        ("before-upgrade", [("fails", "unknown")] * 3, 0, "no cluster yet"),
        ("before-upgrade", [("unknown", "fails")] * 3, 1, "can't ask right now"),
        ("before-upgrade", ["unknown", "unknown", ("fails", "known")], 1, "can't ask right now"),
        ("before-upgrade", ["empty"] * 3, 1, "can't ask right now"),
        ("before-upgrade", ["down"] * 3, 1, "kubectl delete pods -l app=kv"),
        ("before-upgrade", ["unknown", "unknown", "down"], 1, "No majority"),
        ("before-rollback", ["down"] * 3, 0, ""),
    ],
)
def test_helm_hook_reports_why_no_node_answers(run_hook, hook, states, status, text):
    found, output = run_hook(hook, states)

    assert (found, text in output) == (status, True), output


@pytest.mark.parametrize(
    ("variables", "has_secret", "status", "text"),
    [
        ([], False, 0, "no cluster yet"),
        ([], True, 0, "no cluster yet"),
        (["PASSWORD_IS_RANDOM"], False, 0, "no cluster yet"),
        (["KV_STORE_SERVICE_HOST"], True, 1, "can't ask right now"),
        (["KV_STORE_SERVICE_HOST", "PASSWORD_IS_RANDOM"], True, 1, "auth.existingSecret=kv-store"),
    ],
)
def test_helm_hook_tolerates_a_dns_failure_only_on_the_first_deployment(
    run_hook, variables, has_secret, status, text
):
    found, output = run_hook(
        "before-upgrade", ["fails"] * 3, "MAY_BE_FIRST_SYNC", *variables, has_secret=has_secret
    )

    assert (found, text in output) == (status, True), output


def without_names(dns):
    nodes = tuple(NodeReport(f"kv-{n}", n, host=f"kv-{n}.kv", dns=dns) for n in range(3))
    return ClusterStatus(False, None, 0, None, nodes, ())


def test_upgrade_goes_ahead_once_dns_has_forgotten_the_deleted_pods(monkeypatch):
    statuses, said = [without_names(None), without_names("unknown name")], []
    cluster = ClusterOperator(timeout_s=-1)
    monkeypatch.setattr(cluster, "status", lambda: statuses.pop(0))

    hooks.shrink(cluster, "kv", 3, said.append, needs_all=True)

    assert "no cluster" in said[0]


@pytest.mark.parametrize(
    ("dns", "serves", "seconds"),
    [("fails", True, 1000), ("fails", False, hooks.OUTAGE_S_MAX + 1), ("unknown name", True, 0)],
)
def test_prestop_hook_waits_out_a_dns_failure_if_the_node_is_serving(dns, serves, seconds):
    statuses = [*[without_names(dns)] * 1000, status_of(3)]

    assert wait_through(statuses, is_node_serving=lambda: serves)[0] == seconds


def test_kubernetes_hook_falls_back_to_connecting_without_the_cluster_secret(monkeypatch, tmp_path):
    (tmp_path / "secret").write_text("sixteen letters or more")
    asked_with_secret = []

    def status(_):
        asked_with_secret.append(node_client._secret is not None)
        return status_of(3, range(3), has_primary=False) if asked_with_secret[-1] else status_of(3)

    monkeypatch.setattr(ClusterOperator, "status", status)
    cluster = PodCluster([], tmp_path / "secret")

    assert cluster.status().healthy
    assert cluster.status().healthy
    assert asked_with_secret == [True, False, False]
