"""Short rounds in which clients race for a few keys, while log entries are held back.

The replies of each round must fit a serial order of its requests. The folder ``races/`` has the
generator of rounds, the model of Redis, and the search for that order.
"""

import math
import re
import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count, takewhile
from queue import Queue
from random import Random

from kvstore.version import PROGRAM
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import Node, poll_until
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.races.holds import Hold
from tests.simulated.whole_system.races.player import Player, Record
from tests.simulated.whole_system.races.requests import Request, list_commands
from tests.simulated.whole_system.races.rounds import Part, Round
from tests.simulated.whole_system.races.serial_order import Finding, find_serial_order
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import Workload

# A FLUSHDB or SWAPDB whose outcome is unknown may take effect in any later round, so those rounds
# use the next pair of databases. Only ``Visitors`` uses them too, and no plan has both workloads.
DATABASE_PAIRS = (5, 6), (7, 8), (9, 10), (11, 12)
_DATABASE_WRITES = "FLUSHDB", "SWAPDB"
_ROUTES = *[Route.NODE] * 4, Route.PROXY, Route.LIBRARY
RECONNECT_CHANCE = 0.1
# Allows for rounding, and for the delay until cluster time reaches a node.
CLOCK_ERROR_S = 0.005
_ENDS_WATCHES = re.compile(r"^role=|snapshot")  # The log lines of a failover or an install.


class Races(Workload):
    chance = 0.35

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has("--max-memory-policy=volatile")

    def start(self) -> None:
        self.start_players()
        threading.Thread(target=self._play_until_stopped, daemon=True).start()

    def start_players(self) -> None:
        self.pause_s = 0.7
        self._round_numbers = count(1)
        self._database_pairs = [*DATABASE_PAIRS]
        self._has_old_level = bool(self.site.founding_release)
        self._jobs: dict[Player, Queue[Callable[[], None] | None]] = {}
        for route in _ROUTES:
            jobs = Queue()
            self._jobs[Player(self.spawn(partial(_work, jobs), [route]))] = jobs

    def _play_until_stopped(self) -> None:
        while self.think():
            self.play_round()
        for jobs in self._jobs.values():
            jobs.put(None)

    def play_round(self) -> None:
        number, began_s = next(self._round_numbers), history.now_s
        if self._has_old_level:
            self._has_old_level = not poll_until(self._has_current_level, 0)
        rng, prefix = Random(self.rng.random()), f"{self.name}:{number}:"
        without = _DATABASE_WRITES if len(self._database_pairs) == 1 else ()
        round_, record = Round(rng, prefix, self._database_pairs[0], without), Record()
        players = rng.sample([*self._jobs], len(round_.parts))
        parts = dict(zip(players, round_.parts, strict=True))
        # Connect first, so that the parts begin together and right after the opening.
        self._run_all({p: partial(self._prepare, p, part, rng) for p, part in parts.items()})
        first, last = rng.choice(players), rng.choice(players)
        for phase in {first: round_.opening}, parts, {last: round_.closing}:
            self._run_all(
                {p: partial(p.play, part, record, self._begin_hold) for p, part in phase.items()}
            )
        if _has_command([r for r in record.requests if not r.is_answered], _DATABASE_WRITES):
            del self._database_pairs[0]
        self._check_round(record, began_s, prefix)

    def _run_all(self, jobs: dict[Player, Callable[[], None]]) -> None:
        """Run each job in its player's process, and wait for all."""
        for player, job in jobs.items():
            self._jobs[player].put(job)
        for player in jobs:
            self._jobs[player].join()

    @staticmethod
    def _prepare(player: Player, part: Part, rng: Random) -> None:
        if rng.random() < RECONNECT_CHANCE:
            player.disconnect()
        player.select(part.database)

    def _has_current_level(self) -> bool:
        return self._guess_primary().status()["level"] == PROGRAM.level

    def _guess_primary(self) -> Node:
        elected_s = self.site.elected_s
        return max(self.site.cluster.nodes, key=lambda node: elected_s.get(node.machine.name, 0))

    def _begin_hold(self, hold: Hold, client: Client) -> None:
        history.note(f"entries are held {hold.stage} for {1000 * hold.duration_s:.0f} ms", 2)
        hold.begin(self.site.cluster.nodes, self._guess_primary(), client.node, self.rng)

    def _check_round(self, record: Record, began_s: float, prefix: str) -> None:
        has_fault = bool(self.site.trouble.between(began_s))
        # After a fault, the element of a blocking pop may be put back, which Redis never does.
        may_put_back = has_fault and _has_command(record.requests, ["BLPOP", "BLMOVE"])
        if self._has_old_level or record.is_garbled or may_put_back:
            return
        events = takewhile(lambda each: each.time_s >= began_s, reversed(history.events))
        has_failover = any(each.is_logged and _ENDS_WATCHES.search(each.text) for each in events)
        for request in record.requests:
            may_have_moved = has_fault and record.routes[request.connection][0].hides_failures
            request.may_abort = has_failover or may_have_moved
        verdict = find_serial_order(record.requests, math.inf if has_fault else CLOCK_ERROR_S)
        if verdict.finding is not Finding.SERIAL:
            clients = ", ".join(
                f"{name} {f'at {node}' if node else route}"
                for name, (route, node) in record.routes.items()
            )
            lines = [
                f"in the round {prefix[:-1]}, {verdict.finding}"
                f" (during: {self.site.trouble.name_faults(began_s)}).",
                f"The primary is {self._guess_primary()}. The clients: {clients}.",
                verdict.explanation.replace(prefix, ""),
            ]
            history.fail("serial order", "\n".join(lines))


def _work(jobs: Queue[Callable[[], None] | None], client: Client) -> None:
    while job := jobs.get():
        job()
        jobs.task_done()


def _has_command(requests: Sequence[Request], names: Sequence[str]) -> bool:
    return any(command[0] in names for each in requests for command in list_commands(each.action))
