"""What a node shows between dropping its keys and having loaded a snapshot."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.errors import ForbiddenError, NoPrimaryError, WrongPasswordError
from tests.crash_points.failpoint_server import HOLD
from tests.crash_points.test_crash_points import SERVER, SMALL_LOG, Writes
from tests.support.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Cluster, RespConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

STEP = "snapshot-loading"


def test_node_while_it_loads_a_snapshot_then_it_is_neither_empty_nor_open_nor_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its clients were there before, and go on afterwards."""
    monkeypatch.setenv(HOLD, str(tmp_path))
    flags = *SHORT_TIMERS, *SMALL_LOG, "--replica-reads", "stale"
    with Cluster(*flags, server_script=SERVER) as cluster, ExitStack() as stack:
        primary, victim = cluster.primary(), cluster.secondaries()[0]

        def connect(node_id: str = victim) -> RespConnection:
            return stack.enter_context(RespConnection(cluster.address(node_id), WAIT_TIMEOUT_S))

        writer, reader, worker, consumer = connect(primary), connect(), connect(), connect()
        assert writer.ask("SET", "old", "1") == "OK"
        assert writer.ask("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM") == "OK"
        assert writer.ask("ACL", "SETUSER", "guest", "on", ">right", "+ping") == "OK"
        assert writer.ask("ACL", "SETUSER", "default", "-keys") == "OK"
        assert reader.ask("READONLY") == "OK"
        worker.send("BLPOP", "jobs", "0")
        consumer.send("XREADGROUP", "GROUP", "group", "me", "BLOCK", "0", "STREAMS", "stream", ">")
        cluster.eventually(
            lambda: b"blocked_clients:2" in bytes(reader.ask("INFO", "clients")), "both wait"
        )
        before = cluster.await_in_sync()

        (tmp_path / STEP).touch()
        writes, reached = Writes(), tmp_path / f"{STEP}.reached"

        # Or the frozen node would catch up from what its socket has held.
        (deaf := tmp_path / f"{cluster.process(victim).pid}.loses-entries").touch()
        cluster.suspend(victim)
        last_index = cluster.ask(primary, "STATUS")["applied_index"]

        def has_cut_its_log(node_id: str) -> bool:
            return cluster.ask(node_id, "STATUS")["first_index"] > last_index + 1

        cluster.eventually(
            lambda: writes.write(writer) and all(map(has_cut_its_log, cluster.others(victim))),
            "the others have cut their logs",
        )
        cluster.resume(victim)
        cluster.eventually(reached.exists, "it has dropped its keys")
        deaf.unlink()

        status = cluster.ask(victim, "STATUS")
        assert not status["ready"] and status["keys"] >= before["keys"]
        assert b"loading:1" in bytes(reader.ask("INFO", "everything"))
        for read in (("GET", "old"), ("DBSIZE",), ("SCAN", "0"), ("EXISTS", "stream")):
            assert isinstance(reader.ask(*read), NoPrimaryError), read
        stranger = connect()
        assert isinstance(stranger.ask("KEYS", "*"), ForbiddenError)
        assert isinstance(stranger.ask("AUTH", "guest", "wrong"), WrongPasswordError)
        assert stranger.ask("AUTH", "guest", "right") == "OK"
        assert writer.ask("RPUSH", "jobs", "job") == 1
        assert writer.ask("XADD", "stream", "1-1", "f", "v") == b"1-1"
        (tmp_path / STEP).unlink()

        assert next(worker.replies()) == [b"jobs", b"job"]
        assert next(consumer.replies()) == [[b"stream", [[b"1-1", [b"f", b"v"]]]]]
        cluster.eventually(lambda: cluster.ask(victim, "STATUS")["ready"], "it is ready")
        cluster.await_in_sync()
        assert reader.ask("GET", "old") == b"1"
        writes.check(reader.ask)
