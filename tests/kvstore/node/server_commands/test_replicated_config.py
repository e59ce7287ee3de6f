"""CONFIG SET of replicated settings: they are stored in the state, and every node applies them."""

import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import redis

from kvstore.errors import KVError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.recent_changes import RecentChanges
from kvstore.node.server_commands.config_parameters import FOR_ALL_NODES, PARAMETERS
from kvstore.protocol.replies import OK
from kvstore.settings.noop_redis_settings import SETTABLE
from kvstore.store.state.entry_payload import encode_argvs, encode_payload
from kvstore.store.state.system_keys import SETTINGS
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, serving
from tests.support.processes.cluster import STEADY_TIMERS, Cluster, ask


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as client:
        yield client


def setting(version: int, *pairs: tuple[bytes, bytes]) -> list[bytes]:
    """Return the log command that stores these settings."""
    return [b"SYSTEM", SETTINGS, b"%d" % version, encode_argvs(0, pairs)]


def value(client: redis.Redis, name: str) -> str:
    return str(client.config_get(name)[name])


def test_resetting_a_setting_to_default_restores_its_startup_value(
    node: PromptNode, tmp_path: Path
) -> None:
    with (
        serving(node, tmp_path, "--max-memory=1gb", "--max-clients=70") as server,
        client_of(server) as client,
    ):
        client.config_set("maxmemory", "2gb", "hz", 50, "maxclients", 7)
        assert client.config_get("maxmemory", "hz", "maxclients") == {
            "maxmemory": "2147483648",
            "hz": "50",
            "maxclients": "7",
        }

        client.config_set("maxmemory", "default", "hz", "DEFAULT", "maxclients", "default")

        assert client.config_get("maxmemory", "hz", "maxclients") == {
            "maxmemory": "1073741824",
            "hz": "10",
            "maxclients": "70",
        }
        assert node.store.system_value(SETTINGS) is None


def test_keyspace_events_can_be_turned_off_despite_the_startup_flag(
    node: PromptNode, tmp_path: Path
) -> None:
    """The empty value turns events off, whereas "default" goes back to the startup flag."""
    with (
        serving(node, tmp_path, "--notify-keyspace-events=KEA") as server,
        client_of(server) as client,
    ):
        client.config_set("notify-keyspace-events", "")
        assert value(client, "notify-keyspace-events") == ""
        assert not node.machine.local.event_classes

        client.config_set("notify-keyspace-events", "default")
        assert value(client, "notify-keyspace-events") == "AKE"


def test_text_setting_can_be_set_to_the_literal_word_default(
    client: redis.Redis,
) -> None:
    """Only text settings take "default" as a value. For the others it means "reset"."""
    texts = {name for name in SETTABLE if _is_text(name)}
    assert texts == {"ignore-warnings", "proc-title-template"}

    client.config_set("proc-title-template", "default")

    assert value(client, "proc-title-template") == "default"


def _is_text(name: str) -> bool:
    form, _ = SETTABLE[name]
    try:
        form(b"default")
    except ValueError:
        return False
    return True


def test_requirepass_setting_rejects_the_word_default(
    client: redis.Redis,
) -> None:
    """An OK would make the operator believe that the node now has a password."""
    with pytest.raises(redis.ResponseError, match="use ACL SETUSER default"):
        client.config_set("requirepass", "default")


def test_every_replicated_setting_can_be_changed_with_config_set() -> None:
    assert all(PARAMETERS[name].set is not None for name in FOR_ALL_NODES)


def test_config_set_with_one_invalid_value_changes_no_setting(
    node: PromptNode, client: redis.Redis
) -> None:
    with pytest.raises(redis.ResponseError, match="between 1 and 4294967295"):
        client.config_set("maxmemory", 1, "maxclients", 0)

    assert node.store.system_value(SETTINGS) is None


