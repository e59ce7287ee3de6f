"""Whoever has given a password gets a closed cluster, or a refusal."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.node.access import open_clusters
from kvstore.node.access.acl_file import read_first_users
from kvstore.node.access.open_clusters import find_unused_variable
from kvstore.node.persistence.snapshots import read_system_value
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.settings.passwords import PasswordFileError, read_passwords
from kvstore.store.state.system_keys import HAS_NODE_PASSWORD
from tests.support.processes.cluster import RespConnection, eventually

ROOT = Path(__file__).parents[4]
ADMIN = "user admin on >s3cret ~* &* +@all\n"
Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Run one of the programs in ``tmp_path``, and stop the cluster there afterwards."""
    (tmp_path / "password").write_text("s3cret\n")
    (tmp_path / "users.acl").write_text(ADMIN)

    def run(program: str, line: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(ROOT / f"{program}.py"), *line.split()]
        environ = os.environ | variables
        return subprocess.run(
            command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=60
        )

    yield run
    for record in tmp_path.glob("*/cluster.json"):
        run("cluster_manager", f"stop --data-dir {record.parent}")


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("program", "flags", "variable", "words"),
    [
        ("cluster_manager", "", "KV_PASSWORD_FILE", "unset KV_PASSWORD_FILE"),
        ("cluster_manager", "-- --acl-file users.acl", "", "user default off"),
        ("kv_store_server", "", "KV_PASSWORD", "unset KV_PASSWORD"),
        ("kv_store_server", "--acl-file users.acl", "", "user default off"),
    ],
)
def test_new_cluster_that_would_ignore_a_password_is_refused(
    run: Run, program: str, flags: str, variable: str, words: str
) -> None:
    port = find_free_ports(1)[0]
    line = f"--primary --port {port} --join 127.0.0.1:{port}"
    if program == "cluster_manager":
        line = f"start --nodes 1 --base-port {port}"

    done = run(program, f"{line} {flags}", **{variable or "UNUSED": "password"})

    assert done.returncode == 2
    assert words in done.stderr


@pytest.mark.parametrize(
    "text", [f"{ADMIN}user default off", f"{ADMIN}user default on nopass +@all", "user a on nopass"]
)
def test_acl_file_that_decides_about_default_or_has_no_password_is_accepted(
    tmp_path: Path, text: str
) -> None:
    (path := tmp_path / "users.acl").write_text(text)
    settings = parse_settings([f"--acl-file={path}"], {})

    open_clusters.check_first_users(settings, [line.user for line in read_first_users(settings)])


def test_backup_whose_default_user_has_a_password_needs_no_other() -> None:
    keys = {HAS_NODE_PASSWORD: b"yes"}
    settings = parse_settings([], {})
    with pytest.raises(ConfigError, match="had a password"):
        open_clusters.check_backup(settings, 12, keys.get, {})

    keys[b"user default"] = b"on #" + b"a" * 64 + b" ~* &* +@all"
    open_clusters.check_backup(settings, 12, keys.get, {"KV_PASSWORD": "s3cret"})


@pytest.mark.cluster
def test_restore_needs_a_password_if_the_old_cluster_had_one(run: Run, tmp_path: Path) -> None:
    port = find_free_ports(1)[0]
    layout, closed = f"--nodes 1 --base-port {port}", "-- --password-file password"

    def manage(line: str) -> None:
        done = run("cluster_manager", line)
        assert done.returncode == 0, done.stderr

    def is_recorded() -> bool:
        manage("backup monday.kv")
        return bool(read_system_value(tmp_path / "monday.kv", HAS_NODE_PASSWORD))

    manage(f"start {layout}")
    manage("stop")
    manage(f"start {closed}")
    eventually(is_recorded, "the primary has recorded its new password")
    manage("stop")

    by_manager = run("cluster_manager", f"restore monday.kv --data-dir new {layout}")
    by_node = run(
        "kv_store_server",
        f"--primary --port {port} --join 127.0.0.1:{port} --data-dir new --restore-from monday.kv",
    )

    for done in by_manager, by_node:
        assert done.returncode == 2
        assert "had a password" in done.stderr
    manage(f"restore monday.kv --data-dir newer {layout} {closed}")
    manage("stop --data-dir newer")
    manage(f"restore monday.kv --data-dir open {layout} --restore-unprotected")
    with RespConnection(("127.0.0.1", port)) as client:
        assert client.ask("DBSIZE") == 0


