"""The Helm chart, without a control plane. ``make kubernetes`` installs it in one."""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess

import pytest

from kvstore.settings.parsing import parse_settings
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
}
BOTH = pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])


def helm(*args, values):
    command = ["helm", *args, CHART, "--namespace=store", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(values):
    """The objects, by kind and name."""
    done = helm("template", "kv", values=values)
    assert done.returncode == 0, done.stderr
    found = filter(None, yaml.safe_load_all(done.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


def pod_specs(objects):
    return [
        each["spec"]["template"]["spec"]
        for each in objects.values()
        if "template" in each.get("spec", ())
    ]


@BOTH
def test_chart_passes_lint(values):
    done = helm("lint", "--strict", values=values)

    assert done.returncode == 0, done.stdout


def test_chart_has_the_version_of_the_program_and_a_schema_for_each_value():
    chart, values = (
        yaml.safe_load((CHART / name).read_text()) for name in ("Chart.yaml", "values.yaml")
    )
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]

    assert chart["version"] == chart["appVersion"] == VERSION
    assert schema.keys() == {"global", *values}
    for name, each in schema.items():
        assert "properties" not in each or each["properties"].keys() == values[name].keys()


def test_manifest_is_generated_from_the_chart():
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
    ],
)
def test_values_that_can_not_work_are_refused_with_the_reason(values, reason):
    done = helm("template", "kv", values=values)

    assert done.returncode == 1
    assert re.search(reason, done.stderr), done.stderr


@BOTH
def test_each_container_is_restricted_and_mounts_only_volumes_that_exist(values):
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
def test_node_takes_its_flags(tmp_path, values, size, limit_mib):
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


def test_probes_and_prometheus_use_tls_if_the_nodes_do():
    objects = render(EVERYTHING)

    (node,) = objects["StatefulSet", "kv"]["spec"]["template"]["spec"]["containers"]
    assert {node[each]["httpGet"]["scheme"] for each in ("livenessProbe", "readinessProbe")} == {
        "HTTPS"
    }
    assert objects["ServiceMonitor", "kv"]["spec"]["endpoints"][0]["scheme"] == "https"


def test_hooks_are_no_nodes_but_may_reach_them():
    objects = render(EVERYTHING)

    jobs = [each for (kind, _), each in objects.items() if kind == "Job"]
    assert [each["spec"]["template"]["metadata"]["labels"] for each in jobs] == [
        {"app": "kv-hook"}
    ] * 3
    rule = {
        "from": [{"podSelector": {"matchLabels": {"app": "kv-hook"}}}],
        "ports": [{"port": 6379}],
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
def test_claim_is_in_one_volume_at_most(values, expected):
    volumes = render(values)["StatefulSet", "kv"]["spec"]["template"]["spec"]["volumes"]

    assert [each["name"] for each in volumes if "persistentVolumeClaim" in each] == expected
