"""A node needs no directory but its own, as in a container with a read-only root."""

import os

import pytest

from kvstore.client import KVStoreClient
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.settings.address import Address
from kvstore.text.progress_reports import silent

KEYS = [f"{number * 7919 % 80_000:044}" for number in range(80_000)]


@pytest.mark.cluster
@pytest.mark.slow
def test_state_file_compaction_creates_no_file_in_tmpdir(start, tmp_path):
    elsewhere = tmp_path / "tmp"
    elsewhere.mkdir()
    node = start(TMPDIR=str(elsewhere))
    node.serves()
    os.utime(elsewhere, (0, 0))
    cluster = ClusterOperator([Address(*node.address)])

    with KVStoreClient([str(Address(*node.address))], timeout_s=120) as client:
        client.mset(dict.fromkeys(KEYS, 1))
        cluster.backup(tmp_path / "full.kv", silent)
        assert client.delete(*KEYS) == len(KEYS)
        cluster.backup(tmp_path / "empty.kv", silent)

    assert elsewhere.stat().st_mtime == 0
