"""The rows that the script worker caches always equal those of the store."""

import cProfile
import pstats
import random
from collections.abc import Sequence
from contextlib import suppress
from unittest.mock import patch

import pytest
import redis

from kvstore.errors import KVError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts import worker_cache_sync, worker_store_cache
from kvstore.node.scripts.worker_cache_sync import SentRows
from kvstore.node.scripts.worker_store_cache import (
    DELETIONS_PER_REPORT,
    WorkerKeyspace,
    WorkerState,
)
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.data.engine.blocks import BlockDirectory, Blocks
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.state.entry_payload import NO_ENVELOPE, decode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import PromptNode, client_of
from tests.support.sampling import sample
from tests.support.states import NOW, read_one, write

pytestmark = pytest.mark.usefixtures("short_pages")

# ``{k}`` is a key, ``{f}`` a field, ``{v}`` a value.
COMMANDS = [
    *(
        "HSET {k}" + 20 * " {f} {v}",
        "HSET {k} {f} {v}",
        "HDEL {k} {f} {f} {f}",
        "HINCRBY {k} {f} 1",
    ),
    *("HGETALL {k}", "HGET {k} {f}", "HLEN {k}", "HSCAN {k} 0", "SADD {k}" + 20 * " {f}"),
    *("SPOP {k}", "SREM {k} {f}", "SMEMBERS {k}", "SINTER {k} {k}", "SSCAN {k} 0"),
    *("RPUSH {k}" + 20 * " {f}", "LPUSH {k} {v}", "LPOP {k}", "RPOP {k} 3", "LRANGE {k} 0 -1"),
    *("LINDEX {k} 20", "LREM {k} 0 {f}", "LMOVE {k} {k} LEFT RIGHT", "LTRIM {k} 0 200", "LLEN {k}"),
    *("ZADD {k}" + 9 * " 1 {f} 2 {f}", "ZINCRBY {k} 1 {f}", "ZRANGE {k} 0 -1", "ZPOPMIN {k}"),
    *(
        "ZRANGEBYSCORE {k} 2 9",
        "XADD {k} * {f} {v} {f} {v}",
        "XRANGE {k} - +",
        "XTRIM {k} MAXLEN 9",
    ),
    *("XGROUP CREATE {k} g 0 MKSTREAM", "XREADGROUP GROUP g {f} COUNT 9 STREAMS {k} >"),
    *("XAUTOCLAIM {k} g {f} 0 0", "XPENDING {k} g - + 9", "XINFO CONSUMERS {k} g"),
    *("HPEXPIREAT {k} 4102444800000 FIELDS 1 {f}", "HPERSIST {k} FIELDS 1 {f}", "SORT {k} ALPHA"),
    *("GETRANGE {k} 60000 70010", "APPEND {k} {v}", "EXPIREAT {k} 4102444800", "MEMORY USAGE {k}"),
]
RARE = [
    *("FLUSHDB", "SWAPDB 0 1", "MOVE {k} 1", "DBSIZE", "SUNIONSTORE {k} {k} {k}", "RENAME {k} {k}"),
    *("COPY {k} {k} REPLACE", "SETRANGE {k} 70000 {v}", "SET {k} {v}", "DEL {k}", "SPOP {k} 200"),
]


# The first key number for commands with each prefix. Keeping types apart lets collections grow.
KEYS = {"H": 0, "SA": 2, "SP": 2, "SM": 2, "R": 4, "L": 4, "Z": 6, "X": 8, "G": 10, "A": 10}


def some_command(rng: random.Random) -> Argv:
    command = rng.choice(RARE if rng.random() < 0.02 else COMMANDS)
    first_key = KEYS.get(command[0], KEYS.get(command[:2]))
    args = []
    for arg in command.split():
        kind = {"{k}": "key", "{f}": "field", "{v}": "value"}.get(arg)
        number = rng.randrange({"key": 12, "field": 300}.get(kind or "", 10**9))
        if kind == "key" and first_key is not None and rng.random() < 0.95:
            number = first_key + number % 2
        args.append(f"{kind}{number}" + 30 * "-" * (kind != "key") if kind else arg)
    return [arg.encode() for arg in args]


