"""Runs a node in which a test can switch off the routes of ``kvstore/node/execution/routing.py``.

A request whose route is off takes the next one that fits, and at last the client's thread. The test
and all nodes of its ``Cluster`` map one small file, so a switch takes effect with the next request.

This module imports the product only inside functions, because other patched servers import it first.
"""

import mmap
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

SCRIPT: Final = Path(__file__).resolve()
# For each route of the event loop, the function of ``routing.py`` that decides whether it is taken.
DECIDERS: Final = {
    "FAST_PATH": "_fast_path",
    "SIMPLE": "_take_simple",
    "ADMITTED": "_take_admitted",
    "SUBSCRIPTION": "_take_subscriptions",
    "LOCAL": "_can_answer_at_once",
}
_ROUTES: Final = *DECIDERS, "THREAD"
ALL_ROUTES_ON: Final = ""
# The sets of routes that tests switch off, by the name that appears in a test's id.
ROUTES_OFF: Final = {
    ALL_ROUTES_ON: (),
    **{f"no-{route}": (route,) for route in DECIDERS},
    "only-THREAD": (*DECIDERS,),
}


class RouteSwitches:
    """The shared file. It has a generation, and two bytes for each route.

    The first says whether the route is off. The second is the last generation in which a node took
    the route. A request that is being routed while the switches change belongs to the old generation.
    """

    def __init__(self, cluster_directory: Path) -> None:
        with (cluster_directory / "routes").open("a+b") as file:
            file.truncate(1 + 2 * len(_ROUTES))
            shared = memoryview(mmap.mmap(file.fileno(), 0))
        self._generation, self._is_off, self._taken_in = shared[:1], shared[1::2], shared[2::2]

    # ---- The test ----

    @contextmanager
    def off(self, routes: Collection[str]) -> Iterator[None]:
        """Switch routes off during the block, and fail if a node takes one of them anyway."""
        self._switch(routes)
        try:
            yield
            assert self.taken().isdisjoint(routes), self.taken()
        finally:
            self._switch(())

    def taken(self) -> set[str]:
        """Return the routes that ``choose_route`` has returned since the last switch."""
        generations = zip(_ROUTES, self._taken_in, strict=True)
        return {route for route, generation in generations if generation == self._generation[0]}

    def _switch(self, routes_off: Collection[str]) -> None:
        for at, route in enumerate(_ROUTES):
            self._is_off[at], self._taken_in[at] = route in routes_off, 0
        self._generation[0] = self._generation[0] % 255 + 1

    # ---- A node ----

    def guard(self, route: str, decide: Callable[..., object]) -> Callable[..., object]:
        at = _ROUTES.index(route)
        return lambda *args, **options: None if self._is_off[at] else decide(*args, **options)

    def record(self, choose_route: Callable[..., tuple]) -> Callable[..., tuple]:
        def choose_and_record(*args: object) -> tuple:
            generation = self._generation[0]
            choice = choose_route(*args)
            self._taken_in[_ROUTES.index(choice[0].name)] = generation
            return choice

        return choose_and_record


def install_switches() -> None:
    """Patch the routing of this process, which must be a node of a ``Cluster``."""
    from kvstore.node.execution import routing

    assert "kvstore.node.connections.reader" not in sys.modules, "it has the unpatched function"
    data_dir = next(arg for arg in sys.argv if arg.startswith("--data-dir=")).partition("=")[2]
    switches = RouteSwitches(Path(data_dir).parents[1])
    for route, name in DECIDERS.items():
        setattr(routing, name, switches.guard(route, getattr(routing, name)))
    routing.choose_route = switches.record(routing.choose_route)


if __name__ == "__main__":
    sys.path[0] = str(SCRIPT.parents[3])
    install_switches()
    from kv_store_server import main

    sys.exit(main())
