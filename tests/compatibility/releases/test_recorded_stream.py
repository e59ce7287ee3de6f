"""The stream for Redis replicas has the same bytes as in 0.7.0.

Nodes compare its checksum while a cluster is upgraded. If it differed, all replicas would need a full sync.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.node.feeds.psync.stream_writer import StreamWriter
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_payload
from kvstore.store.state.forwarded_script_entries import encode_script_result
from kvstore.store.state.replica_stream import ReplicaStream
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import Watched, encode_exec
from tests.compatibility.releases.make_log import recorded

# The stream offset and checksum that 0.7.0 (commit 71388c47) reaches after ``payloads``.
OF_0_7_0 = (4477020, 3459356075)


def payloads():
    """Yield the entries of the recorded log, and then some kinds of writes that it lacks."""
    yield from (payload for payload, _ in recorded(Path(__file__).with_name("71388c47.log.xz")))
    two = [(NO_ENVELOPE, [b"INCR", b"two"])] * 2
    for argv in (
        b"RPUSH from a b c".split(),
        b"DELIVER pop1 BLMOVE from to LEFT RIGHT 0".split(),
        b"DELIVER pop2 BLPOP from 0".split(),
        b"REQUEUE pop1".split(),
        b"REQUEUE pop2".split(),
        b"JOB name text".split(),
        encode_exec([(NO_ENVELOPE, encode_script_result(b"name", [b":1"], two)), *two]),
        encode_exec([(NO_ENVELOPE, encode_exec(two)), (NO_ENVELOPE, encode_exec(two[:1]))]),
        b"SET gone 1 PX 1".split(),
    ):
        yield encode_payload(0, argv)
    # The watched key has expired, so this transaction only deletes that key.
    yield encode_payload(2**42, encode_exec(two, Watched({(0, b"gone"): 1}, None)))


@pytest.mark.slow
def test_replication_stream_has_the_same_checksum_as_in_0_7_0():
    store = KeyValueStore()
    store.stream = ReplicaStream(b"id")
    store.local.observers = [StreamWriter(SimpleNamespace(store=store), lambda: None)]
    store.update_observers()

    for index, payload in enumerate(payloads(), 1):
        store.apply(index, payload)
    store.stream.append_heartbeat(None)

    assert not store.stream.is_invalid
    assert store.stream.mark_before_last_heartbeat == OF_0_7_0
