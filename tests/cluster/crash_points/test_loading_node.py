"""How a simulated node behaves after it has dropped its keys to load a snapshot."""

import signal
import threading
from collections.abc import Sequence
from unittest.mock import patch

import pytest

from kv_store_server import TCPServer
from kvstore.errors import ForbiddenError, WrongPasswordError
from kvstore.node.persistence import snapshots
from raft.core.messages import AppendEntries, Message
from raft.driver.inbox import Inbox
from tests.cluster.crash_points.test_crash_points import SMALL_LOG, Writes
from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS, RespConnection

pytestmark = pytest.mark.proof


def losing_entries(node: Node):
    """Return a context in which the node drops every AppendEntries except heartbeats."""
    on_messages = Inbox.on_messages

    def without_entries(inbox: Inbox, messages: Sequence[Message]) -> None:
        if own_program() is node.program:
            messages = [m for m in messages if not (isinstance(m, AppendEntries) and m.entries)]
        on_messages(inbox, messages)

    return patch.object(Inbox, "on_messages", without_entries)


def hold_loads(at_step: str = "snapshot-loading") -> tuple[threading.Event, threading.Event]:
    """Block snapshot loads at a step. Return the events (step reached, load may continue)."""
    is_loading, may_load = threading.Event(), threading.Event()

    def hold_the_load(step: str) -> None:
        if step == at_step:
            is_loading.set()
            may_load.wait()

    snapshots.failpoint = hold_the_load
    return is_loading, may_load


def make_it_load(trio: Cluster, victim: Node, writes: Writes, is_loading: threading.Event) -> None:
    """Write until the other nodes compact their logs, so that ``victim`` loads a snapshot."""
    primary, others = trio.primary(), trio.others(victim)
    writer = RespConnection(primary.address)
    # Drop entries, or the frozen node would catch up from the data buffered in its socket.
    with losing_entries(victim):
        with victim.frozen():
            last_index = primary.status()["applied_index"]

            def has_cut_its_log(node: Node) -> bool:
                return node.status()["first_index"] > last_index + 1

            eventually(
                lambda: writes.write(writer) and all(map(has_cut_its_log, others)),
                "the others have cut their logs",
            )
        eventually(is_loading.is_set, "it has dropped its keys")


@simulated
def test_node_stops_without_waiting_for_the_load_of_a_snapshot() -> None:
    is_loading, may_load = hold_loads()
    trio, writes = Cluster.found(*SHORT_TIMERS, *SMALL_LOG), Writes()
    victim = trio.secondaries()[0]
    make_it_load(trio, victim, writes, is_loading)

    victim.stop()

    may_load.set()
    victim.start()
    trio.await_ready()
    trio.await_in_sync()
    writes.check(RespConnection(victim.address).ask)


@simulated
def test_stopping_node_does_not_report_the_snapshot_that_it_refuses_as_a_problem() -> None:
    is_checked, may_install = hold_loads("snapshot-verified")
    is_stopping, may_stop = threading.Event(), threading.Event()
    trio = Cluster.found(*SHORT_TIMERS, *SMALL_LOG)
    victim = trio.secondaries()[0]
    make_it_load(trio, victim, Writes(), is_checked)

    with patch.object(TCPServer, "move_clients", lambda _: is_stopping.set() or may_stop.wait()):
        victim.program.send_signal(signal.SIGTERM)
        eventually(is_stopping.is_set, "it waits for its clients")
        is_checked.clear()
        may_install.set()
        eventually(is_checked.is_set, "it has refused one snapshot, and received the next")
        codes = [each["code"] for each in victim.status()["problems"]]
        may_stop.set()
        victim.stop()

    assert codes and "CANT_CATCH_UP" not in codes


@simulated
def test_node_loading_a_snapshot_refuses_reads_but_keeps_its_acls_and_clients() -> None:
    is_loading, may_load = hold_loads()
    trio = Cluster.found(*SHORT_TIMERS, *SMALL_LOG, "--replica-reads=stale")
    primary, victim = trio.primary(), trio.secondaries()[0]
    writer = RespConnection(primary.address)
    reader, worker, consumer = (RespConnection(victim.address) for _ in range(3))
    assert writer.ask("SET", "old", "1") == "OK"
    assert writer.ask("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM") == "OK"
    assert writer.ask("ACL", "SETUSER", "guest", "on", ">right", "+ping") == "OK"
    assert writer.ask("ACL", "SETUSER", "default", "-keys") == "OK"
    assert reader.ask("READONLY") == "OK"
    worker.send("BLPOP", "jobs", "0")
    consumer.send("XREADGROUP", "GROUP", "group", "me", "BLOCK", "0", "STREAMS", "stream", ">")
    eventually(lambda: b"blocked_clients:2" in bytes(reader.ask("INFO", "clients")), "both wait")
    before, writes = trio.await_in_sync(), Writes()

    make_it_load(trio, victim, writes, is_loading)

    status = victim.status()
    assert not status["ready"] and status["keys"] >= before["keys"]
    assert b"loading:1" in bytes(reader.ask("INFO", "everything"))
    for read in (("GET", "old"), ("DBSIZE",), ("SCAN", "0"), ("EXISTS", "stream")):
        assert "is loading a snapshot" in str(reader.ask(*read)), read
    with victim.connect() as plain:
        assert plain.pipeline([("READONLY",), ("GET", "old")])[1].code == "LOADING"
    with victim.connect(timeout_s=1) as impatient:
        assert impatient.call("BLPOP", "other", 0.2).code == "LOADING"
    stranger = RespConnection(victim.address)
    assert isinstance(stranger.ask("KEYS", "*"), ForbiddenError)
    assert isinstance(stranger.ask("AUTH", "guest", "wrong"), WrongPasswordError)
    assert stranger.ask("AUTH", "guest", "right") == "OK"
    assert writer.ask("RPUSH", "jobs", "job") == 1
    assert writer.ask("XADD", "stream", "1-1", "f", "v") == b"1-1"
    may_load.set()

    assert next(worker.replies()) == [b"jobs", b"job"]
    assert next(consumer.replies()) == [[b"stream", [[b"1-1", [b"f", b"v"]]]]]
    eventually(lambda: victim.status()["ready"], "it is ready")
    trio.await_in_sync()
    assert reader.ask("GET", "old") == b"1"
    writes.check(reader.ask)
