"""``--check-config`` tells before an upgrade that the data exceeds the default memory limit."""

import pytest

from kvstore.node.daemon import default_memory_check
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.settings.parsing import parse_settings
from kvstore.store.state.entry_payload import encode_argvs
from raft.core.membership import Member, Membership

MIB = 1 << 20


@pytest.mark.parametrize(
    ("data_mib", "hosts", "flags", "config_set", "is_told"),
    [
        (1900, "abc", [], b"timeout", False),
        (2000, "abc", [], b"timeout", True),
        (2000, "abc", [], b"maxmemory", False),
        (700, "aaa", [], b"timeout", True),
        (2000, "abc", ["--max-memory=0"], b"timeout", False),
    ],
)
def test_check_tells_of_data_above_the_default(
    tmp_path, monkeypatch, data_mib, hosts, flags, config_set, is_told
):
    members = [Member(f"m{n}", f"n{n}", host, n + 1, n + 9, True) for n, host in enumerate(hosts)]
    header = StateHeader(keys=1000, membership=Membership(tuple(members)).encode())
    monkeypatch.setattr(default_memory_check, "read_header", lambda _: header)
    saved = encode_argvs(0, [(config_set, b"0")])
    monkeypatch.setattr(default_memory_check, "read_system_value", lambda *_: saved)
    monkeypatch.setattr(default_memory_check, "read_pools", lambda: {"machine": 3100 * MIB})
    with (tmp_path / "state.db").open("wb") as file:
        file.truncate(data_mib * MIB)
    settings = parse_settings([f"--data-dir={tmp_path}", *flags], {})

    text = default_memory_check.explain_exceeded_default(settings, "m0")

    assert ("would refuse writes" in text) == is_told
