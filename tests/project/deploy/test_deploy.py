"""Each file in deploy/ passes its validator, and matches the programs' flags and ports."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Mapping
from configparser import ConfigParser
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.proxy import command_line as proxy_command_line
from kvstore.proxy.server import DRAIN_S
from kvstore.settings.config import EXIT_CONFIG, EXIT_REMOVED
from kvstore.settings.endpoints import DEFAULT_PORT
from kvstore.settings.parsing import parse_settings
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, Process, eventually
from tests.support.program import PACKAGES, ROOT

DEPLOY = ROOT / "deploy"
UNIT = DEPLOY / "kv-store.service"
PROXY_UNIT = DEPLOY / "kv-proxy.service"
PROXY_SOCKET = DEPLOY / "kv-proxy.socket"
LOGROTATE = DEPLOY / "kv-store.logrotate"
EXIT_USAGE = 2
HTTP_PORT = "8379"


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


# ---- Validators ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(
            "docker-compose -f compose.yaml config --quiet", marks=needs("docker-compose")
        ),
        pytest.param("haproxy -c -f haproxy.cfg", marks=needs("haproxy")),
        pytest.param(
            "kubernetes-validate --strict kubernetes.yaml", marks=needs("kubernetes-validate")
        ),
        pytest.param("promtool check config prometheus.yml", marks=needs("promtool")),
    ],
)
def test_each_deployment_file_passes_validation(command: str):
    done = subprocess.run(command.split(), cwd=DEPLOY, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs("systemd-analyze")
@pytest.mark.parametrize(
    "files", [[UNIT], [PROXY_UNIT], [PROXY_UNIT, PROXY_SOCKET]], ids=lambda files: files[-1].name
)
def test_systemd_units_pass_systemd_analyze_verify(tmp_path: Path, files: list[Path]):
    """The installation paths in the units are replaced with paths that exist on this machine."""
    for file in files:
        unit = file.read_text().replace("/opt/kv-proxy/bin/kv-proxy", sys.executable)
        unit = unit.replace("/opt/kv-store/.venv/bin/python", sys.executable)
        (tmp_path / file.name).write_text(unit.replace("/opt/kv-store", str(ROOT)))

    done = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.iterdir()],
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")


# ---- systemd and logrotate -----------------------------------------------------------------------


def test_systemd_does_not_restart_a_node_after_a_permanent_failure():
    unit = ConfigParser(strict=False)
    unit.read(UNIT)

    service = unit["Service"]
    assert service["Restart"] == "on-failure"
    assert service["RestartPreventExitStatus"].split() == [
        str(status) for status in (EXIT_USAGE, EXIT_CONFIG, EXIT_REMOVED)
    ]


def test_unit_sees_a_ready_node_with_the_systemctl_of_systemd_239(tmp_path: Path):
    """RHEL 8 has that version, which lacks the switch -P."""
    unit = ConfigParser(strict=False, interpolation=None)
    unit.read(UNIT)
    (tmp_path / "systemctl").write_text(
        '#!/bin/sh\n[ "$*" = "show --value -p StatusText %n" ] && echo "Ready, as primary."\n'
    )
    (tmp_path / "systemctl").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}", "MAINPID": str(os.getpid())}

    wait = shlex.split(unit["Service"]["ExecStartPost"].lstrip("-+"))

    assert subprocess.run(wait, env=env, check=False).returncode == 0


def test_systemd_unit_of_the_server_works_with_the_config_in_the_production_guide(tmp_path: Path):
    """The loopback address stands in for the first of the guide's three machines."""
    page = (ROOT / "docs/PRODUCTION.md").read_text()
    (toml,) = re.findall(r"^host = .+?(?=^END)", page, re.MULTILINE | re.DOTALL)
    (flags,) = re.findall(r"^ExecStart=\S+ \S+ (.+)$", UNIT.read_text(), re.MULTILINE)
    file = tmp_path / "kv-store.toml"
    file.write_text(toml.replace("10.0.0.1", "127.0.0.1"))

    settings = parse_settings(flags.replace("/etc/kv-store.toml", str(file)).split(), {})

    assert settings.join == (("10.0.0.2", 6379), ("10.0.0.3", 6379))
    assert settings.http_port == int(HTTP_PORT)


def proxy_service() -> Mapping[str, str]:
    unit = ConfigParser()
    unit.read(PROXY_UNIT)
    return unit["Service"]


def test_systemd_gives_the_proxy_enough_time_to_shut_down_gracefully():
    assert int(proxy_service()["TimeoutStopSec"]) > DRAIN_S


def test_systemd_restarts_the_proxy_except_after_a_usage_error():
    service = proxy_service()

    assert (service["Restart"], service["RestartPreventExitStatus"]) == ("always", str(EXIT_USAGE))


def test_systemd_unit_of_the_proxy_works_with_the_config_in_the_production_guide(
    monkeypatch: pytest.MonkeyPatch,
):
    service, page = proxy_service(), (ROOT / "docs/PRODUCTION.md").read_text()
    lines = page.partition(f"cat > {service['EnvironmentFile']} ")[2].partition("\nEND")[0]
    variables = dict(line.split("=", 1) for line in lines.splitlines()[1:])
    (more_flags,) = re.findall(r"(?m)^# FLAGS=(.+)", PROXY_UNIT.read_text())
    _, *flags = service["ExecStart"].replace("$FLAGS", more_flags).split()
    monkeypatch.setenv("KV_ENDPOINTS", variables["KV_ENDPOINTS"])

    args = proxy_command_line._parser().parse_args(flags)

    assert len(proxy_command_line._read_cluster(args)[0].given) == 3
    assert args.unix_socket.parent == Path("/run", service["RuntimeDirectory"])
    address, path = re.findall(r"^ListenStream=(.+)", PROXY_SOCKET.read_text(), re.MULTILINE)
    assert address == f"{args.host}:{args.port or DEFAULT_PORT}"
    # systemd deletes that directory when the service stops.
    assert not Path(path).is_relative_to(args.unix_socket.parent)


