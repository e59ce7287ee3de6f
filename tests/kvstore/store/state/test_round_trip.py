"""Every field of a store survives saving and loading, or is listed here with the reason why not.

The fields are found by reflection. So a new one fails these tests until it is saved, derived from
what is saved, or moved to ``LocalState``.
"""

import gc
from collections import OrderedDict
from contextlib import closing
from types import FunctionType, ModuleType

import pytest

from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.batch_tag import BatchTag
from kvstore.store.data.table.expiry_index import ExpiryIndex
from kvstore.store.state.entry_payload import Envelope, encode_batch
from kvstore.store.state.local.local_state import LocalState
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.unacked_pops import DeliveryOwner, batch_suffix, delivery_name
from kvstore.version import PROGRAM
from raft.core.membership import Membership, Snapshot
from tests.support.states import NOW, apply_one, write, write_lines

NOT_SAVED = {
    "the node's own": """
        KeyValueStore.local ExecutionContext.local ExecutionContext.events Blocks.lazy_free""",
    "set anew for each command": """
        ExecutionContext.now_ms ExecutionContext.next_revision ExecutionContext.log_timestamp_ms
        ExecutionContext.draws KeyValueStore._log_position ForwardedScriptTable._calls""",
    "wiring, not state": """
        KeyValueStore._table_commands ForwardedScriptTable._store UnackedPopTable._store""",
    "what the next save must write": "KeyValueStore._flush",
    "what the next save reports to the schedule of erasures": "DirtyTracker.has_deleted",
    "caches: see test_open_keys.py": "Blocks.open_keys Blocks._recent_hashes",
    "the limit of one entry, and hints for eviction": "Blocks.memory_guard UnackedPopTable._memory_guard",
    "the hashes of earlier entries": "KeyValueStore._history KeyValueStore._history_first",
}
SKIPPED = {name for names in NOT_SAVED.values() for name in names.split()}


def fields_of(thing):
    if isinstance(thing, ExpiryIndex):  # Equal entries may be filed in different ways.
        return {"count": thing.count, "entries": [*thing.between(-(2**63), 2**63)]}
    slots = [name for cls in type(thing).__mro__ for name in getattr(cls, "__slots__", ())]
    return {name: getattr(thing, name) for name in (*getattr(thing, "__dict__", ()), *slots)}


