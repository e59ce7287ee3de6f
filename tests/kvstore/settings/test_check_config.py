"""``--check-config`` finds what would stop or hurt a node, names the setting, and starts nothing."""

import hashlib
import os
import socket
from pathlib import Path

import pytest
import trustme

from cluster_manager import ClusterManager
from kv_store_server import main
from kvstore.manager.ports import find_free_ports
from kvstore.node.daemon import start_checks
from kvstore.settings.parsing import parse_settings
from kvstore.system.host_checks import ports_of_lock_holder
from raft.core.membership import Identity, new_id
from raft.storage.wal import ReplicationLog
from raft.transport.sockets import listen


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('backup-every = "1h"', ""),
        (
            'backup-every = "1h"\n\nbackup-every = "2h"\n',
            "Cannot overwrite a value (at line 3",
        ),
        ('host = "a\nport = 1\n', "(at line 1, column 10)"),
        (f'acl-file = "{__file__}"', "line 1"),
        ('backup-every = "1h"\nbackup-command = ["no-such-program"]', "--backup-command: its"),
        (f'backup-every = "1h"\nbackup-to = "{__file__}/a"', "--backup-to: "),
        ('password-file = "missing"', "--password-file"),
        ('host = "0.0.0.0"\nport = 7003\njoin = ["127.0.0.1:7033"]', "none of 127.0.0.1:7033 is"),
    ],
)
def test_check_config_names_the_invalid_setting_and_creates_no_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, message: str
) -> None:
    (path := tmp_path / "node.toml").write_text(text)

    environ = {} if message else {"KV_PORT": str(find_free_ports(1)[0])}

    status = main(["--config", str(path), f"--data-dir={tmp_path}/data", "--check-config"], environ)

    assert status == (2 if message else 0)
    assert message in capsys.readouterr().err
    assert [*tmp_path.iterdir()] == [path]


FILES = {
    "short": "changeme",
    "secret": "0123456789abcdef\n",
    "copied": "a-password\r\n0123456789abcdef\r\n",
    "spaced": "a-password \n",
    "closed.acl": "user default off",
    "redis/dump.rdb": "REDIS0009 and no more",
    "damaged.conf": "bind 127.0.0.1\ndir redis",
    "large/dump.rdb": "REDIS0009 is not read \xff" + "\0" * 8,
    "large.conf": "bind 127.0.0.1\ndir large",
    "plain.conf": "bind 127.0.0.1\ndir new\ndaemonize yes\nsave 60 1",
    "open.conf": "bind 0.0.0.0\ndir new\nlogfile log\nrequirepass secret\nuser jobs on nopass +@all",
}


