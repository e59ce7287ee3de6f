"""Chaos rounds that inject faults into processes, disks, links and clients. See ``stage.py``."""

import contextlib
import resource
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import psutil

from tests.cluster.chaos.links import CLIENT
from tests.cluster.chaos.stage import CUT, ELECTION_TIMEOUT_S, CannotTestError, Stage, end_processes
from tests.support.processes.cluster import ANSWER_S, RespConnection

IDLE_COUNT: Final = 10_000
IDLE_THREADS: Final = 8
IDLE_WITHIN_S: Final = 60.0


# ---- Processes ---------------------------------------------------------------------------------


def kill(stage: Stage) -> None:
    """One node, a majority, or all nodes are killed at the same moment."""
    cluster = stage.cluster
    nodes = list(cluster.node_ids)
    primary = cluster.primary()
    majority = stage.rng.sample(nodes, len(nodes) // 2 + 1)
    victims = stage.rng.choice([[primary], [primary], [stage.pick(nodes)], majority, nodes])
    stage.record_event(f"kill {' '.join(victims)} (primary {primary})")
    end_processes(cluster, victims, psutil.Process.kill)
    stage.hold(0.1, 2.0)


def pause(stage: Stage) -> None:
    """The primary is suspended for half an election timeout, for two, or for ten."""
    primary = stage.cluster.primary()
    timeouts = stage.rng.choice([0.5, 0.5, 2.0, 2.0, 10.0])
    stage.record_event(f"suspend {primary} for {timeouts} election timeouts")
    with stage.cluster.recording_sickness(primary):
        stage.cluster.suspend(primary)
        stage.hold(timeouts * ELECTION_TIMEOUT_S, timeouts * ELECTION_TIMEOUT_S)
        stage.cluster.resume(primary)
    stage.hold(0.5, 1.0)


# ---- Disks ---------------------------------------------------------------------------------------


def disk_stall(stage: Stage) -> None:
    """The disks of the primary, one secondary or all secondaries hang for 0.1 to 10 s."""
    cluster = stage.cluster
    primary = cluster.primary()
    others = cluster.others(primary)
    victims = stage.rng.choice([[primary], [primary], [stage.pick(others)], others])
    seconds = 10 ** stage.rng.uniform(-1.0, 1.0)
    stage.record_event(
        f"disk of {' '.join(victims)} stalls for {seconds:.1f} s (primary {primary})"
    )
    with contextlib.ExitStack() as stack:
        for victim in victims:
            stack.enter_context(cluster.disk_is("hung", victim))
        stage.hold(seconds, seconds)
    stage.hold(0.2, 1.0)


# ---- Links -------------------------------------------------------------------------------------


def partition(stage: Stage) -> None:
    """One node is cut off from the others, or the nodes are split in two. Clients reach them all."""
    nodes = list(stage.cluster.node_ids)
    primary = stage.cluster.primary()
    side = stage.rng.choice(
        [[primary], [primary], [stage.pick(nodes)], stage.rng.sample(nodes, len(nodes) // 2)]
    )
    rest = [node for node in nodes if node not in side]
    with stage.cluster.recording_sickness(*side):
        stage.set_conditions("cut", stage.both_ways(side, rest), CUT)
        stage.hold(1.0, 4.0)


def refuse(stage: Stage) -> None:
    """A firewall briefly refuses the connections between one node and the others."""
    for _ in range(stage.rng.randint(2, 6)):
        node_id = stage.pick(stage.cluster.node_ids)
        stage.record_event(f"refuse {node_id}")
        stage.network.refuse(node_id)
        stage.hold(0.1, 0.6)
        stage.network.refuse()
        stage.hold(0.2, 0.8)


def reset(stage: Stage) -> None:
    """Connections between nodes, and sometimes those of clients, are reset."""
    for _ in range(stage.rng.randint(2, 8)):
        wanted = set(stage.rng.sample(stage.all_links(), 2))
        if stage.rng.random() < 0.4:
            wanted |= set(stage.between([CLIENT], stage.cluster.node_ids))
        stage.record_event("reset connections")
        stage.network.reset(lambda link, wanted=wanted: link in wanted)  # type: ignore[misc]
        stage.hold(0.1, 0.8)


# ---- Clients -----------------------------------------------------------------------------------


def connect_idle(stack: contextlib.ExitStack, victim: tuple[str, int]) -> int:
    """Connect thousands of clients that then stay idle, and return their number.

    Each client waits for a reply before the next one connects. Otherwise the listen backlog would
    overflow, and the kernel would retry only after a second or more.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    wanted = min(IDLE_COUNT, hard // 2)
    deadline = time.monotonic() + IDLE_WITHIN_S

    def connect(thread: int) -> int:
        # One source address has too few ports for all clients.
        source = f"127.0.0.{10 + thread}", 0
        for done in range(wanted // IDLE_THREADS):
            if time.monotonic() > deadline:
                return done
            sock = stack.enter_context(socket.create_connection(victim, ANSWER_S, source))
            sock.sendall(b"*1\r\n$4\r\nPING\r\n")
            assert sock.recv(100) == b"+PONG\r\n"
        return wanted // IDLE_THREADS

    with ThreadPoolExecutor(IDLE_THREADS, thread_name_prefix="idle") as pool:
        count = sum(pool.map(connect, range(IDLE_THREADS)))
    if count < wanted:
        raise CannotTestError(f"{count} of {wanted} idle clients within {IDLE_WITHIN_S:g} s")
    return count


def clients(stage: Stage) -> None:
    """Ten thousand clients are idle, and some never read their answers."""
    victim = stage.cluster.address(stage.cluster.primary())
    stage.record_event(f"hostile clients at {victim}")
    with contextlib.ExitStack() as stack:
        stage.record_event(f"{connect_idle(stack, victim)} clients are idle")
        with RespConnection(victim) as connection:
            assert connection.ask("PING") == "PONG"
        for _ in range(3):  # These clients send requests and never read the replies.
            sock = stack.enter_context(socket.create_connection(victim, timeout=5.0))
            sock.setblocking(False)
            with contextlib.suppress(BlockingIOError, ConnectionError):
                while sock.send(b"*2\r\n$3\r\nGET\r\n$6\r\nhunted\r\n" * 1000):
                    pass
    reset(stage)
    stage.network.heal()
    with RespConnection(stage.cluster.address(stage.cluster.primary())) as connection:
        assert connection.ask("PING") == "PONG"
