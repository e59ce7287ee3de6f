"""Transactions that change functions or scripts, and then call them."""

import pytest
import redis

from kvstore.node.scripts.script_cache import sha_of
from kvstore.store.commands.registry import lookup
from kvstore.store.state.transactions import DeferredChanges
from tests.support.in_process.prompt_node import client_of

SHA = sha_of(b"code").decode()


@pytest.mark.parametrize(
    ("change", "call"),
    [
        ("FUNCTION LOAD REPLACE code", "FCALL f 0"),
        ("FUNCTION DELETE library", "FCALL_RO f 0"),
        ("FUNCTION RESTORE dump REPLACE", "FCALL f 0"),
        ("function flush", "fcall f 0"),
        ("SCRIPT FLUSH", f"EVALSHA {SHA} 0"),
    ],
)
def test_transaction_that_would_call_outdated_code_is_aborted(server, change, call):
    with client_of(server) as client, client.pipeline() as transaction:
        for line in ("SET k v", change, call):
            transaction.execute_command(*line.split())

        with pytest.raises(redis.ResponseError, match=r"(the same|this) transaction"):
            transaction.execute()
        assert not client.exists("k")


@pytest.mark.parametrize(
    "lines",
    [
        "FCALL f 0; FUNCTION DELETE library",
        "FUNCTION LIST; FCALL f 0",
        f"FUNCTION FLUSH; EVALSHA {SHA} 0",
        f"SCRIPT FLUSH; SCRIPT LOAD code; EVALSHA {SHA.upper()} 0; FCALL f 0",
        f"SCRIPT FLUSH; EVAL code 0; EVALSHA {SHA} 0",
    ],
)
def test_calls_that_no_queued_change_concerns_are_accepted(lines):
    changes = DeferredChanges()
    for argv in (line.encode().split() for line in lines.split(";")):
        assert changes.check(lookup(argv), argv) is None
