"""The proxy finds every key that the node finds in a request."""

import pytest

from kvstore.failover.commands import pack
from kvstore.proxy.request_keys import find_keys
from kvstore.store.commands import registry

# A request for each command whose keys have no fixed positions. Its keys are a, b and c.
EXAMPLES = [
    *(f"{name} code 2 a b x" for name in ("EVAL", "EVALSHA", "FCALL")),
    *(f"{name}_RO code 2 a b x" for name in ("EVAL", "EVALSHA", "FCALL")),
    *(f"{name} 2 a b" for name in ("SINTERCARD", "ZINTERCARD", "ZUNION", "ZINTER", "ZDIFF")),
    *(f"{name}STORE a 2 b c" for name in ("ZUNION", "ZINTER", "ZDIFF")),
    *("LMPOP 2 a b LEFT", "BLMPOP 0 2 a b LEFT", "ZMPOP 2 a b MIN", "BZMPOP 0 2 a b MIN"),
    *("SORT a STORE b", "SORT_RO a", "MSETEX 2 a v b v EX 1", "MRESTORE a 0 v b 0 v"),
    *("GEORADIUS a 0 0 1 m STORE b", "GEORADIUSBYMEMBER a x 1 m STORE b"),
    *("XREAD COUNT 1 STREAMS a b 0 0", "XREADGROUP GROUP streams x streams a b > >"),
]


def keys_in(line: str) -> set[bytes]:
    words = line.encode().split()
    return {*find_keys((words[0], pack(*words)))}


def test_proxy_finds_the_keys_of_every_command():
    """If this fails for a new command, add the command to ``request_keys.py``."""
    examples = {line.split()[0]: line for line in EXAMPLES}
    for name, spec in registry.COMMANDS.items():
        has_moving_keys = spec.more_keys or "script" in spec.flags
        line = examples[name] if has_moving_keys else f"{name} a b c d e f"
        assert {*registry.keys_of(spec, line.encode().split())} <= keys_in(line), name


@pytest.mark.parametrize(
    "line", ["SET a v EX 1", "MSET a v", "BLPOP a 0", "EVALSHA s 1 a v", "XREAD STREAMS a 0"]
)
def test_values_and_options_of_common_commands_are_no_keys(line):
    assert keys_in(line) == {b"a"}


@pytest.mark.parametrize(
    "line", ["GET", "EVAL", "EVAL code -1 a", f"EVAL code {'9' * 5000} a", "XREAD a", "AUTH a"]
)
def test_malformed_or_keyless_request_has_no_keys(line):
    assert not keys_in(line)
