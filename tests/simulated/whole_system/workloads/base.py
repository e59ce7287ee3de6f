"""The base class of workloads. A workload is a simulated application together with its own checks."""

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
BARE_ROUTES = Route.NODE, Route.PROXY  # The routes for clients that do not use redis-py.
HIDING_ROUTES = Route.PROXY, Route.LIBRARY
# After the last fault, no client may wait much longer than TCP's longest retransmission timeout.
SILENCE_S_MAX = 130.0


class Workload:
    """A simulated application. Each of its clients is a process on one of the application machines."""

    chance = 0.45  # The probability that a seed has this workload.

    def __init__(self, site: Site, rng: Random, name: str) -> None:
        self.site, self.rng = site, rng
        self.name = name  # Also the prefix of the workload's keys.
        self.pause_s = rng.choice((1.5, 3.0, 6.0))  # The average pause between a client's requests.
        self._stopped = threading.Event()
        self.clients: dict[Client, Program] = {}
        self._has_ended: dict[Client, threading.Event] = {}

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
        """Make the clients send no further requests. Subscribers and other listeners keep running."""
        self._stopped.set()

    def is_served(self) -> bool:
        """Return whether the clients are served as well as before the faults."""
        return True

    def check(self) -> None:
        """Check the workload's guarantees, after all faults and requests have ended."""

    def check_history(self) -> None:
        """Check the recorded history without the cluster. This runs even after a failure."""

    def spawn(
        self,
        main: Callable[[Client], None],
        routes: Sequence[Route] = ALL_ROUTES,
        timeout_s: float | None = None,
        *,
        listens: bool = False,
    ) -> Client:
        """Run ``main`` in a new process. Unless it ``listens``, it must return after ``stop``."""
        route = self.rng.choice(routes)
        if timeout_s is None and not listens and not route.hides_failures:
            # Otherwise it would wait forever for a node that has lost power.
            timeout_s = 10.0
        machine = self.rng.choice(self.site.apps)
        client = Client(self.site, Random(self.rng.random()), machine, route, timeout_s)
        if not listens:
            self._has_ended[client] = threading.Event()

        def run() -> None:
            main(client)
            self._has_ended[client].set()
            # The final checks reuse this process's connection.
            threading.Event().wait()

        self.clients[client] = Program(machine, self.name, run)
        return client

    @property
    def used_clients(self) -> dict[Client, Program]:
        """The clients that have sent requests through redis-py, except the listeners."""
        return {each: self.clients[each] for each in self._has_ended if each.has_called}

    def think(self) -> bool:
        """Pause between two requests, only briefly in a burst. Return False after ``stop``."""
        self.site.rush.wait(self.rng.uniform(0, 2 * self.pause_s))
        return self.pause(self.rng.uniform(0, 0.004 * self.site.setup.slowdown))

    def pause(self, duration_s: float) -> bool:
        """Pause for ``duration_s``, and while clients must idle. Return False after ``stop``."""
        self._stopped.wait(duration_s)
        self.site.active.wait()
        return self.is_running

    def await_end(self) -> bool:
        """Wait for all clients except the listeners. Return False if one does not finish."""
        return all(event.wait(SILENCE_S_MAX) for event in self._has_ended.values())

    def may_be_deaf(self, client: Client) -> bool:
        """Return whether a listener's connection may have died without a reset to tell it."""
        return is_plain(client) and any(
            Harm.LOST_RESET in each.harms and each.limit is not Limit.OWN_MACHINE
            for each in client.list_excuses(client.heard_s)
        )

    def report_silence(self, who: str, client: Client, although: str) -> None:
        """Fail the run for a client that waits forever, unless a lost reset explains that."""
        if self.may_be_deaf(client):
            return
        faults = self.site.trouble.name_faults(client.heard_s)
        history.fail(
            "silence", f"{who} {client} waits without an error, though {although} (after: {faults})"
        )

    def call(self, *args: object):
        """Send one command to the primary, for setup or for a check, and return the reply."""
        return self.site.cluster.primary().call(*args)