def test_setting_that_fails_to_apply_is_logged_and_other_settings_still_apply(
    server: TCPServer,
    client: redis.Redis,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Settings are applied with the log entry, so an exception would crash every node."""

    def fail(keys_max: int) -> None:
        raise RuntimeError(keys_max)

    monkeypatch.setattr(server.service.feeds.tracking, "limit_keys", fail)

    assert client.config_set("tracking-table-max-keys", 5, "hz", 50)

    assert "CONFIG SET tracking-table-max-keys has failed at this node" in caplog.messages
    assert value(client, "hz") == "50"


def test_config_set_to_the_current_value_appends_no_log_entry(
    node: PromptNode, client: redis.Redis
) -> None:
    """Some libraries send the same CONFIG SET whenever they connect."""
    client.config_set("notify-keyspace-events", "KEA")
    count = len(node.entries)

    client.config_set("notify-keyspace-events", "KEA")

    assert len(node.entries) == count


def test_info_command_waits_for_a_pending_configuration_change(
    node: PromptNode, server: TCPServer, client: redis.Redis
) -> None:
    """ioBroker hangs if INFO on its second connection is answered before its CONFIG SET."""
    live = server.service.runtime_config
    threads: list[threading.Thread] = []
    were_answered: list[bool] = []

    def connect_again() -> None:
        (pending,) = live.pending_config_sets

        def ready() -> None:
            live.wait_for_config_sets()
            were_answered.append(pending.answered.is_set())

        threads.append(threading.Thread(target=ready))
        threads[0].start()

    node.machine.local.system_key_hooks.add(connect_again, SETTINGS)
    with patch("kvstore.node.service.runtime_config.CONFIG_SET_WAIT_S_MAX", 60):
        client.config_set("notify-keyspace-events", "Exe")
        threads[0].join()

    assert were_answered == [True]
    with patch.object(live, "wait_for_config_sets") as wait:
        client.info()
    wait.assert_called_once()


def test_enabling_keyspace_events_takes_effect_from_the_very_next_log_entry(
    node: PromptNode, server: TCPServer
) -> None:
    """A lagging node may apply the CONFIG SET and later writes in the same batch."""
    listener = RawClient(server)
    listener.send_lines("SUBSCRIBE __keyspace@0__:a")
    listener.expect("*3 $9 subscribe $16 __keyspace@0__:a :1")
    start = node.store.applied_index + 1
    commands = [setting(0, (b"notify-keyspace-events", b"KEA")), [b"APPEND", b"a", b"1"]]
    entries = [
        Entry(index, 1, EntryKind.COMMAND, encode_payload(0, argv))
        for index, argv in enumerate(commands, start)
    ]

    while entries:
        entries = entries[len(node.machine.apply(entries)) :]

    listener.expect("*3 $7 message $16 __keyspace@0__:a $6 append")


def test_node_ignores_replicated_config_values_that_its_version_does_not_know(
    node: PromptNode, client: redis.Redis, caplog: pytest.LogCaptureFixture
) -> None:
    """The node that accepted the CONFIG SET may run another version, which allows other values."""
    client.config_set("maxmemory-policy", "allkeys-lru")
    version = node.store.system_version(SETTINGS)
    rows = (b"maxmemory-policy", b"allkeys-new"), (b"of-tomorrow", b"1"), (b"hz", b"20")
    node.propose([encode_payload(0, setting(version, *rows))])

    assert client.config_get("maxmemory-policy", "hz") == {
        "maxmemory-policy": "noeviction",
        "hz": "20",
    }
    assert "CONFIG SET maxmemory-policy is invalid at this node" in caplog.text
    assert "of-tomorrow has no effect here" in caplog.text


def test_node_warns_once_when_a_runtime_setting_overrides_a_startup_flag(
    node: PromptNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Without the warning, an operator would change the flag and wonder why nothing happens."""
    with serving(node, tmp_path, "--max-memory=1gb") as server, client_of(server) as client:
        client.config_set("maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
        assert "has no effect" not in caplog.text

        client.config_set("maxmemory", "2gb")
        client.config_set("maxmemory", "3gb")

    text = (
        "--max-memory has no effect: CONFIG SET maxmemory holds at all nodes. "
        "To undo that: CONFIG SET maxmemory default"
    )
    assert caplog.text.count(text) == 1


def test_node_logs_when_a_startup_flag_is_no_longer_overridden(
    node: PromptNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A restarting node replays old entries, and may warn about an override that has since ended."""
    caplog.set_level("INFO")
    with serving(node, tmp_path, "--max-memory=1gb") as server, client_of(server) as client:
        client.config_set("maxmemory", "2gb")
        client.config_set("maxmemory", "default")

    last = [each for each in caplog.messages if each.startswith("--max-memory ")][-1]
    assert last == "--max-memory has effect again: CONFIG SET maxmemory was undone"


def test_status_omits_changed_settings_that_have_no_effect(
    client: redis.Redis, server: TCPServer
) -> None:
    client.config_set("maxmemory", "2gb", "hz", 20, "loglevel", "warning")

    assert ask(server.socket.getsockname(), "STATUS")["config_set"] == {"maxmemory": "2gb"}


def test_config_rewrite_command_fails_if_a_change_would_not_survive_a_restart(
    client: redis.Redis,
) -> None:
    client.config_set("maxmemory", "2gb", "maxclients", 7)
    with pytest.raises(redis.ResponseError, match="maxclients: the new value holds until this"):
        client.config_rewrite()

    client.config_set("maxclients", "default")

    assert client.config_rewrite()


def test_config_set_maxmemory_resizes_internal_caches(
    node: PromptNode, client: redis.Redis, server: TCPServer
) -> None:
    """The caches count towards the memory limit."""
    recent: RecentChanges = server.service.feeds.changes._recent
    before = recent.bytes_max, node.machine._file.cache_bytes

    client.config_set("maxmemory", "320mb")
    assert (recent.bytes_max, node.machine._file.cache_bytes) == (10 << 20, (20 << 20) // 3)
    node.save_state()

    client.config_set("maxmemory", "default")
    assert (recent.bytes_max, node.machine._file.cache_bytes) == before


def test_node_evicts_no_keys_until_it_has_caught_up_with_the_log(
    node: PromptNode, tmp_path: Path
) -> None:
    """A CONFIG SET that is still to be applied may override the memory limit of the startup flag."""
    node.has_caught_up = False
    flags = "--max-memory=1000", "--max-memory-policy=allkeys-lru"
    with serving(node, tmp_path, *flags) as server, client_of(server) as client:
        client.set("a", "1" * 2000)
        client.set("b", "1")
        assert client.dbsize() == 2

        node.has_caught_up = True
        client.set("c", "1")
        assert client.dbsize() < 3


def test_config_set_rejects_values_over_1024_bytes(client: redis.Redis) -> None:
    with pytest.raises(redis.ResponseError, match="a value has 1024 bytes at most"):
        client.config_set("ignore-warnings", "x" * 1025)


# ---- Three nodes ---------------------------------------------------------------------------------


def clients_of(trio: Cluster) -> dict[str, redis.Redis]:
    return {
        node_id: redis.Redis(*trio.address(node_id), decode_responses=True)
        for node_id in trio.node_ids
    }


def await_level(trio: Cluster) -> None:
    """Wait until the cluster level has reached that of this version."""
    primary = trio.primary()
    trio.eventually(
        lambda: (status := trio.status(primary)) and status["level"] == PROGRAM.level,
        "the members agree on the level",
    )


@pytest.mark.cluster
def test_acknowledged_config_set_is_visible_on_every_node(trio: Cluster) -> None:
    await_level(trio)
    clients = clients_of(trio)
    for number in range(1, 10):
        for setter in clients.values():
            setter.config_set("timeout", number)
            assert {value(client, "timeout") for client in clients.values()} == {str(number)}
            setter.config_set("timeout", "default")
            assert {value(client, "timeout") for client in clients.values()} == {"0"}


@pytest.mark.cluster
def test_config_set_inside_multi_reaches_every_node(
    trio: Cluster,
) -> None:
    await_level(trio)
    clients = clients_of(trio)
    secondary = trio.secondaries()[0]

    with clients[secondary].pipeline() as pipeline:
        pipeline.set("k", 1)
        pipeline.config_set("hz", 20)
        pipeline.config_get("hz")
        assert pipeline.execute() == [True, True, {"hz": "20"}]
    assert {value(client, "hz") for client in clients.values()} == {"20"}


@pytest.mark.cluster
def test_config_set_works_on_a_follower_that_redirects_clients(
    refusing_trio: Cluster,
) -> None:
    await_level(refusing_trio)
    clients = clients_of(refusing_trio)

    clients[refusing_trio.secondaries()[0]].config_set("hz", 20)

    assert {value(client, "hz") for client in clients.values()} == {"20"}


@pytest.mark.cluster
@pytest.mark.proof
def test_runtime_settings_override_startup_flags_on_restarted_and_new_nodes() -> None:
    with Cluster(*STEADY_TIMERS, "--max-memory=1gb") as cluster:
        await_level(cluster)
        first = clients_of(cluster)["node1"]
        first.config_set("maxmemory", "2gb", "notify-keyspace-events", "KEA")
        cluster.kill(*cluster.node_ids)
        cluster.heal()
        cluster.manager.add("node4", report=lambda line: None)

        for client in clients_of(cluster).values():
            assert client.config_get("maxmemory", "notify-keyspace-events") == {
                "maxmemory": "2147483648",
                "notify-keyspace-events": "AKE",
            }
        for node_id in cluster.node_ids:
            log = cluster.node(node_id).log.read_text()
            last_start = log.rpartition(" starting version=")[2]
            assert "--max-memory has no effect: CONFIG SET maxmemory holds at all" in last_start


@pytest.mark.cluster
def test_cluster_settings_can_be_read_but_not_changed_without_a_leader(
    trio: Cluster,
) -> None:
    """Some libraries send CONFIG GET whenever they connect, so it must work without a leader."""
    await_level(trio)
    node_id = trio.secondaries()[0]
    clients_of(trio)[node_id].config_set("hz", 30)
    trio.leave_alone(node_id)
    with trio.resp(node_id) as client:
        assert client.ask("CONFIG", "GET", "hz") == [b"hz", b"30"]
        error = client.ask("CONFIG", "SET", "hz", "40")
        assert isinstance(error, KVError)
        assert "Nothing was changed" in str(error)
        assert "Bring back the missing nodes" in str(error)
        assert client.ask("CONFIG", "SET", "maxclients", "5000") == OK


def test_installing_a_snapshot_disconnects_subscribers(server: TCPServer, node: PromptNode) -> None:
    node.save_state()
    _, snapshot = node.machine._file.load()
    subscriber = RawClient(server)
    subscriber.send_lines("PSUBSCRIBE *")
    subscriber.expect("*3 $10 psubscribe $1 * :1")

    node.machine.replace_store(lambda: snapshot)

    assert subscriber.file.read() == b""
