"""The client across forks and signals: no reply goes to the wrong caller, and nothing leaks."""

import copy
import gc
import multiprocessing
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from multiprocessing.reduction import ForkingPickler
from types import FrameType
from typing import Any

import pytest

from kvstore import errors
from kvstore.client import KVStoreClient
from kvstore.errors import KVError, MismatchError, MovedAwayError, NotPrimaryError
from tests.support.in_process.fake_cluster import FakeCluster
from tests.support.program import ROOT
from tests.support.states import read_one

FORK = multiprocessing.get_context("fork")
TIMEOUT_S = 60.0


# ---- Forks ---------------------------------------------------------------------------------------


def forked(work: Callable[[], object]) -> Callable[[], None]:
    """Run ``work`` in a forked child, and return a function that waits for the child."""
    child = FORK.Process(target=work)
    child.start()

    def wait() -> None:
        child.join(TIMEOUT_S)
        if child.exitcode is None:
            child.kill()
            child.join()
        assert child.exitcode == 0

    return wait


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")  # forks on purpose
def test_closing_a_client_in_a_forked_child_leaves_the_parent_connected(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The child must close only its own descriptors, without sending anything or a shutdown()."""
    assert client.incr("n") == 1
    (connection,) = client._pool._idle
    stream = connection._stream

    forked(client.close)()

    assert client.incr("n") == 2
    assert connection._stream is stream


@pytest.mark.slow
def test_client_works_in_a_child_forked_while_other_threads_were_using_it(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """A lock that another thread holds during the fork is never released in the child."""
    enough = threading.Event()

    def write() -> int:
        for number in count(1):
            client.incr("n")
            if enough.is_set():
                return number
        raise AssertionError

    def write_in_threads() -> None:
        with ThreadPoolExecutor(4) as pool:
            assert len({*pool.map(lambda _: client.incr("n"), range(20))}) == 20

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            for _ in range(10):
                forked(write_in_threads)()
        finally:
            enough.set()
        written = sum(writer.result() for writer in writers)

    assert client.get("n") == written + 200


# ---- Interrupts ----------------------------------------------------------------------------------


class Interrupted(BaseException):
    """Stands in for KeyboardInterrupt in these tests."""


def interrupt() -> None:
    raise Interrupted


def interrupt_at(step: int, work: Callable[[], object], handler: Callable[[], object]) -> bool:
    """Call ``handler`` before bytecode ``step`` of ``work``. Return False if ``work`` is shorter.

    A bytecode counts once per call site of its function.
    """
    left = step
    seen = set()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        caller = frame.f_back
        location = (
            frame.f_code,
            frame.f_lasti,
            caller and caller.f_code,
            caller and caller.f_lasti,
        )
        # Python runs bytecodes without a line to finalize a generator expression. No signal
        # handler runs there, and an exception would be ignored.
        is_finalizer = frame.f_code.co_name == "<genexpr>" and frame.f_lineno is None
        if event == "opcode" and location not in seen and not is_finalizer:
            seen.add(location)
            left -= 1
            if left == 0:
                handler()
        return trace

    def run() -> None:
        gc.disable()  # finalizers of other tests' clients would swallow the interrupt
        sys.settrace(trace)
        try:
            work()
            assert left > 0 or handler is not interrupt, "the interrupt was swallowed"
        except Interrupted:
            pass
        finally:
            sys.settrace(None)
            gc.enable()

    # Use a separate thread: a trace function, unlike a signal handler, can raise at the end of an
    # except block, which leaves that exception as the context of the thread's later errors.
    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()
    return left <= 0


# An interrupt just after a socket or a coroutine is created leaves it to its finalizer.
may_forget_a_socket = pytest.mark.filterwarnings(
    "ignore:unclosed:ResourceWarning", "ignore:coroutine .* was never awaited:RuntimeWarning"
)
# Interrupt at every nth bytecode. A stride of 5 hits nearly every statement.
strides = pytest.mark.parametrize(
    "stride", [pytest.param(97, marks=pytest.mark.slow), pytest.param(5, marks=pytest.mark.proof)]
)


@may_forget_a_socket
@strides
@pytest.mark.parametrize("is_new", [False, True], ids=["connected", "new"])
def test_interrupt_at_any_point_of_a_client_write_leaks_nothing(
    cluster: FakeCluster, stride: int, is_new: bool
) -> None:
    """No connection may leak, and the next request must get the right reply."""
    client = KVStoreClient(cluster.addresses, timeout_s=TIMEOUT_S)
    total = client.incr("n")
    for step in count(1, stride):
        if is_new:
            client.close()
            client = KVStoreClient(cluster.addresses, timeout_s=TIMEOUT_S)

        was_interrupted = interrupt_at(step, lambda: client.incr("n"), interrupt)  # noqa: B023

        assert client.set("other", step)
        assert client.get("n") in (total, total + 1)
        total = client.incr("n")
        assert len(client._pool._idle) == 1
        if not was_interrupted:
            break
    client.close()


@may_forget_a_socket
@strides
def test_client_can_be_closed_again_if_closing_was_interrupted(
    cluster: FakeCluster, stride: int
) -> None:
    for step in count(1, stride):
        client = KVStoreClient(cluster.addresses, timeout_s=TIMEOUT_S)
        client.incr("n")

        was_interrupted = interrupt_at(step, client.close, interrupt)

        client.close()
        assert not client._pool._idle
        if not was_interrupted:
            break


@pytest.mark.slow
def test_signal_handler_can_use_the_client_whose_call_it_interrupted(
    cluster: FakeCluster,
) -> None:
    """If the client took a lock, the handler would deadlock with the call that it interrupts."""
    client = KVStoreClient(cluster.addresses, timeout_s=TIMEOUT_S)
    for calls in count(1):
        client.close()
        client = KVStoreClient(cluster.addresses, timeout_s=TIMEOUT_S)
        was_interrupted = interrupt_at(
            97 * calls,
            lambda: client.incr("n"),  # noqa: B023
            lambda: client.incr("handled"),  # noqa: B023
        )
        if not was_interrupted:
            break
    client.close()

    assert read_one(cluster.store, [b"MGET", b"n", b"handled"], 0) == [
        b"%d" % calls,
        b"%d" % (calls - 1),
    ]


# ---- Errors between processes --------------------------------------------------------------------


ERRORS: list[KVError] = [
    MismatchError("another version", 7),
    NotPrimaryError("node2", "10.0.0.2", 6379),
    MovedAwayError([(16383, "10.0.0.9:7000")]),
    errors.WitnessError("node1", "10.0.0.1", 6379),
    *(
        kind("a sentence")
        for kind in vars(errors).values()
        if isinstance(kind, type)
        and issubclass(kind, KVError)
        and not issubclass(kind, MismatchError | NotPrimaryError)
    ),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize(
    "again", [copy.copy, lambda e: ForkingPickler.loads(ForkingPickler.dumps(e))]
)
def test_client_errors_survive_copying_and_pickling(
    error: KVError, again: Callable[[KVError], KVError]
) -> None:
    error.add_note("seen by a worker")

    found = again(error)

    assert type(found) is type(error)
    assert (str(found), found.args, vars(found)) == (str(error), error.args, vars(error))


# ---- Warnings ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_unclosed_client_causes_no_resource_warning(
    cluster: FakeCluster,
) -> None:
    program = (
        "import os, sys; from kvstore.client import KVStoreClient;"
        "kv = KVStoreClient(sys.argv[1]); kv.set('k', 1);"
        "other = KVStoreClient(sys.argv[1]); other.get('k'); del other;"
        "pid = os.fork(); kv.incr('n'); pid and os.waitpid(pid, 0)"
    )
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-c", program, *cluster.addresses],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert read_one(cluster.store, [b"GET", b"n"], 0) == b"2"
