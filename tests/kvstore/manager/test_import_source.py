"""Reading an import's source: one Redis, or all shards of a Redis Cluster, even as they change."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from kvstore.client.login import Login
from kvstore.errors import BadRequestError
from kvstore.manager.migration import import_source, redis_connection, shard_router
from kvstore.manager.migration.import_record import ImportedKey, ImportRecord
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.key_value_record import KeyCopy
from kvstore.manager.migration.skipped_keys import SkippedKeys
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError

HALF = SLOTS // 2
REPLICA = {
    "role": "slave",
    "master_host": "10.0.0.1",
    "master_port": "6379",
    "master_link_status": "up",
}


class FakeRedis:
    """A fake Redis. ``scans`` has the pages that its SCAN returns."""

    def __init__(self, port: int, first: int, last: int, scans: list[list[bytes]]) -> None:
        self.slots = first, last
        self.address = Address("127.0.0.1", port)
        self.scans = scans
        self.current_run_id = str(port)
        self.keyspace = sum(map(len, scans))
        self.replication: dict[str, str] = {"role": "master"}
        self.is_cluster = True
        self.on_scan: Iterator[None] = iter(())  # a generator that is advanced at each SCAN page

    login = Login()
    cluster_id = staticmethod(lambda: None)
    close = staticmethod(lambda: None)
    select = staticmethod(lambda number: None)

    def ask(self, *args: str) -> Reply:
        assert args == ("CLUSTER", "NODES")
        return b"id 127.0.0.1:1@2 myself,master - 0 0 1 connected 0-1"

    def info(self, section: str) -> dict[str, str]:
        return {"replication": self.replication, "cluster": {"cluster_enabled": "0"}}[section]

    def run_id(self) -> str:
        return self.current_run_id

    def databases(self) -> dict[int, int]:
        return {0: self.keyspace}

    def scan_pages(self) -> Iterator[list[bytes]]:
        for page in self.scans:
            yield page
            next(self.on_scan, None)

    def pipeline(self, requests: Sequence[Sequence[bytes]]) -> Iterator[Reply]:
        assert requests == [[b"CLUSTER", b"SLOTS"]]
        if not self.is_cluster:
            return iter([BadRequestError("This instance has cluster support disabled")])
        return iter([[[*each.slots, [*_told(each)]] for each in self.cluster]])

    cluster: list[FakeRedis]


def _told(server: FakeRedis) -> Sequence[Reply]:
    return server.address.host.encode(), server.address.port, server.current_run_id.encode()


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> list[FakeRedis]:
    """Return two fake shards. An import connects to the first one."""
    found = [FakeRedis(1, 0, HALF - 1, [[b"a"], [b"b"]]), FakeRedis(2, HALF, SLOTS - 1, [[b"c"]])]
    for server in found:
        server.cluster = found
    by_address = {server.address: server for server in found}
    monkeypatch.setattr(shard_router, "RedisConnection", lambda address, login: by_address[address])
    monkeypatch.setattr(import_source, "connect_redis", lambda url, option: found[0])
    return found


def scanned_keys(source: ImportSource) -> list[bytes]:
    return [key for walk in source.scans() for page in walk.pages for key in page]


def test_import_from_a_redis_cluster_scans_all_shards(
    servers: list[FakeRedis],
) -> None:
    output: list[str] = []
    source = ImportSource("", output.append)
    assert scanned_keys(source) == [b"a", b"b", b"c"]
    assert output == ["127.0.0.1:1 has 2 keys.", "127.0.0.1:2 has 1 key."]
    assert source.run_ids_text() == "1 2"
    assert source.databases() == {0: 3}


def test_import_finds_a_key_that_moved_to_an_already_scanned_shard(
    servers: list[FakeRedis],
) -> None:
    """The key moves after the first shard's SCAN and before the second's, so neither returns it."""
    one, other = servers

    def move() -> Iterator[None]:
        yield
        one.scans, other.scans = [[b"a"], [b"b"], [b"c"]], []
        one.slots, other.slots = (0, HALF), (HALF + 1, SLOTS - 1)
        yield

    one.on_scan = move()
    assert b"c" in scanned_keys(ImportSource("", lambda _: None))


def test_import_restarts_its_scan_after_the_source_redis_fails_over(
    servers: list[FakeRedis],
) -> None:
    def die() -> Iterator[None]:
        servers[1].current_run_id = "promoted"
        yield
        raise ConnectionResetError

    servers[1].on_scan = die()
    servers[1].scans = [[b"c"], [b"d"]]
    assert scanned_keys(ImportSource("", lambda _: None))[-2:] == [b"c", b"d"]


def test_import_refuses_a_redis_cluster_with_unassigned_slots(servers: list[FakeRedis]) -> None:
    del servers[1]
    with pytest.raises(ManagerError, match=f"not a complete cluster: slot {HALF} is not assigned"):
        ImportSource("", lambda _: None)


def test_import_refuses_a_redis_replica_whose_master_link_is_down(servers: list[FakeRedis]) -> None:
    servers[0].is_cluster = False
    servers[0].replication = REPLICA
    output: list[str] = []
    ImportSource("", output.append)
    assert "name its master, 10.0.0.1:6379" in output[0]
    servers[0].replication = REPLICA | {"master_link_status": "down"}
    with pytest.raises(ManagerError, match="REPLICAOF NO ONE"):
        ImportSource("", output.append)


def test_import_fails_if_it_finds_far_fewer_keys_than_redis_claims_to_have(
    servers: list[FakeRedis],
) -> None:
    servers[0].is_cluster = False
    servers[0].keyspace = 100
    with pytest.raises(ManagerError, match="shows only 2 of its 100 keys"):
        scanned_keys(ImportSource("", lambda _: None))
    servers[0].replication = REPLICA
    assert scanned_keys(ImportSource("", lambda _: None)) == [b"a", b"b"], (
        "the others may have expired"
    )


def test_import_from_a_sentinel_fails_with_the_address_of_its_master(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def answer(server: object, requests: Sequence[Sequence[bytes]]) -> Iterator[Reply]:
        if requests[0][0] == b"INFO":
            return iter([b"redis_mode:sentinel\r\n"])
        return iter([[[b"name", b"main", b"ip", b"10.0.0.1", b"port", b"6379"]]])

    link: Any = type("Link", (), {"close": lambda self: None})
    monkeypatch.setattr(redis_connection, "NodeConnection", lambda *args: link())
    monkeypatch.setattr(redis_connection.RedisConnection, "pipeline", answer)
    with pytest.raises(ManagerError, match=r"is a Sentinel.*name its master, 10\.0\.0\.1:6379"):
        redis_connection.connect_redis("redis://127.0.0.1:26379", "")


def test_import_treats_a_shard_with_a_new_run_id_as_a_different_source(tmp_path: Any) -> None:
    """A missing shard is fine, because a shard hands over its keys before it leaves the cluster."""
    record = ImportRecord(tmp_path / "x.imported", "1 2 3")
    assert record.is_same_source("1 3")
    assert not record.is_same_source("1 3 4")
    record.close()


@pytest.mark.parametrize("is_reopened", [False, True])
def test_record_has_the_last_outcome_of_each_key(tmp_path: Any, is_reopened: bool) -> None:
    record = ImportRecord(tmp_path / "x.imported", "")
    for version, keys in enumerate([[b"a", b"b", b"c"], [b"a"], [b"d"]], start=1):
        record.record_pending(0, b"batch", dict.fromkeys(keys, ImportedKey(b"digest")))
        record.confirm_pending(0, keys, version)
        if version == 2:
            record.record_imported(0, {b"b": ImportedKey()})
    if is_reopened:
        record.close()
        record = ImportRecord(tmp_path / "x.imported", "")

    rows = record.load(0, [b"a", b"b", b"c", b"d"])

    assert {key: row.version for key, row in rows.items()} == {b"a": 2, b"c": 1, b"d": 3}
    record.close()


def test_import_counts_a_skipped_key_once_even_if_scanned_twice(tmp_path: Any) -> None:
    left = SkippedKeys(tmp_path / "x")
    for _ in range(2):
        left.add(0, b"a", "too large")
    assert left.save().startswith("1 key could not be copied")
    left.close()


def test_imported_hashes_compare_equal_even_if_a_field_once_had_a_ttl() -> None:
    """Both dumps are from Redis 8. The second hash once had a field with an expiry."""
    plain, once = (
        bytes.fromhex(text)
        for text in (
            "1012120000000200846e616d65058341646104ff0e006fcca69afc8b925a",
            "19000000000000000014140000000300846e616d650583416461040001ff0e00f73b58e70ad96770",
        )
    )
    assert plain[0] != once[0]
    assert KeyCopy(dump=plain).is_equivalent(KeyCopy(dump=once))
