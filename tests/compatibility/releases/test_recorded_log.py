"""Replaying the Raft log of an earlier version gives exactly the same state hashes.

During an upgrade, nodes of both versions compare state hashes, and a node whose hash differs stops
serving. ``make_log.py`` recorded each log with the commit in its file name.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import pytest

from kvstore.errors import OutOfMemoryError, StaleAdmissionError
from kvstore.store.data.engine import block_constants, bulk_load, memory_constants
from kvstore.store.data.stream import entries
from kvstore.store.state import store as store_module
from kvstore.store.state.entry_payload import decode_payload
from kvstore.store.state.store import KeyValueStore
from raft.core.errors import NewerProgramNeededError
from tests.compatibility.releases.make_log import GUARDED, recorded

HERE: Final = Path(__file__).parent
LOGS: Final = sorted(HERE.glob("*.log.xz"))
# CI skips 0.9.0 to 0.13.0, because the log of 0.14.0 has all their kinds of entries.
REPEATED: Final = ("87558be4", "83ae68c7", "57ca4047", "5a85b32a", "db7e256b")
SAMPLED_LOGS: Final = [
    pytest.param(log, marks=pytest.mark.exhaustive if log.name.startswith(REPEATED) else ())
    for log in LOGS
]
# The test doubles most constants, but a fill factor above 1 would change nothing.
OTHERS: Final = {"FILL_FACTOR": 0.9, "MAP_FILL_FACTOR": 0.9}
# The modules whose rules of level 12 show in the state hash. The others only declare commands, or
# make a dry run.
RULES_OF_LEVEL_12: Final = {
    "BARE_READS_LEVEL": "state.store",
    "COMMAND_REVISIONS_LEVEL": "state.store",
    "EXACT_WATCH_LEVEL": "state.store data.engine.keyspace data.basic_types.strings",
    "NAME_ORDER_LEVEL": "data.zset.range_commands",
    "POPPED_KEYS_LEVEL": "state.unacked_pops state.undo_records",
    "REDIS_7_4_LEVEL": """
        data.basic_types.bitmaps data.engine.execution_context data.object_encoding data.stream.xinfo
        data.stream.consumer_groups data.stream.group_commands data.stream.stream_commands
    """,
}


def differing_entries(log: Path) -> Iterator[int]:
    """Replay a log, and yield the index of each entry whose state hash differs from the record."""
    store = KeyValueStore()
    for index, (payload, state_hash) in enumerate(recorded(log), 1):
        store.apply(index, payload)
        if state_hash and store.state_hash != state_hash:
            yield index


@pytest.mark.slow
@pytest.mark.parametrize("log", SAMPLED_LOGS, ids=lambda log: log.name)
def test_replaying_the_log_of_an_earlier_version_gives_the_same_state(log: Path) -> None:
    assert next(differing_entries(log), None) is None


@pytest.mark.slow
def test_raft_log_used_in_upgrade_tests_includes_writes_refused_for_lack_of_memory() -> None:
    """At this log's feature level, a transaction continues after OOM, and sessions cache OOM."""
    store, found = KeyValueStore(), set()
    for index, (payload, state_hash) in enumerate(recorded(HERE / "b0c9e748.log.xz"), 1):
        if not state_hash and index > 1:
            break  # The recorded refusals are over.
        (envelope, argv), *_ = decode_payload(payload)[1]
        (reply, _), *_ = store.apply(index, payload)
        replies = reply if isinstance(reply, list) else [reply]
        name = "session" if envelope.session_tag else "batch" if envelope.batch_tag else argv[0]
        found.add((name, *map(type, replies)))

    stale = (b"INCR", b"SET", b"EXEC", "session", "batch")
    alone = (*(line.split()[0].encode() for line in GUARDED), "session", "batch")
    assert {(name, StaleAdmissionError) for name in stale} <= found
    assert {(name, OutOfMemoryError) for name in alone} <= found
    for name in (b"EXEC", "session", "batch"):
        assert (name, int, OutOfMemoryError, int, int) in found


@pytest.mark.proof
@pytest.mark.parametrize("name", ["DECODED_BYTES_MAX", "ATOMIC_REFUSALS_LEVEL"])
def test_replaying_an_old_raft_log_reveals_an_incompatible_code_change(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = next(each for each in (bulk_load, store_module) if hasattr(each, name))
    monkeypatch.setattr(module, name, getattr(module, name) * 2)

    assert next(differing_entries(HERE / "87558be4.log.xz"), None) is not None


def test_replaying_an_old_raft_log_reveals_a_change_in_how_passwords_are_upgraded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_module, "PASSWORD_SOURCES_LEVEL", 12)
    log = HERE / "83ae68c7.log.xz"

    payload, _ = next(islice(recorded(log), next(differing_entries(log)) - 1, None))

    assert [argv for _, argv in decode_payload(payload)[1]] == [[b"LEVEL", b"11", b"0.10.0"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "module"),
    [(name, module) for name, modules in RULES_OF_LEVEL_12.items() for module in modules.split()],
)
def test_log_of_level_12_reveals_a_module_that_keeps_the_rules_of_level_11(
    name: str, module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"kvstore.store.{module}.{name}", 13)

    with suppress(
        NewerProgramNeededError
    ):  # Level 11 does not even know an entry with a bare read.
        assert any(differing_entries(HERE / "4c81d9b7.log.xz"))


@pytest.mark.proof
@pytest.mark.parametrize("name", [name for name in vars(block_constants) if name.isupper()])
def test_replaying_an_old_log_detects_any_changed_constant_of_the_storage_layout(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries._intern_layout_cached.cache_clear()
    number: float = vars(block_constants)[name]
    for module in [m for m in sys.modules.values() if m.__name__.startswith("kvstore.store.data")]:
        for attribute in (name, "_fill_factor"):
            for owner in (
                module,
                *filter(lambda each: isinstance(each, type), vars(module).values()),
            ):
                if vars(owner).get(attribute) is number:
                    monkeypatch.setattr(owner, attribute, OTHERS.get(name, number * 2))

    differs = next(differing_entries(HERE / "71388c47.log.xz"), None) is not None
    entries._intern_layout_cached.cache_clear()

    assert differs


def test_constants_for_estimating_memory_usage_have_not_changed():
    """Replaying the recorded logs might miss a small change in these constants."""
    assert {name: value for name, value in vars(memory_constants).items() if name.isupper()} == {
        "KEY_OVERHEADS": (140, 0, 30),
        "LEGACY_KEY_OVERHEADS": (240, 40, 165),
        "BLOCK_OVERHEAD_BYTES": 220,
        "READ_ELEMENT_BYTES": 150,
        "BUILD_ELEMENT_BYTES": 180,
        "BUILD_COPIES": 3,
        "SMALL_KEPT_BYTES_MAX": 1024,
        "SMALL_TEMPORARY_BYTES_MAX": 1 << 20,
    }