class StoreAndWorker:
    """A store, and the script worker's cached copy of it."""

    def __init__(self) -> None:
        self.store = KeyValueStore()
        write(self.store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
        self._context = ExecutionContext()
        self._context.set_cluster_settings(PROGRAM.level, 0)
        self._sent = SentRows(self.store)
        self._copy = WorkerState(self._context, self._ask)
        self.now_ms = NOW
        self.questions_count = 0
        self.answered_bytes = self.answer_bytes_max = self.answer_rows_max = 0
        self.reports: list[bytes] = []  # the progress reports that the worker has sent

    def _ask(self, question: Sequence[Argv]) -> Sequence[Argv]:
        if question[0][0] == b"PROGRESS":
            self.reports.append(question[0][1])
            return question
        self.questions_count += 1
        answer = self._sent.answer_query(question[0])
        size_bytes = sum(len(arg) for row in answer for arg in row)
        self.answered_bytes += size_bytes
        self.answer_bytes_max = max(self.answer_bytes_max, size_bytes)
        self.answer_rows_max = max(self.answer_rows_max, len(answer))
        return answer

    def begin(self, *named: bytes) -> None:
        """Begin a batch: send the worker the latest changes and the ``named`` keys."""
        if not self._sent.is_valid_for(self.store):
            self._sent.close()
            self._sent = SentRows(self.store)
            self._copy = WorkerState(self._context, self._ask)
        named_rows = self._sent.unsent_rows({0: named})
        self._copy.discard_changes(rows := [*self._sent.changed_rows(), *named_rows])
        self._copy.load_rows(rows)
        self.compare()

    def is_good(self) -> bool:
        """Return whether the worker's copy can still be used without a reset."""
        return self._sent.is_valid_for(self.store)

    def compare(self) -> None:
        """Assert that everything in the worker's copy equals the store."""
        # The empty key holds the last block id that was handed out.
        assert Blocks.get(self._copy._blocks, b"") == self.store.keys.blocks.get(b"")
        for copied in self._copy.databases:
            keys = self.store.databases[copied.number]
            for key in copied._known:
                assert copied.row(key) == keys.row(key)
            for key, (_, row) in copied._prefetched.items():
                tracker = self._sent._tracker_for(copied.number)
                assert [b"%d" % copied.number, key, *row] == self._sent._key_row(keys, tracker, key)
        copied_blocks, blocks = self._copy._blocks, self.store.keys.blocks
        for number, rows in copied_blocks._rows.items():
            for key, block in rows.blocks.items():
                assert block == blocks.get(key)
            if isinstance(rows, BlockDirectory):
                assert rows.count == blocks._rows[number].count
                for part in ("boundaries", "keys", "counts", "by_age"):
                    assert [*getattr(rows, part)] == [*getattr(blocks._rows[number], part)]

    def run(self, commands: Sequence[Argv]) -> list[bytes]:
        """Run the commands on the worker's copy, with prefetching on, and return the replies."""
        self._copy.prefetcher.observe_reply([b"key%d" % number for number in range(12)])
        self._context.now_ms, self._context.draws = self.now_ms, (0, 0)
        self._context.revision = self.store.revision
        return [encode_reply(self._reply(argv)) for argv in commands]

    def call(self, *argv: bytes) -> Reply:
        """Run one command on the worker's copy, as a script would, and return the reply."""
        reply = self._reply(argv)
        self._copy.observe_reply(0, argv[0].decode(), argv, reply)
        return reply

    def _reply(self, argv: Argv) -> Reply:
        self._context.next_revision = self._context.revision + 1
        try:
            return COMMAND_FUNCTIONS[argv[0].decode()](self._copy.databases[0], argv)
        except KVError as error:
            return error


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_data_cached_for_scripts_stays_correct_when_other_clients_write(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_cache_sync, "ROWS_BYTES_MAX", 400_000)
    rng, turns = random.Random(seed), StoreAndWorker()
    for _ in range(150):
        others, ours = ([some_command(rng) for _ in range(rng.randrange(20))] for _ in "ab")
        write(turns.store, *encode_exec([(NO_ENVELOPE, argv) for argv in others]))
        turns.begin(b"key1", b"key2")

        replies = turns.run(ours)

        if rng.random() < 0.7:  # in the other cases, the script's writes are never committed
            wanted = write(turns.store, *encode_exec([(NO_ENVELOPE, argv) for argv in ours]))
            assert isinstance(wanted, list)
            for argv, reply, want in zip(ours, replies, wanted, strict=True):
                assert reply == encode_reply(want), argv


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_data_cached_for_scripts_stays_correct_after_scripts_write(seed: int) -> None:
    """Later scripts of the same batch read what the earlier ones have left in the cache."""
    rng, turns = random.Random(seed), StoreAndWorker()
    turns.begin()
    for _ in range(150):
        ours = [some_command(rng) for _ in range(rng.randrange(20))]

        replies = turns.run(ours)
        wanted = write(turns.store, *encode_exec([(NO_ENVELOPE, argv) for argv in ours]))

        assert isinstance(wanted, list)
        assert replies == [encode_reply(want) for want in wanted]
        if turns.is_good() and rng.random() < 0.9:
            turns.compare()
        else:
            turns.begin()


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(8), 8))
def test_scripts_see_the_correct_key_sizes_and_key_count_after_each_write(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the worker from fetching all key names, as if there were very many keys.
    monkeypatch.setattr(worker_store_cache, "_QUERY_COST", -9)
    rng, turns = random.Random(seed), StoreAndWorker()
    for _ in range(100):
        others, writes = ([some_command(rng) for _ in range(rng.randrange(20))] for _ in "ab")
        write(turns.store, *encode_exec([(NO_ENVELOPE, argv) for argv in others]))
        turns.begin()
        ours: list[Argv] = []
        for argv in writes:
            ours += argv, [b"MEMORY", b"USAGE", [*argv, b"key0"][1]], [b"DBSIZE"]

        replies = turns.run(ours)

        if rng.random() < 0.7:  # in the other cases, the script's writes are never committed
            wanted = write(turns.store, *encode_exec([(NO_ENVELOPE, argv) for argv in ours]))
            assert isinstance(wanted, list)
            assert replies == [*map(encode_reply, wanted)]


def test_script_sees_the_correct_size_of_a_long_list_after_ltrim() -> None:
    turns = StoreAndWorker()
    write(turns.store, b"RPUSH", b"list", *(b"%099d" % number for number in range(500)))
    turns.begin()
    usage, trim = [b"MEMORY", b"USAGE", b"list"], [b"LTRIM", b"list", b"200", b"-1"]

    *_, size = turns.run([trim, usage, trim, usage])

    write(turns.store, b"LTRIM", b"list", b"400", b"-1")
    assert size == encode_reply(read_one(turns.store, usage, NOW))


def large_store_and_worker() -> StoreAndWorker:
    """Return a store with many keys, and with one value of each type that spans many blocks."""
    turns, names = StoreAndWorker(), [b"%0400d" % number for number in range(1000)]
    pairs = [arg for name in names for arg in (b"1", name)]
    write(turns.store, b"MSET", *(b"%d" % (number // 2) for number in range(6000)))
    write(turns.store, b"RPUSH", b"list", *names)
    write(turns.store, b"SADD", b"set", *names)
    write(turns.store, b"HSET", b"hash", *pairs[::-1])
    write(turns.store, b"ZADD", b"zset", *pairs)
    write(turns.store, b"SETRANGE", b"string", b"9000000", b"x")
    for name in names:
        write(turns.store, b"XADD", b"stream", b"*", b"field", name)
    return turns


@pytest.fixture(scope="module")
def large() -> StoreAndWorker:
    return large_store_and_worker()


LARGE_KEYS = ("list", "set", "hash", "zset", "string", "stream")
SHORT_COMMANDS = [
    *(
        f"{command} {key}"
        for command in ("MEMORY USAGE", "OBJECT ENCODING", "TYPE", "PERSIST")
        for key in LARGE_KEYS
    ),
    *("DBSIZE", "RANDOMKEY", "SCAN 0", "SCAN 2000000000 MATCH 1* TYPE string"),
    *("LLEN list", "LINDEX list 500", "LTRIM list 0 -9", "SCARD set", "SRANDMEMBER set"),
    *("SPOP set", "HLEN hash", "HRANDFIELD hash", "HSCAN hash 0", "ZCOUNT zset 0 1"),
    *("ZPOPMIN zset", "ZRANDMEMBER zset", "STRLEN string", "GETBIT string 99", "APPEND string x"),
    *("XLEN stream", "XINFO STREAM stream", "XTRIM stream MAXLEN 990", "RENAME list other"),
]


@pytest.mark.slow
@pytest.mark.parametrize("command", SHORT_COMMANDS)
def test_cheap_command_on_large_data_is_cheap_in_a_script_too(
    large: StoreAndWorker, command: str
) -> None:
    """The test counts Python function calls. Walking all blocks or keys would take thousands."""
    large.begin(*map(str.encode, LARGE_KEYS))

    with cProfile.Profile() as profile:
        (reply,) = large.run([command.encode().split()])

    assert not reply.startswith(b"-")
    assert pstats.Stats(profile).total_calls < 1500


@pytest.mark.slow
def test_script_that_scans_the_keyspace_sees_its_own_writes() -> None:
    turns, cursor = large_store_and_worker(), b"0"
    stored = read_one(turns.store, [b"KEYS", b"*"], NOW)
    assert isinstance(stored, list)
    gone, new = [b"%d" % number for number in range(30)], [b"new%d" % n for n in range(30)]
    turns.begin()
    turns.run([[b"DEL", *gone], *([b"SET", key, b"v"] for key in (*new, b"77"))])
    found: list[Reply] = []
    pages_from_server = 0

    while not found or cursor != b"0":
        reply = turns.call(b"SCAN", cursor, b"COUNT", b"100")
        assert isinstance(reply, list)
        cursor, page = reply
        found += page
        pages_from_server += not turns._copy.databases[0]._has_names

    assert sorted(found) == sorted({*stored, *new} - {*gone})
    assert 10 < pages_from_server < 20


@pytest.mark.parametrize(("applied", "stored_count"), [(b"ours", 0), (b"another", 1)])
def test_lua_process_does_not_reload_a_key_that_has_not_changed(
    applied: bytes, stored_count: int
) -> None:
    turns = StoreAndWorker()
    turns.begin(b"key")
    turns.run([[b"SET", b"key", b"ours"]])
    write(turns.store, b"SET", b"key", applied)

    with patch.object(
        WorkerKeyspace, "_store_row", autospec=True, side_effect=WorkerKeyspace._store_row
    ) as store_row:
        turns.begin()

    assert store_row.call_count == stored_count
    assert (turns.call(b"GET", b"key"), turns.questions_count) == (applied, 0)


def test_script_that_calls_dbsize_and_then_creates_a_list_sees_the_list() -> None:
    turns = StoreAndWorker()
    turns.begin()

    turns.call(b"DBSIZE")
    turns.call(b"LPUSH", b"list", b"a")

    assert turns.call(b"EXISTS", b"list") == 1


def test_uncommitted_write_of_a_script_does_not_affect_the_next_script() -> None:
    turns = StoreAndWorker()
    turns.begin()
    # These writes reach only the worker's copy, and are never committed.
    turns.run([[b"LLEN", b"list"], [b"SETRANGE", b"string", b"70000", b"x"]])
    write(turns.store, b"RPUSH", b"list", *(b"element %d" % number for number in range(2000)))
    turns.begin()

    assert turns.run([[b"LLEN", b"list"]]) == [b":2000\r\n"]


@pytest.mark.parametrize(
    "commands",
    [
        [f"GET job:{number}:data" for number in range(1, 500)],
        ["LRANGE list 0 -1", "LREM list 0 none"],
        [f"LINDEX list {index}" for index in range(4999, 0, -100)],
        ["LTRIM list 300 -1", "LINDEX list 0"],
    ],
)
def test_script_fetches_many_keys_or_list_elements_in_a_few_batches(
    commands: Sequence[str],
) -> None:
    turns = StoreAndWorker()
    write(turns.store, b"RPUSH", b"list", *(b"element %d" % number for number in range(5000)))
    turns.begin()

    turns.run([command.encode().split() for command in commands])

    assert 0 < turns.questions_count < 20


@pytest.mark.slow
@pytest.mark.parametrize(
    "pop",
    ["LPOP {}", "RPOP {}", "RPOPLPUSH {} x", "LMOVE {} x LEFT RIGHT", "ZPOPMIN {}", "ZPOPMAX {}"],
)
def test_script_that_pops_job_ids_fetches_the_jobs_in_batches(pop: str) -> None:
    turns, ids = StoreAndWorker(), [b"%x-" % (at * 7919**3) for at in range(1, 1000)]
    if pop.startswith("Z"):
        write(turns.store, b"ZADD", b"queue", *(arg for each in ids for arg in (b"1", each)))
    else:
        write(turns.store, b"RPUSH", b"queue", *ids)
    turns.begin(b"queue", b"x")

    for _ in ids:
        reply = turns.call(*pop.format("queue").encode().split())
        while isinstance(reply, list | tuple):  # ZPOPMIN also returns the score
            reply = reply[0]
        assert isinstance(reply, bytes)
        turns.call(b"HGETALL", b"job:" + reply)

    assert turns.questions_count < 50
    assert (turns._context.local.hits, turns._context.local.misses) == (0, len(ids))


def cache_of(count: int, value: bytes) -> tuple[StoreAndWorker, list[bytes]]:
    """Return a store with ``count`` strings whose names follow no pattern, and those names."""
    turns, names = StoreAndWorker(), [b"cache:%x" % (at * 7919**3) for at in range(1, count + 1)]
    write(turns.store, b"MSET", *(arg for name in names for arg in (name, value)))
    turns.begin()
    turns.run([])
    return turns, names


@pytest.mark.parametrize("names_from", ["KEYS c*", "SCAN 0 MATCH c* COUNT 999", "SMEMBERS tag"])
@pytest.mark.parametrize("keys_per_call", [1, 100])
def test_script_deletes_keys_without_fetching_their_values_from_the_server(
    names_from: str, keys_per_call: int
) -> None:
    turns, names = cache_of(300, 5000 * b"x")
    write(turns.store, b"SADD", b"tag", *names)
    turns.begin()

    reply = turns.call(*names_from.encode().split())
    names = [*(reply[1] if names_from.startswith("SCAN") else reply)]
    calls = (names[at : at + keys_per_call] for at in range(0, len(names), keys_per_call))

    assert sum(turns.call(b"DEL", *keys) for keys in calls) == 300
    assert turns.answered_bytes < 100 * len(names)
    assert turns.questions_count < 30


def test_script_that_lists_all_keys_gets_their_values_in_one_fetch() -> None:
    turns, names = cache_of(300, b"value")
    random.Random(1).shuffle(names)
    turns.call(b"KEYS", b"*")
    turns.questions_count = 0

    assert {turns.call(b"GET", name) for name in names} == {b"value"}
    assert turns.questions_count == 1


@pytest.mark.slow
@pytest.mark.parametrize("order", ["forward", "backward", "random"])
@pytest.mark.parametrize("listing", ["KEYS c*", "SCAN 0 COUNT 9999"])
@pytest.mark.parametrize(("count", "value_bytes"), [(5000, 10), (200, 50_000)])
def test_script_gets_the_values_of_listed_keys_in_few_answers_of_limited_size(
    order: str, listing: str, count: int, value_bytes: int
) -> None:
    turns, _ = cache_of(count, value_bytes * b"x")
    reply = turns.call(*listing.encode().split())
    names = [*(reply[1] if listing.startswith("SCAN") else reply)]
    if order == "random":
        random.Random(1).shuffle(names)

    lengths = {turns.call(b"STRLEN", name) for name in names[:: -1 if order == "backward" else 1]}

    assert (len(names), lengths) == (count, {value_bytes})
    assert turns.answer_bytes_max < 1_200_000 and turns.answer_rows_max < 1500
    assert turns.questions_count < 15


@pytest.mark.slow
def test_command_that_needs_many_keys_or_blocks_gets_them_in_answers_of_limited_size() -> None:
    turns, names = cache_of(3000, b"x")
    write(turns.store, b"RPUSH", b"list", *5000 * [1000 * b"x"])
    turns.begin()

    assert turns.call(b"EXISTS", *names) == 3000
    assert turns.call(b"COPY", b"list", b"copy") == 1
    assert turns.answer_rows_max < 1500


def test_server_stops_recording_sent_keys_at_its_limit_and_then_resets_the_worker() -> None:
    turns, names = cache_of(300, b"old")
    turns._sent._names_bytes_max = lambda: 10_000

    assert turns.call(b"MGET", *names) == 300 * [b"old"]
    assert len(turns._sent._tracker_for(0).sizes) < 100
    write(turns.store, b"SET", names[-1], b"new")
    turns.begin()
    assert turns.call(b"GET", names[-1]) == b"new"


def test_scripts_that_keep_deleting_the_same_key_fetch_it_only_once() -> None:
    turns = StoreAndWorker()
    for _ in range(5):
        write(turns.store, b"SET", b"lock", b"1")
        turns.begin()
        assert turns.run([[b"DEL", b"lock"]]) == [b":1\r\n"]
        write(turns.store, b"DEL", b"lock")

    assert turns.questions_count == 1


def test_script_cannot_extend_its_time_limit_by_deleting_its_own_new_keys() -> None:
    turns, names = cache_of(2 * DELETIONS_PER_REPORT, b"x")
    for name in names:
        turns.run([[b"SET", b"own", b"x"], [b"DEL", b"own", b"missing" + name[-1:]]])
    assert turns.reports == []

    turns.call(b"MGET", *names[::2])
    turns.call(b"DEL", *names)
    assert turns.reports == [b"DELETIONS"] * 2


@pytest.mark.parametrize("listing", ["KEYS c*", "SCAN 0"])
def test_deleting_keys_found_by_a_scan_extends_the_time_limit_of_a_script(listing: str) -> None:
    turns, names = cache_of(300, b"x")
    turns.call(b"DEL", names[0])
    turns.call(*listing.encode().split())
    reports_count = len(turns.reports)

    for name in names[1:4]:
        turns.call(b"DEL", name)
        assert turns.reports == [b"DELETIONS"]
    # A SCAN page that follows a deletion is itself reported as progress.
    assert reports_count == (listing == "SCAN 0")


@pytest.mark.parametrize("has_names", [False, True], ids=["pages of the server", "cached names"])
def test_script_cannot_extend_its_time_limit_by_rescanning_the_keyspace(has_names: bool) -> None:
    turns, names = cache_of(8 * DELETIONS_PER_REPORT, b"x")

    def count_reports_of_pass() -> int:
        turns.reports.clear()
        cursor = None
        while cursor != b"0":
            cursor, _ = turns.call(b"SCAN", cursor or b"0", b"MATCH", b"none", b"COUNT", b"500")
        return len(turns.reports)

    if has_names:
        turns.call(b"KEYS", b"none")
    assert count_reports_of_pass() == 0

    turns.call(b"DEL", names[0])
    assert count_reports_of_pass() >= 6
    assert count_reports_of_pass() == 0


FILLS = [
    *("SET {k} {v}", "SET {k} {v} PX 15", "SET {k} {v} PX 99999", "SETRANGE {k} 70000 {v}"),
    *("RPUSH {k}" + 200 * " {v}", "HSET {k} f {v}", "HPEXPIRE {k} 15 FIELDS 1 f", "PEXPIRE {k} 15"),
]
FLUSHES = [
    *3 * ("DEL {k}", "UNLINK {k} {k} {k}", "KEYS key1*", "KEYS *", "SCAN 0 COUNT 9999"),
    *("SCAN 0 COUNT 9999 TYPE hash", "TYPE {k}", "STRLEN {k}", "LLEN {k}", "PTTL {k}"),
    *("EXISTS {k} {k}", "RENAME {k} {k}", "MOVE {k} 1", "COPY {k} {k}", "SWAPDB 0 1", "FLUSHDB"),
]


@pytest.mark.slow
@pytest.mark.parametrize("query_cost", [-9, 100], ids=["many keys", "few keys"])
@pytest.mark.parametrize("seed", range(4))
def test_generic_key_commands_in_scripts_reply_as_the_store_does(
    seed: int, query_cost: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keys and hash fields expire between the batches, and some batches are never committed."""
    monkeypatch.setattr(worker_store_cache, "_QUERY_COST", query_cost)
    rng, turns = random.Random(seed), StoreAndWorker()

    def draw(lines: Sequence[str], count: int) -> list[Argv]:
        chosen = (line.replace("{v}", 40 * "v").split() for line in rng.choices(lines, k=count))
        return [[arg.format(k=f"key{rng.randrange(20)}").encode() for arg in c] for c in chosen]

    def apply(commands: Sequence[Argv]) -> Reply:
        argv = encode_exec([(NO_ENVELOPE, argv) for argv in commands])
        return write(turns.store, *argv, stamp_ms=turns.now_ms)

    for _ in range(150):
        apply(draw(FILLS, 12))
        turns.now_ms += 10
        turns.begin()
        ours = draw([*FLUSHES, *FILLS], rng.randrange(12))

        replies = turns.run(ours)

        if rng.random() < 0.7:
            for argv, reply, want in zip(ours, replies, apply(ours), strict=True):
                assert sorted(reply.split()) == sorted(encode_reply(want).split()), argv


def test_script_worker_prefetches_only_a_few_large_values_at_a_time() -> None:
    """Fetching large values is slow, and the script may never read them."""
    turns = StoreAndWorker()
    for number in range(200):
        write(turns.store, b"SET", b"job:%d" % number, 50_000 * b"x")
    turns.begin()

    for number in range(1, 200):
        size_bytes = turns._sent._size_bytes
        turns.call(b"GET", b"job:%d" % number)
        assert turns._sent._size_bytes - size_bytes < 1_200_000


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        *("redis.call('LRANGE', KEYS[1], 0, -1)", "redis.call('SMEMBERS', KEYS[2])", "ARGV"),
        *("redis.call('KEYS', 'job-*')", "redis.call('SCAN', 0, 'COUNT', 9999)[2]"),
    ],
)
def test_script_deletes_many_keys_with_few_round_trips_to_the_server(
    names: str, server: TCPServer
) -> None:
    jobs = [b"job-%x" % (at * 7919**3) for at in range(1, 1000)]
    code = f"for _, job in ipairs({names}) do redis.call('DEL', job, job .. ':logs') end"
    with client_of(server) as client:
        client.rpush("list", *jobs)
        client.sadd("set", *jobs)
        client.mset(dict.fromkeys(jobs, "x"))

        with patch.object(
            SentRows, "answer_query", autospec=True, side_effect=SentRows.answer_query
        ) as answer:
            client.eval(code, 2, "list", "set", *jobs)

        assert 0 < answer.call_count < 30
        assert not client.exists(*jobs)


@pytest.mark.slow
def test_commands_run_through_eval_give_the_same_state_hash_as_direct_commands(
    server: TCPServer, node: PromptNode
) -> None:
    rng, store = random.Random(5), KeyValueStore()
    write(store, b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode())
    with client_of(server) as client:
        for _ in range(600):
            argv = some_command(rng)
            entries = len(node.entries)
            with suppress(redis.RedisError):
                if rng.random() < 0.3:
                    client.execute_command(*argv)
                else:
                    node.refusals = int(rng.random() < 0.2)
                    client.eval("return redis.call(unpack(ARGV))", 0, *argv)
            node.refusals = 0
            if len(node.entries) > entries:
                # XADD derives its ids from the entry's timestamp, so both stores need the same one.
                stamp_ms, _ = decode_payload(node.entries[-1])
                write(store, *encode_exec([(NO_ENVELOPE, argv)]), stamp_ms=stamp_ms)

    assert store.state_hash == node.store.state_hash


@pytest.mark.parametrize("kind", ["list", "zset"])
def test_removing_a_job_from_a_queue_that_scripts_use_needs_no_linear_search(kind: str) -> None:
    rng, turns = random.Random(1), StoreAndWorker()
    jobs = [b"%0100d" % number for number in range(300)]
    add, remove = [b"RPUSH", b"q"], [b"LREM", b"q", b"1"]
    if kind == "zset":
        add, remove = [b"ZADD", b"q", b"1"], [b"ZREM", b"q"]
    for job in jobs:
        write(turns.store, *add, job)
    turns.begin(b"q")

    with patch("kvstore.store.data.engine.blocks.indexOf", side_effect=AssertionError):
        for job in rng.sample(jobs, 280):
            write(turns.store, *remove, job)
            turns.begin(b"q")


def test_script_does_not_reload_a_whole_list_after_pushing_to_it() -> None:
    turns, push = StoreAndWorker(), [b"RPUSH", b"q", b"job"]
    write(turns.store, *push, *[b"x" * 100] * 55)
    turns.begin(b"q")
    turns.run([push])
    opened = turns._copy._blocks.open_keys[b"q"]
    write(turns.store, *push)

    turns.begin(b"q")

    assert turns.call(b"LLEN", b"q") == 57
    assert turns._copy._blocks.open_keys[b"q"] is opened


def test_script_worker_restores_a_popped_element_if_the_pop_never_commits() -> None:
    turns = StoreAndWorker()
    write(turns.store, b"RPUSH", b"q", b"job")
    turns.begin(b"q")
    turns.run([[b"LPOP", b"q"]])

    turns.begin(b"q")

    assert turns.call(b"LPOP", b"q") == b"job"


def test_repeated_rpoplpush_does_not_overflow_the_cache_of_the_script_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(worker_cache_sync, "ROWS_BYTES_MAX", 30_000)
    turns, job = StoreAndWorker(), b"j" * 1000
    write(turns.store, b"RPUSH", b"q", *[job] * 9)

    for _ in range(50):
        turns.begin(b"q")
        write(turns.store, b"RPOPLPUSH", b"q", b"q")

        assert turns.is_good()


def test_deleted_lists_do_not_accumulate_in_the_cache_for_scripts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(worker_cache_sync, "ROWS_BYTES_MAX", 30_000)
    turns = StoreAndWorker()

    for _ in range(120):
        write(turns.store, b"RPUSH", b"q", *[b"j" * 1000] * 9)
        turns.begin(b"q")
        assert turns.call(b"LLEN", b"q") == 9
        write(turns.store, b"DEL", b"q")

    assert len(turns._sent._blocks.ids) < 100
