"""``kv-cluster --cluster-secret-file`` shows the status and repairs users without a login."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster_manager import main
from kvstore.client import KVStoreClient
from kvstore.client.login import LOGIN_VARIABLES, Login
from kvstore.manager.node_client import current_login, use_cluster_secret, use_login
from tests.raft.support.certificates import make_certificates
from tests.support.processes.cluster import CLIENT_S, STEADY_TIMERS, Cluster

SECRET, REPAIR = "--cluster-secret-file=secret", "repair.acl"


@pytest.fixture
def flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, ...]]:
    """Yield flags for nodes whose only user is admin, and write the tool's files to the cwd."""
    monkeypatch.chdir(tmp_path)
    for name in LOGIN_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    Path("users.acl").write_text("user default off\nuser admin on >lost ~* &* +@all\n")
    Path(REPAIR).write_text('user admin on >found ~* &* +@all (%R~"a* +get)\n')
    Path("secret").write_text("the secret of the nodes of this test\n")
    login = current_login()
    yield *STEADY_TIMERS, f"--acl-file={tmp_path}/users.acl", SECRET
    use_login(login)
    use_cluster_secret(None)


def run(cluster: Cluster, *args: str, tls: Login | None = None) -> int:
    """Run the tool as if on another machine, with one node's address and no password."""
    use_login(tls or Login())
    return main([*args, f"--endpoints={cluster.address('node2')}"])


def client_of(cluster: Cluster, login: Login) -> KVStoreClient:
    return KVStoreClient(map(str, cluster.manager.addresses), timeout_s=CLIENT_S, login=login)


@pytest.mark.cluster
@pytest.mark.proof
def test_cluster_secret_lets_a_locked_out_operator_repair_an_acl_user(
    flags: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    with Cluster(*flags, witness=True) as cluster:
        with client_of(cluster, Login("admin", "lost")) as client:
            client.set("orders", 5)
            client.execute("CLIENT", "PAUSE", "600000", "ALL")
        Path("wrong").write_text("the secret of some other cluster\n")
        assert run(cluster, "status") == run(cluster, "import", REPAIR) == 1
        assert run(cluster, "import", REPAIR, "--cluster-secret-file=wrong") == 1
        assert "has another cluster secret than wrong" in capsys.readouterr().err

        assert run(cluster, "status", "--json", SECRET) == 0
        assert len(json.loads(capsys.readouterr().out)["nodes"]) == 3
        assert run(cluster, "import", REPAIR, SECRET) == 0

        with cluster.resp("node2") as client:
            assert client.ask("AUTH", "admin", "lost").resp_code == "WRONGPASS"
            client.ask("AUTH", "admin", "found")
            client.ask("CLIENT", "UNPAUSE")
            assert client.ask("GET", "orders") == b"5"
        logs = "".join(cluster.node(each).log.read_text() for each in cluster.node_ids)
        assert logs.count("user repair by the cluster secret user=admin from=127.0.0.1") == 1


@pytest.mark.cluster
@pytest.mark.proof
def test_emergency_acl_repair_over_tls_requires_a_client_certificate(
    flags: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = make_certificates(tmp_path)
    tls = f"--tls-cert={files.certificate}", f"--tls-key={files.key}", f"--tls-ca={files.authority}"
    with Cluster(*flags, *tls, nodes=2) as cluster:
        assert run(cluster, "import", REPAIR, SECRET) == 1
        assert "KV_TLS_CERT" in capsys.readouterr().err

        login = Login("admin", "found", None, True, files.authority, files.certificate, files.key)
        assert run(cluster, "import", REPAIR, SECRET, tls=login) == 0

        with client_of(cluster, login) as client:
            assert client.incr("orders") == 1


@pytest.mark.parametrize(
    ("args", "status", "words"),
    [
        ("status --cluster-secret-file=missing", 1, "can't read the cluster secret file missing"),
        ("status --cluster-secret-file=short", 1, "at least 16 characters"),
        (f"import short {SECRET}", 2, "imports only an ACL file"),
    ],
)
@pytest.mark.usefixtures("flags")
def test_cli_rejects_an_invalid_secret_or_acl_file_before_contacting_any_node(
    capsys: pytest.CaptureFixture[str], args: str, status: int, words: str
) -> None:
    Path("short").write_text("{}\n")

    assert main(args.split()) == status

    assert words in capsys.readouterr().err
