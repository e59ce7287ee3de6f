"""A popped element shares the fate of its key until it is put back."""

import random
from contextlib import nullcontext

import pytest

from kvstore.store.data.dump import encode_dump
from kvstore.store.data.engine.overlay import Overlay
from kvstore.store.data.rdb.serialization import ListValue
from kvstore.store.state.entry_payload import NO_ENVELOPE, split_envelope
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import POPPED_KEYS_LEVEL
from tests.kvstore.store.state.test_batch_sessions import FIRST, NOW, Node, nack, numbers
from tests.support.states import Rows, by_database

NAME = f"0:1:{FIRST}"


class SavedNode(Node):
    """A store that can be restarted from its saved rows."""

    def __init__(self) -> None:
        super().__init__()
        self._rows = Rows()

    def run(self, lines: str) -> None:
        """Apply commands that are separated by commas. A plain number lets milliseconds pass."""
        for line in filter(None, lines.split(", ")):
            if line.isdigit():
                self.now_ms += int(line)
            else:
                envelope, argv = split_envelope(line.encode().split())
                self.write(argv, envelope)

    def restart(self) -> None:
        old = self.store
        for part in old.begin_flush().slices(nullcontext()):
            self._rows.write(part)
        old.end_flush(saved=True)
        self.store = KeyValueStore.load(
            old.applied_index,
            old.last_stamp_ms,
            by_database(self._rows.keys),
            self._rows.sessions.values(),
            cluster_level=old.cluster_level,
            revision=old.revision,
        )
        assert self.store.state_hash == old.state_hash

    def describe(self) -> str:
        """Return each live key as [database/]name=elements[@TTL]."""
        found = []
        with self.store.viewed_at(self.now_ms):
            alive = [(keys, key) for keys in self.store.databases for key in sorted(keys)]
            alive = [(keys.number, key) for keys, key in alive if keys.is_alive(key)]
        for number, key in alive:
            kind = self._read(number, b"TYPE", key)
            read = {"list": b"LRANGE", "zset": b"ZRANGE"}.get(kind)
            value = b"".join(self._read(number, read, key, b"0", b"-1")).decode() if read else kind
            ttl_ms = self._read(number, b"PTTL", key)
            text = f"{number}/" * bool(number) + f"{key.decode()}={value}"
            found.append(text + f"@{ttl_ms}" * (ttl_ms > 0))
        return " ".join(found)

    def _read(self, database: int, *argv: bytes):
        results = []
        self.store.read_commands([argv], self.now_ms, results, database=database, stale=True)
        return results[0][0]

    def ack(self) -> int:
        return self.do(f"ONCE ACK 1 {FIRST}", batch=1)

    def unack(self) -> None:
        self.write([b"UNACK", *numbers(1, FIRST + 1, 0, FIRST), b"LPUSH", b"q", b"a"])

    def requeue(self) -> None:
        self.run(f"REQUEUE {NAME}")


