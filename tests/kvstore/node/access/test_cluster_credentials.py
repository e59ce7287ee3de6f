"""Credentials in a cluster: passwords that differ, and an edited ``--acl-file``."""

import json
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import KVError
from kvstore.node.access.users import hash_password
from kvstore.protocol.replies import OK
from kvstore.text.progress_reports import silent
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    STEADY_TIMERS,
    Cluster,
    Process,
    eventually,
)

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

ADMIN = "user admin on >a ~* &* +@all\n"
OPEN_DEFAULT = "user default on nopass ~* &* +@all\n"


def ask(cluster: Cluster, node_id: str, login: str, line: str) -> Any:
    with cluster.resp(node_id) as client:
        reply = client.ask("AUTH", *login.split()) if login else OK
        return reply if isinstance(reply, KVError) else client.ask(*line.split())


def await_problems(cluster: Cluster, login: str, code: str, words: str | None) -> None:
    """Wait until node1 reports a problem with ``code`` and ``words``, or with None, no such one."""

    def texts() -> list[str]:
        status = ask(cluster, "node1", login, "STATUS")
        problems = [] if isinstance(status, KVError) else json.loads(status)["problems"]
        return [each["text"] for each in problems if each["code"] == code]

    def is_right() -> bool:
        return not texts() if words is None else any(words in text for text in texts())

    eventually(is_right, f"{code} says {words}", explain=lambda: str(texts()))


def test_health_check_names_the_node_whose_passwords_differ(tmp_path: Path) -> None:
    shared, own = tmp_path / "shared", tmp_path / "own"
    shared.write_text("new\nold\n")
    own.write_text("new\nold\n")
    with Cluster(*STEADY_TIMERS, f"--password-file={shared}") as cluster:
        cluster.kill("node3")
        flags = *cluster.node("node3").flags, *STEADY_TIMERS, f"--password-file={own}"
        process = Process(tmp_path, *flags)
        try:
            shared.write_text("new\n")

            await_problems(
                cluster, "new", "PASSWORDS_DIFFER", "node3 reports: its passwords differ"
            )
            shown = b"".join(
                ask(cluster, "node1", "new", line) for line in ("STATUS", "INFO", "TOP")
            )
            assert not [each for each in (b"old", b"new") if hash_password(each).encode() in shown]

            own.write_text("new\n")
            await_problems(cluster, "new", "PASSWORDS_DIFFER", None)
        finally:
            process.popen.kill()
            process.popen.wait()


@pytest.mark.parametrize(
    ("lines", "login"),
    [
        ("user default on >a ~* &* +@all\n", "a"),
        (f"user default off\n{ADMIN}", "admin a"),
        ("user default off\nuser ops on nopass ~* &* +@all\n", "ops any"),
    ],
)
def test_first_password_added_to_the_acl_file_takes_effect_after_a_restart(
    tmp_path: Path, lines: str, login: str
) -> None:
    (path := tmp_path / "users.acl").write_text("user default on nopass ~* &* +@all\n")
    with Cluster(*SHORT_TIMERS, f"--acl-file={path}", nodes=1) as cluster:
        cluster.kill("node1")
        path.write_text(lines)
        cluster.manager.start(silent)

        assert isinstance(ask(cluster, "node1", "", "SET k v"), KVError)
        assert ask(cluster, "node1", login, "SET k v") == OK
        cluster.manager.import_from_redis(str(path), silent)
        await_problems(cluster, login, "ACL_FILE", None)
        assert ask(cluster, "node1", login, "GET k") == b"v"


@pytest.mark.parametrize("name", ["app", "default"])
def test_revoked_password_stays_invalid_after_the_acl_file_is_deleted(
    tmp_path: Path, name: str
) -> None:
    others = ADMIN if name == "default" else OPEN_DEFAULT + ADMIN
    lines = f"{others}user {name} on {{}} ~* &* +@all\n".format
    (path := tmp_path / "users.acl").write_text(lines(">leaked"))
    with Cluster(*SHORT_TIMERS, f"--acl-file={path}", nodes=1) as cluster:
        path.write_text(lines("nopass"))
        assert ask(cluster, "node1", "admin a", "ACL LOAD") == OK
        # The restart does not apply a line with an earlier password, but the node demands it.
        cluster.kill("node1")
        path.write_text(lines(">leaked"))
        cluster.manager.start(silent)
        assert ask(cluster, "node1", f"{name} leaked", "SET k v") == OK
        await_problems(cluster, "admin a", "ACL_FILE", name)

        path.rename(tmp_path / "gone")
        await_problems(cluster, "admin a", "ACL_FILE", None)
        assert ask(cluster, "node1", "admin a", f"ACL SETUSER {name} resetpass >new") == OK
        path.write_text("wrong\n")
        await_problems(cluster, "admin a", "ACL_FILE", "line 1")  # proves that the file was reread
        assert ask(cluster, "node1", "admin a", f"ACL SETUSER {name} resetpass") == OK

        assert isinstance(ask(cluster, "node1", f"{name} leaked", "GET k"), KVError)


def test_editing_the_acl_file_does_not_bring_back_a_revoked_password(
    tmp_path: Path,
) -> None:
    (path := tmp_path / "users.acl").write_text(f"{OPEN_DEFAULT}user app on >leaked ~a* +@all\n")
    with Cluster(*SHORT_TIMERS, f"--acl-file={path}", nodes=1) as cluster:
        assert ask(cluster, "node1", "", "ACL SETUSER app resetpass") == OK
        path.write_text(f"{OPEN_DEFAULT}user app on >leaked ~* +@all\n")
        assert ask(cluster, "node1", "", "ACL SETUSER default -@admin") == OK
        cluster.manager.stop(silent)
        cluster.manager.start(silent)

        assert isinstance(ask(cluster, "node1", "app leaked", "GET a"), KVError)


def test_health_check_warns_while_the_acl_file_differs_from_the_stored_users(
    tmp_path: Path,
) -> None:
    path = tmp_path / "users.acl"
    lines = "user {} on >a ~* +get\n".format
    path.write_text(OPEN_DEFAULT + ADMIN + lines("changed") + lines("edited") + lines("removed"))
    with Cluster(*STEADY_TIMERS, f"--acl-file={path}", nodes=2) as cluster:
        for name in ("changed", "removed", "own"):
            assert ask(cluster, "node2", "", f"ACL SETUSER {name} on resetpass >b") == OK

        path.write_text(
            OPEN_DEFAULT + ADMIN + lines("changed") + lines("edited").replace(">a", ">c")
        )
        both = "says: edited (its line is not applied), removed (its line was removed)"
        await_problems(
            cluster, "", "ACL_FILE", f"node1, node2 report: these users are not as {path} {both}"
        )
        assert ask(cluster, "node2", "edited a", "GET k") is None

        cluster.manager.import_from_redis(str(path), silent)
        assert ask(cluster, "node2", "", "ACL USERS") == b"admin changed default edited own".split()
        await_problems(cluster, "", "ACL_FILE", None)

        path.write_text("user edited on hunter2\n")
        await_problems(cluster, "", "ACL_FILE", "line 1: word 4: not an ACL rule")
        path.unlink()
        await_problems(cluster, "", "ACL_FILE", None)
