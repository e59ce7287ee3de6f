"""A node whose name or address has changed never starts empty while its old data is nearby."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cluster_manager import ClusterManager, ManagerError
from kvstore.manager.ports import find_free_ports
from kvstore.node.bootstrap.bootstrap import Bootstrap, Disk, Found, Refuse
from kvstore.node.bootstrap.bootstrap_answers import UnjoinedNode
from kvstore.node.bootstrap.joining import JoinError, _FileReader, check_address_unchanged
from kvstore.node.bootstrap.unused_data_dirs import data_dir_naming_warning
from kvstore.settings.address import Address
from kvstore.settings.config import EXIT_CONFIG
from kvstore.settings.parsing import parse_settings
from kvstore.system.host_checks import RECORD_NAME
from raft.core.membership import Identity, new_id
from raft.storage.wal import ReplicationLog
from tests.support.first_starts import decide
from tests.support.processes.cluster import STEADY_TIMERS, Process, ask, eventually
from tests.support.program import ROOT

OTHER = Address("127.0.0.1", 2)
PEER = UnjoinedNode("127.0.0.1-2", "m2", "b", may_found=True, heard=("boot",))
BY_ADDRESS = "--port=1", "--bootstrap-expect=2", "--join=127.0.0.1:1,127.0.0.1:2"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def open_member(name: str, *, cluster_id: str = "c" * 16, directory: str = "") -> ReplicationLog:
    disk = ReplicationLog(Path("data", directory or name), fsync=False)
    disk.save_identity(Identity(cluster_id, new_id(), name))
    return disk


def node_with(*flags: str) -> Bootstrap:
    settings = parse_settings(flags, {})
    return Bootstrap(settings, "m", "boot", _FileReader(settings, Disk.EMPTY).read())


def refusal(node: Bootstrap, answers: dict[Address, UnjoinedNode]) -> str:
    action = decide(node, answers)
    assert isinstance(action, Refuse)
    return action.reason


def test_node_refuses_to_start_empty_after_its_address_changes() -> None:
    open_member("10.0.0.1-6379").close()

    with pytest.raises(JoinError, match=r"start it with --node-id 10\.0\.0\.1-6379\. "):
        check_address_unchanged(parse_settings(BY_ADDRESS, {}))


def test_new_node_does_not_mistake_a_local_peers_data_for_its_own() -> None:
    open_member("127.0.0.1-2").close()

    check_address_unchanged(parse_settings(BY_ADDRESS, {}))

    assert decide(node_with(*BY_ADDRESS), {}).reason.startswith("waiting for 127.0.0.1:2")


def test_node_whose_data_directory_was_renamed_refuses_to_create_a_cluster() -> None:
    open_member("127.0.0.1-1", directory="127.0.0.1-1.broken").close()

    check_address_unchanged(parse_settings(BY_ADDRESS, {}))

    assert ".broken" in refusal(node_with(*BY_ADDRESS), {OTHER: PEER})


def test_manager_refuses_to_create_a_cluster_in_a_directory_with_other_nodes_data() -> None:
    open_member("10.0.0.1-6379").close()

    with pytest.raises(ManagerError, match=r"data/10\.0\.0\.1-6379.* another --data-dir"):
        ClusterManager(1, None, Path("data")).start(report=lambda _: None)


def test_node_creates_no_empty_cluster_after_two_nodes_swap_addresses() -> None:
    open_member("127.0.0.1-2").close()

    assert "data/127.0.0.1-2" in refusal(node_with(*BY_ADDRESS), {OTHER: PEER})


def test_node_with_a_changed_id_refuses_to_bootstrap_and_points_to_its_old_data() -> None:
    open_member("old", directory="moved here").close()

    found = refusal(node_with("--primary", "--node-id=new"), {})

    assert "--node-id old --data-dir 'data/moved here'" in found


def test_renamed_node_with_old_data_prevents_creating_an_empty_cluster() -> None:
    open_member("old").close()
    waits = node_with("--node-id=new", "--join=127.0.0.1:2,127.0.0.1:3")

    assert decide(waits, {OTHER: PEER}).reason.startswith("waiting for")
    assert not waits.on_request("m2", OTHER).heard  # so the other node can't bootstrap
    assert "data/old" in refusal(node_with("--node-id=new", f"--join={OTHER}"), {OTHER: PEER})


def test_new_node_waits_for_the_stopped_cluster_instead_of_creating_another() -> None:
    open_member("node1").close()

    assert decide(node_with("--node-id=node2"), {}).reason.startswith("waiting for a cluster")


def test_bootstrap_ignores_data_directories_that_are_in_use_or_belong_to_no_cluster() -> None:
    open_member("never-joined", cluster_id="").close()
    with closing(open_member("running")):
        assert decide(node_with("--primary", "--node-id=new"), {}) == Found()


def test_explicit_data_dir_allows_a_second_cluster_beside_existing_data() -> None:
    open_member("old").close()

    assert decide(node_with("--primary", "--node-id=new", "--data-dir=data/new"), {}) == Found()


@pytest.mark.parametrize(
    ("directory", "flags", "way_back", "way_out"),
    [
        (".", (), "--node-id old --data-dir data", "--data-dir=data/old"),
        ("old", ("--data-dir=data",), "--node-id old --data-dir data/old", "--data-dir=other"),
    ],
)
def test_node_refuses_a_data_path_one_level_above_or_below_its_data(
    directory: str, flags: tuple[str, ...], way_back: str, way_out: str
) -> None:
    open_member("old", directory=directory).close()

    found = refusal(node_with("--primary", "--node-id=old", *flags), {})

    assert f"start it with {way_back}. " in found
    assert "rebuild" not in found
    assert decide(node_with("--primary", *way_back.split()), {}) == Found()
    assert decide(node_with("--primary", "--node-id=old", way_out), {}) == Found()


def test_error_about_a_renamed_data_directory_explains_how_to_rebuild_the_node() -> None:
    open_member("old", directory="old.broken").close()

    with pytest.raises(JoinError, match=r"with --node-id old alone .* Never put an old copy back"):
        check_address_unchanged(parse_settings(BY_ADDRESS, {}))

    check_address_unchanged(parse_settings([*BY_ADDRESS, "--node-id=old"], {}))


def test_node_warns_that_its_data_may_be_in_a_sibling_directory() -> None:
    open_member("a").close()
    named = parse_settings(["--node-id=b", "--data-dir=data/b"], {})

    assert "--node-id a --data-dir data/a. " in data_dir_naming_warning(named)
    assert not data_dir_naming_warning(
        parse_settings(["--node-id=b", "--data-dir=data/second"], {})
    )
    Path("data", RECORD_NAME).touch()
    assert not data_dir_naming_warning(named)


@pytest.mark.cluster
def test_node_warns_if_it_finds_another_nodes_data_while_creating_a_cluster(
    tmp_path: Path, processes: list[Process]
) -> None:
    open_member("a").close()
    (port,) = find_free_ports(1)
    flags = f"--port={port}", f"--join=127.0.0.1:{port}", "--node-id=b", "--data-dir=data/b"
    processes.append(node := Process(tmp_path, "--primary", *flags))

    eventually(lambda: "beside it: data/a" in node.output, "it warns")


@pytest.fixture
def processes() -> Iterator[list[Process]]:
    started: list[Process] = []
    yield started
    for process in started:
        process.popen.kill()
        process.popen.wait()


@pytest.mark.cluster
@pytest.mark.proof
def test_startup_errors_explain_how_to_recover_after_all_addresses_change(
    tmp_path: Path, processes: list[Process]
) -> None:
    def start_all(ports: list[int], flags: list[list[str]]) -> list[Process]:
        join = "--join=" + ",".join(f"127.0.0.1:{port}" for port in ports)
        for number, port in enumerate(ports):
            (machine := tmp_path / f"machine{number}").mkdir(exist_ok=True)
            own = f"--port={port}", "--bootstrap-expect=3", join, *flags[number]
            processes.append(Process(machine, *own, *STEADY_TIMERS))
        return processes[-3:]

    def at_primary(ports: list[int], line: str) -> dict[str, Any] | None:
        for port in ports:
            try:
                if (answer := ask(("127.0.0.1", port), line))["status"] == "OK":
                    return answer
            except OSError:
                pass
        return None

    def knows_three_voters(port: int) -> bool:
        try:
            return ask(("127.0.0.1", port), "STATUS").get("voters") == 3
        except ConnectionError:  # a node closes its connections when it joins
            return False

    ports = find_free_ports(6)
    old, new = ports[:3], ports[3:]
    nodes = start_all(old, [[]] * 3)
    eventually(lambda: at_primary(old, "SET order paid"), "the cluster serves")
    eventually(lambda: all(map(knows_three_voters, old)), "all vote")
    for node in nodes:
        node.popen.kill()
        node.popen.wait()

    nodes = start_all(new, [[]] * 3)
    assert [node.exit_status() for node in nodes] == [EXIT_CONFIG] * 3
    advice = [re.findall(r"start it with (.+?)\. If", node.output)[0] for node in nodes]
    start_all(new, [shlex.split(flags) for flags in advice])

    assert eventually(lambda: at_primary(new, "GET order"), "it serves again")["value"] == "paid"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "others"),
    [("192.0.2.2", ("192.0.2.1", "198.51.100.1")), ("2001:db8::2", ("2001:db8::1", "2001:db9::1"))],
)
def test_foreign_address_does_not_count_as_local_even_if_the_kernel_allows_binding_it(
    own: str, others: tuple[str, ...]
) -> None:
    """This runs in a network namespace. As with keepalived, the address is a secondary one."""
    first = f"{own}5/64 nodad" if ":" in own else f"{own}5/24"
    setting = f"/proc/sys/net/ipv{6 if ':' in own else 4}/ip_nonlocal_bind"
    setup = (
        "ip link set lo up && ip link add v0 type veth peer name v1 && ip link set v0 up && "
        f"ip link set v1 up && ip address add {first} dev v0 && "
        f"ip address add {first.replace(own + '5', own)} dev v0 && echo 1 > {setting}"
    )
    shell = "unshare", "--net", "sh", "-c"
    if sys.platform != "linux" or subprocess.run([*shell, setup], capture_output=True).returncode:
        pytest.skip("a test may not make a network namespace here")
    program = "import sys; from kvstore.settings.validation import is_local_address; print(*filter(is_local_address, sys.argv[1:]))"

    found = subprocess.check_output(
        [*shell, f'{setup} && exec "$@"', "sh", sys.executable, "-c", program, own, *others],
        cwd=ROOT,
    )

    assert found.decode().split() == [own]
