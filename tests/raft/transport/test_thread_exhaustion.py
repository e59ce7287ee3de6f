"""Tests of a node that can't start threads for its peer connections.

The tests make ``Thread.start`` fail as the operating system would, but only for chosen names.
"""

import gc
import logging
import os
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from raft.transport import listener as listening
from tests.raft.support.root import ROOT
from tests.raft.support.trio import QUICK, Trio
from tests.raft.transport.test_links import (
    HELLO_A,
    A,
    Peers,
    Recorder,
    dial,
    is_closed_by_peer,
    vote,
)


@pytest.fixture
def net() -> Iterator[Peers]:
    with ExitStack() as stack:
        yield Peers(stack)


@pytest.fixture
def no_thread(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list of name prefixes. A thread whose name has one of them fails to start."""
    names: list[str] = []
    start = threading.Thread.start

    def start_unless_named(thread: threading.Thread) -> None:
        if thread.name.startswith(tuple(names)):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_unless_named)
    return names


# ---- Threads -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_peer_listener_out_of_threads_closes_only_the_new_connection(
    net: Peers, no_thread: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """Anybody can connect to the peer port, so a new connection must never stop the node."""
    caplog.set_level(logging.WARNING)
    heard = Recorder()
    listener = net.listener(heard)
    no_thread.append("peer-handshake")
    with dial(listener) as refused:
        assert is_closed_by_peer(refused)
    no_thread.clear()

    with dial(listener, HELLO_A):
        heard.wait_for_event("connected", A, A)

    assert heard.events[0] == ("connected", A, A)
    assert "cannot accept a peer: can't start new thread" in caplog.text


@pytest.mark.slow
def test_peer_listener_pauses_when_it_cannot_start_a_thread(
    net: Peers, no_thread: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the pause, a peer that keeps redialling would hog the CPU and flood the log."""
    monkeypatch.setattr(listening, "ACCEPT_PAUSE_S", 0.2)
    listener = net.listener(Recorder())
    no_thread.append("peer-handshake")
    began_s = time.monotonic()

    for _ in range(3):
        with dial(listener) as refused:
            assert is_closed_by_peer(refused)

    assert time.monotonic() - began_s >= 2 * 0.2


@pytest.mark.slow
def test_peer_links_start_once_threads_are_available_again(
    tmp_path: Path, no_thread: list[str]
) -> None:
    """Without a retry, a follower would not hear from its leader until one of them restarted."""
    trio = Trio(tmp_path, QUICK)
    no_thread.append("raft-peer")
    trio.start()
    no_thread.clear()
    try:
        trio.await_applied(trio.leader().set("k", "v"))
    finally:
        trio.stop()


def check_descriptors_of_a_link_without_a_thread() -> None:
    """Assert that such a link leaves no descriptor open. This needs a process of its own."""
    gc.disable()  # a collection could close a leaked descriptor, or an unrelated one
    with ExitStack() as stack:
        net, heard = Peers(stack), Recorder()
        port = net.fake().port  # it accepts no connection, so it opens no further descriptor
        descriptors = sorted(os.listdir("/dev/fd"))
        error = RuntimeError("can't start new thread")
        with patch.object(threading.Thread, "start", side_effect=error):
            link = net.link(port, heard)

        link.stop()
        link.post(vote(1))
        link.start()

        assert sorted(os.listdir("/dev/fd")) == descriptors
        assert not link.is_started
        assert heard.events == []


@pytest.mark.slow
def test_peer_connection_leaks_no_file_descriptor_if_its_thread_cannot_start() -> None:
    """In pytest's process, the garbage and daemon threads of earlier tests change the descriptors."""
    check = check_descriptors_of_a_link_without_a_thread.__name__
    command = [sys.executable, "-c", f"from {__name__} import {check}; {check}()"]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


# ---- The log -----------------------------------------------------------------------------------


def test_similar_bad_handshakes_are_logged_only_once(
    net: Peers, caplog: pytest.LogCaptureFixture
) -> None:
    """An unauthenticated peer must not fill the disk by varying a number in its handshakes."""
    caplog.set_level(logging.WARNING)
    listener = net.listener(Recorder())

    for number in range(5):
        with dial(listener) as unauthenticated:
            unauthenticated.sendall(struct.pack(">I", 2000 + number))
            assert is_closed_by_peer(unauthenticated)

    (output,) = [r.getMessage() for r in caplog.records if "no peer from" in r.getMessage()]
    assert "a frame claims 2000 bytes" in output
