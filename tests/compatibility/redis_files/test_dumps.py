"""All keys load from other servers' dump files. ``make_dumps.py`` has recorded some."""

import lzma
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final

import pytest

from kvstore.store.data.rdb.rdb_file_reader import (
    LibraryCode,
    read_records,
    verify_checksum,
)
from kvstore.store.data.rdb.serialization import RdbValue, canonical_form
from tests.compatibility.redis_files.make_dumps import (
    ELSEWHERE,
    ENDING,
    EXPIRY_MS,
    LIBRARY,
    PRODUCERS,
    expected,
)

# The commands of ``make_dumps.COMMANDS`` that each server supports.
KNOWN: Final = {
    "redis-7.4": ["HPEXPIREAT"],
    "redis-8.6": ["HPEXPIREAT", "XCFGSET", "VADD"],
    "redis-8.8": ["HPEXPIREAT", "XCFGSET", "XNACK", "ARSET", "VADD"],
    "valkey-9.1": ["HPEXPIREAT"],
}


def comparable(content: RdbValue | LibraryCode | str) -> object:
    return content if isinstance(content, str | LibraryCode) else canonical_form(content)


@pytest.mark.parametrize("name", KNOWN)
def test_all_keys_load_from_the_rdb_files_of_other_servers(name: str, tmp_path: Path) -> None:
    path = tmp_path / "dump.rdb"
    path.write_bytes(lzma.decompress(Path(__file__).with_name(f"{name}.rdb.xz").read_bytes()))

    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        verify_checksum(data)
        library, *found = read_records(data, 0, 0)

    assert library.content == LibraryCode(LIBRARY)
    assert [each.key for each in found if each.database == 3] == [ELSEWHERE]
    keys = {each.key: each for each in found if not each.database}
    assert keys[ENDING].expires_ms == EXPIRY_MS
    if "XCFGSET" in KNOWN[name]:
        assert keys.pop(PRODUCERS).dropped
    assert {key: comparable(each.content) for key, each in keys.items()} == {
        key: comparable(content) for key, content in expected(KNOWN[name]).items()
    }
