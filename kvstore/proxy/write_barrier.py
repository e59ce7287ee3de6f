"""``WriteBarrier``: holds back writes until those of the clients that have left are settled.

A library that times out closes its connection, and goes on with another. A write is *settled* when
it is answered, or fenced so that no node will ever execute it.

Rule 1: a client that has closed its side may only have half-closed it. So its writes go on, and it
is dropped only if it gets no reply for --silence-timeout while another write waits.
Rule 2: one connection fences for all. Otherwise each of a thousand would fence a thousand batches.
Rule 3: a write waits only for the clients that had left before it, so it can't starve.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol

from kvstore.failover.nodes import Cluster

_CHECK_S: Final = 0.05


class Writer(Protocol):
    """What the barrier uses of an ``OrderedWriter``."""

    async def fence(self) -> bool:
        """Fence the abandoned batches with this writer's login. False if no node has answered."""

    def pass_barrier(self) -> None: ...

    def end_if_silent(self) -> None: ...


class WriteBarrier:
    """The clients that have left with a write, and the writes that wait for them."""

    def __init__(
        self, cluster: Cluster, start: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._cluster, self._start = cluster, start
        self._leavers: set[Writer] = set()
        self._waiting: dict[Writer, None] = {}  # in order of arrival
        self._abandoner: Writer | None = None  # the last one, until a round fences for it
        self._is_running = False
        self._has_settled = asyncio.Event()

    @property
    def is_closed(self) -> bool:
        return bool(self._leavers or self._cluster.abandoned)

    def add_leaver(self, writer: Writer) -> None:
        """Make later writes wait until this writer is removed."""
        self._leavers.add(writer)

    def hold(self, writer: Writer) -> None:
        """Call its ``pass_barrier`` when all who have left so far are settled."""
        self._waiting[writer] = None
        self._run_soon()

    def remove_leaver(self, writer: Writer) -> None:
        if writer in self._leavers:
            self._leavers.remove(writer)
            self._has_settled.set()

    def remove(self, writer: Writer) -> None:
        """Forget a writer that is closed."""
        self.remove_leaver(writer)
        self._waiting.pop(writer, None)

    def end_silent_leavers(self, *, beside: Writer) -> None:
        for leaver in self._leavers - {beside}:
            leaver.end_if_silent()

    def fence_soon(self, abandoner: Writer) -> None:
        """Fence without waiting for a later write, which might come through another proxy."""
        self._abandoner = abandoner
        self._run_soon()

    def _run_soon(self) -> None:
        if not self._is_running:
            self._is_running = True
            self._start(self._run())

    async def _run(self) -> None:
        try:
            while self._waiting or self._abandoner is not None:
                await self._run_round()
        finally:
            self._is_running = False

    async def _run_round(self) -> None:
        """Settle those who have left, and then let the writers pass that were waiting at the start."""
        writers = [*self._waiting]
        if writers:
            await self._await_leavers(self._leavers.difference(writers))
        fencer, self._abandoner = next(iter(writers), self._abandoner), None
        if self._cluster.abandoned and fencer is not None and not await fencer.fence():
            await asyncio.sleep(_CHECK_S)
            return  # each writer gives up by its own timer
        follows_leaver = False
        for writer in writers:
            is_leaver = writer in self._leavers
            if writer in self._waiting and (is_leaver or not follows_leaver):
                follows_leaver |= is_leaver
                del self._waiting[writer]
                writer.pass_barrier()

    async def _await_leavers(self, leavers: set[Writer]) -> None:
        while leavers := leavers & self._leavers:
            self._has_settled.clear()
            for leaver in leavers:
                leaver.end_if_silent()
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_S):
                    await self._has_settled.wait()
