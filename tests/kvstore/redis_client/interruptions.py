"""Interrupts calls of ``kvstore.redis`` at each line or ``await``, and checks the result.

The caller must get the exception that interrupted it, and later calls must get their own replies. A
write takes effect at most once, and never after a later write. A popped element is either returned
or put back.

``python -m MODULE PORT`` runs the same checks with gevent.
"""

if __name__ == "__main__":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import gc
import inspect
import itertools
import linecache
import math
import os
import re
import signal
import sys
import threading
from contextlib import closing, contextmanager, nullcontext

import redis

import kvstore.failover
import kvstore.redis.asyncio
from tests.kvstore.redis_client.proxy import HOST, Proxy
from tests.raft.support.waits import WAIT_TIMEOUT_S

OURS = tuple(os.path.dirname(package.__file__) for package in (kvstore.redis, kvstore.failover))
THEIRS = os.path.dirname(redis.__file__)
# Skip redis-py's metrics and maintenance code, which has many lines and touches no request.
SKIPPED = ("observability", "maint_notifications", "event.py", "utils.py", "driver_info")
SCRIPT = "return redis.call('INCR', KEYS[1])"


class TimeLimitError(Exception):
    """An ordinary exception, like Celery's soft time limit."""


def _watched_increment(r):
    pipeline = r.pipeline()
    try:
        yield pipeline.watch("n")
        pipeline.multi()
        return (yield pipeline.incr("n").execute())[0]
    finally:
        PIPELINES.append(pipeline)


def _single(call):
    def steps(r):
        return (yield call(r))

    return steps


# ``_check`` resets these pipelines after the interruption, as a ``with`` block would.
PIPELINES = []
# Each call is a generator that yields the values that an asyncio client has to await.
CALLS = {
    "read": _single(lambda r: r.get("a")),
    "write": _single(lambda r: r.incr("n")),
    "pipeline": _single(lambda r: r.pipeline(False).get("a").incr("n").get("b").execute()),
    "transaction": _watched_increment,
    "script": _single(lambda r: r.eval(SCRIPT, 1, "n")),
    "pop": _single(lambda r: r.blpop("jobs", 0)),
    "pops in a pipeline": _single(
        lambda r: r.pipeline(False).blpop("jobs", 0).incr("n").blpop("jobs", 0).execute()
    ),
    "connecting": _single(lambda r: r.incr("n")),
    "failover": _single(lambda r: r.incr("n")),
    "failover of a pop": _single(lambda r: r.blpop("jobs", 0)),
}
_JOBS = {"pop": [b"x"], "pops in a pipeline": [b"x", b"y"], "failover of a pop": [b"x"]}
_FAULTS = {"failover": b"INCRBY", "failover of a pop": b"\nACK"}


class AtLine:
    """A trace function that calls ``interrupt`` just before the n-th executed line.

    A line of ``kvstore`` counts each time that it runs, and a line of redis-py only the first time.
    """

    def __init__(self, number, interrupt):
        self._number, self._interrupt = number, interrupt
        self._seen = set()
        self.count = 0
        self.where = None

    def __enter__(self):
        gc.disable()  # an interruption inside a finalizer would be ignored
        sys.settrace(self._on_call)

    def __exit__(self, *details):
        sys.settrace(None)
        gc.enable()

    def _on_call(self, frame, event, argument):
        path = frame.f_code.co_filename
        if not path.startswith((*OURS, THEIRS)) or any(each in path for each in SKIPPED):
            return None
        return None if _is_finalizing(frame) else self._on_line

    def _on_line(self, frame, event, argument):
        where = frame.f_code.co_filename, frame.f_lineno
        if event != "line" or self.where or where in self._seen:
            return self._on_line
        if where[0].startswith(THEIRS):
            self._seen.add(where)
            if re.search(r"with .*(lock|condition)|try:", linecache.getline(*where)):
                # An exception from a trace function here could skip ``__exit__``. A real signal
                # cannot.
                return self._on_line
        self.count += 1
        if self.count > self._number:
            self.where = where
            self._interrupt()
        return self._on_line


