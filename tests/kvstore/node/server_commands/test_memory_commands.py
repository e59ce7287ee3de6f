"""MEMORY OVERVIEW and MEMORY SCAN, and the report that is made of them."""

import gc
import json
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from random import Random
from string import ascii_letters
from typing import Any
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.arguments import encode_arg
from kvstore.protocol.replies import Argv
from kvstore.store.commands import key_prefixes, memory_report
from kvstore.store.commands.key_prefixes import UsageTable
from kvstore.store.commands.memory_report import Document, build_report
from kvstore.store.data import key_sizes
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.key_sizes import LARGE_BYTES_MIN, PAGE_KEYS
from kvstore.store.data.table import key_table
from tests.support.in_process.prompt_node import PromptNode, client_of, serving

pytestmark = pytest.mark.slow

SMALL_COUNT = 20_000
SAMPLE_KEYS = 3000


@pytest.fixture(autouse=True)
def small_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_report, "SAMPLE_KEYS", SAMPLE_KEYS)


@pytest.fixture
def admin(server: TCPServer) -> Iterator[Any]:
    """Yield a client of an empty server."""
    with client_of(server) as client:
        yield client


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Yield a client of a server where two lists hold half of the data. Tests must not write."""
    with (
        serving(PromptNode(), tmp_path_factory.mktemp("node")) as server,
        client_of(server) as client,
    ):
        set_all(client, (f"user:{n}" for n in range(SMALL_COUNT * 3 // 4)))
        run(client, (f"SET session:{n} v EX 1000" for n in range(SMALL_COUNT // 4)))
        for name in ("queue:mail", "queue:video"):
            client.rpush(name, *["x" * 1000] * 750)
        client.set("inline-string", "x" * 60_000)
        client.set("string-in-blocks", "x" * 100_000)
        run(
            client,
            ["SELECT 3", "HSET h a 1", "SADD s a", "ZADD z 1 a", "XADD x * a 1", "SELECT 0"],
        )
        yield client


def set_all(client: Any, names: Iterable[str], value: str = "v") -> None:
    client.mset(dict.fromkeys(names, value))


def run(client: Any, lines: Iterable[str]) -> None:
    pipeline = client.pipeline(transaction=False)
    for line in lines:
        pipeline.execute_command(*line.split())
    pipeline.execute()


def report_of(
    client: Any,
    *,
    scans_all: bool = False,
    progress: Callable[[int, int], object] = lambda *_: None,
    now_s: Callable[[], float] = lambda: 0,
) -> Document:
    def ask(argv: Argv) -> Any:
        return json.loads(client.execute_command(*argv))

    return build_report(ask, progress, now_s, scans_all=scans_all)


def column(report: Document, table: str, field: str = "keys") -> dict[object, int]:
    """Return one field of each row of a table in the report, keyed by the row's name."""
    return {next(iter(row.values())): row[field] for row in report[table]}


def largest(report: Document) -> list[str]:
    return [row["key"] for row in report["largest_keys"]]


# ---- The figures ----


def test_memory_report_has_exact_totals_when_all_keys_are_scanned(filled: Any) -> None:
    report = report_of(filled, scans_all=True)

    assert not report["is_sample"]
    assert report["examined_keys"] == report["total"]["keys"] == SMALL_COUNT + 8
    # The difference is the size of the internal system keys.
    assert 0 <= report["data_bytes"] - report["total"]["bytes"] < 1000
    assert report["total"]["keys_without_ttl"] == SMALL_COUNT * 3 // 4 + 8
    assert column(report, "databases") == {0: SMALL_COUNT + 4, 3: 4}
    others = dict.fromkeys(("hash", "set", "zset", "stream"), 1)
    assert column(report, "types") == {"string": SMALL_COUNT + 2, "list": 2, **others}
    assert column(report, "prefixes", "bytes_without_ttl")["session:"] == 0
    assert (
        column(report, "prefixes", "bytes")["queue:"] == 2 * filled.memory_usage("queue:mail") + 1
    )


@pytest.mark.parametrize("count", [3, 1500])  # the larger value is stored in blocks
def test_memory_report_shows_the_length_of_each_large_collection(admin: Any, count: int) -> None:
    names = [f"{n:050}" for n in range(count)]
    admin.rpush("list", *names)
    admin.sadd("set", *names)
    admin.zadd("zset", dict.fromkeys(names, 1))
    for key in ("hash", "expiring"):
        admin.hset(key, mapping=dict.fromkeys(names, "v"))
    run(admin, [f"HEXPIRE expiring 1000 FIELDS 1 {names[0]}", "XGROUP CREATE empty g $ MKSTREAM"])
    run(admin, (f"XADD stream * name {name}" for name in names))
    admin.set("string", "".join(names))

    lengths = {row["key"]: row["length"] for row in report_of(admin)["largest_keys"]}

    collections = dict.fromkeys(("list", "set", "zset", "hash", "expiring", "stream"), count)
    assert lengths == collections | {"empty": 0, "string": None}


