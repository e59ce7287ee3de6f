"""Checks that faults leave no lasting effect, by comparing the recovered cluster with a new one.

The new cluster has the same settings and the same kind of machines, and is restored from a backup
of the used one.
"""

import re
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from tests.simulated.whole_system.clients import Client
from tests.simulated.whole_system.cluster import (
    LARGE_DISK_BYTES,
    Cluster,
    Node,
    eventually,
    poll_until,
)
from tests.simulated.whole_system.connections import Connection, Error
from tests.simulated.whole_system.cures import RECOVERY_S_MAX, list_standing_problems
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.kernel.scheduler import EPOCH_S
from tests.simulated.whole_system.limits import GONE_CLIENT_S
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.users import ask_who_am_i

_SCRIPT = "return redis.call('INCR', KEYS[1])"
# These commands delete the key that they create, so they get the same replies on any cluster.
REPLY_PROBE = (
    *("SET p 1", "INCR p", "APPEND p 0", "GET p", "EXPIRE p 1000", "PERSIST p", "TYPE p", "DEL p"),
    *("RPUSH p a b", "BLPOP p 1", "LPOP p", "EXISTS p"),
    *("PUBLISH p x", "ACL WHOAMI", "CLIENT GETNAME"),
)
NODE_PROBE = (*REPLY_PROBE, "ACL LIST", "FUNCTION LIST", "CONFIG GET maxmemory* slowlog* timeout")
# Each probe has a name, a number of connections, and the pipelines that each connection sends.
COST_PROBES = (
    ("lone writes", 1, [[("SET", "probe", 1)]] * 5),
    ("lone reads", 1, [[("GET", "probe")]] * 5),
    ("transactions", 1, [[("MULTI",), ("INCR", "probe"), ("EXEC",)]] * 3),
    ("pipelines of writes", 3, [[("INCR", "probe")] * 30]),
    ("pipelines of scripts", 3, [[("EVAL", _SCRIPT, 1, "probe")] * 20]),
)
SLOW_FADES_S = 10.0
COST_FACTOR_MAX, SPARE_S = 3.0, 0.02
SPARE_COUNT = 4  # How many extra commits, threads, sockets or files a used node may have.
# The limit for similar log lines of one process.
LINES_MAX, LINES_WINDOW_S = 100, 10.0


class Cost(NamedTuple):
    commits: int
    time_s: float

    def exceeds(self, usual: Cost) -> bool:
        return (
            self.commits > COST_FACTOR_MAX * usual.commits + SPARE_COUNT
            or self.time_s > COST_FACTOR_MAX * usual.time_s + SPARE_S
        )

    def __str__(self) -> str:
        return f"{self.commits} commits and {self.time_s * 1000:.0f} ms"


def check_equal_hashes(cluster: Cluster) -> None:
    def read_states() -> set[tuple[int, str]]:
        statuses = [node.status() for node in cluster.data_nodes]
        return {(status["applied_index"], status["state_hash"]) for status in statuses}

    if not poll_until(lambda: len(read_states()) == 1, 20, 0.3):
        history.fail(
            "equal data", f"the nodes' indexes and hashes stay different: {sorted(read_states())}"
        )


def check_hashes_at_equal_indexes(cluster: Cluster) -> None:
    """Compare the nodes' state hashes now, since a later snapshot could hide a difference."""
    hashes: dict[int, dict[Node, str]] = defaultdict(dict)

    def read_all_at_one_index() -> bool:
        for node in cluster.data_nodes:
            status = node.status()
            hashes[status["applied_index"]][node] = status["state_hash"]
        return len(cluster.data_nodes) in map(len, hashes.values())

    poll_until(read_all_at_one_index, 2, 0.2)
    for index, by_node in hashes.items():
        if len({*by_node.values()}) > 1:
            history.fail("equal data", f"at index {index}, the hashes are {by_node}")


def check_used_connection(client: Client, program: Program) -> None:
    """Check that a client's long-used connection gives the same replies as a new connection."""

    def compare() -> None:
        # Retry until both clients are served. The used connection may have been closed, and with
        # ``--secondaries refuse`` a client must find the primary first.
        fresh = client.copy_settings()
        for each in client, fresh:
            eventually(
                lambda each=each: each.call("GET", "p").is_done, f"a client {each} is served"
            )
        found, expected = (
            [each.call(*line.split()).value for line in REPLY_PROBE] for each in (client, fresh)
        )
        if found != expected:
            history.fail(
                "recovery", f"a used connection {client} answers {found}, and a new one {expected}"
            )

    thread = threading.Thread(target=compare, daemon=True)
    thread.start_in(program)
    thread.join()


