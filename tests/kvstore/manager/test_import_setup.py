"""An import from a running Redis brings its settings and users."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from kvstore.client.login import Login
from kvstore.manager.migration import import_follower
from kvstore.manager.migration.import_settings import CARRIED
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.redis_connection import connect_redis
from kvstore.manager.migration.redis_import import import_keys
from kvstore.settings.address import Address
from kvstore.settings.config import BY_REDIS_NAME
from kvstore.settings.rows import Scope
from tests.support.processes.cluster import Cluster
from tests.support.real_redis import real_redis

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="Redis is not installed"),
]

START = "Start your applications"
CHECK = "Check the logins named above"
EVERYTHING = ("reset", "on", "nopass", "~*", "&*", "+@all")


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster("--max-clients", "500", nodes=1) as cluster:
        yield cluster


@pytest.fixture
def here(single: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield a connection to the cluster, and afterwards reset its settings and users."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(import_follower, "QUIET_S", 0.0)
    with connect(single.address("node1").port) as client:
        yield client
        client.execute_command("ACL", "SETUSER", "default", *EVERYTHING)
        client.acl_deluser("ann", "bob")
        for name in (*CARRIED, "maxmemory"):
            client.config_set(name, "default")


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Any]:
    with real_redis(tmp_path) as port, connect(port) as client:
        yield client


def connect(port: int, **login: Any) -> Any:
    return redis.Redis(
        "127.0.0.1", port, decode_responses=True, single_connection_client=True, **login
    )


def port_of(client: Any) -> int:
    return int(client.connection_pool.connection_kwargs["port"])


def set_user(client: Any, rules: str) -> None:
    client.execute_command("ACL", "SETUSER", *rules.split())


def run_import(
    source: Any, here: Any, *, follow: bool = False, user: str = "", password: str = ""
) -> str:
    lines: list[str] = []
    import_keys(
        f"redis://127.0.0.1:{port_of(source)}",
        [Address("127.0.0.1", port_of(here))],
        Login(user, password),
        lines.append,
        follow_until=(lambda: True) if follow else None,
    )
    return "\n".join(lines)


def test_every_setting_for_all_nodes_is_carried_except_the_memory_limit() -> None:
    names = {name for name, row in BY_REDIS_NAME.items() if row.scope is Scope.CLUSTER}

    assert names == {*CARRIED, "maxmemory"}


def test_unchanged_redis_changes_and_names_nothing(source: Any, here: Any) -> None:
    assert run_import(source, here) == f"0 keys came from 127.0.0.1:{port_of(source)}."


def test_switch_brings_settings_and_users(source: Any, here: Any) -> None:
    settings = dict.fromkeys(CARRIED, "7000") | {
        "maxmemory-policy": "allkeys-lru",
        "notify-keyspace-events": "xE",
        "client-output-buffer-limit": "pubsub 1000000 500000 5",
    }
    for name, value in {**settings, "maxmemory": "200mb", "maxclients": "77"}.items():
        source.config_set(name, value)
    set_user(source, "ann on >secret ~a:* +@read (~b:* +set)")
    before = source.config_get(), source.acl_list()

    output = run_import(source, here, follow=True)

    assert all(here.config_get(name)[name].endswith(value) for name, value in settings.items())
    assert connect(port_of(here), username="ann", password="secret").get("a:1") is None
    assert "no key is evicted" in output and "CONFIG SET maxmemory with 209715200" in output
    assert "maxclients is '77' in Redis and '500' here" in output
    assert START in output
    assert (source.config_get(), source.acl_list()) == before
    assert "taken" not in run_import(source, here)


def test_what_was_set_here_stays_and_is_named(source: Any, here: Any) -> None:
    source.config_set("maxmemory-policy", "allkeys-lru", "notify-keyspace-events", "Exm")
    here.config_set("maxmemory-policy", "noeviction")
    set_user(source, "ann on >theirs")
    set_user(here, "ann on >ours")

    output = run_import(source, here, follow=True)

    assert "is 'allkeys-lru' in Redis, but stays 'noeviction'" in output
    assert "events of the classes 'm' are never sent" in output
    assert here.config_get("notify-keyspace-events") == {"notify-keyspace-events": "xE"}
    assert "ACL DELUSER ann" in output and CHECK in output and START not in output
    connect(port_of(here), username="ann", password="ours").close()


def test_status_names_the_settings_that_a_node_was_started_with(single: Cluster) -> None:
    with single.client() as client:
        given: Any = client.status()["config_given"]

    assert "maxclients" in given and "maxmemory-policy" not in given


def test_password_is_imported_only_if_the_tool_has_it(
    source: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.config_set("requirepass", "s3cret")
    monkeypatch.setenv("REDISCLI_AUTH", "s3cret")

    without = run_import(source, here, follow=True)
    assert "KV_PASSWORD" in without and START not in without
    assert "nopass" in here.acl_getuser("default")["flags"]

    output = run_import(source, here, follow=True, password="s3cret")

    assert START in output and "s3cret" not in output
    assert "nopass" not in here.acl_getuser("default")["flags"]
    assert CHECK not in run_import(source, here, password="s3cret")


def test_restricted_default_user_is_imported_only_by_another_administrator(
    source: Any, here: Any
) -> None:
    set_user(source, "ann on >pw ~* &* +@all")
    set_user(source, "default -acl|setuser")

    assert "would lock kv-cluster out" in run_import(source, here)
    assert CHECK not in run_import(source, here, user="ann", password="pw")

    with pytest.raises(redis.exceptions.NoPermissionError):
        set_user(here, "bob")
    set_user(connect(port_of(here), username="ann", password="pw"), "default +@all")


def test_applications_are_not_started_without_this_clusters_password(
    source: Any, here: Any
) -> None:
    set_user(here, "default >ours")

    output = run_import(source, here, follow=True, password="ours")

    assert "needs a password here, but none in Redis" in output and START not in output


def test_users_without_a_password_are_named_if_redis_lets_other_machines_in(
    source: Any, here: Any
) -> None:
    source.config_set("protected-mode", "no")

    assert "other machines in without a password, as default" in run_import(source, here)


@pytest.mark.usefixtures("here")
def test_cluster_with_optional_access_is_called_open(
    source: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.config_set("requirepass", "pw")
    monkeypatch.setenv("REDISCLI_AUTH", "pw")
    with (
        Cluster("--access-optional", nodes=1) as cluster,
        connect(cluster.address("node1").port) as open_node,
    ):
        output = run_import(source, open_node, password="pw")

    assert "--access-optional lets every host in" in output and CHECK in output


def test_managed_redis_gets_a_list_of_what_was_not_checked(source: Any, here: Any) -> None:
    set_user(source, "default -config -acl")

    output = run_import(source, here, follow=True)

    assert "Redis refuses CONFIG GET" in output and "Redis refuses ACL LIST" in output
    assert START not in output


def test_nothing_is_taken_in_which_the_masters_differ(
    source: Any, here: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.config_set("timeout", "100")
    set_user(source, "ann on >pw")
    with real_redis(tmp_path) as port:
        other, masters = connect_redis(f"redis://127.0.0.1:{port}", ""), ImportSource.masters
        monkeypatch.setattr(ImportSource, "masters", lambda self: [*masters(self), other])
        output = run_import(source, here)
        other.close()

    assert "masters differ in timeout: '0' or '100'" in output
    assert "The user ann was not imported" in output and "taken" not in output


def test_manual_carries_settings_and_users_back(source: Any, here: Any) -> None:
    here.config_set("maxmemory-policy", "volatile-lru")
    set_user(here, "ann on >pw ~it's\"a\\*key +get (~b:* +set)")
    page = (Path(__file__).parents[3] / "docs/FROM_REDIS.md").read_text()
    [recipe] = [block for block in page.split("```")[1::2] if "ACL LIST" in block]
    recipe = recipe.removeprefix("bash").partition("kv-cluster")[0]
    recipe = recipe.replace("-p 6380", f"-p {port_of(here)}").replace(
        "-p 7000", f"-p {port_of(source)}"
    )

    assert subprocess.check_output(["sh", "-c", recipe], text=True).split() == ["OK"] * 3

    assert source.config_get("maxmemory-policy") == {"maxmemory-policy": "volatile-lru"}
    assert source.acl_getuser("ann")["keys"] == here.acl_getuser("ann")["keys"]
    assert "user" not in run_import(source, here)
