"""An in-process node whose commits and read barriers wait until the test lets them go."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from raft.requests.pending import PendingRequest
from tests.support.in_process.prompt_node import PromptNode


class HoldingNode(PromptNode):
    """A node that holds requests in flight until ``let_go``, so that later ones accumulate."""

    def __init__(self) -> None:
        super().__init__()
        self.held: list[Callable[[], None]] = []
        self.holds = False
        self.then_refuses = 0  # how many proposals to refuse after ``let_go``

    def _start_held(self) -> None:
        if self.held:
            while self.held:
                self.held.pop(0)()
            self.refusals = self.then_refuses

    def propose_later(
        self, commands: Sequence[bytes], on_done: Callable[[PendingRequest], None], **options: Any
    ) -> None:
        self._begin(partial(super().propose_later, commands, on_done, **options))

    def read_later(self, on_done: Callable[[PendingRequest], None], **options: bool) -> None:
        self._begin(partial(super().read_later, on_done, **options))

    def _begin(self, request: Callable[[], None]) -> None:
        if self.holds:
            self.held.append(request)
        else:
            request()

    def let_go(self) -> None:
        self.holds = False
        self.loop.call_at(0, self._start_held)