def check_log_rates() -> None:
    """Check that no process repeats a log line too often.

    Lines that the rate limit has suppressed count too, unless a client has caused them.
    """
    unprovoked = [each for each in history.omitted_lines if " from=" not in each.text]
    times_s: dict[tuple[str, int, str], list[float]] = defaultdict(list)
    for event in sorted([*history.events, *unprovoked]):
        if event.is_logged:
            kind = re.sub(r"=\S+|\d+", "", event.text)
            times_s[event.source, event.pid, kind].append(event.time_s)
    for (source, _, kind), its_times_s in times_s.items():
        for first_s, last_s in zip(its_times_s, its_times_s[LINES_MAX:], strict=False):
            if last_s - first_s < LINES_WINDOW_S:
                history.fail(
                    "log",
                    f"{source} logs {LINES_MAX} times in {last_s - first_s:.1f} s: {kind}",
                    last_s,
                )
                break


def compare_with_new_cluster(site: Site) -> None:
    """Compare the used cluster with one restored from its backup, and stop the used cluster.

    All applications must have stopped before this call.
    """
    used = site.cluster
    used.primary().call("UNLINK", "filler", "spike", "probe")
    backup = site.back_up(used, "used.kv")
    if site.setup.has_small_disk:
        # That backup may have taken the room for writes, until the node measures its disk again.
        time.sleep(0.5)
    # The last requests may have overloaded a slow node, whose alarm takes seconds to clear.
    poll_until(lambda: "NODE_SLOW" not in _list_problem_codes(used), SLOW_FADES_S, 1)
    answers, costs, resources = _ask(site, used), _measure_costs(used), _count_resources(used)
    _check_that_large_disks_end_all_problems(site)
    for node in used.data_nodes:
        if (reply := node.call("SAVE")) != "OK":
            history.fail("recovery", f"SAVE at {node} gives {reply}")
    for node in used.nodes:
        node.stop()

    new = site.found_cluster("new", "--restore-from", site.setup.node_flags, backup)
    for who, question, answer, new_answer in _pair(answers, _ask(site, new)):
        if answer != new_answer:
            used_text, new_text = _show(answer, new_answer), _show(new_answer, answer)
            history.fail("recovery", f"{question}: {who} gives {used_text}, a new one {new_text}")
    for who, probe, cost, new_cost in _pair(costs, _measure_costs(new)):
        if cost.exceeds(new_cost):
            history.fail("cost", f"{probe} take {cost} at {who}, and {new_cost} at a new one")
    for who, kind, count, new_count in _pair(resources, _count_resources(new)):
        if count > new_count + SPARE_COUNT:
            history.fail("leak", f"{who} has {count} {kind}, and a new one {new_count}")


def _list_problem_codes(cluster: Cluster) -> list[str]:
    return sorted({each["code"] for node in cluster.nodes for each in node.status()["problems"]})


def _check_that_large_disks_end_all_problems(site: Site) -> None:
    """Enlarge the disks, and check that all problems end, even those about small disks."""
    setup, list_codes = site.setup, partial(_list_problem_codes, site.cluster)
    for node in site.cluster.nodes:
        node.disk.resize(LARGE_DISK_BYTES)
    # LOG_ARCHIVE_SHORT lasts until all backups that need the deleted log have been rotated out.
    due_s = RECOVERY_S_MAX + setup.backup_every_s * (setup.backup_keep + 1)
    if not poll_until(lambda: not list_codes(), due_s, 2):
        history.fail("cure", f"{due_s:g} s after the disks were enlarged: {list_codes()}")


# Each key is a node, its role, and the name of a probe.
Findings = dict[tuple[Node, str, str], object]


def _pair(used: Findings, new: Findings) -> Iterator[tuple[str, str, object, object]]:
    """Yield each result of a used node with that of a new node in the same role, or with 0."""
    by_role = {key[1:]: value for key, value in new.items()}
    for (node, role, asked), value in used.items():
        yield f"the used {role} {node}", asked, value, by_role.get((role, asked), 0)


