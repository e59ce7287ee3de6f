"""``--acl-file`` and ``kv-cluster import users.acl`` on real nodes."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from cluster_manager import main
from kvstore.client.login import LOGIN_VARIABLES, Login
from kvstore.errors import KVError
from kvstore.manager.acl_users import check_login_to_new_cluster, login_for
from kvstore.manager.node_client import current_login, use_login
from kvstore.manager.ports import find_free_ports
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.node.access.acl_file import AclFileError
from kvstore.node.access.users import hash_password
from kvstore.protocol.replies import OK, Reply
from kvstore.settings.parsing import parse_settings
from kvstore.text.progress_reports import ManagerError, silent
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    STEADY_TIMERS,
    Cluster,
    Process,
    ask,
    eventually,
)

ADMIN = "user admin on >hunter2 ~* &* +@all\n"
HASHED = f"user admin on #{hash_password(b'hunter2')} ~* &* +@all\n"
FILE = f"user default off\n{ADMIN}user app on >hunter3 ~app:* +@all -@admin\n"


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name in LOGIN_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    login = current_login()
    yield tmp_path / "users.acl"
    use_login(login)


def ask_as(cluster: Cluster, node_id: str, login: str, line: str) -> Reply:
    """Log in unless ``login`` is empty, send ``line``, and return the reply or its error code."""
    with cluster.resp(node_id) as client:
        for request in (f"AUTH {login}", line)[not login :]:
            if isinstance(reply := client.ask(*request.split()), KVError):
                return reply.resp_code
        return reply


@pytest.mark.parametrize(
    ("text", "environ", "expected"),
    [
        (ADMIN, {}, Login()),
        (FILE, {}, Login("admin", "hunter2")),
        (f"{ADMIN}user default on >a +@all", {}, Login("default", "a")),
        (f"user default on nopass +get\n{ADMIN}", {}, Login("admin", "hunter2")),
        (f"user default off\n{HASHED}", {}, None),
        (f"user default off\n{HASHED}", {"KV_USER": "admin", "KV_PASSWORD": "wrong"}, None),
        (HASHED, {"KV_USER": "admin", "KV_PASSWORD": "hunter2"}, Login("admin", "hunter2")),
        (FILE, {"KV_USER": "app", "KV_PASSWORD": "hunter3"}, None),
    ],
)
def test_manager_accepts_an_acl_file_only_if_it_can_still_log_in(
    path: Path,
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    environ: dict[str, str],
    expected: Login | None,
) -> None:
    path.write_text(text)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    settings = parse_settings([f"--acl-file={path}"], {})

    if expected is None:
        with pytest.raises(AclFileError, match="Set KV_USER"):
            check_login_to_new_cluster(settings)
    else:
        check_login_to_new_cluster(settings)
        assert login_for(settings) == expected


@pytest.mark.cluster
@pytest.mark.proof
def test_acl_file_seeds_a_new_cluster_and_never_overwrites_later_changes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path.write_text(FILE)
    with Cluster(*STEADY_TIMERS, f"--acl-file={path}", witness=True) as cluster:
        for node_id in ("node1", "node2"):
            assert ask_as(cluster, node_id, "", "GET app:1") == "NOAUTH"
            assert ask_as(cluster, node_id, "app hunter3", "SET app:1 a") == OK
            assert ask_as(cluster, node_id, "app hunter3", "SET other a") == "NOPERM"
        assert ask_as(cluster, "node1", "admin hunter2", "ACL DELUSER app") == 1

        cluster.kill("node2")
        shutil.rmtree(cluster.node("node2").directory)
        cluster.heal()
        assert ask_as(cluster, "node2", "app hunter3", "PING") == "WRONGPASS"
        cluster.kill(*cluster.node_ids)
        path.unlink()
        monkeypatch.setenv("KV_USER", "admin")
        monkeypatch.setenv("KV_PASSWORD", "hunter2")
        cluster.heal()

        for node_id in ("node1", "node2"):
            assert ask_as(cluster, node_id, "admin hunter2", "ACL USERS") == [b"admin", b"default"]
        # A running node renames and deletes files, which would disturb the search below.
        cluster.kill(*cluster.node_ids)
        files = [file for file in cluster.directory.rglob("*") if file.is_file()]
        assert [file for file in files if b"hunter" in file.read_bytes()] == []


@pytest.mark.cluster
@pytest.mark.proof
def test_node_that_has_not_yet_applied_its_acl_users_admits_nobody(path: Path) -> None:
    """The node has no saved state, and without a quorum it can't apply its log."""
    path.write_text(FILE)
    with Cluster(*STEADY_TIMERS, f"--acl-file={path}", nodes=2) as cluster:
        cluster.kill(*cluster.node_ids)
        for file in cluster.node("node2").directory.glob("state.db*"):
            file.unlink()
        log = cluster.node("node2").log
        log.write_text("")
        cluster.start("node2")
        eventually(lambda: "which has the users" in log.read_text(), "it waits")
        for line in ("CONFIG GET port", "INFO", "ACL SETUSER eve on nopass +@all"):
            assert "does not serve yet" in cluster.ask("node2", line)["message"]

        cluster.manager.stop(report=silent)
        assert "Traceback" not in log.read_text()
        cluster.heal()
        assert ask_as(cluster, "node2", "", "INFO") == "NOAUTH"


