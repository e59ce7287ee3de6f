"""Other users of the machine can read no secret or value, in ``ps`` or in a file."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.system.private_files import make_private
from kvstore.system.process_arguments import mask_secrets
from tests.support.processes.cluster import eventually

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("a.conf --requirepass --pw --port 1", "a.conf --requirepass **** --port 1"),
        ("--RequirePass=pw '--masterauth pw'", "--RequirePass=** '--masterauth **'"),
        ("--user ann on >pw --save 1", "--user *** ** *** --save 1"),
        ("--backup-command= --port 1", "--backup-command= --port 1"),
        ("--endpoints=redis://a:p@w@h:1 /a@b", "--endpoints=redis://*****@h:1 /a@b"),
    ],
)
def test_only_secrets_are_masked(line: str, shown: str) -> None:
    masked = mask_secrets([*map(os.fsencode, shlex.split(line))])

    assert [*map(os.fsdecode, masked)] == shlex.split(shown)


@pytest.mark.cluster
@pytest.mark.parametrize(
    "line",
    [
        "kv_store_server.py /dev/stdin.conf --requirepass s3cret",
        "cluster_manager.py status --endpoints redis://:s3cret@127.0.0.1:1 --wrong",
        "example_client.py --wrong SET key s3cret",
        "kvstore/proxy/__main__.py --endpoints redis://:s3cret@127.0.0.1:1 --wrong",
    ],
)
def test_program_hides_its_secrets_before_it_parses_them(line: str) -> None:
    code = (
        "import atexit, psutil, runpy, sys; del sys.argv[0]; "
        "atexit.register(lambda: print('shown:', psutil.Process().cmdline())); "
        "runpy.run_path(sys.argv[0], run_name='__main__')"
    )
    command = [sys.executable, "-c", code, *line.split()]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)

    assert "******" in done.stdout
    assert "s3cret" not in done.stdout


def test_only_our_own_public_files_are_made_private(tmp_path: Path) -> None:
    modes = {"public": 0o644, "for-a-group": 0o640, "linked": 0o644}
    for name, mode in modes.items():
        (tmp_path / name).touch()
        (tmp_path / name).chmod(mode)
    (tmp_path / "link").symlink_to("linked")

    for name in "public", "for-a-group", "link", "missing":
        make_private(tmp_path / name)

    assert [(tmp_path / name).stat().st_mode & 0o777 for name in modes] == [0o600, 0o640, 0o644]


@pytest.mark.cluster
def test_cluster_and_its_tools_leave_no_secret_readable(tmp_path: Path) -> None:
    port, data = find_free_ports(1)[0], tmp_path / "data"

    def run(program: str, line: str) -> None:
        command = [sys.executable, str(ROOT / f"{program}.py"), *shlex.split(line)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, umask=0)
        assert done.returncode == 0, done.stderr

    def find_public_files() -> list[Path]:
        files = (path for path in tmp_path.rglob("*") if path.is_file())
        return [path for path in files if path.stat().st_mode & 0o044]

    flags = "--backup-every 1h --backup-command 'true s3cret {}'"
    try:
        run("cluster_manager", f"start --nodes 1 --base-port {port} -- {flags}")
        run("example_client", f"-p {port} SET key s3cret")
        eventually(lambda: [*data.rglob("*.copied")], "the backup command has run")
        node = psutil.Process(int((data / "node1/lock").read_text()))
        assert "s3cret" not in " ".join(node.cmdline())
        for line in "backup b.kv", "export e.rdb", "export e.jsonl", "import e.rdb --force", "stop":
            run("cluster_manager", line)
        assert find_public_files() == [data / "cluster.lock"]

        for path in data.rglob("*"):
            path.chmod(0o755)
        run("cluster_manager", "start")
    finally:
        run("cluster_manager", "stop")

    assert not [path for path in find_public_files() if b"s3cret" in path.read_bytes()]
    assert data / "node1.log" not in find_public_files()
