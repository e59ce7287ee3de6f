"""Events that look like trouble, but must not harm any client that is not involved.

None of them allows an error, or a delay for a bystander. No backup or setting may be lost in one.
"""

import functools
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from tests.simulated.whole_system.cluster import Node, eventually, poll_until
from tests.simulated.whole_system.connections import Address, Connection, Login, encode, require
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.setups import MIB, MODEST_DISK_BYTES
from tests.simulated.whole_system.site import Site

BLIP_S = 0.5
LEFT_DISK_BYTES = 76 * MIB  # Just above 64 MiB, below which writes are refused.
DEPLOYED_CONNECTION_COUNT = 48
CONNECT_TIMEOUT_S = 0.9  # Shorter than the second after which Linux resends a dropped SYN.
REPLY_TIMEOUT_S = 2.0  # A reply may wait behind all requests of the old and the new application.
BACKGROUND_S_MAX = 30.0  # The limit for background work that takes an idle node about a second.
EXPIRING_KEY_COUNT = 300
# These settings may change: workloads set the first two, and the other two name the primary.
_CHANGING_SETTINGS = b"slowlog-log-slower-than", b"tcp-keepalive", b"replicaof", b"slaveof"
_JOB_SCRIPT = "for i = 1, ARGV[1] do redis.call('HINCRBY', KEYS[1], i, 1) end"


def harmless_event(weight: float, **options) -> Callable:
    """Declare an event like ``fault``, and also check that no backup or setting is lost during it."""

    def declare(event: Callable) -> None:
        @functools.wraps(event)
        def strike_and_check(strike: Strike):
            site = strike.site
            require(site.cluster.primary().call("CONFIG", "SET", "slowlog-max-len", 77))
            time.sleep(site.setup.request_s_max)
            settings = _read_settings(site)
            with _watch_backups(site, strike.incident.name):
                yield from event(strike)
            if lost := sorted(settings - _read_settings(site)):
                history.fail("settings", f"{strike.incident.name} has changed {lost}")

        fault(weight, **options, comes_alone=True)(strike_and_check)

    return declare


def _read_settings(site: Site) -> set[tuple[str, bytes, bytes]]:
    found = set()
    for node in site.cluster.data_nodes:
        reply = require(node.call("CONFIG", "GET", "*"))
        pairs = zip(reply[::2], reply[1::2], strict=True)
        found |= {(node.name, *pair) for pair in pairs if pair[0] not in _CHANGING_SETTINGS}
    return found


@contextmanager
def _watch_backups(site: Site, event: str) -> Iterator[None]:
    """Check during a block that a backup is deleted only when a newer one replaces it."""
    ended = threading.Event()

    def watch() -> None:
        while not ended.is_set():
            due = min(len(site.list_backups()), site.setup.backup_keep)
            ended.wait(0.2)
            # The oldest backup may be deleted a moment before its successor is complete.
            if not poll_until(lambda due=due: len(site.list_backups()) >= due, 3):
                history.fail(
                    "backups", f"{len(site.list_backups())} of {due} backups are left after {event}"
                )

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    yield
    ended.set()
    watcher.join()


def _pick_serving_node(strike: Strike) -> Node:
    cluster = strike.site.cluster
    is_refused = strike.site.setup.has("--secondaries")
    return cluster.primary() if is_refused else strike.rng.choice(cluster.data_nodes)


# ---- Applications ------------------------------------------------------------------------------


@harmless_event(2, lasts_s=(0.5,))
def deploy(strike: Strike):
    """Kill an application with many requests in flight. Its successor must be served."""
    site, machine = strike.site, strike.site.add_machine("deployed")
    request = "EVAL", _JOB_SCRIPT, 1, "deployed", int(48 / site.setup.slowdown)

    def run_old(address: Address) -> None:
        connections = [
            Connection(address, site.users.login) for _ in range(DEPLOYED_CONNECTION_COUNT)
        ]
        for connection in connections:
            connection.send(*request)
        time.sleep(strike.rng.uniform(0, 0.15))

    def connect_successor(address: Address) -> None:
        try:
            socket.create_connection(address, CONNECT_TIMEOUT_S).close()
            with Connection(address, site.users.login, REPLY_TIMEOUT_S) as connection:
                require(connection.call("INCR", "successor"))
        except OSError as error:
            history.fail("lockout", f"after a deploy, the application's new process gets {error!r}")

    def run_new(address: Address) -> None:
        for _ in range(DEPLOYED_CONNECTION_COUNT):
            threading.Thread(target=connect_successor, args=(address,), daemon=False).start()

    with ExitStack() as stack:
        is_proxied = strike.rng.random() < 0.3
        address = (
            stack.enter_context(site.run_remote_proxy())
            if is_proxied
            else _pick_serving_node(strike).address
        )
        strike.tell(f"a deploy replaces a busy application of {address[0]}")
        Program(machine, "old", lambda: run_old(address)).wait()
        time.sleep(0.3)
        Program(machine, "successor", lambda: run_new(address)).wait()
    yield


@harmless_event(1, lasts_s=(0.1,))
def wrong_password(strike: Strike):
    """Run an application that keeps reconnecting with a wrong password."""
    site, node = strike.site, strike.rng.choice(strike.site.cluster.data_nodes)
    strike.tell(f"an application repeats a wrong password at {node}")

    def repeat_login() -> None:
        while True:
            with suppress(OSError):
                Connection(node.address, Login(site.users.login.user, "wrong"), 1).close()
            time.sleep(0.02)

    application = Program(site.add_machine("misconfigured"), "misconfigured", repeat_login)
    strike.keep_clients_busy()
    yield
    application.kill()


