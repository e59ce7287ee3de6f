"""A node on a host that misbehaves: late addresses, signals, deleted files, small and odd disks.

Rule: the operating system makes the host misbehave (by a mount, a limit, a filter of system calls),
not a patch of the server.
"""

import errno
import os
import platform
import pwd
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from kv_store_server import EXIT_FAULT
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.ports import find_free_ports
from kvstore.settings.config import PEER_PORT_OFFSET
from kvstore.system.host_checks import (
    data_dir_of_port_owner,
    logout_data_loss_warning,
    port_owner,
    root_warning,
)
from tests.kvstore.manager.managed import command
from tests.support.processes.cluster import (
    WAIT_TIMEOUT_S,
    RespConnection,
    SingleNode,
    ask,
    eventually,
)

ROOT = SERVER_SCRIPT.parent


# ---- Real processes ----------------------------------------------------------------------------


@pytest.mark.cluster
def test_node_survives_sighup_sigusr_and_sigpipe(
    start: Callable[..., SingleNode],
) -> None:
    """A closed terminal or logrotate sends SIGHUP. By default each of these signals ends a process."""
    node = start()
    node.serves()

    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE):
        node.popen.send_signal(number)

    for name in ("SIGHUP", "SIGUSR1", "SIGUSR2"):
        node.await_output(f"{name} has no effect")
    node.serves()
    assert node.stop() == 0


@pytest.mark.cluster
@pytest.mark.parametrize("what", [".", "lock", "identity.json", "log-*.seg", "state.db"])
def test_node_exits_with_an_error_if_its_data_files_are_deleted(
    start: Callable[..., SingleNode], what: str
) -> None:
    """A node that kept running would acknowledge writes that are lost at the next restart."""
    node = start()
    node.serves()

    if what == ".":
        shutil.rmtree(node.directory)
    else:
        for path in node.directory.glob(what):
            path.unlink()

    assert node.exit_status() == EXIT_FAULT
    assert "the process exits: data/node1" in node.output
    assert "was deleted or replaced while this node was using it" in node.output
    assert "Traceback" not in node.output


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("host", "message"),
    [("192.0.2.1", "does not have that address"), ("no-such-host.invalid", "no address is known")],
)
def test_startup_waits_for_a_bind_address_that_does_not_exist_yet(
    start: Callable[..., SingleNode], host: str, message: str
) -> None:
    """At boot the network may come later than the node. SIGTERM ends the wait."""
    node = start("--host", host)
    node.await_output(message)

    assert node.popen.poll() is None
    assert node.stop() == 0


@pytest.mark.cluster
@pytest.mark.parametrize("offset", [0, PEER_PORT_OFFSET], ids=["clients", "peers"])
def test_startup_waits_for_a_busy_port_to_become_free(
    start: Callable[..., SingleNode], offset: int
) -> None:
    """A node may be restarted before the old process has exited."""
    (port,) = find_free_ports(1)
    with socket.create_server(("127.0.0.1", port + offset)):
        node = start(port=port)
        node.await_output(f"127.0.0.1:{port + offset}: the port is in use by pid {os.getpid()} ")

    node.serves()


@pytest.mark.cluster
@pytest.mark.proof
def test_startup_waits_for_the_old_process_to_release_the_data_directory(
    start: Callable[..., SingleNode],
) -> None:
    """An exiting node releases its data directory last, after its ports."""
    old = start()
    old.serves()
    new = start()
    new.await_output(f"is used by another process (pid {old.popen.pid})")
    assert old.stop() == 0

    new.serves()


@pytest.mark.cluster
@pytest.mark.proof
def test_node_exits_with_a_restartable_status_if_its_port_stays_busy(
    start: Callable[..., SingleNode],
) -> None:
    """After exit status 78 (a configuration error), a supervisor would not restart the node."""
    (port,) = find_free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        node = start(port=port)

        assert node.exit_status() == EXIT_FAULT
    assert f"can't start: can't listen on 127.0.0.1:{port}" in node.output


