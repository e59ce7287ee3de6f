"""Under each resource limit, an operator can connect, see what is wrong, and fix it.

The operator has the password, and opens a new connection after the limit is reached.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from kvstore.errors import KVError
from tests.cluster.limits.columns import (
    COLUMNS,
    DISK_FULL,
    DISK_LOW,
    MAX_CLIENTS,
    NOEVICTION,
    PAUSE_ALL,
    PAUSE_WRITE,
    PAUSES,
    VOLATILE_LRU,
)
from tests.cluster.limits.servers import Store, info_fields, running_store
from tests.support.in_process.local_cluster import Client
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.slow

PASSWORD: Final = "the operator's password"
CLIENTS_COUNT: Final = 4


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """Yield a node with a password, one key, and an ACL user for applications."""
    with running_store(tmp_path) as store:
        store.reset(
            ["ACL", "SETUSER", "app", "on", ">app", "~*", "+@all", "-@admin", "-@dangerous"]
        )
        store.nodes[0].ask("ACL", "SETUSER", "default", f">{PASSWORD}")
        store.operator = store.operators[0] = log_in(store, "default", PASSWORD)
        yield store


def log_in(store: Store, user: str, password: str) -> Client:
    client = store.nodes[0].connect()
    assert client.ask("AUTH", user, password) == "OK"
    return client


def trouble(operator: Client) -> str:
    return json.loads(operator.call("STATUS"))["trouble"] or ""


def end_full_memory(operator: Client, store: Store) -> None:
    memory = info_fields(operator.call("INFO", "memory"))
    assert int(memory["used_memory"]) > int(memory["maxmemory"])
    assert "--max-memory is reached" in trouble(operator)
    assert b"user=app" in operator.call("CLIENT", "LIST")
    assert operator.call("DEL", "other") == 1
    operator.call("FLUSHALL")
    operator.call("CONFIG", "SET", "maxmemory", "1gb")


def end_low_disk(operator: Client, store: Store) -> None:
    assert "the disk is almost full" in trouble(operator)
    assert b"user=app" in operator.call("CLIENT", "LIST")
    assert operator.call("DEL", "other") == 1
    operator.call("FLUSHALL")
    store.set_free_disk_bytes()


def see_full_disk(operator: Client, store: Store) -> None:
    """Only diagnose a full disk: no command can fix it, so the test frees the space afterwards."""
    assert "the disk is" in trouble(operator)
    assert b"user=app" in operator.call("CLIENT", "LIST")
    assert operator.call("GET", "other") == b"1"


def end_pause(operator: Client, store: Store) -> None:
    """Diagnose with TOP, because CLIENT PAUSE ALL delays INFO and CLIENT LIST, as in Redis."""
    blocked = json.loads(operator.call("TOP"))["blocked"]
    assert [(each["command"], each["clients"]) for each in blocked] == [("PAUSE", CLIENTS_COUNT)]
    operator.call("CLIENT", "UNPAUSE")


def end_max_clients(operator: Client, store: Store) -> None:
    clients = info_fields(operator.call("INFO", "clients"))
    assert int(clients["connected_clients"]) >= int(clients["maxclients"])
    assert b"user=app" in operator.call("CLIENT", "LIST")
    assert operator.call("CLIENT", "KILL", "USER", "app") == CLIENTS_COUNT
    operator.call("CONFIG", "SET", "maxclients", "100")


REMEDIES: Final[Mapping[str, Callable[[Client, Store], None]]] = {
    NOEVICTION: end_full_memory,
    VOLATILE_LRU: end_full_memory,
    DISK_LOW: end_low_disk,
    DISK_FULL: see_full_disk,
    PAUSE_WRITE: end_pause,
    PAUSE_ALL: end_pause,
    MAX_CLIENTS: end_max_clients,
}


@pytest.mark.parametrize(
    ("column", "is_crowded"),
    [
        pytest.param(column, is_crowded, id=column + "-and-max-clients" * is_crowded)
        for column in REMEDIES
        for is_crowded in (False, True)
        if not (is_crowded and column == MAX_CLIENTS)
    ],
)
def test_operator_can_recover_a_node_from_any_resource_limit(
    store: Store, column: str, is_crowded: bool
) -> None:
    """With ``is_crowded``, application clients have also used up maxclients."""
    applications = [log_in(store, "app", "app") for _ in range(CLIENTS_COUNT)]
    if is_crowded:
        store.configure_each_node("maxclients", str(CLIENTS_COUNT))
    with ExitStack() as limit:
        limit.enter_context(COLUMNS[column](store))
        if column != DISK_FULL:  # A full disk would refuse BLPOP.
            for application in applications:
                application.send("BLPOP", "empty", "0")
            eventually(lambda: store.waiting_count() == CLIENTS_COUNT, "the clients wait")
        operator = log_in(store, "default", PASSWORD)
        # A connection beyond maxclients can't touch keys, so raise the limit and reconnect.
        if is_crowded and column not in PAUSES:
            operator.call("CONFIG", "SET", "maxclients", "100")
            operator = log_in(store, "default", PASSWORD)

        REMEDIES[column](operator, store)

        if column == DISK_FULL:
            limit.close()
        assert store.operator.ask("SET", "new", "1") == "OK"


@pytest.mark.parametrize("is_logged_in", [False, True])
def test_client_beyond_maxclients_is_refused_and_writes_nothing(
    store: Store, is_logged_in: bool
) -> None:
    with COLUMNS[MAX_CLIENTS](store):
        state_hash = store.state_hash()
        requests = [("AUTH", "app", "app")] * is_logged_in + [("SET", "new", "1")]

        replies = store.nodes[0].connect().ask_all(*requests)

        assert isinstance(replies[-1], KVError)
        assert store.state_hash() == state_hash
