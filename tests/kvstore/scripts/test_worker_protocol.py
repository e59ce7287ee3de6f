"""The header of a script batch survives its encoding."""

import pytest

from kvstore.scripts.worker_protocol import ScriptBatchHeader


@pytest.mark.parametrize("flag", [False, True])
def test_options_sent_to_the_lua_process_are_decoded_unchanged(flag):
    header = ScriptBatchHeader(1, -2, 3, "OOM full", flag, b"ALL", 4, 5, 6, -1, not flag, 7)

    assert ScriptBatchHeader.decode(header.encode()) == header
