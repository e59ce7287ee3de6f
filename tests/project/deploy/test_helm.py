"""Tests of the rendered Helm chart. ``make lab`` installs the chart in a real Kubernetes."""

import base64
import functools
import json
import re
import shutil
import subprocess
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from kvstore.settings.parsing import parse_settings
from kvstore.settings.passwords import read_password_expiries, select_unexpired
from kvstore.version import VERSION
from tests.support.program import ROOT

yaml = pytest.importorskip("yaml")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("helm"), reason="needs helm")]

CHART = ROOT / "deploy/helm"
CLAIM = {"persistentVolumeClaim": {"claimName": "backups"}}
EVERYTHING = {
    "size": 5,
    "memory": "4Gi",
    "storage": {"size": "20Gi", "className": "fast"},
    "auth": {"password": 'it\'s-#1:{"x"}'},
    "users": {"rules": ["user app on >secret ~app:* +@all"]},
    "tls": {"existingSecret": "certificate"},
    "backups": {"every": "6h", "keep": 3, "volume": CLAIM},
    "restore": {"file": "monday: 1.kv", "volume": CLAIM},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True, "clients": [{"namespaceSelector": {}}]},
    "extraArgs": ["--backup-command=sh -c 'echo: \"$1\"' sh {}"],
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "serviceAccountName": "uploader",
    "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
    "topologySpreadConstraints": [{"maxSkew": 2, "topologyKey": "rack"}],
    "resources": {"limits": {"cpu": 2}},
    "commonLabels": {"team": "shop"},
    "commonAnnotations": {"owner": "shop: 1"},
    "podLabels": {"tier": "data"},
    "podAnnotations": {"backup": "true"},
    "service": {"annotations": {"internal": "true"}},
    "hooks": {
        "resources": {"limits": {"cpu": "200m"}},
        "podLabels": {"mesh": "no"},
        "podAnnotations": {"inject": "false"},
    },
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraEnvFrom": [{"secretRef": {"name": "s3"}}],
    "extraVolumes": [{"name": "tools", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "tools", "mountPath": "/tools"}],
}
CONTAINERS = {
    "extraContainers": [{"name": "upload", "image": "rclone"}],
    "extraInitContainers": [{"name": "download", "args": ["{{ .Values.restore.file }}"]}],
}
BOTH = pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])


def helm(*args, values, chart=CHART):
    command = ["helm", *args, chart, "--namespace=store", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(values, *flags, chart=CHART):
    """Render the chart, and return its Kubernetes objects by kind and name."""
    return dict(_render(json.dumps(values), flags, chart))


@functools.cache
def _render(values, flags, chart):
    done = helm("template", "kv", *flags, values=json.loads(values), chart=chart)
    assert done.returncode == 0, done.stderr
    found = [*filter(None, yaml.safe_load_all(done.stdout))]
    objects = {(each["kind"], each["metadata"]["name"]): each for each in found}
    assert len(objects) == len(found)
    return objects


def parent_chart(directory, *aliases):
    """Create a chart that depends on ours once for each alias."""
    shutil.copytree(CHART, directory / "charts/kv-store")
    needs = [
        {"name": "kv-store", "version": "*", "alias": each, "condition": f"{each}.enabled"}
        for each in aliases
    ]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": needs}
    (directory / "Chart.yaml").write_text(json.dumps(chart))
    return directory


def pod_specs(objects):
    return [
        each["spec"]["template"]["spec"]
        for each in objects.values()
        if "template" in each.get("spec", ())
    ]


@BOTH
def test_helm_chart_passes_lint(values):
    done = helm("lint", "--strict", values=values)

    assert done.returncode == 0, done.stdout


def test_helm_chart_has_a_schema_for_every_value():
    chart, values = (
        yaml.safe_load((CHART / name).read_text()) for name in ("Chart.yaml", "values.yaml")
    )
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]

    assert chart["version"] == chart["appVersion"] == VERSION
    assert schema.keys() == {"global", "enabled", *values}
    for name, each in schema.items():
        assert "properties" not in each or each["properties"].keys() == values[name].keys()


