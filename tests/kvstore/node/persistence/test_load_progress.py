"""Loading the state file reports how many keys have been read so far."""

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.node.persistence import state_loading, state_schema
from kvstore.node.persistence.state_db import StateDb
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import flush, write


def test_loading_the_state_file_reports_how_many_keys_were_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only user keys count, not system keys or the blocks in which a long value is stored."""
    monkeypatch.setattr(state_loading, "_PROGRESS_ROWS", 10)
    store, path = KeyValueStore(), tmp_path / "state.db"
    agree_on(store, PROGRAM.level)
    for number in range(24):
        write(store, b"SET", b"%d" % number, b"v")
    write(store, b"SET", b"long", b"v" * 100_000)
    with closing(StateDb(tmp_path, fsync=False)) as file:
        flush(store, file)
    reports = []

    with closing(state_schema.connect(path, "mode=ro&immutable=1")) as connection:
        state_loading.load(connection, path, progress=lambda *report: reports.append(report))

    assert reports == [(10, 25), (20, 25), (25, 25)]
