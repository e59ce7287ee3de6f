"""Hash field expiry reaches the Redis replicas that support it. A node refuses the others."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import redis

from kvstore.manager.ports import find_free_ports
from tests.compatibility.redis_files.make_dumps import running
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.raft.support.waits import WAIT_TIMEOUT_S
from tests.support.processes.cluster import SingleNode, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

_EXPIRY_MS = 4_102_444_800_000


@pytest.mark.parametrize("program", PROGRAMS)
def test_redis_replica_gets_hash_field_expiry_if_its_version_supports_it(
    program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    node = SingleNode(tmp_path, find_free_ports(1)[0])
    try:
        node.serves()
        here: Any = redis.Redis(port=node.address[1], socket_timeout=WAIT_TIMEOUT_S)
        here.hset("h", mapping={"copied": 1, "streamed": 2, "lasting": 3})
        here.hpexpireat("h", _EXPIRY_MS, "copied")
        if shutil.which("redis-cli"):
            fetch = ["redis-cli", "-p", str(node.address[1]), "--rdb", "fetched"]
            subprocess.run(fetch, check=True, capture_output=True)
            assert (tmp_path / "fetched").read_bytes().startswith(b"REDIS0012")

        with running(program, tmp_path) as other:
            there: Any = redis.Redis(port=other.address.port)
            there.replicaof(*node.address)
            has_field_expiry = other.has_command("HGETEX")  # Redis 8 or Valkey 9
            if not has_field_expiry:
                node.await_output("no stream for replica")
                here.hpersist("h", "copied")
            eventually(lambda: there.exists("h"), "the replica has a copy")
            here.pipeline().hpexpireat("h", _EXPIRY_MS + 1, "streamed").set("done", 1).execute()

            if has_field_expiry:
                eventually(lambda: there.exists("done"), "the replica follows")
                ends_ms = there.hpexpiretime("h", "copied", "streamed", "lasting")
                assert ends_ms == [_EXPIRY_MS, _EXPIRY_MS + 1, -1]
            else:
                eventually(lambda: there.info()["master_link_status"] == "down", "it is cut off")
                assert not there.exists("done")
            assert there.hlen("h") == 3
    finally:
        node.kill()
