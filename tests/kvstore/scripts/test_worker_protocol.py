"""The header of a script batch survives its encoding."""

import pytest

from kvstore.scripts.worker_protocol import ScriptBatchHeader


@pytest.mark.parametrize("flag", [False, True])
def test_script_batch_header_round_trips(flag):
    header = ScriptBatchHeader(1, -2, 3, "OOM full", flag, b"ALL", 4, 5, 6, -1, not flag, 7)

    assert ScriptBatchHeader.decode(header.encode()) == header