def _roles(cluster: Cluster) -> Iterator[tuple[Node, str]]:
    """Yield each data node with its role: primary, secondary or learner."""
    primary = cluster.primary()
    for node in cluster.data_nodes:
        if "--learner" in node.flags:
            yield node, "learner"
        else:
            yield node, "primary" if node is primary else "secondary"


def _show(value: object, other: object) -> str:
    if isinstance(value, list) and isinstance(other, list):
        value = [each for each in value if each not in other]
    return repr(value)[:200]


def _ask(site: Site, cluster: Cluster) -> Findings:
    """Collect each node's probe replies, logins and problems, and the primary's data."""
    findings: Findings = {}
    for node, role in _roles(cluster):
        with node.connect() as connection:
            for line in NODE_PROBE:
                reply = connection.call(*line.split())
                findings[node, role, line] = reply.code if isinstance(reply, Error) else reply
            if role == "primary":
                findings[node, role, "the data"] = [
                    *_digest_keys(connection, 0),
                    *_digest_keys(connection, 1),
                ]
        for login in [*site.users.admin_logins, *site.users.other_logins]:
            reply = ask_who_am_i(node, login)
            findings[node, role, str(login)] = reply.code if isinstance(reply, Error) else reply
        codes = {problem["code"] for problem in node.status()["problems"]}
        findings[node, role, "the problems"] = sorted(
            codes.difference(list_standing_problems(site.setup))
        )
    return findings


def _digest_keys(connection: Connection, database: int) -> list[tuple[bytes, int, bool]]:
    """Return (name, hash of the value, has a TTL) for each key that outlives the run."""
    keys = sorted(connection.pipeline([("SELECT", database), ("KEYS", "*")])[1])
    replies = connection.pipeline([(name, key) for key in keys for name in ("EXPIRETIME", "DUMP")])
    return [
        (key, hash(dump), unix_s > 0)
        for key, unix_s, dump in zip(keys, replies[::2], replies[1::2], strict=True)
        if unix_s == -1 or unix_s > EPOCH_S + 12 * 3600
    ]


def _measure_costs(cluster: Cluster) -> Findings:
    """Keep the best of three runs of each probe, since a save or a backup may disturb one."""
    primary, findings = cluster.primary(), {}
    primary.call("EVAL", "return 1", 0)
    for node, role in _roles(cluster):
        for name, count, pipelines in COST_PROBES:
            attempts = [_measure(primary, node, count, pipelines) for _ in range(3)]
            findings[node, role, name] = Cost(*map(min, zip(*attempts, strict=True)))
    return findings


def _measure(primary: Node, node: Node, count: int, pipelines: Sequence) -> Cost:
    def send_all(connection: Connection) -> None:
        with connection:
            for commands in pipelines:
                errors = [each for each in connection.pipeline(commands) if isinstance(each, Error)]
                if errors and not any(flag.startswith("--secondaries") for flag in node.flags):
                    history.fail("recovery", f"{commands[0][0]} at {node} gives {errors[0]}")

    threads = [threading.Thread(target=send_all, args=(node.connect(),)) for _ in range(count)]
    index, began_s = primary.status()["commit_index"], history.now_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    time_s = history.now_s - began_s
    return Cost(primary.status()["commit_index"] - index, time_s)


def _has_few_clients(cluster: Cluster) -> bool:
    counts = (len(node.call("CLIENT", "LIST").splitlines()) for node in cluster.data_nodes)
    return max(counts) <= SPARE_COUNT


def _count_resources(cluster: Cluster) -> Findings:
    """Count each node's threads, sockets and files. Idle pooled threads are left out."""
    time.sleep(2)
    # If a client closed a connection while its network was down, only TCP keepalive tells the node.
    poll_until(lambda: _has_few_clients(cluster), GONE_CLIENT_S + 10, 5)
    findings: Findings = {}
    for node, role in _roles(cluster):
        names = (re.sub(r"-(node)?\d+$", "", task.thread.name) for task in node.program.tasks)
        counts = Counter(f"threads {name}" for name in names if name != "client-idle")
        counts["sockets"] = len(node.program.fds.files)
        open_files = node.disk.list_open_files()
        counts["open files beside the log"] = sum(not name.endswith(".seg") for name in open_files)
        counts["child processes"] = len(node.machine.processes) - 1
        counts["files beside the log"] = sum(
            path.is_file() and not path.name.startswith("log-") for path in node.data_dir.rglob("*")
        )
        findings |= {(node, role, kind): count for kind, count in counts.items()}
    return findings