def test_kubernetes_manifest_matches_the_rendered_helm_chart():
    generated = subprocess.check_output([ROOT / "deploy/helm/manifest.sh"], text=True)

    assert (ROOT / "deploy/kubernetes.yaml").read_text() == generated, "run `make manifest`"


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"size": 4}, "size.*3, 5"),
        ({"replicas": 5}, "replicas"),
        ({"memory": "1G"}, "memory"),
        ({"memory": "256Mi"}, "at least 512Mi"),
        ({"auth": {"password": "two words"}}, "password"),
        ({"auth": {"password": "x", "existingSecret": "y"}}, "put the password into that secret"),
        ({"users": {"rules": ["app on"]}}, "rules"),
        ({"users": {"rules": ["user a on"], "existingSecret": "y"}}, "put the rules into"),
        ({"extraArgs": ["--max-memory=4gb"]}, "set memory"),
        ({"backups": {"every": "daily"}}, "every"),
        ({"backups": {"volume": CLAIM}}, "set backups.every"),
        ({"restore": {"file": "monday.kv"}}, "set that to the volume"),
        ({"users": {"rules": ["user default off"]}}, "turns the user default off"),
        ({"users": {"rules": ["user default on >x OFF +@all"]}}, "turns the user default off"),
        ({"podLabels": {"app": "shop"}}, "use another label"),
        ({"enabled": False}, "a condition"),
        ({"fullnameOverride": "a.b"}, "a letter, then"),
        ({"resources": {"limits": {"memory": "256Mi"}}}, "at least 512Mi"),
        ({"resources": {"requests": {"memory": "2Gi"}}}, "raise resources.limits.memory"),
        ({"resources": {"requests": {"cpu": 1}, "limits": {"cpu": "500m"}}}, "above its limit"),
    ],
)
def test_helm_chart_rejects_invalid_values_with_a_reason(values, reason):
    done = helm("template", "kv", values=values)

    assert done.returncode == 1
    assert re.search(reason, done.stderr), done.stderr


@pytest.mark.parametrize(("limit", "request_"), [("500m", "500m"), (0.5, 0.5), (2, "1")])
def test_helm_chart_lowers_the_default_cpu_request_to_the_cpu_limit(limit, request_):
    documents = render({"resources": {"limits": {"cpu": limit}}})

    nodes = [c for pod in pod_specs(documents) for c in pod["containers"] if c["name"] == "kv"]
    assert [each["resources"]["requests"]["cpu"] for each in nodes] == [request_]


@BOTH
def test_every_container_runs_without_privileges(values):
    for pod in pod_specs(render(values)):
        volumes = {"data", *(each["name"] for each in pod["volumes"])}
        assert pod["securityContext"]["runAsNonRoot"]
        for container in [*pod.get("initContainers", ()), *pod["containers"]]:
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert {each["name"] for each in container["volumeMounts"]} <= volumes
            assert container["resources"]["limits"]["memory"]


@pytest.mark.parametrize(("values", "size", "limit_mib"), [({}, 3, 1024), (EVERYTHING, 5, 4096)])
def test_node_accepts_the_flags_that_the_helm_chart_renders(tmp_path, values, size, limit_mib):
    objects = render({**values, "tls": {}})
    for name, text in objects["Secret", "kv-store"]["data"].items():
        (tmp_path / name).write_bytes(base64.b64decode(text))
    (node,) = objects["StatefulSet", "kv"]["spec"]["template"]["spec"]["containers"]
    replacements = {"$(POD)": "kv-1", "$(NAMESPACE)": "store", "/etc/kv-store": str(tmp_path)}
    pattern = "|".join(map(re.escape, replacements))
    flags = [re.sub(pattern, lambda found: replacements[found[0]], each) for each in node["args"]]

    settings = parse_settings(flags, {})

    assert settings.advertise_host == "kv-1.kv.store.svc"
    assert settings.bootstrap_expect == 1 + len(settings.join) == size
    assert settings.memory_bytes_max == (limit_mib << 20) * 3 // 4
    password = (tmp_path / "password").read_text()
    assert (tmp_path / "accepted-passwords").read_text().split() == [password]
    assert password == values["auth"]["password"] if values else len(password) == 32