@pytest.mark.cluster
def test_manager_adds_and_removes_a_password_by_rolling_restarts(run: Run) -> None:
    port = find_free_ports(3)[0]

    def manage_and_ask(line: str) -> list[str]:
        done = run("cluster_manager", line)
        assert done.returncode == 0, done.stderr
        with ExitStack() as stack:
            clients = (
                stack.enter_context(RespConnection(("127.0.0.1", port + n))) for n in range(3)
            )
            return [str(each.ask("DBSIZE")) for each in clients]

    assert manage_and_ask(f"start --base-port {port}") == ["0"] * 3
    assert manage_and_ask("restart -- --password-file password") == ["Authentication required."] * 3
    assert manage_and_ask("restart -- --password-file=") == ["0"] * 3


def test_backup_that_does_not_tell_of_a_password_is_restored_open_only_on_request() -> None:
    def check(level: int, *flags: str) -> None:
        open_clusters.check_backup(parse_settings([*flags], {}), level, {}.get, {})

    with pytest.raises(ConfigError, match=r"does not say.*--restore-unprotected"):
        check(11)
    check(11, "--restore-unprotected")
    check(11, "--password-file=password")
    check(12)


@pytest.mark.parametrize("name", ["REDIS_PASSWORD", "VALKEY_PASSWORD_FILE", "REDIS_ARGS"])
def test_variable_that_is_meant_for_another_redis_is_ignored(name: str) -> None:
    assert find_unused_variable(parse_settings([], {}), {name: "--requirepass x"}) == ""


@pytest.mark.parametrize(
    "form",
    [
        "old expires = {}",
        "old\tExpires={}",
        "old EXPIRES: {}",
        "old expire {}",
        "old expires={}\nold",
    ],
)
def test_other_spellings_of_an_expiry_are_understood(tmp_path: Path, form: str) -> None:
    (path := tmp_path / "password").write_text(f"{form.format('2099-01-31T18:00Z')}\nnew\n")
    assert read_passwords(path) == ("old", "new")

    path.write_text(f"{form.format('2020-01-31T18:00Z')}\nnew\n")
    assert read_passwords(path) == ("new",)


@pytest.mark.parametrize(
    "form",
    [
        *("old\nexpires={}", "old\n  expires {}", "old\n{}", "expires={} old", "old,expires={}"),
        *("old exipres={}", "old expiry={}", "old expires_at={}", "old until {}", "old {}"),
        *("old expires Jan 31", "old expires in 7d", "old expires-{}", "old,{}"),
        *("old (expires {})", "old # expires={}", "old expires={} # leaked", "old ttl=3600"),
        *("old expires=tomorrow", "old expires 31.01.2099", "old expires=", "old # until Monday"),
    ],
)
def test_line_that_only_resembles_an_expiry_is_refused(tmp_path: Path, form: str) -> None:
    (path := tmp_path / "password").write_text(f"{form.format('2099-01-31T18:00Z')}\nnew\n")

    with pytest.raises(PasswordFileError, match="expires=2030"):
        read_passwords(path)


@pytest.mark.parametrize("line", ["this never expires", "summer-2024-01-31", "bGF0ZXI=", "a#b c"])
def test_ordinary_password_is_not_taken_for_an_expiry(tmp_path: Path, line: str) -> None:
    (path := tmp_path / "password").write_text(f"{line}\nnew\n")

    assert read_passwords(path) == (line, "new")


def test_comment_or_misspelled_expiry_does_not_become_a_password(tmp_path: Path) -> None:
    (path := tmp_path / "password").write_text("old expires 2020-01-01\n#new\n")
    assert read_passwords(path) == ("#new",)

    path.write_text("# production\nsecret\n")
    with pytest.raises(PasswordFileError, match="has a comment"):
        read_passwords(path)