@pytest.mark.cluster
def test_startup_error_for_another_users_data_files_suggests_chown(
    start: Callable[..., SingleNode],
) -> None:
    """SQLite's own error only says that it cannot open the file, which suggests a broken disk."""
    if os.getuid() != 0 or shutil.which("setpriv") is None:
        pytest.skip("only root can make files of others")
    node = start()
    node.serves()
    assert node.stop() == 0
    os.chown(node.directory / "state.db", 1, 1)
    # Without these capabilities, file permissions apply to root too.
    limits = "--bounding-set=-dac_override,-dac_read_search"

    node = start(through=("setpriv", limits))

    assert node.exit_status() == EXIT_FAULT
    assert "state.db belongs to another user" in node.output
    assert "sudo chown -R 0 data/node1" in node.output


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make files of others")
def test_running_as_root_in_another_users_directory_gives_a_chown_warning(
    tmp_path: Path,
) -> None:
    """After root has created files there, the directory's owner could no longer start the node."""
    assert not root_warning(tmp_path / "new")
    assert not root_warning(tmp_path)

    os.chown(tmp_path, 1234, 1234)

    assert f"chown -R 1234 {tmp_path}" in root_warning(tmp_path)
    assert f"chown -R 1234 {tmp_path}/new/node1" in root_warning(tmp_path / "new" / "node1")


@pytest.mark.cluster
def test_cluster_manager_suggests_chown_for_files_of_another_user(
    tmp_path: Path,
) -> None:
    if os.getuid() != 0 or shutil.which("setpriv") is None:
        pytest.skip("only root can make files of others")
    lock = tmp_path / "cluster.lock"
    lock.touch(0o644)
    os.chown(lock, 1, 1)
    # Without these capabilities, file permissions apply to root too.
    limits = "--bounding-set=-dac_override,-dac_read_search"
    manager = [sys.executable, str(ROOT / "cluster_manager.py"), "--data-dir", str(tmp_path)]

    done = subprocess.run(
        ["setpriv", limits, *manager, "--action", "start"], capture_output=True, text=True
    )

    assert done.returncode == 1
    assert f"{lock} belongs to another user" in done.stderr
    assert f"sudo chown -R 0 {tmp_path}" in done.stderr


# ---- Disks -------------------------------------------------------------------------------------

SMALL_MEMORY = "mount -t tmpfs -o size=64m tmpfs /dev/shm"


def test_process_holding_a_port_is_described_vaguely_if_psutil_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "psutil", None)
    assert port_owner(1) == "another process, or an outgoing connection"


def test_user_is_warned_if_systemd_would_delete_the_data_at_logout(tmp_path: Path) -> None:
    """systemd spares system users, and users for whom lingering is enabled."""
    nobody = pwd.getpwnam("nobody")
    (tmp_path / "run/systemd/seats").mkdir(parents=True)

    assert "loginctl enable-linger" in logout_data_loss_warning(nobody.pw_uid, tmp_path)
    assert logout_data_loss_warning(999, tmp_path) == ""
    (tmp_path / "var/lib/systemd/linger/nobody").mkdir(parents=True)
    assert logout_data_loss_warning(nobody.pw_uid, tmp_path) == ""


def test_no_data_directory_is_found_for_an_unused_port() -> None:
    assert data_dir_of_port_owner(find_free_ports(1)[0]) is None


@pytest.mark.cluster
def test_in_memory_node_accepts_writes_with_a_64_mib_dev_shm(
    start: Callable[..., SingleNode],
) -> None:
    """64 MiB is the default size of /dev/shm in a Docker container."""
    mounts = ("unshare", "--mount", "sh", "-c")
    if subprocess.run([*mounts, SMALL_MEMORY], capture_output=True, check=False).returncode:
        pytest.skip("a test may not mount a disk here")
    node = start("--in-memory", through=(*mounts, f'{SMALL_MEMORY} && exec "$@"', "sh"))

    node.serves()

    assert (
        "/dev/shm has only 64 MiB of space (in a container, --shm-size gives more)" in node.output
    )
    assert ask(node.address, "STATUS")["trouble"] is None


# Make only the node's own directory writable, as ProtectSystem=strict or a container volume does.
ONLY_THE_DATA = (
    "mkdir -p data/node1 && mount --bind data data && mount --bind data/node1 data/node1"
    " && mount -o remount,bind,ro data"
)


