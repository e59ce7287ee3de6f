"""The script cache: applications load a script once, at any node, and then call it at any other."""

import itertools
from pathlib import Path

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts.script_cache import sha_of
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import SCRIPT
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on, client_of
from tests.support.processes.cluster import Cluster
from tests.support.states import flush, load, open_db, write


def script(text: str) -> tuple[str, str]:
    """Return a script that returns ``text``, and the script's SHA-1."""
    code = f"return '{text}'"
    return code, sha_of(code.encode()).decode()


# ---- One node ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_explicitly_loaded_script_still_runs_after_a_node_clears_its_script_cache(
    server: TCPServer,
) -> None:
    code, sha = script("loaded")
    other, other_sha = script("sent")
    with client_of(server) as client:
        assert client.script_load(code) == sha
        assert client.eval(other, 0) == "sent"
        assert client.script_exists(sha, other_sha, sha.upper(), "0" * 40) == [
            True,
            True,
            True,
            False,
        ]

        server.service.scripts.cache._clear()

        assert client.evalsha(sha, 0) == "loaded"
        assert client.script_exists(sha, other_sha) == [True, False]


@pytest.mark.slow
def test_script_load_rejects_a_script_with_a_syntax_error(server: TCPServer) -> None:
    code = b"return ("
    with client_of(server) as client:
        with pytest.raises(Exception, match="Error compiling script"):
            client.script_load(code)
        assert client.script_exists(sha_of(code).decode()) == [False]


@pytest.mark.slow
def test_script_load_evicts_the_oldest_scripts_at_the_limit(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.node.server_commands.script_commands.SCRIPTS_MAX", 2)
    with client_of(server) as client:
        names = [client.script_load(script(text)[0]) for text in ("a", "b", "", "c")]
        server.service.scripts.cache._clear()
        assert client.script_exists(*names) == [False, False, True, True]

        monkeypatch.setattr("kvstore.node.server_commands.script_commands.SCRIPTS_BYTES_MAX", 100)
        client.script_load(script("x" * 90)[0])
        server.service.scripts.cache._clear()
        assert client.script_exists(*names) == [False] * 4


def test_order_of_loaded_scripts_survives_a_restart(tmp_path: Path) -> None:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    for name in (b"c", b"a", b"b"):
        write(store, b"SYSTEM", SCRIPT + name, b"0", b"code", stamp_ms=0)
    write(store, b"SYSTEM", SCRIPT + b"a", b"%d" % store.system_version(SCRIPT + b"a"), b"")

    assert [*store.scripts.items()] == [(b"c", 4), (b"b", 4)]
    with open_db(tmp_path) as db:
        flush(store, db)
    assert [*load(tmp_path).scripts.items()] == [(b"c", 4), (b"b", 4)]


# ---- Several nodes -------------------------------------------------------------------------------


@pytest.mark.cluster
@pytest.mark.slow
def test_script_loaded_at_one_node_runs_at_all_nodes(
    trio: Cluster,
) -> None:
    for loader in trio.node_ids:
        code, sha = script(f"from {loader}")
        wanted = f"from {loader}".encode()
        with trio.resp(loader) as client:
            assert client.ask("SCRIPT", "LOAD", code) == sha.encode()
        for node_id in trio.others(loader):
            with trio.resp(node_id) as client:
                assert client.ask("SCRIPT", "EXISTS", sha) == [1]
                assert client.ask("EVALSHA", sha, "0") == wanted
                for args in (("MULTI",), ("EVALSHA", sha, "0"), ("PING",), ("EXEC",)):
                    client.send(*args)
                *_, last = itertools.islice(client.replies(), 4)
                assert last == [wanted, "PONG"]


@pytest.mark.cluster
@pytest.mark.slow
def test_transaction_can_evalsha_a_script_that_it_has_just_loaded(trio: Cluster) -> None:
    for node_id in trio.node_ids:
        code, sha = script(f"loaded and run at {node_id}")
        args = ("MULTI",), ("SCRIPT", "LOAD", code), ("EVALSHA", sha, "0"), ("EXEC",)
        with trio.resp(node_id) as client:
            for each in args:
                client.send(*each)
            *_, last = itertools.islice(client.replies(), len(args))
        assert last == [sha.encode(), f"loaded and run at {node_id}".encode()]


@pytest.mark.cluster
@pytest.mark.slow
def test_script_is_known_at_all_nodes_until_script_flush(trio: Cluster) -> None:
    loaded_code, loaded = script("loaded")
    for node_id in trio.node_ids:
        code, sha = script(f"sent to {node_id}")
        with trio.resp(node_id) as client:
            client.ask("EVAL", code, "0")
            client.ask("SCRIPT", "LOAD", loaded_code)
        for other in trio.node_ids:
            with trio.resp(other) as client:
                assert client.ask("SCRIPT", "EXISTS", sha, loaded) == [1, 1]
                assert client.ask("EVALSHA", sha, "0") == f"sent to {node_id}".encode()
        with trio.resp(node_id) as client:
            assert client.ask("SCRIPT", "FLUSH") == "OK"
        for other in trio.node_ids:
            with trio.resp(other) as client:
                assert client.ask("SCRIPT", "EXISTS", sha, loaded) == [0, 0]
                assert "NOSCRIPT" in repr(client.ask("EVALSHA", sha, "0"))
                assert "NOSCRIPT" in repr(client.ask("EVALSHA", loaded, "0"))


@pytest.mark.cluster
@pytest.mark.proof
def test_loaded_script_survives_a_rolling_restart(
    trio: Cluster,
) -> None:
    code, sha = script("x" * 5_000_000)
    with trio.resp(trio.secondaries()[0]) as client:
        assert client.ask("SCRIPT", "LOAD", code) == sha.encode()
    for node_id in trio.node_ids:
        trio.kill(node_id)
        trio.heal()

    hung, *others = trio.secondaries()
    trio.suspend(hung)
    for node_id in (*others, trio.primary(among=trio.others(hung))):
        with trio.resp(node_id) as client:
            assert client.ask("SCRIPT", "EXISTS", sha, "0" * 40) == [1, 0]
            assert client.ask("EVALSHA", sha, "0") == b"x" * 5_000_000
    trio.resume(hung)
