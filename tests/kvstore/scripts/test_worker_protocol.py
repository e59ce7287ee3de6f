"""The header of a script batch survives its encoding."""

import pytest

from kvstore.scripts.worker_protocol import ScriptBatchHeader


@pytest.mark.parametrize("flag", [False, True])
def test_header_of_a_script_batch_survives_encoding_and_decoding(flag):
    header = ScriptBatchHeader(1, -2, 3, "OOM full", flag, b"ALL", 4, 5, 6, -1, not flag, 7)

    assert ScriptBatchHeader.decode(header.encode()) == header