@pytest.fixture
def check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """Return a function that runs ``--check-config`` and asserts that it changes no file.

    The working directory has FILES, and the data of a stopped node1.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in "redis", "large", "new/directory":
        Path(name).mkdir(parents=True)
    for name, text in FILES.items():
        Path(name).write_text(text, "latin-1")
    disk = ReplicationLog(Path("data/node1"), fsync=False)
    disk.save_identity(Identity(new_id(), new_id(), "node1"))
    disk.close()

    def run(flags: str) -> tuple[int, str]:
        before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
        status = main([*flags.split(), "--check-config"], {"KV_PORT": str(find_free_ports(1)[0])})
        assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before
        return status, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("flags", "status", "message"),
    [
        ("--cluster-secret-file short", 2, "at least 16 characters"),
        ("--node-id other --data-dir data/node1", 2, "belongs to node1"),
        ("--witness --data-dir data/node1", 2, "without --witness"),
        ("--primary --node-id renamed", 2, "the data of a stopped node is beside it"),
        ("--data-dir short", 2, "--data-dir"),
        ("--data-dir new --acl-file missing", 2, "can't read missing"),
        ("--data-dir new --acl-file closed.acl", 2, "no user would be left"),
        ("--data-dir new --primary --restore-from missing", 2, "--restore-from"),
        ("--data-dir new --primary --restore-from short", 2, "short"),
        ("--unix-socket missing/socket", 2, "there is no directory"),
        ("--unix-socket short", 2, "not a socket"),
        ("damaged.conf", 2, "Redis' data was not loaded"),
        ("--acl-file missing", 0, "are OK"),
        ("--primary --restore-from missing", 0, "WARNING --restore-from has no effect"),
        ("--primary --restore-from secret", 2, "was not restored from secret"),
        ("open.conf --pidfile missing/pid", 2, "can't write the pidfile"),
        ("open.conf --logfile directory", 2, "can't write the logfile"),
        ("open.conf --logfile /dev/stdout", 0, "are OK"),
        ("plain.conf", 0, "leaves the node in the foreground"),
        ("plain.conf --appendonly perhaps", 2, "appendonly"),
        ("plain.conf --dbfilename directory", 2, "save: can't write"),
        ("large.conf", 0, "are OK"),
        ("--data-dir new --learner --preferred-primary node1", 2, "node1 is a learner"),
        ("--preferred-primary node2", 0, "are OK"),
        ("--max-memory 900000gb", 2, "may then kill the node"),
        ("--max-memory 64mb", 0, "limits only the data"),
        ("--fsync no", 0, "WARNING --fsync no"),
        ("--max-memory 2", 2, "did you mean 2gb"),
        ("open.conf", 0, "these nopass users: jobs"),
        ("--max-memory-policy allkeys-lru", 0, "evicts nothing without --max-memory"),
        ("--cluster-secret-file secret --password-file secret", 0, "can pose as a node"),
        ("--cluster-secret-file secret --password-file copied", 0, "can pose as a node"),
        ("plain.conf --cluster-secret-file secret --requirepass 0123456789abcdef", 0, "can pose"),
        ("--password-file spaced", 0, "ends with a space"),
    ],
)
def test_checking_the_config_reports_the_same_problems_as_starting_the_node(
    check, flags, status, message
) -> None:
    found, output = check(flags)

    assert (found, message in output) == (status, True), output


@pytest.mark.parametrize(
    ("flags", "status", "message"),
    [
        ("--bootstrap-expect 2 --join 192.0.2.2:1", 2, "Set --host"),
        ("--bootstrap-expect 3 --join 127.0.0.1:1,192.0.2.2:1", 2, "Set --host"),
        ("--witness --join 192.0.2.2:1", 2, "Set --host"),
        ("--host localhost --join 192.0.2.2:1", 2, "Set --host"),
        ("--host 0.0.0.0 --advertise-host 127.0.0.1 --join 192.0.2.2:1", 2, "Set --host"),
        ("--join 127.0.0.1:1,192.0.2.2:1", 0, "WARNING --join names 192.0.2.2:1"),
        ("--advertise-host 192.0.2.9 --join 192.0.2.2:1", 0, "WARNING --join names"),
        ("--bootstrap-expect 3 --join 127.0.0.1:1", 0, "knows of only 2"),
        ("--bootstrap-expect 3 --host 0.0.0.0 --advertise-host 192.0.2.1", 0, "knows of only 1"),
        ("--data-dir data/node1 --join 192.0.2.2:1", 0, "WARNING --join names"),
        # These settings are valid, and cause no warning.
        ("--bootstrap-expect 3 --join 127.0.0.1:1,localhost:2", 0, ""),
        ("--join 192.0.2.1:1", 0, ""),
        ("--host 0.0.0.0 --advertise-host 192.0.2.1 --join 192.0.2.2:1", 0, ""),
        ("--data-dir data/node1 --node-id node1 --bootstrap-expect 3 --join 127.0.0.1:1", 0, ""),
    ],
)
def test_check_fails_only_for_a_node_that_could_never_join(
    check, monkeypatch, flags, status, message
) -> None:
    monkeypatch.setattr(start_checks, "is_local_address", lambda host: host == "192.0.2.1")

    found, output = check(f"--data-dir new {flags}")

    assert (found, message in output, "--join" in output) == (status, True, bool(message)), output


def test_node_only_warns_at_its_start_of_a_password_that_is_the_secret(tmp_path, caplog) -> None:
    (path := tmp_path / "secret").write_text(FILES["secret"])
    settings = parse_settings([f"--password-file={path}", f"--cluster-secret-file={path}"], {})

    start_checks.warn_of_unsafe_settings(settings)
    start_checks.check_settings(settings)

    assert "can pose as a node" in caplog.text


def test_checking_the_config_reports_all_mistakes_at_once(check) -> None:
    Path("typos.conf").write_text('bind 127.0.0.1\nmaxmemory 4096\nrename-command FLUSHAL ""')

    status, output = check("typos.conf")

    assert status == 2
    assert "did you mean 4096mb" in output and "no command 'FLUSHAL'" in output


@pytest.mark.parametrize("is_own_ca", [True, False])
def test_check_config_fails_for_a_certificate_that_peers_would_reject(
    check, is_own_ca: bool
) -> None:
    issuer = trustme.CA()
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("node.pem")
    (issuer if is_own_ca else trustme.CA()).cert_pem.write_to_path("ca.pem")

    status, output = check("--tls-cert node.pem --tls-key node.pem --tls-ca ca.pem")

    assert (status, "refuse this node's" in output) == ((0, False) if is_own_ca else (2, True))


def test_config_check_reports_a_busy_port_despite_a_damaged_rdb_file(check) -> None:
    [port] = find_free_ports(1)
    with listen("127.0.0.1", port):
        assert "the port is in use" in check(f"damaged.conf --port {port}")[1]


def test_checking_the_config_does_not_compute_checksums_of_data_files(check, monkeypatch) -> None:
    monkeypatch.delattr(hashlib, "file_digest")

    assert check("large.conf --data-dir new --join 127.0.0.1:1")[0] == 0
    assert check("--data-dir new --primary --restore-from short")[0] == 2


@pytest.mark.cluster
def test_config_check_rejects_a_preferred_primary_that_is_not_a_member(
    tmp_path: Path,
) -> None:
    manager = ClusterManager(2, None, tmp_path)
    manager.start()
    try:
        flags = [*manager.nodes[0].flags, "--check-config", "--preferred-primary"]
        statuses = [main([*flags, name], {}) for name in ("node2", "nodd2")]
    finally:
        manager.stop()

    assert statuses == [0, 2]


def test_passwordless_users_cause_no_config_warning_on_loopback(check) -> None:
    status, output = check("open.conf --bind 127.0.0.1")

    assert (status, "nopass" in output) == (0, False)


def test_port_in_use_is_a_config_error_unless_the_node_itself_holds_it(check) -> None:
    [port] = find_free_ports(1)
    with listen("127.0.0.1", port):
        assert "the port is in use" in check(f"--port {port}")[1]
        running = ReplicationLog(Path("data/node1"), fsync=False)
        assert check(f"--port {port}")[0] == 0
        running.close()


def test_ports_of_a_running_node_are_found_by_its_lock_file(tmp_path) -> None:
    (lock := tmp_path / "lock").write_text(str(os.getpid()))

    with lock.open(), socket.create_server(("127.0.0.1", 0)) as listener:
        assert listener.getsockname()[1] in ports_of_lock_holder(lock)