@pytest.mark.cluster
def test_server_with_an_invalid_acl_file_creates_no_cluster(path: Path) -> None:
    (port,) = find_free_ports(1)
    flags = "--primary", f"--port={port}", f"--join=127.0.0.1:{port}", f"--acl-file={path}"
    path.write_text(f"{FILE}user bob on hunter4\n")
    server = Process(path.parent, *flags)
    assert server.exit_status() == 2
    assert "users.acl: line 4: word 4" in server.output
    assert "hunter" not in server.output

    path.write_text(FILE)
    server = Process(path.parent, *flags)
    try:
        server.await_output("serving clients")
        assert ask(("127.0.0.1", port), "GET k")["code"] == "AUTH"
    finally:
        server.popen.kill()
        server.popen.wait()


@pytest.mark.cluster
def test_acl_import_sets_all_users_of_the_file_or_none(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        data_dir = f"--data-dir={cluster.directory / 'data'}"
        for user in ("app on >old ~* +@all", "kept on >k +acl|whoami"):
            assert ask_as(cluster, "node1", "", f"ACL SETUSER {user}") == OK
        before = ask_as(cluster, "node1", "", "ACL LIST")
        for text, output in (
            (f"{FILE}user bob +gte", "line 4"),
            ("user default off\nuser app on >a +get", "no user would be left"),
        ):
            path.write_text(text)
            with pytest.raises(ManagerError, match=output):
                cluster.manager.import_from_redis(str(path), silent)
            assert ask_as(cluster, "node1", "", "ACL LIST") == before

        path.write_text(FILE)
        assert main(["restart", data_dir, "--", f"--acl-file={path}"]) == 1
        assert f"import {path}" in capsys.readouterr().err
        assert main(["import", str(path), data_dir]) == 0

        output = capsys.readouterr().out
        assert "3 users imported: 1 new, 2 replaced." in output
        assert "default can't manage the cluster any more" in output
        assert ask_as(cluster, "node1", "", "GET k") == "NOAUTH"
        assert ask_as(cluster, "node1", "app old", "PING") == "WRONGPASS"
        assert ask_as(cluster, "node1", "app hunter3", "GET k") == "NOPERM"
        assert ask_as(cluster, "node1", "kept k", "ACL WHOAMI") == b"kept"


def import_text(cluster: Cluster, path: Path, text: str) -> str:
    """Write an ACL file, import it as the user admin, and return the output."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    said: list[str] = []
    operator = ClusterOperator([cluster.manager.status().nodes[0].address])
    use_login(Login("admin", "hunter2"))
    operator.import_from_redis(str(path), said.append)
    return "\n".join(said)


def list_users(cluster: Cluster) -> str:
    with cluster.resp("node1") as client:
        assert client.ask("AUTH", "admin", "hunter2") == OK
        return b" ".join(cast(list[bytes], client.ask("ACL", "USERS"))).decode()


@pytest.mark.cluster
def test_import_deletes_only_the_users_whose_lines_were_removed_from_that_file(path: Path) -> None:
    line, other = "user {} on >pw ~* +@all\n".format, path.parent / "a team" / path.name
    path.write_text(FILE + line("first") + line("second"))
    with Cluster(*SHORT_TIMERS, f"--acl-file={path}", nodes=1) as cluster:
        assert ask_as(cluster, "node1", "admin hunter2", "ACL SETUSER manual on") == OK
        assert ask_as(cluster, "node1", "admin hunter2", "ACL SETUSER second -del") == OK

        output = import_text(cluster, other, line("one") + line("two"))
        assert "another path: admin, app, first, second." in output
        assert list_users(cluster) == "admin app default first manual one second two"

        with cluster.resp("node1") as client:
            assert client.ask("AUTH", "first", "pw") == OK
            assert "no longer lists them: first." in import_text(
                cluster, path, FILE + line("second")
            )
            with pytest.raises((OSError, EOFError)):
                client.ask("PING")

        path.write_text(FILE)
        import_text(cluster, path.with_name("copy.acl"), FILE)
        import_text(cluster, other, line("one"))
        assert list_users(cluster) == "admin app default manual one"

        for name in ("first", "two"):
            assert ask_as(cluster, "node1", "admin hunter2", f"ACL SETUSER {name} on") == OK
        import_text(cluster, other, line("one"))
        import_text(cluster, path, FILE)
        assert list_users(cluster) == "admin app default first manual one two"


@pytest.mark.cluster
def test_removed_lines_neither_open_the_cluster_nor_lock_out_its_last_administrator(
    path: Path,
) -> None:
    app = "user app on >pw ~* +get\n"
    path.write_text(f"user default on >old ~* +@all\n{ADMIN}{app}")
    with Cluster(*SHORT_TIMERS, f"--acl-file={path}", nodes=1) as cluster:
        with pytest.raises(
            ManagerError, match="no administrator could log in without admin, default"
        ):
            import_text(cluster, path, app)
        assert ask_as(cluster, "node1", "default old", "GET k") is None

        import_text(cluster, path, ADMIN + app)
        assert ask_as(cluster, "node1", "default old", "GET k") == "WRONGPASS"
        assert ask_as(cluster, "node1", "", "GET k") == "NOAUTH"

        assert "them: admin, app." in import_text(cluster, path, "user heir on >pw ~* &* +@all")
        assert ask_as(cluster, "node1", "heir pw", "ACL USERS") == [b"default", b"heir"]