def _is_finalizing(frame):
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    return frame is not None


class Sweep:
    """One client, and one call that is interrupted again and again."""

    def __init__(self, port, proxy, call, *, is_asyncio, **options):
        self._name, self._proxy = call, proxy
        self._loop = asyncio.new_event_loop() if is_asyncio else None
        module = kvstore.redis.asyncio if is_asyncio else kvstore.redis
        # The proxy is listed under two names, so that the client fails over without a pause.
        nodes = f"{proxy.address},localhost:{proxy.port}" if call in _FAULTS else f"{HOST}:{port}"
        self.r = module.Redis.from_url(
            f"redis://{nodes}", silence_timeout=20, max_connections=10_000, **options
        )
        self._observer = redis.Redis(port=port, protocol=2, socket_timeout=None)
        self._observer.flushall()
        self._observer.mset({"a": "A", "b": "B", "n": 0})
        self._count = self._settled = 0

    def close(self):
        self._proxy.faults.clear()
        self._wait(self.r.connection_pool.disconnect())
        self._observer.close()
        if self._loop:
            self._loop.close()

    def _wait(self, result):
        return self._loop.run_until_complete(result) if inspect.isawaitable(result) else result

    def _prepare(self):
        self._wait(self.r.ping())
        if jobs := _JOBS.get(self._name):
            self._observer.rpush("jobs", *jobs)
        if self._name == "connecting":
            self._wait(self.r.connection_pool.disconnect())
        if marker := _FAULTS.get(self._name):
            self._proxy.lose_reply(marker)
        assert int(self._observer.get("n")) == self._settled, "a write came after a later one"

    def _call(self):
        steps, result = CALLS[self._name](self.r), None
        try:
            while True:
                result = steps.send(result)
        except StopIteration as end:
            return end.value

    async def _call_async(self, scope):
        steps, result = CALLS[self._name](self.r), None
        try:
            with scope:
                while True:
                    result = await steps.send(result)
        except StopIteration as end:
            return end.value
        except BaseException as error:  # noqa: BLE001 - KeyboardInterrupt would stop the loop
            return error
        finally:
            steps.close()

    def at_lines(self, kinds, samples=math.inf):
        """Interrupt the call at each line, or at about ``samples`` lines, and return the count.

        The interruptions cycle through the exception classes in ``kinds``.
        """
        for _ in range(2):  # the first call fills caches
            self._prepare()
            counter = AtLine(math.inf, None)
            self._check(self._outcome(counter), "no interruption", must_succeed=True)
        numbers = range(0, counter.count, int(max(1, counter.count // samples)))
        for number, kind in zip(numbers, itertools.cycle(kinds)):
            own = kind()
            self._prepare()
            with _raising(own) as interrupt:
                scope = AtLine(number, interrupt)
                outcome = self._outcome(scope)
            where = f"{own!r} at {scope.where}"
            # redis-py swallows some exceptions in its own code. The call must then succeed.
            may_succeed = scope.where is None or scope.where[0].startswith(THEIRS)
            assert outcome is own or may_succeed, f"{outcome!r} after {where}"
            self._check(outcome, where, must_succeed=outcome is not own)
        return len(numbers)

    def _outcome(self, scope):
        if self._loop:
            task = self._loop.create_task(self._call_async(scope))
            try:
                return self._wait(task)
            # The interruption hit a callback of the event loop, such as ``feed_data``.
            except KeyboardInterrupt as error:
                task.cancel()  # as ``asyncio.run`` does
                self._wait(task)
                return error
        try:
            with scope:
                return self._call()
        except BaseException as error:  # noqa: BLE001 - it is the result
            return error

    def at_awaits(self):
        """Cancel the task at each ``await`` that suspends it, and return the count."""
        for number in itertools.count():
            self._prepare()
            canceller = _Canceller(self._call_async(nullcontext()), number)
            outcome = self._wait(canceller.run())
            is_last = not canceller.has_cancelled
            self._check(outcome, f"a cancellation at await {number}", must_succeed=is_last)
            if is_last:
                return number
            assert isinstance(outcome, asyncio.CancelledError)

    def at_switches(self):
        """Kill the greenlet at each point where it waits, and return the count."""
        import gevent
        import greenlet

        for number in itertools.count():
            self._prepare()
            job, left = gevent.spawn(self._outcome, nullcontext()), [number]
            own = TimeoutError() if number % 2 else gevent.GreenletExit()

            def on_switch(event, greenlets, job=job, left=left, own=own):
                if greenlets[0] is job and not job.dead:
                    left[0] -= 1
                    if left[0] == -1:
                        job.kill(own, block=False)

            greenlet.settrace(on_switch)
            outcome = job.get()
            greenlet.settrace(None)
            self._check(outcome, f"a kill at switch {number}", must_succeed=left[0] >= 0)
            if left[0] >= 0:
                return number
            assert outcome is own, f"{outcome!r} after {own!r} at switch {number}"

    def _check(self, outcome, where, *, must_succeed):
        self._proxy.faults.clear()
        while PIPELINES:
            self._wait(PIPELINES.pop().reset())
        r, has_failed = self.r, isinstance(outcome, BaseException)
        assert not (has_failed and must_succeed), f"{outcome!r} after {where}"
        assert [self._wait(r.get(key)) for key in "ab"] == [b"A", b"B"], where
        assert self._wait(r.pipeline().echo("x").set("w", 1).execute()) == [b"x", True], where
        # The interrupted write has taken effect before the SET above, or it never will.
        before, self._settled = self._settled, int(self._observer.get("n"))
        assert self._settled <= before + 1, where
        if not has_failed and self._name in ("write", "script", "connecting", "failover"):
            assert outcome > self._count, where
            self._count = outcome
        if jobs := _JOBS.get(self._name):
            self._check_jobs(jobs if has_failed else [], where)

    def _check_jobs(self, missing, where):
        again = [self._observer.blpop("jobs", WAIT_TIMEOUT_S) for _ in missing]
        assert None not in again, f"an element is lost after {where}"
        for thread in threading.enumerate():
            if thread.name == "kvstore-requeue":
                thread.join()
        assert sorted(element for _, element in again) == missing, where
        assert self._observer.llen("jobs") == 0, f"an element came twice after {where}"


class _Canceller:
    """Runs a coroutine as a task, and cancels the task when it suspends for the n-th time."""

    def __init__(self, coroutine, number):
        self._coroutine, self._left = coroutine, number
        self.has_cancelled = False

    async def run(self):
        return await self

    def __await__(self):
        resume, value = self._coroutine.send, None
        while True:
            try:
                future = resume(value)
            except StopIteration as end:
                return end.value
            self._left -= 1
            if self._left == -1:
                self.has_cancelled = asyncio.current_task().cancel()
            try:
                resume, value = self._coroutine.send, (yield future)
            except BaseException as error:  # noqa: BLE001 - it is passed on
                resume, value = self._coroutine.throw, error


@contextmanager
def _raising(error):
    """Yields a function that sends a signal whose handler raises ``error``."""

    def handler(number, frame):
        raise error

    if threading.current_thread() is not threading.main_thread():
        yield lambda: handler(None, None)
        return
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        yield lambda: signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


if __name__ == "__main__":
    node_port = int(sys.argv[1])
    for name in CALLS:
        with (
            closing(Proxy(node_port)) as own_proxy,
            closing(Sweep(node_port, own_proxy, name, is_asyncio=False)) as sweep,
        ):
            # Try again if the reply arrived before the greenlet had to wait.
            while not sweep.at_switches():
                pass