@pytest.mark.cluster
@needs("logrotate")
def test_node_keeps_logging_to_the_same_file_after_logrotate(tmp_path: Path):
    """Rotation must work in a group-writable directory, which many systems create by default."""
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        node = cluster.node("node1")
        node.home.chmod(0o775)
        if os.geteuid() == 0:
            os.chown(node.home, -1, 1)  # any group other than root's
        config = tmp_path / LOGROTATE.name
        text = LOGROTATE.read_text().replace("/opt/kv-store/data", str(node.home))
        config.write_text(text.replace("su kv-store kv-store", f"su {os.geteuid()} {os.getegid()}"))
        config.chmod(0o644)  # logrotate refuses a file that others may write
        before = node.log.read_text()

        subprocess.run(
            ["logrotate", "--force", "--state", tmp_path / "state", config], check=True, timeout=60
        )
        cluster.manager.stop(lambda _: None)

        assert node.log.with_name("node1.log.1").read_text().startswith(before)
        after = node.log.read_text()
        # The file must begin with a log line, not with a hole of zero bytes.
        assert re.match(r"\d{4}-\d\d-\d\dT", after)
        assert "stopping" in after
        assert before.splitlines()[0] not in after


# ---- Containers ----------------------------------------------------------------------------------


def test_dockerfile_copies_every_file_that_pip_install_needs():
    dockerfile = (DEPLOY / "Dockerfile").read_text()
    copied = " ".join(re.findall(r"^COPY (.+) \S+$", dockerfile, re.MULTILINE)).split()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    setuptools = project["tool"]["setuptools"]

    assert {*copied} == {
        "pyproject.toml",
        project["project"]["readme"],
        *project["project"]["license-files"],
        setuptools["dynamic"]["dependencies"]["file"][0],
        "*.py",
        *PACKAGES,
        *("CHANGELOG.md", "docs/*.md", "deploy/README.md"),  # for kv-cluster manual
        *("deploy/alerts.yml", "deploy/nodes.sh", "examples", "tests/raft/README.md"),
    }


def flags_here(file: str, host: str, addresses: Mapping[str, str], directory: Path) -> list[str]:
    """Return the flags of a node in a deployment file, with local addresses and paths."""
    text = (DEPLOY / file).read_text().replace("$(POD)", host.partition(".")[0])
    text = text.replace(".$(NAMESPACE).svc", "")
    for name, address in addresses.items():
        text = text.replace(f"{name}:6379", address)
    text = text.replace(f"--advertise-host={host}", "--advertise-host=127.0.0.1")
    text = text.replace("/etc/kv-store", str(directory))
    return re.findall(r"^ +- (--\S+)$", text, re.MULTILINE)


def is_ready(http_port: int) -> bool:
    with suppress(OSError), urlopen(f"http://127.0.0.1:{http_port}/readyz"):
        return True
    return False


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("file", "hosts"),
    [
        ("compose.yaml", ["kv1", "kv2", "kv3"]),
        ("kubernetes.yaml", ["kv-0.kv", "kv-1.kv", "kv-2.kv"]),
    ],
)
def test_nodes_start_with_the_flags_from_the_docker_compose_and_kubernetes_files(
    file: str, hosts: list[str], tmp_path: Path
):
    """The nodes run as local processes, without Docker or Kubernetes."""
    ports = find_free_ports(6)
    addresses = {host: f"127.0.0.1:{port}" for host, port in zip(hosts, ports[:3], strict=True)}
    for name in ("cluster-secret", "password"):
        (tmp_path / name).write_text("sixteen letters or more")
    with ExitStack() as stack:
        for host, port, http_port in zip(hosts, ports[:3], ports[3:], strict=True):
            flags = flags_here(file, host, addresses, tmp_path)
            own = (f"--port={port}", f"--http-port={http_port}", f"--data-dir={tmp_path / host}")
            password = str(tmp_path / "password")
            node = stack.enter_context(
                Process(tmp_path, *flags, *own, KV_PASSWORD_FILE=password).popen
            )
            stack.callback(node.kill)

        eventually(lambda: all(map(is_ready, ports[3:])), "all are ready")


@pytest.mark.parametrize(
    ("file", "pattern"),
    [
        ("compose.yaml", r'(?:--http-port=|HTTPConnection\("127.0.0.1", |:\d+:)(8\d+)'),
        ("kubernetes.yaml", r"(?:--http-port=|path: /\w+, port: |name: http, \w*[pP]ort: )(\d+)"),
        ("prometheus.yml", r'"10\.0\.0\.\d:(\d+)"'),
        ("haproxy.cfg", r"check port (\d+)"),
        ("keepalived.conf", r"http://127.0.0.1:(\d+)/"),
    ],
)
def test_health_checks_in_deployment_files_use_the_nodes_http_port(file: str, pattern: str):
    assert {*re.findall(pattern, (DEPLOY / file).read_text())} == {HTTP_PORT}