@pytest.mark.parametrize("reused", [{}, {"acceptPrevious": True}], ids=["new", "reused"])
def test_replaced_password_ends_after_a_day_or_at_the_next_upgrade(tmp_path, reused):
    """A rollback applies a revision's secret as it was rendered, so it gets the same expiry."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    template, file = chart / "templates/secrets.yaml", tmp_path / "passwords"
    lookup = 'lookup "v1" "Secret" .Release.Namespace $name'
    template.write_text(
        template.read_text().replace(lookup, ".Values.commonAnnotations.old | fromJson")
    )

    def upgrade(secret, password):
        values = {"auth": {"password": password, **reused}}
        values["commonAnnotations"] = {"old": json.dumps({"data": secret})}
        return render(values, chart=chart)["Secret", "kv-store"]["data"]

    def list_accepted(secret, hours_later):
        file.write_bytes(base64.b64decode(secret["accepted-passwords"]))
        return select_unexpired(read_password_expiries(file), time.time() + hours_later * 3600)

    changed = upgrade(upgrade({}, "old"), "new")

    assert list_accepted(changed, 23) == ("new", "old")
    assert list_accepted(changed, 25) == ("new",)
    assert list_accepted(upgrade(changed, "new"), 0) == ("new",)


@BOTH
def test_hooks_of_a_revision_without_users_delete_those_of_the_last_one(values):
    absent = {"name": "ABSENT_ACL_FILE", "value": "/etc/kv-users/users.acl"}

    for job in ("kv-before-upgrade", "kv-before-rollback"):
        (hook,) = render(values)["Job", job]["spec"]["template"]["spec"]["containers"]
        assert (absent in hook["env"]) == ("users" not in values)


def test_probes_and_prometheus_use_tls_if_the_nodes_do():
    objects = render(EVERYTHING)

    (node,) = objects["StatefulSet", "kv"]["spec"]["template"]["spec"]["containers"]
    assert {node[each]["httpGet"]["scheme"] for each in ("livenessProbe", "readinessProbe")} == {
        "HTTPS"
    }
    assert objects["ServiceMonitor", "kv"]["spec"]["endpoints"][0]["scheme"] == "https"


def test_network_policy_lets_helm_hook_jobs_reach_the_nodes():
    objects = render(EVERYTHING)

    jobs = [each for (kind, _), each in objects.items() if kind == "Job"]
    assert [each["spec"]["template"]["metadata"]["labels"]["app"] for each in jobs] == [
        "kv-hook"
    ] * 3
    rule = {
        "from": [{"podSelector": {"matchLabels": {"app": app}}} for app in ("kv", "kv-hook")],
        "ports": [{"port": 6379}, {"port": 16379}],
    }
    assert rule in objects["NetworkPolicy", "kv"]["spec"]["ingress"]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (EVERYTHING, ["backups"]),
        ({"restore": EVERYTHING["restore"]}, ["restore"]),
        ({"restore": {"file": "", "volume": CLAIM}}, []),
    ],
)
def test_helm_chart_does_not_declare_the_same_volume_claim_twice(values, expected):
    volumes = render(values)["StatefulSet", "kv"]["spec"]["template"]["spec"]["volumes"]

    assert [each["name"] for each in volumes if "persistentVolumeClaim" in each] == expected


def test_helm_values_are_passed_on_to_server_pods_and_hook_pods():
    objects = render(EVERYTHING | CONTAINERS)

    nodes, job = (
        objects[key]["spec"]["template"] for key in [("StatefulSet", "kv"), ("Job", "kv-users")]
    )
    for each in [*objects.values(), nodes, job]:
        assert each["metadata"]["labels"]["team"] == "shop"
        assert each["metadata"]["labels"]["app.kubernetes.io/instance"] == "kv"
    assert {each["metadata"]["annotations"]["owner"] for each in objects.values()} == {"shop: 1"}
    assert objects["Service", "kv-store"]["metadata"]["annotations"]["internal"] == "true"
    for template, values in ((nodes, EVERYTHING), (job, EVERYTHING["hooks"])):
        assert template["metadata"]["annotations"] == values["podAnnotations"]
        assert template["metadata"]["labels"].items() >= values["podLabels"].items()
        assert template["spec"]["priorityClassName"] == "high"
        assert template["spec"]["affinity"].items() >= EVERYTHING["affinity"].items()
    pod = nodes["spec"]
    (node, upload), (before_start, download) = pod["containers"], pod["initContainers"]
    assert [upload] == CONTAINERS["extraContainers"]
    assert download == {"name": "download", "args": ["monday: 1.kv"]}
    assert node["env"][-1:] == EVERYTHING["extraEnv"]
    assert node["envFrom"] == EVERYTHING["extraEnvFrom"]
    assert node["volumeMounts"][-1:] == EVERYTHING["extraVolumeMounts"]
    assert node["resources"]["limits"] == {"cpu": 2, "memory": "4Gi"}
    assert pod["serviceAccountName"] == "uploader"
    assert "podAntiAffinity" in pod["affinity"]
    assert pod["topologySpreadConstraints"] == [
        {"maxSkew": 2, "topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "kv"}}}
    ]
    for hook in (before_start, *job["spec"]["containers"]):
        assert hook["resources"]["limits"] == {"cpu": "200m", "memory": "128Mi"}


def test_helm_pre_upgrade_job_depends_on_no_other_kubernetes_object():
    pod = render(EVERYTHING)["Job", "kv-before-upgrade"]["spec"]["template"]["spec"]

    assert [each["secret"]["optional"] for each in pod["volumes"]] == [True, True]
    assert "serviceAccountName" not in pod
    assert "envFrom" not in pod["containers"][0]


def test_two_aliases_of_the_helm_chart_share_no_object_or_pod(tmp_path):
    no_ids = {"podSecurityContext": {"runAsUser": "", "fsGroup": None}}
    values = {
        "global": {"imageRegistry": "example.com"},
        "cache": {**EVERYTHING, **no_ids, "enabled": True, "nameOverride": "cache"},
        "queue": {**EVERYTHING, **no_ids, "fullnameOverride": "jobs"},
    }
    parent = parent_chart(tmp_path, "cache", "queue")

    objects = render(values, chart=parent)

    for name in ("kv-cache", "jobs"):
        own = {key: each for key, each in objects.items() if key[1].startswith(name)}
        assert len(own) == len(objects) / 2
        assert {*re.findall(r'"app": "(.*?)"', json.dumps([*own.values()]))} == {
            name,
            f"{name}-hook",
        }
    assert not re.search(r"(?<!etc/)\bkv(-\d|\.|-users|-metrics)", json.dumps([*objects.values()]))
    for pod in pod_specs(objects):
        assert pod["securityContext"].keys() & {"runAsUser", "fsGroup", "runAsNonRoot"} == {
            "runAsNonRoot"
        }
    assert "set nameOverride" in helm("template", "kv", values={}, chart=parent).stderr


@pytest.mark.parametrize("is_dependency", [False, True], ids=["alone", "as a dependency"])
def test_helm_chart_keeps_the_object_names_and_immutable_fields_of_0_9_0(tmp_path, is_dependency):
    objects = render({}, chart=parent_chart(tmp_path, "cache") if is_dependency else CHART)

    assert objects.keys() >= {("Service", "kv"), ("Service", "kv-store"), ("Secret", "kv-store")}
    spec = objects["StatefulSet", "kv"]["spec"]
    assert (spec["selector"], spec["serviceName"]) == ({"matchLabels": {"app": "kv"}}, "kv")
    assert [each["metadata"] for each in spec["volumeClaimTemplates"]] == [{"name": "data"}]
    assert spec["volumeClaimTemplates"][0]["kind"] == "PersistentVolumeClaim"


@contextmanager
def fake_kubernetes(directory, stateful_sets):
    """Serve as much of Kubernetes' API as ``lookup`` needs, and yield helm's flag for it."""

    def resources(group, kind):
        row = {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]}
        return {"kind": "APIResourceList", "groupVersion": group, "resources": [row]}

    apps = {"groupVersion": "apps/v1", "version": "v1"}
    sets = "/apis/apps/v1/namespaces/store/statefulsets"
    pages = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": [{"name": "apps", "versions": [apps], "preferredVersion": apps}]},
        "/api/v1": resources("v1", "Secret"),
        "/apis/apps/v1": resources("apps/v1", "StatefulSet"),
        sets: {"apiVersion": "apps/v1", "kind": "StatefulSetList", "items": stateful_sets},
        **{f"{sets}/{each['metadata']['name']}": each for each in stateful_sets},
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            page = pages.get(self.path.partition("?")[0])
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(page).encode() if page else b"")

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        config = {
            "current-context": "fake",
            "contexts": [{"name": "fake", "context": {"cluster": "fake"}}],
            "clusters": [
                {"name": "fake", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
            ],
        }
        (directory / "kubeconfig").write_text(json.dumps(config))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"--kubeconfig={directory / 'kubeconfig'}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(("cache", "is_refused"), [("cache", False), ("renamed", True), ("", True)])
def test_helm_upgrade_adds_a_cluster_but_renames_none(tmp_path, monkeypatch, cache, is_refused):
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))
    parent = parent_chart(tmp_path / "shop", "cache", "queue")
    before = {"cache": {"nameOverride": "cache"}, "queue": {"enabled": False}}
    installed = render(before, chart=parent)["StatefulSet", "kv-cache"]
    values = {"cache": {"nameOverride": cache}, "queue": {"nameOverride": "queue"}}

    with fake_kubernetes(tmp_path, [installed]) as config:
        flags = "--is-upgrade", "--dry-run=server", config
        done = helm("template", "kv", *flags, values=values, chart=parent)

    # Once the templates have passed, Helm 4 asks for the API's schema, which the fake lacks.
    assert is_refused or not done.returncode or "download openapi" in done.stderr, done.stderr
    assert ("would replace kv-cache with an empty cluster" in done.stderr) == is_refused


def test_helm_chart_renders_with_the_values_file_of_0_9_0(tmp_path):
    """``helm upgrade --reuse-values`` takes the old chart's values.yaml in place of the new one."""
    old_names = """size image imagePullPolicy imagePullSecrets cpu memory maxMemoryPolicy storage auth
        users tls backups restore serviceMonitor networkPolicy extraArgs nodeSelector tolerations"""
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "values.yaml").write_text(json.dumps({n: defaults[n] for n in old_names.split()}))
    values = {"auth": {"existingSecret": "mine"}, "users": {"rules": ["user default >x on +@all"]}}

    assert render(values, chart=chart) == render(values)