@pytest.mark.cluster
def test_backups_go_into_the_data_directory_if_its_parent_is_read_only(
    start: Callable[..., SingleNode], tmp_path: Path
) -> None:
    mounts = ("unshare", "--mount", "sh", "-c")
    done = subprocess.run([*mounts, ONLY_THE_DATA], cwd=tmp_path, capture_output=True, check=False)
    if done.returncode:
        pytest.skip("a test may not mount a disk here")
    node = start("--backup-every=1s", through=(*mounts, f'{ONLY_THE_DATA} && exec "$@"', "sh"))

    node.await_output("backup path=data/node1/backups/kv-")


@pytest.mark.cluster
def test_writes_are_rejected_at_the_file_size_limit_until_it_is_raised(
    start: Callable[..., SingleNode],
) -> None:
    node = start()
    node.serves()
    process = psutil.Process(node.popen.pid)
    unlimited = process.rlimit(psutil.RLIMIT_FSIZE)
    state_bytes = (node.directory / "state.db").stat().st_size
    process.rlimit(psutil.RLIMIT_FSIZE, (state_bytes, unlimited[1]))
    node.await_output("the disk is almost full")

    eventually(lambda: ask(node.address, "SET more 1").get("code") == "NO_SPACE", "it refuses")
    assert ask(node.address, "GET k")["value"] == 1
    process.rlimit(psutil.RLIMIT_FSIZE, unlimited)
    eventually(lambda: ask(node.address, "SET more 1")["status"] == "OK", "it takes writes again")


@pytest.mark.cluster
def test_node_recovers_after_running_out_of_file_descriptors(
    start: Callable[..., SingleNode],
) -> None:
    node = start("--max-log=1MiB")
    node.serves()
    process = psutil.Process(node.popen.pid)
    limits = process.rlimit(psutil.RLIMIT_NOFILE)
    with RespConnection(node.address) as client:
        assert client.ask("PING") == "PONG"  # make sure that the node has accepted the connection
        process.rlimit(psutil.RLIMIT_NOFILE, (8, limits[1]))  # poll(2) fails with a limit of 0
        for _ in range(3):
            client.send("SET", "k", "x" * 100_000)
        node.await_output("the limit of open files is reached (ulimit -n)")
        with socket.create_connection(node.address):
            node.await_output("can't accept a client")
        process.rlimit(psutil.RLIMIT_NOFILE, limits)

    eventually(lambda: ask(node.address, "SET more 1")["status"] == "OK", "it takes writes again")


# Linux system call numbers depend on the architecture.
PWRITEV2 = {"x86_64": 328, "aarch64": 287}.get(platform.machine())
# This program installs a seccomp filter that makes one system call fail with a given errno.
WITHOUT_PWRITEV2 = """
import ctypes, os, struct, sys
number, code = int(sys.argv[1]), int(sys.argv[2])
libc = ctypes.CDLL(None, use_errno=True)
steps = (0x20, 0, 0, 0), (0x15, 0, 1, number), (0x06, 0, 0, 0x50000 | code), (0x06, 0, 0, 0x7FFF0000)
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
filter_ = ctypes.create_string_buffer(struct.pack("HxxxxxxP", len(steps), ctypes.addressof(program)))
PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 38, 22, 2
assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, filter_) == 0, ctypes.get_errno()
os.execvp(sys.argv[3], sys.argv[3:])
"""


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.skipif(PWRITEV2 is None, reason="the number of pwritev2 is not known here")
@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EPERM])
def test_node_falls_back_to_fdatasync_if_pwritev2_is_unavailable(
    start: Callable[..., SingleNode], code: int
) -> None:
    """gVisor, old kernels and strict seccomp filters refuse pwritev2."""
    node = start(through=(sys.executable, "-c", WITHOUT_PWRITEV2, str(PWRITEV2), str(code)))

    node.serves()
    assert node.output.count("fdatasync instead") == 1


# ---- The manager -------------------------------------------------------------------------------


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("closed", ["2>&-", "<&- >&- 2>&-"])
def test_cluster_manager_works_with_closed_standard_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed: str
) -> None:
    """Cron jobs and daemons may start the manager with its standard streams closed."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    shape = ("--nodes", 1, "--base-port", find_free_ports(1)[0], "--data-dir", tmp_path / "data")

    def manage(action: str) -> int:
        line = f"{shlex.join(command('--action', action, *shape))} {closed}"
        return subprocess.run(["sh", "-c", line], timeout=WAIT_TIMEOUT_S, check=False).returncode

    assert [manage(action) for action in ("start", "status", "stop")] == [0, 0, 0]
