"""What all workloads have in common. A workload is an application, together with its own checks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from random import Random

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.limits import (
    Harm,
    Limit,
)
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.trouble import is_plain

ALL_ROUTES = Route.NODE, Route.NODE, Route.SENTINEL, *[Route.PROXY] * 3, *[Route.LIBRARY] * 2
BARE_ROUTES = Route.NODE, Route.PROXY  # for clients without redis-py
HIDING_ROUTES = Route.PROXY, Route.LIBRARY
# After the last fault, nobody may wait for longer than TCP's longest retransmission timeout.
SILENCE_S_MAX = 130.0


class Workload:
    """Each of its clients is a process on one of the applications' machines."""

    chance = 0.45  # that a seed has it

    def __init__(self, site: Site, rng: Random, name: str) -> None:
        self.site, self.rng = site, rng
        self.name = name  # also begins the names of its keys
        self.pause_s = rng.choice((1.5, 3.0, 6.0))  # on average, between a client's requests
        self._stopped = threading.Event()
        self.clients: dict[Client, Program] = {}
        self._has_ended: dict[Client, threading.Event] = {}  # for those that do not listen

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return True

    def start(self) -> None:
        """Start the clients, with ``spawn``."""
        raise NotImplementedError

    @property
    def is_running(self) -> bool:
        return not self._stopped.is_set()

    def stop(self) -> None:
        """Let the clients send no further request. Listeners go on."""
        self._stopped.set()

    def is_served(self) -> bool:
        """Whether the clients get along as they did before the faults."""
        return True

    def check(self) -> None:
        """Report what was promised and did not happen. The faults and the requests are over."""

    def check_history(self) -> None:
        """Like ``check``, for what needs no cluster. It is also called if the run ends early."""

    def spawn(
        self,
        main: Callable[[Client], None],
        routes: Sequence[Route] = ALL_ROUTES,
        timeout_s: float | None = None,
        *,
        listens: bool = False,
    ) -> Client:
        """Run ``main`` in a new process. Unless it ``listens``, it returns once ``is_running`` is false."""
        route = self.rng.choice(routes)
        if timeout_s is None and not listens and not route.hides_failures:
            timeout_s = 10.0  # or it would wait for ever at a machine that has lost power
        machine = self.rng.choice(self.site.apps)
        client = Client(self.site, Random(self.rng.random()), machine, route, timeout_s)
        if not listens:
            self._has_ended[client] = threading.Event()

        def run() -> None:
            main(client)
            self._has_ended[client].set()
            threading.Event().wait()  # its connection stays open, for ``used_clients``

        self.clients[client] = Program(machine, self.name, run)
        return client

    @property
    def used_clients(self) -> dict[Client, Program]:
        """Those that have a connection of redis-py, and do not listen on it."""
        return {each: self.clients[each] for each in self._has_ended if each.has_called}

    def think(self) -> bool:
        """Pause between two requests, but hardly when a fault is about to strike. False at the end."""
        self.site.rush.wait(self.rng.uniform(0, 2 * self.pause_s))
        return self.pause(self.rng.uniform(0, 0.004 * self.site.setup.slowdown))

    def pause(self, duration_s: float) -> bool:
        """Pause for this long, and while the site is idle. False at the end."""
        self._stopped.wait(duration_s)
        self.site.active.wait()
        return self.is_running

    def await_end(self) -> bool:
        """Wait for the last requests; listeners go on. False if one gets no answer."""
        return all(event.wait(SILENCE_S_MAX) for event in self._has_ended.values())

    def may_be_deaf(self, client: Client) -> bool:
        """Whether only a keepalive of its own could tell a listener that its node has forgotten it."""
        return is_plain(client) and any(
            Harm.LOST_RESET in each.harms and each.limit is not Limit.OWN_MACHINE
            for each in client.list_excuses(client.heard_s)
        )

    def report_silence(self, who: str, client: Client, although: str) -> None:
        """Report a client that waits for ever, unless it ``may_be_deaf``."""
        if self.may_be_deaf(client):
            return
        faults = self.site.trouble.name_faults(client.heard_s)
        history.fail(
            "silence", f"{who} {client} waits without an error, though {although} (after: {faults})"
        )

    def call(self, *args: object):
        """The reply to a command of the check itself."""
        return self.site.cluster.primary().call(*args)
