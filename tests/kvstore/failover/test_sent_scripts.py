"""A connection's record of the scripts that it has sent uses bounded memory."""

import pytest

from kvstore.failover import sent_scripts
from kvstore.failover.commands import pack
from kvstore.failover.sent_scripts import (
    CONNECTION_SCRIPTS_MAX,
    PROCESS_SCRIPTS_BYTES_MAX,
    SentScripts,
)
from kvstore.node.scripts.script_cache import sha_of


def request(*arguments: bytes):
    return arguments[0], pack(*arguments)


def test_client_script_cache_evicts_the_least_recently_used_script():
    scripts, used = SentScripts(), request(b"EVALSHA", sha_of(b"used").upper(), b"0")
    scripts.record(request(b"EVAL", b"used", b"0"))
    for number in range(3 * CONNECTION_SCRIPTS_MAX):
        scripts.record(request(b"EVAL", b"%d" % number, b"0") if number % 100 else used)

    assert len(scripts.texts()) == CONNECTION_SCRIPTS_MAX
    assert b"used" in scripts.texts().values()
    assert scripts.has_forgotten


@pytest.mark.slow
def test_client_limits_the_total_memory_of_scripts_cached_for_retries():
    before_bytes, connections = sent_scripts._Script.total_bytes, []
    for _ in range(100):
        connections.append(scripts := SentScripts())
        scripts.record(request(b"EVAL", b"x" * 1_000_000, b"0"))
        assert not scripts.has_forgotten
    for number, scripts in enumerate(connections):
        scripts.record(request(b"EVAL", b"%d" % number + b"x" * 1_000_000, b"0"))

    texts = {id(text): len(text) for each in connections for text in each.texts().values()}
    assert PROCESS_SCRIPTS_BYTES_MAX / 2 < sum(texts.values()) <= PROCESS_SCRIPTS_BYTES_MAX
    assert connections[-1].has_forgotten
    del scripts, connections
    assert sent_scripts._Script.total_bytes <= before_bytes


def test_client_does_not_cache_a_script_from_an_incomplete_command():
    scripts = SentScripts()
    for arguments in ([b"EVAL"], [b"EVALSHA"], [b"SCRIPT"], [b"SCRIPT", b"LOAD"]):
        scripts.record(request(*arguments))

    assert not scripts.texts()
