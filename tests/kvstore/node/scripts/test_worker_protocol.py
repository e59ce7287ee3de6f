"""Messages to the script worker round-trip through their encoding, which copies no long values."""

import socket
import threading
import tracemalloc
from contextlib import closing

import pytest

from kvstore.node.scripts.worker_protocol import ScriptBatchHeader, WorkerPipe
from kvstore.store.state.entry_payload import encode_argvs


@pytest.mark.parametrize("flag", [False, True])
def test_options_sent_to_the_lua_process_are_decoded_unchanged(flag):
    header = ScriptBatchHeader("OOM full", b"ALL", 1, -2, 3, flag, 4, 5, 6, -1, not flag, 7)

    assert ScriptBatchHeader.decode(header.encode()) == header


def test_read_does_not_wait_after_a_long_send(monkeypatch):
    """Without the C library, the pipe uses Python's ``recv``, which obeys the socket's timeout."""
    monkeypatch.setattr("raft.util.libc._libc_recv", None)
    ours, theirs = socket.socketpair()
    with closing(WorkerPipe(ours, 0)) as pipe, theirs:
        pipe.finish_send([b"rest"])

        assert pipe.read() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "message",
    [300 * [[b"0", b"key", 60_000 * b"v"]], [[b"NAMES", *100_000 * [b"name"]], [b"DUE", b""]]],
    ids=["large values", "many names"],
)
def test_long_message_is_sent_without_a_copy_in_memory(message, tmp_path):
    ours, theirs = socket.socketpair()

    def store_bytes() -> None:
        with theirs, (tmp_path / "sent").open("wb") as file:
            while data := theirs.recv(65536):
                file.write(data)

    reader = threading.Thread(target=store_bytes)
    reader.start()
    tracemalloc.start()
    try:
        with closing(WorkerPipe(ours, 0)) as pipe:
            pipe.send(7, message)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    reader.join()

    assert peak_bytes < 2 << 20
    sent = (tmp_path / "sent").read_bytes()
    assert int.from_bytes(sent[:8]) == len(sent) - 8
    assert sent[8:] == encode_argvs(7, message)