@harmless_event(1, lasts_s=BRIEF_S)
def rude_clients(strike: Strike):
    """Run clients that send garbage or half a request, read no replies, or reset their connection."""
    node, rng = strike.rng.choice(strike.site.cluster.nodes), strike.rng
    strike.tell(f"rude clients come to {node}")
    requests = (
        rng.randbytes(300),
        b"*2\r\n$3\r\nGET",
        b"*1\r\n$999999999999\r\n",
        b"",
        b"GET / HTTP/1.1\r\n",
    )
    requests += encode(["BLPOP", "rude", 0]), encode(["INCR", "rude:count"]), encode(["INFO"]) * 40
    requests += encode(["MULTI"]) + encode(["INCR", "rude:count"]), encode(["EVAL", "return 1", 0])
    with ExitStack() as stack:
        for request in requests:
            with suppress(OSError):
                sock = stack.enter_context(node.connect(2)).sock
                sock.setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", rng.random() < 0.5, 0)
                )
                sock.sendall(request)
                if rng.random() < 0.5:
                    sock.close()
        yield


@harmless_event(0.7, lasts_s=BRIEF_S)
def misconfigured_client(strike: Strike):
    """Run a client that repeats a command that its ACL rules forbid, or that does not exist."""
    node = strike.rng.choice(strike.site.cluster.data_nodes)
    command = strike.rng.choice(("GET", "GET", "NOTHING", "SELECT"))
    strike.tell(f"a client repeats a refused {command} at {node}")
    with suppress(OSError), node.connect() as connection:
        connection.call("ACL", "SETUSER", "limited", "on", ">limited", "~own:*", "+get")
        connection.call("AUTH", "limited", "limited")
        connection.pipeline([(command, f"secret:{number}") for number in range(150)])
    yield


@harmless_event(5, lasts_s=(0.1,), needs=lambda s: s.has_slow_processors and not s.has_small_disk)
def endless_batch_job(strike: Strike):
    """Check that a full sync, a backup and key expiry all finish under a constant write load."""
    site, node = strike.site, strike.site.cluster.primary()
    strike.tell(f"a batch job sends pipelines to {node} without a pause")

    def send_pipelines() -> None:
        with node.connect() as connection:
            while True:
                for reply in connection.pipeline([("HINCRBY", "totals", n, 1) for n in range(100)]):
                    require(reply)

    def sync_replica() -> None:
        with node.connect(None) as connection:
            require(connection.call("REPLCONF", "capa", "rdb-channel-repl"))  # as Redis 8 does
            require(connection.call("PSYNC", "?", -1))
            connection.read_file()

    def back_up() -> None:
        scheduled = {*site.list_backups()}
        site.back_up(site.cluster, "beside-a-batch-job.kv").unlink()
        while site.setup.backup_every_s and scheduled.issuperset(site.list_backups()):
            time.sleep(0.5)

    def expire_keys() -> None:
        with node.connect() as connection:
            writes = [("SET", number, 1, "PX", 1500) for number in range(EXPIRING_KEY_COUNT)]
            for reply in connection.pipeline([("SELECT", 2), *writes]):
                require(reply)
            # DBSIZE counts expired keys until their deletion.
            while connection.call("DBSIZE"):
                time.sleep(0.3)

    machine, deadline_s = site.add_machine("batch"), history.now_s + BACKGROUND_S_MAX
    job = Program(machine, "batch-job", send_pipelines)
    works = [Program(machine, each.__name__, each) for each in (sync_replica, back_up, expire_keys)]
    for work in works:
        if work.wait(deadline_s - history.now_s) is None:
            history.fail(
                "liveness", f"beside a batch job, {work.name} takes over {BACKGROUND_S_MAX:g} s"
            )
    job.kill()
    yield


# ---- Machines ----------------------------------------------------------------------------------


@harmless_event(
    8, lasts_s=(0.1,), needs=lambda s: s.backup_every_s and s.disk_bytes == MODEST_DISK_BYTES
)
def briefly_filled_disk(strike: Strike):
    """Fill most of a disk with another file for five seconds, but leave room for all writes."""
    site = strike.site
    eventually(lambda: len(site.list_backups()) >= 2, "there are two backups")
    time.sleep(0.5)
    path = strike.rng.choice(site.list_backups())
    (node,) = (each for each in site.cluster.nodes if path.is_relative_to(each.disk.path))
    strike.tell(f"another program leaves {LEFT_DISK_BYTES >> 20} MiB on the disk of {node}")
    with (other := node.disk.path / "other").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, node.disk.free_bytes - LEFT_DISK_BYTES)
    time.sleep(5)
    other.unlink()
    yield


@harmless_event(2, lasts_s=(1.0,), needs=has_peers)
def network_blip(strike: Strike):
    """Drop a node's packets briefly. That may cause a failover, but no other harm."""
    node = strike.pick_victim()
    strike.site.hurry_clients()
    strike.tell(f"the link of {node} drops all packets for {BLIP_S:g} s")
    strike.excuse_blip(node, BLIP_S)
    network.cut_briefly(node.machine, BLIP_S)
    yield