UNDOINGS = {"REQUEUE": SavedNode.requeue, "NACK": nack, "UNACK": SavedNode.unack}
ONE, TWO, LASTING = "RPUSH q a, PEXPIRE q 100", "RPUSH q a b, PEXPIRE q 100", "RPUSH q a"
# The commands before ``BLPOP q``, those between the pop and its undoing, and the keys in the end.
CASES = [
    (ONE, "30", "q=a@70"),
    (ONE, "100", ""),
    (TWO, "100", ""),
    (f"{LASTING}, PEXPIREAT q {NOW + 100}", "CLOCK 30", "q=a@70"),
    (f"{LASTING}, PEXPIREAT q {NOW + 100}", "CLOCK 100, CLOCK 0", ""),
    (ONE, "CLOCK 5000", "q=a@100"),
    # The expiry changes.
    (LASTING, "PEXPIRE q 50", "q=a@50"),
    (LASTING, "PEXPIRE q 50 XX", "q=a"),
    (LASTING, "PEXPIRE q 0", ""),
    (ONE, "PEXPIRE q 50 GT", "q=a@100"),
    (ONE, "PEXPIRE q 500, 200", "q=a@300"),
    (ONE, "PERSIST q, 200", "q=a"),
    (ONE, "100, PERSIST q", ""),
    (TWO, "PEXPIRE q 500, LPOP q, 200", "q=a@300"),
    (TWO, "PERSIST q, LPOP q, 200", "q=a"),
    # The key is emptied, or created again.
    (TWO, "LTRIM q 1 0", "q=a@100"),
    (ONE, "RPUSH q b", "q=ab"),
    (ONE, "RPUSH q b, PEXPIRE q 500, 200", "q=ab@300"),
    (ONE, "RPUSH q b, 100", "q=b"),
    (ONE, "100, RPUSH q b, PEXPIRE q 500", "q=b@500"),
    (ONE, "100, RPUSH q b, DELIVER other BLPOP q 0, REQUEUE other", "q=b"),
    (ONE, "RPUSH q b, DELIVER other BLPOP q 0, 200, REQUEUE other", "q=ab"),
    # The key is deleted.
    *((before, each, "") for before in (ONE, TWO) for each in ("DEL x q", "UNLINK q", "DELEX q")),
    *((before, each, "") for before in (ONE, TWO) for each in ("FLUSHDB", "FLUSHALL")),
    (ONE, "DEL q, RPUSH q b", "q=b"),
    (ONE, "DEL q, RPUSH q b, DELIVER other BLPOP q 0, REQUEUE other", "q=b"),
    (ONE, "DEL x, IN 1 DEL q, IN 1 FLUSHDB, IN 1 PERSIST q, DELEX q IFEQ a", "q=a@100"),
    # The key is rebuilt from itself.
    (ONE, "SORT q ALPHA STORE q", "q=a"),
    (TWO, "SORT q ALPHA STORE q", "q=ab"),
    (TWO, "SORT q ALPHA LIMIT 0 0 STORE q", "q=a"),
    # The key is overwritten.
    (ONE, "SET q text", "q=string"),
    (ONE, "SET q text, GETDEL q", ""),
    (LASTING, "SET q text PX 10, 10", ""),
    (ONE, "RPUSH x 1, SORT x STORE q", "q=1 x=1"),
    (ONE, "SUNIONSTORE q x", ""),
    (ONE, "RPUSH x b, RENAME x q", "q=b"),
    (ONE, "RPUSH x b, COPY x q REPLACE", "q=b x=b"),
    (ONE, "RPUSH x b, RENAMENX x q", "q=ab"),
    (ONE, "RENAME x q", "q=a@100"),
    # The key moves.
    (TWO, "RENAME q r", "r=ab@100"),
    (TWO, "RENAME q q", "q=ab@100"),
    (TWO, "RENAME q r, LPOP r, DEL q", "r=a@100"),
    (TWO, "RENAME q r, LPOP r, DEL r", ""),
    (TWO, "MOVE q 1", "1/q=ab@100"),
    (TWO, "COPY q r", "q=ab@100 r=b@100"),
    (ONE, "RENAME q r", "q=a@100"),
    (ONE, "SWAPDB 0 1", "1/q=a@100"),
    (ONE, "IN 1 RPUSH q b, SWAPDB 1 0, FLUSHDB", "1/q=a@100"),
]


@pytest.mark.parametrize(("before", "between", "expected"), CASES)
def test_element_returns_as_if_it_had_never_left_its_key(before, between, expected):
    for way in ("REQUEUE", "NACK", "ACK NACK", "UNACK", "ACK UNACK"):
        for restarts in (False, True):
            node = SavedNode()
            node.run(before)
            assert node.do(f"DELIVER {NAME} BLPOP none q 0") == [b"q", b"a"]
            if way.startswith("ACK"):
                node.ack()
            node.run(between)
            if restarts:
                node.restart()

            UNDOINGS[way.split()[-1]](node)

            assert node.describe() == expected, (way, restarts)
            assert not node.store.databases.popped.names


@pytest.mark.parametrize(
    ("fill", "pop"),
    [
        ("RPUSH q a", "BRPOP q 0"),
        ("RPUSH q a", "BLMPOP 0 2 none q LEFT COUNT 5"),
        ("RPUSH q a", "BLMOVE q q LEFT RIGHT 0"),
        ("ZADD q 1 a", "BZPOPMIN q 0"),
        ("ZADD q 1 a", "BZPOPMAX q 0"),
        ("ZADD q 1 a", "BZMPOP 0 1 q MIN"),
    ],
)
@pytest.mark.parametrize(("between", "expected"), [("30", "q=a@70"), ("100", ""), ("DEL q", "")])
def test_every_blocking_pop_follows_its_key(fill, pop, between, expected):
    node = SavedNode()
    node.run(f"{fill}, PEXPIRE q 100, DELIVER {NAME} {pop}, {between}")

    node.requeue()

    assert node.describe() == expected