def test_sampled_memory_report_comes_close_to_a_full_scan(filled: Any) -> None:
    exact, report = report_of(filled, scans_all=True), report_of(filled)

    assert report["is_sample"]
    assert SAMPLE_KEYS <= report["examined_keys"] < SAMPLE_KEYS + 2 * PAGE_KEYS
    assert largest(report)[:4] == ["queue:video", "queue:mail", "string-in-blocks", "inline-string"]
    assert column(report, "databases") == column(exact, "databases")
    assert column(report, "types", "bytes")["list"] == column(exact, "types", "bytes")["list"]
    # The sample has about 750 ``session:`` keys, so 10% is three standard errors.
    assert column(report, "prefixes", "bytes") == pytest.approx(
        column(exact, "prefixes", "bytes"), rel=0.1
    )


def test_memory_report_uses_a_smaller_sample_when_time_runs_out(
    filled: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_report, "SAMPLE_KEYS", 15_000)

    report = report_of(filled, now_s=count(step=10).__next__)

    assert 1500 < report["examined_keys"] < 1500 + 2 * PAGE_KEYS
    assert report["total"]["keys"] == SMALL_COUNT + 8
    assert column(report, "types")["list"] == 2


def test_memory_report_scans_a_small_data_set_completely(admin: Any) -> None:
    assert report_of(admin)["total"]["keys"] == 0
    set_all(admin, (f"k:{n}" for n in range(SAMPLE_KEYS)))
    progress = Mock()

    report = report_of(admin, progress=progress)

    assert (report["is_sample"], report["examined_keys"]) == (False, SAMPLE_KEYS)
    assert progress.call_count >= SAMPLE_KEYS // PAGE_KEYS
    progress.assert_called_with(SAMPLE_KEYS, SAMPLE_KEYS)


def test_memory_report_gives_a_large_unprefixed_key_its_own_row(admin: Any) -> None:
    admin.rpush("celery", *["x" * 1000] * 40)
    admin.set("counter", "x" * 1000)

    assert column(report_of(admin), "prefixes") == {"celery": 1, "": 1}


@pytest.mark.parametrize("scans_all", [True, False])
def test_row_of_a_prefix_includes_its_sub_prefixes(admin: Any, scans_all: bool) -> None:
    set_all(admin, (f"cache:page:{b}:{n}" for b in range(30) for n in range(1000)))
    set_all(admin, (f"session:{n}" for n in range(28_000)))

    found = column(report_of(admin, scans_all=scans_all), "prefixes")

    expected = {"cache:page:": 30_000, "session:": 28_000}
    assert found == pytest.approx(expected, rel=0 if scans_all else 0.1)


