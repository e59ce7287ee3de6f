"""A node that can't serve yet says what it waits for, in every place where operators look."""

import re
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.status_table import render_status
from kvstore.node.persistence import load_progress
from kvstore.settings.address import Address
from raft.util.clock import REAL_CLOCK
from tests.compatibility.redis_files.test_replay import OLD, log_of, write
from tests.kvstore.health.stage import printed
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    WAIT_TIMEOUT_S,
    Process,
    RespConnection,
    eventually,
)
from tests.support.sampling import sample

pytestmark = pytest.mark.cluster


class Machines:
    """Three nodes that can be started one by one. The first is the one that waits."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        *self.ports, self._http_port = find_free_ports(4)
        self.nodes: dict[int, Process] = {}

    def launch(self, number: int, *flags: str) -> None:
        own = [f"--port={self.ports[number]}", f"--data-dir={self.directory}/node{number}"]
        own += [f"--http-port={self._http_port}"] * (number == 0)
        node = Process(self.directory, *flags, *own, *SHORT_TIMERS, HOME=str(self.directory))
        self.nodes[number] = node
        self._stack.callback(self.kill, node)

    def start(self, number: int, *flags: str) -> None:
        join = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.launch(number, f"--node-id=node{number}", f"--join={join}", *flags)

    @staticmethod
    def kill(node: Process) -> None:
        node.popen.kill()
        node.popen.wait()

    def found(self) -> None:
        for number in range(3):
            self.start(number, "--bootstrap-expect=3")
        self.operator().await_ready(within_s=WAIT_TIMEOUT_S)
        with RespConnection(("127.0.0.1", self.ports[0])) as connection:
            connection.ask("SET", "k", "v")

    def operator(self) -> ClusterOperator:
        return ClusterOperator([Address("127.0.0.1", port) for port in self.ports])

    def _fetch(self, path: str) -> str:
        url = f"http://127.0.0.1:{self._http_port}{path}"
        try:
            with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as reply:
                return reply.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        except OSError as error:
            return str(error)

    def outputs(self) -> dict[str, str]:
        shown = {
            "/readyz": self._fetch("/readyz"),
            "page": self._fetch("/status.json"),
            "log": self.nodes[0].output,
            "status": printed(render_status(self.operator().health(), 200)),
        }
        return {place: " ".join(text.split()) for place, text in shown.items()}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


# Each function below makes the first node wait. It returns a pattern for what the node must report,
# and the node's key count as ``status`` shows it.


def for_the_other_founders(machines: Machines) -> tuple[str, str]:
    machines.start(0, "--bootstrap-expect=3")
    return f"wait.*127.0.0.1:{machines.ports[1]}", "0"


def for_a_cluster_to_join(machines: Machines) -> tuple[str, str]:
    machines.start(0)
    return f"127.0.0.1:{machines.ports[1]}", "0"


def for_the_old_cluster_to_go(machines: Machines) -> tuple[str, str]:
    machines.found()
    machines.operator().backup(backup := machines.directory / "backup.kv")
    for number in 0, 1:
        machines.kill(machines.nodes[number])
    shutil.rmtree(machines.directory / "node0")
    machines.start(0, "--bootstrap-expect=3", f"--restore-from={backup}")
    return f"127.0.0.1:{machines.ports[2]}.*data", "0"


def for_a_majority_after_a_kill(machines: Machines, *new_flags: str) -> tuple[str, str]:
    machines.found()
    for node in machines.nodes.values():
        machines.kill(node)
    machines.start(0, *new_flags)
    return r"no majority.*node1.*log has \d+ entries", "?"


def for_the_users_in_its_log(machines: Machines) -> tuple[str, str]:
    (path := machines.directory / "users.acl").write_text("user default on >password ~* +@all\n")
    return for_a_majority_after_a_kill(machines, f"--acl-file={path}")


def for_the_load_of_redis_data(machines: Machines) -> tuple[str, str]:
    write(machines.directory, {OLD: log_of("INCR n") * 3_000_000})
    (conf := machines.directory / "redis.conf").write_text(
        f"dir {machines.directory}\nappendonly yes\nbind 127.0.0.1\n"
    )
    machines.launch(0, str(conf))
    return r"loading Redis' data( \(reading,|:) \d+%", "?"


WAITS = (
    for_the_other_founders,
    for_a_cluster_to_join,
    for_the_old_cluster_to_go,
    for_a_majority_after_a_kill,
    for_the_users_in_its_log,
    for_the_load_of_redis_data,
)


@pytest.mark.parametrize("wait", sample(WAITS, every=5, offset=1))
def test_all_diagnostic_tools_say_what_a_starting_node_is_waiting_for(
    wait, machines: Machines
) -> None:
    words, keys = wait(machines)

    def find_silent_places() -> dict[str, str]:
        return {k: text for k, text in machines.outputs().items() if not re.search(words, text)}

    eventually(lambda: not find_silent_places(), words, explain=lambda: str(find_silent_places()))
    status = machines.outputs()["status"]
    assert f" {keys} {machines.ports[0]} " in status
    assert keys == "0" or "has joined" not in status


def test_loading_node_reports_its_progress_in_percent(tmp_path: Path) -> None:
    with load_progress.report_load_progress(tmp_path, REAL_CLOCK) as report:
        report(37, 100)
        assert load_progress.own_loading_text(tmp_path) == "this node is loading its data: 37%"
