"""A node must notice a Redis that still appends to the files that it would take over."""

from pathlib import Path

from kvstore.system.open_files import is_open_for_writing


def test_file_counts_as_open_only_while_it_has_a_writer(tmp_path: Path) -> None:
    path = tmp_path / "appendonly.aof"

    with path.open("ab"):
        assert is_open_for_writing(path)
    with path.open("rb"):
        assert not is_open_for_writing(path)