@pytest.mark.parametrize("tracked_max", [30, 10_000])
@pytest.mark.parametrize("seed", range(8))
def test_each_row_counts_exactly_the_keys_that_match_it(
    admin: Any, monkeypatch: pytest.MonkeyPatch, seed: int, tracked_max: int
) -> None:
    monkeypatch.setattr(memory_report, "_TRACKED_PREFIXES_MAX", tracked_max)
    monkeypatch.setattr(memory_report, "_COMPACTED_PREFIXES_MAX", tracked_max // 2)
    rng, names = Random(seed), list[bytes]()
    words = [b"user", b"users", b"user1", b"user123", b"job", b"7", b"\xff", "größe".encode()]
    for database in range(3):  # They are scanned in turn, so some prefixes come late.
        weights = [rng.random() ** 3 for _ in words]
        parts = (rng.choices(words, weights, k=rng.randint(1, 5)) for _ in range(1000))
        keys = {rng.choice([b":", b":", b"-", b""]).join(each) for each in parts}
        run(admin, [f"SELECT {database}"])
        admin.mset(dict.fromkeys(keys, "v") | {b"job": "x" * LARGE_BYTES_MIN})
        names += keys | {b"job"}

    rows = report_of(admin, scans_all=True)["prefixes"]

    named = [(encode_arg(row["prefix"]), row) for row in rows if row["prefix"]]
    assert 1 < len(named) <= memory_report.PREFIXES_COUNT
    for at, (prefix, row) in enumerate(named):
        assert row["keys"] == sum(name.startswith(prefix) for name in names), prefix
        assert row["depth"] == sum(prefix.startswith(other) for other, _ in named[:at])
    assert sum(row["keys"] for row in rows if not row["depth"]) == len(names)


@pytest.mark.parametrize(("level", "count"), [(11, 200), (12, 201)])
def test_memory_report_scans_again_only_if_all_nodes_can_count_chosen_prefixes(
    admin: Any, level: int, count: int
) -> None:
    set_all(admin, ["username", *(f"user{n}" for n in range(200))])

    def ask(argv: Argv) -> Any:
        return json.loads(admin.execute_command(*argv)) | {"cluster_level": level}

    report = build_report(ask, Mock(), lambda: 0, scans_all=True)

    assert column(report, "prefixes")["user"] == count


def test_memory_report_counts_each_unchanged_key_once_despite_concurrent_writes(admin: Any) -> None:
    """The new keys make the hash table split into shards during the scan."""
    set_all(admin, (f"stays:{n}" for n in range(5000)))
    set_all(admin, (f"goes:{n}" for n in range(2000)))
    pages = count()

    def churn(*_: int) -> None:
        if next(pages) == 1:
            set_all(admin, (f"comes:{n}" for n in range(5000)))
            admin.delete(*(f"goes:{n}" for n in range(2000)))

    assert column(report_of(admin, scans_all=True, progress=churn), "prefixes")["stays:"] == 5000


def test_sampled_memory_report_terminates_after_a_concurrent_flushall(admin: Any) -> None:
    set_all(admin, (f"k:{n}" for n in range(2 * SAMPLE_KEYS)))

    assert report_of(admin, progress=lambda *_: admin.flushall())["total"]["keys"] == 0


def test_memory_report_shows_maxmemory_and_the_hit_rate(admin: Any) -> None:
    empty = report_of(admin)
    admin.config_set("maxmemory", "1gb")
    run(admin, ["SET k v", "GET k", "GET k", "GET k", "GET missing"])

    report = report_of(admin)

    assert (empty["limit_bytes"], empty["hit_rate"]) == (empty["machine_bytes"] * 2 // 3, None)
    assert (report["limit_bytes"], report["policy"]) == (2**30, "noeviction")
    assert report["used_bytes"] == admin.info("memory")["used_memory"]
    assert (report["hits"], report["misses"], report["hit_rate"]) == (3, 1, 0.75)


# ---- What it costs ----


@pytest.mark.parametrize("scans_all", [False, True])
def test_memory_report_examines_a_limited_number_of_keys_at_a_time(
    filled: Any, scans_all: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each page of keys is examined under the store lock, so pages must be small."""
    sizes = Mock(wraps=key_sizes._sizes)
    monkeypatch.setattr(key_sizes, "_sizes", sizes)

    report_of(filled, scans_all=scans_all)

    assert max(len(call.args[1]) for call in sizes.call_args_list) < 1.1 * PAGE_KEYS


@pytest.mark.parametrize("small_count", [0, 9000], ids=["one dict", "shards"])
def test_search_for_large_values_returns_each_key_exactly_once(
    server: TCPServer, admin: Any, small_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_sizes, "PAGE_KEYS", 7)
    monkeypatch.setattr(key_table, "_PROBES_MAX", 100)
    large = [b"%d" % n for n in range(60)]
    set_all(admin, ["small", *(f"small:{n}" for n in range(small_count))])
    set_all(admin, (f"medium:{n}" for n in range(50)), "x" * 2000)
    run(admin, (f"SETRANGE {n} {LARGE_BYTES_MIN * (1 + n % 3)} x" for n in range(60)))
    keys: Keyspace = server.service.store.keys
    pages, position = [], -1
    while position:
        page, position = key_sizes.page_of_large_keys(keys, max(0, position), LARGE_BYTES_MIN)
        pages.append([size.key for size in page])

    assert sorted(key for page in pages for key in page) == sorted(large)
    assert max(map(len, pages)) <= 7
    # Each step examines only a few keys, even if none of them is large.
    assert len(pages) > small_count // 200


def test_memory_report_tracks_a_limited_number_of_key_prefixes(
    admin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The report must also trigger few garbage collections: a full one visits all of the data."""
    monkeypatch.setattr(memory_report, "_TRACKED_PREFIXES_MAX", 1500)
    monkeypatch.setattr(memory_report, "_COMPACTED_PREFIXES_MAX", 100)
    tracked, collections = [], []

    def compact(prefixes: UsageTable, count_max: int) -> None:
        tracked.append(len(prefixes))
        key_prefixes.compact(prefixes, count_max)

    monkeypatch.setattr(memory_report, "compact", compact)
    rng = Random(1)
    set_all(admin, (f"{''.join(rng.choices(ascii_letters, k=9))}:x" for _ in range(10_000)))
    set_all(admin, (f"job:{n}" for n in range(1000)))

    report = report_of(
        admin,
        scans_all=True,
        progress=lambda *_: collections.append(sum(each["collections"] for each in gc.get_stats())),
    )

    assert max(tracked) < 1500 + 2 * PAGE_KEYS
    assert column(report, "prefixes") == {"": 10_000, "job:": 1000}
    assert collections[-1] - collections[0] <= 2  # the scan has more than twenty pages


def test_memory_report_does_not_affect_key_access_statistics(
    server: TCPServer, admin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(admin, ["SET 0 v", "SETRANGE large 100000 x"])
    admin.ping()  # the writes above are recorded only after their replies
    monkeypatch.setattr(type(server.service.machine.key_access), "record", record := Mock())

    report_of(admin)
    admin.execute_command("MEMORY", "SCAN", 0, 0, "LARGE", LARGE_BYTES_MIN)

    stats = admin.info("stats")
    assert (stats["keyspace_hits"], stats["keyspace_misses"]) == (0, 0)
    assert not [key for call in record.call_args_list for key in call.args[1]]


# ---- Permissions and request paths ----


@pytest.mark.parametrize(
    ("rules", "names"),
    [
        ("+@all ~app:*", ["app:in-3", "app:1"]),
        ("+@all -select %R~app:* %W~secret:*", ["app:1"]),
        ("+memory +select|3 (+get ~app:*)", ["app:in-3", "app:1"]),
        ("+memory|overview +memory|scan", []),
    ],
)
def test_memory_report_names_only_keys_that_the_user_may_read(
    admin: Any, rules: str, names: list[str]
) -> None:
    run(admin, ["SET app:1 v", "SET secret:1 v", "SELECT 3", "SET app:in-3 v", "SELECT 0"])
    run(admin, [f"ACL SETUSER ann on >pw {rules}"])
    port = admin.get_connection_kwargs()["port"]

    with redis.Redis(port=port, username="ann", password="pw") as ann:
        ann.execute_command("MEMORY", "OVERVIEW")
        admin.acl_log_reset()  # drop the denials that redis-py's handshake has caused
        report = report_of(ann)

    assert largest(report) == names
    assert "secret" not in json.dumps(report)
    assert (report["total"]["keys"], report["unreadable"]["keys"]) == (3, 3 - len(names))
    assert admin.acl_log() == []


def test_chosen_prefixes_tell_nothing_about_keys_that_the_user_may_not_read(admin: Any) -> None:
    run(admin, ["SET app:1 v", "SET secret:1 v", "ACL SETUSER ann on >pw +@all ~app:*"])
    port = admin.get_connection_kwargs()["port"]

    with redis.Redis(port=port, username="ann", password="pw") as ann:
        right, wrong = (
            ann.execute_command("MEMORY", "SCAN", 0, 0, "PREFIXES", "ap", guess)
            for guess in ("sec", "sad")
        )

    assert right == wrong
    assert b'"ap"' in right


@pytest.mark.parametrize("transaction", [False, True])
def test_memory_report_includes_earlier_writes_of_the_same_pipeline(
    admin: Any, transaction: bool
) -> None:
    pipeline = admin.pipeline(transaction=transaction).set("a:1", "v")
    pipeline.execute_command("MEMORY", "SCAN", 0, 0).execute_command("MEMORY", "OVERVIEW")

    _, page, overview, value = pipeline.get("a:1").execute()

    assert [group["prefixes"] for group in json.loads(page)["groups"]] == [["a:"]]
    assert (json.loads(overview)["databases"], value) == ([{"database": 0, "keys": 1}], "v")


@pytest.mark.usefixtures("real_time")
def test_memory_scan_in_a_script_is_refused(admin: Any) -> None:
    with pytest.raises(redis.ResponseError, match="command"):
        admin.eval("return redis.call('MEMORY', 'SCAN', 0, 0)", 0)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("0", "wrong number of arguments"),
        ("16 0", "out of range"),
        ("x 0", "not an integer"),
        ("0 x", "invalid cursor"),
        ("0 0 LARGE", "syntax error"),
        ("0 0 HUGE 100000", "syntax error"),
        ("0 0 PREFIXES", "1 to 20 prefixes"),
        ("0 0 PREFIXES" + " p" * 21, "1 to 20 prefixes"),
        ("0 0 SMALL 5", "at least 32768 bytes"),
    ],
)
def test_request_for_a_memory_report_is_rejected_if_its_arguments_are_invalid(
    filled: Any, args: str, message: str
) -> None:
    with pytest.raises(redis.ResponseError, match=message):
        filled.execute_command("MEMORY", "SCAN", *args.split())


@pytest.mark.parametrize("options", [(), ("LARGE", LARGE_BYTES_MIN)])
def test_memory_report_gives_an_empty_page_for_a_cursor_past_the_end(
    filled: Any, options: Any
) -> None:
    page = json.loads(filled.execute_command("MEMORY", "SCAN", 0, 2**40, *options))

    assert page == {"cursor": 0, "groups": [], "largest_keys": []}
