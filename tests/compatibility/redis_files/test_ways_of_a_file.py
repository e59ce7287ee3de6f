"""Combines each way to create an RDB or AOF backup with each way to restore it into a node.

The backup always has the key ``old``, and a node that has run before has the key ``own``. The node
must never drop one in favor of the other unless it is told to.
"""

import itertools
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from cluster_manager import main
from kvstore.settings.config import EXIT_CONFIG
from tests.compatibility.redis_files.test_changing_the_image import client_of, started, stop
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.support.processes.cluster import eventually
from tests.support.real_redis import real_redis
from tests.support.sampling import each_value

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("redis-cli"), reason="needs redis-cli"),
]

NODE, AOF = "a node", "a copy of appendonlydir"
# Shell commands that create the backup in the server's directory.
WAYS = {
    "SAVE": "$CLI SAVE",
    "BGSAVE": "$CLI BGSAVE",
    "a save point": "$CLI CONFIG SET save '1 1'",
    "--rdb to a file": "$CLI --rdb dump.rdb",
    "--rdb to stdout": "$CLI --rdb - > fetched && mv fetched dump.rdb",
    AOF: "true",
}


@contextmanager
def running(maker: str, directory: Path, way: str) -> Iterator[int]:
    if maker == NODE:
        with started(directory) as node:
            client_of(node)
            yield node.port
    else:
        flags = "--repl-diskless-sync-delay", "0", "--appendonly", "yes" if way == AOF else "no"
        with real_redis(directory, *flags, "--appendfsync", "always", program=maker) as port:
            yield port


def make_file(maker: str, way: str, directory: Path) -> Path:
    """Make a backup on a running server, and return the path of a copy."""
    directory.mkdir()
    with running(maker, directory, way) as port, redis.Redis(port=port, protocol=2) as client:
        client.set("old", "1")
        command = f"CLI='redis-cli -p {port}'; {WAYS[way]}"
        subprocess.run(["sh", "-c", command], cwd=directory, check=True, capture_output=True)
        made = directory / ("appendonlydir" if way == AOF else "dump.rdb")
        eventually(made.exists, "the file is there")
        return copy_into(directory / "copy", made)


def copy_into(directory: Path, source: Path) -> Path:
    directory.mkdir(exist_ok=True)
    if source.is_dir():
        return Path(shutil.copytree(source, directory / source.name, dirs_exist_ok=True))
    return Path(shutil.copy(source, directory / source.name))


def directive_for(file: Path) -> str:
    return f"appendonly {'yes' if file.is_dir() else 'no'}"


def check_choice(file: Path, data: Path) -> None:
    """Check that the node refuses to start, and that both remedies in its error message work."""
    with started(data, directive_for(file)) as node:
        assert node.exit_status() == EXIT_CONFIG
    harmless, _, replacing = node.output.partition("To replace the node's keys")
    assert "To go on with the node's keys" in harmless

    (data / file.name).rename(data.parent / "away")
    with started(data, directive_for(file)) as node:
        assert client_of(node).keys() == [b"own"]

    copy_into(data, file)
    subprocess.run(["sh", "-c", re.findall("run `(.*?)`", replacing)[0]], check=True)
    if "move the node's own" in replacing:
        (data / "dump.rdb").rename(data.parent / "own.rdb")
    with started(data, directive_for(file)) as node:
        assert client_of(node).keys() == [b"old"]


def first_start(file: Path, data: Path) -> None:
    copy_into(data, file)
    with started(data, directive_for(file)) as node:
        assert client_of(node).keys() == [b"old"]
        client_of(node).set("own", "1")
    with started(data, directive_for(file)) as node:
        assert sorted(client_of(node).keys()) == [b"old", b"own"]


def restart(file: Path, data: Path) -> None:
    with started(data, directive_for(file)) as node:
        client_of(node).set("own", "1")
        stop(node)
    copy_into(data, file)
    check_choice(file, data)


def kill(file: Path, data: Path) -> None:
    with started(data, directive_for(file)) as node:
        client_of(node).set("own", "1")
        copy_into(data, file)
    check_choice(file, data)


def run_import(file: Path, data: Path) -> None:
    """Run ``kv-cluster import``, which must load an RDB file and refuse an AOF directory."""
    with started(data) as node:
        client_of(node).set("own", "1")
        status = main(["import", str(file), "--endpoints", f"127.0.0.1:{node.port}"])
        expected = (1, [b"own"]) if file.is_dir() else (0, [b"old", b"own"])
        assert (status, sorted(client_of(node).keys())) == expected


USES = {"first start": first_start, "restart": restart, "kill": kill, "import": run_import}
CELLS = [
    cell
    for cell in itertools.product((*PROGRAMS, NODE), WAYS, USES)
    if cell[:2] != (NODE, AOF)  # A node writes no AOF.
]


@pytest.mark.parametrize(
    "cell",
    each_value(CELLS),
    ids=lambda cell: ", ".join((Path(cell[0]).name, *cell[1:])),
)
def test_rdb_or_aof_backup_is_never_silently_ignored_during_a_restore(
    cell, tmp_path: Path, capsys
) -> None:
    maker, way, use = cell
    file = make_file(maker, way, tmp_path / "maker")
    (data := tmp_path / "data").mkdir()

    USES[use](file, data)

    if (way, use) == (AOF, "import"):
        assert "append-only" in capsys.readouterr().err