def differences(one, other, path, seen):
    """Yield the path of each field in which two objects differ, however deep it is."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple) and len(one) == len(other):
        for at, pair in enumerate(zip(one, other, strict=True)):
            yield from differences(*pair, f"{path}[{at}]", seen)
    elif type(one) is not type(other):
        yield path
    elif isinstance(one, dict):
        is_ordered = isinstance(one, OrderedDict)
        if one.keys() != other.keys() or (is_ordered and [*one] != [*other]):
            yield path
        for key in one.keys() & other.keys():
            yield from differences(one[key], other[key], f"{path}[{key!r}]", seen)
    elif type(one).__module__.startswith(("kvstore.", "raft.")) and fields_of(one):
        if id(one) not in seen:
            seen.add(id(one))
            owners, others = [cls.__name__ for cls in type(one).__mro__], fields_of(other)
            for name, value in fields_of(one).items():
                if SKIPPED.isdisjoint(f"{owner}.{name}" for owner in owners):
                    yield from differences(value, others.get(name), f"{path}.{name}", seen)
    elif not callable(one) and type(one).__name__ != "lock" and one != other:
        yield path


def fill(store):
    """Give every field of the store a value that a new one does not have."""
    write_lines(store, f"LEVEL {PROGRAM.level} x", "RENEW 1000", "CLOCK 7")
    write_lines(store, "SET s v", "SET e v PX 9000", f"SET u v PXAT {2 * NOW}", "IN 3 SET s v")
    write_lines(store, "HSET h f v g w", "HPEXPIRE h 9000 FIELDS 1 f", "SADD set a b", "SPOP set")
    write_lines(store, "ZADD z 1 m", "XADD x 1-1 f v", "XGROUP CREATE x g 0", "RPUSH q a b")
    write_lines(store, "XREADGROUP GROUP g c STREAMS x >", "SETRANGE long 200000 x")
    write(store, b"RPUSH", b"blocks", *[b"%d" % n for n in range(5000)])
    delivery = delivery_name(DeliveryOwner("m", "b"), 1) + batch_suffix(9, 1)
    write(store, b"DELIVER", delivery, b"BLPOP", b"q", b"0")
    write_lines(store, "PEXPIRE q 9000", "RENAME q renamed")
    write_lines(store, "SESSION OPEN 7", "SESSION DO 7 1 1 INCR n", "JOB name text")
    write_lines(store, "SUBSCRIBER ADD i 0 1 owner 1 :a p:* s:a", "SUBSCRIBER ADD j 0 1 other 0 :a")
    tagged = Envelope(batch_tag=BatchTag(9, 1, 0, 0, 0)), [b"INCR", b"n"]
    apply_one(store, encode_batch(NOW, [tagged]))
    for name, text in {
        b"user ann": b"on",
        b"user bob": b"on",
        b"script 1": b"return 1",
        b"settings": b"text",
        b"databases": b"20",
        b"changes kept": b"yes",
        b"replica stream": b"id",
        b"client pause": b"%d WRITE" % (2 * NOW),
        b"handover": b"%d" % (2 * NOW),
    }.items():
        write(store, b"SYSTEM", name, b"0", text)
    write(store, b"SYSTEM", b"user bob", b"%d" % store.system_version(b"user bob"), b"")


@pytest.fixture
def stores(tmp_path):
    """Return a filled store, and the copy that results from saving and loading it."""
    with closing(StateDb(tmp_path, fsync=False)) as file:
        machine = StoreMachine(file)
        fill(machine.store)
        machine.begin_save(Snapshot(machine.store.applied_index, 1, Membership(), 0))()
    with closing(StateDb(tmp_path, fsync=False)) as file:
        return machine.store, file.load()[1]


def test_saving_and_loading_preserves_the_whole_state_of_the_store(stores):
    assert [*differences(*stores, "store", set())] == []


def test_sample_data_for_these_tests_covers_every_attribute_of_the_store(stores):
    """A field that keeps its initial value in ``fill`` would be equal even if it were lost."""
    saved, new = fields_of(stores[0]), fields_of(KeyValueStore())

    unchanged = [
        name
        for name in saved
        if f"KeyValueStore.{name}" not in SKIPPED
        and not any(differences(saved[name], new[name], name, set()))
    ]

    # ``parts`` is filled only by Raft, and test_chunks.py covers it. A store with a nonzero
    # ``_unloaded_count`` is never saved.
    assert unchanged == ["parts", "_unloaded_count"]


def test_helper_that_compares_two_stores_detects_a_lost_field(stores):
    stores[0].sessions.batches.new_field = 1

    assert [*differences(*stores, "store", set())] == ["store.sessions.batches.new_field"]


def reachable_from(root):
    """Return the mutable objects that ``root`` refers to, directly or not, keyed by their ids."""
    found, pending = {}, [root]
    while pending:
        thing = pending.pop()
        if id(thing) not in found and not isinstance(thing, type | FunctionType | ModuleType):
            found[id(thing)] = thing
            pending += gc.get_referents(thing)
    immutable = int | float | str | bytes | tuple | None
    return {key: thing for key, thing in found.items() if not isinstance(thing, immutable)}


def test_loaded_store_uses_only_the_local_state_of_its_node(stores):
    """A snapshot install attaches the loaded store to the node's watches and blocked clients."""
    store, local = stores[1], LocalState()
    former, shared = reachable_from(store.local), reachable_from(local)

    store.attach(local)

    assert not [former[key] for key in reachable_from(store) if key in former and key not in shared]
    assert store.local is store.context.local is local
    for keys in store.databases:
        assert keys.watches is local.watches[keys.number]
        assert keys.dirty.awaited is local.awaited[keys.number]
        assert keys.dirty.woken is local.ready_keys