@pytest.mark.parametrize("pop", ["BLMOVE q d LEFT LEFT 0", "BRPOPLPUSH q d 0"])
@pytest.mark.parametrize(
    ("between", "expected"),
    [
        ("30", "q=a@70"),
        ("100", "d=a"),
        ("DEL q", "d=a"),
        ("DEL d, RPUSH d a", "d=a"),
        ("RENAME d e", "q=a@100"),
        ("MOVE d 1", "q=a@100"),
        ("SWAPDB 0 1", "1/q=a@100"),
    ],
)
def test_move_is_undone_only_while_both_of_its_lists_live(pop, between, expected):
    node = SavedNode()
    node.run(f"{ONE}, DELIVER {NAME} {pop}, {between}")
    node.restart()

    node.requeue()

    assert node.describe() == expected


def test_eviction_restore_and_a_transaction_discard_the_element():
    for discard in (
        lambda keys: [b"EVICT", b"q", b"%d" % keys.version(b"q")],
        lambda _: [b"RESTORE", b"q", b"0", encode_dump(ListValue([b"c"])), b"REPLACE"],
        lambda _: encode_exec([(NO_ENVELOPE, [b"LPOP", b"q"]), (NO_ENVELOPE, [b"DEL", b"q"])]),
    ):
        node = SavedNode()
        node.run(f"{TWO}, DELIVER {NAME} BLPOP q 0")
        node.write(discard(node.store.keys))

        node.requeue()

        assert node.describe() in ("", "q=c")


def test_dry_run_of_a_deletion_discards_nothing():
    node = SavedNode()
    node.run(f"{ONE}, DELIVER {NAME} BLPOP q 0")

    Overlay(node.store.keys).databases[0].delete_existing([b"q"])
    node.requeue()

    assert node.describe() == "q=a@100"


def test_discarded_element_stays_with_a_client_that_still_confirms_it():
    node = SavedNode()
    node.run(ONE)
    node.do(f"DELIVER {NAME} BLPOP q 0")
    node.run("DEL q")
    node.requeue()

    assert node.ack() == 1
    node.restart()
    node.unack()
    assert nack(node) == 0
    assert node.describe() == ""


def test_discarding_an_old_pop_leaves_a_later_pop_of_the_session_alone():
    node = SavedNode()
    node.run(f"{ONE}, RPUSH r b")
    node.do(f"DELIVER {NAME} BLPOP q 0")
    node.do(f"DELIVER 1:1:{FIRST + 1} BLPOP r 0", batch=1)
    node.do(f"ONCE ACK 1 {FIRST + 1}", batch=2)
    node.run("DEL q")

    node.requeue()

    assert node.write([b"ONCE", b"NACK", *numbers(1, FIRST + 1)]) == 1
    assert node.describe() == "r=b"


def test_record_from_before_the_upgrade_is_still_applied():
    node = SavedNode()
    node.store = KeyValueStore()
    node.run(f"LEVEL {POPPED_KEYS_LEVEL - 1} old, {ONE}, DELIVER {NAME} BLPOP q 0")
    node.run(f"LEVEL {POPPED_KEYS_LEVEL} new")
    node.restart()

    node.requeue()

    assert node.describe() == "q=a"


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_restarts_change_no_outcome_and_finished_pops_leave_nothing_behind(seed):
    rng, steady, restarted = random.Random(seed), SavedNode(), SavedNode()
    lines = (
        *("RPUSH {a} x", "RPUSH {a} y z", "LPOP {a}", "DEL {a}", "SET {a} text PX 20", "10"),
        *("PEXPIRE {a} 50", "PERSIST {a}", "RENAME {a} {b}", "RENAMENX {a} {b}", "MOVE {a} 1"),
        *("SWAPDB 0 1", "IN 1 FLUSHDB", "REQUEUE {old}", "DELIVERED {old}"),
        *("DELIVER {new} BLPOP {a} {b} 0", "DELIVER {new} BLMOVE {a} {b} LEFT RIGHT 0") * 2,
    )
    for number in range(400):
        a, b = rng.choices("pqr", k=2)
        old = rng.choice([b"none", *steady.store.deliveries]).decode()
        line = rng.choice(lines).format(a=a, b=b, new=f"n{number}", old=old)
        for node in (steady, restarted):
            node.run(line)
        if rng.random() < 0.3:
            restarted.restart()

        assert restarted.store.state_hash == steady.store.state_hash, line
    assert [*restarted.store.deliveries] == [*steady.store.deliveries]

    steady.write([b"DELIVERED", b"none", *steady.store.deliveries])

    assert not steady.store.databases.popped.names
    assert [*steady.store._system] == [*SavedNode().store._system]
