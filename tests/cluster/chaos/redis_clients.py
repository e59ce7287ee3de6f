"""Ordinary Redis clients that each know one address, and must not notice other nodes' faults.

They use Redis' libraries: redis-py, and where npm is, ioredis and node-redis (``plain.mjs``). The
libraries repeat nothing by themselves. Each increment is of a key of its own, so that the keys tell
in the end what was done, and how often.

Rule 1: a client gets an error only if its own node exited, or had found no majority for the time
limit, or if the test broke the connection. A client that asks late in an outage gets its error no
later than the others, so the time counts from the client's last reply. It may also get ``UNKNOWN``
if its node was sent a snapshot that hides the outcome of the write
(``raft/requests/pending_writes.py``, rule 3). A node whose log has stalled sends its clients to
another node, but only if its disk is bad, or it has kept them waiting.
Rule 2: what was acknowledged is done once. What was refused is not done. Anything else is done at
most once.
Rule 3: scripts and transactions also count in a key that they share, at all nodes. It holds the
number of those that were done.

There is also a Sentinel client, to which only rule 2 applies: its master may end.
"""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from kvstore.client import KVStoreClient
from kvstore.settings.address import Address
from tests.cluster.chaos.stage import ChaosCluster
from tests.cluster.chaos.workloads import Observations, Workload
from tests.support.program import ROOT

LIBRARIES: Final = ("ioredis", "node-redis")
# A node may be suspended for ten seconds, and then look for a majority.
ANSWER_S: Final = 30.0
# With short timers, a node looks for a majority for so long: two election timeouts.
MAJORITY_S: Final = 3.2
AFTER_ERROR_S: Final = 0.1
PAUSE_S: Final = 0.02
KEYS_AT_ONCE: Final = 1000
SCRIPT: Final = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])"
CHANGED: Final = "a watched key has changed"  # so the transaction was not done
HIDDEN: Final = "UNKNOWN a snapshot replaced the log"  # it does not say which writes it has
STALLED: Final = "use another node"
# A node says that after two seconds. Its last replies may have taken half of them.
STALLED_S: Final = 1.0
# The first words of replies that do not say whether a write was done.
UNKNOWN: Final = ("UNKNOWN", "FORGOTTEN")


@dataclass(frozen=True, slots=True)
class Call:
    """A call of a library, and what came of it. Times are those of the monotonic clock."""

    address: str  # "" if the client may go to any node: then its errors are its own affair
    way: str
    key: str  # "" for a read
    since_s: float  # when this client had its last answer for which its node needs a majority
    began_s: float
    ended_s: float
    error: str = ""
    is_reply: bool = False  # the node itself has sent the error

    @property
    def is_refused(self) -> bool:
        return self.is_reply and not self.error.startswith(UNKNOWN)

    def __str__(self) -> str:
        took_s = self.ended_s - self.began_s
        return f"{self.way} {self.key} at {self.address}, {self.began_s:.3f} + {took_s:.3f} s"


class PlainClients(Workload):
    """One client for each full node, which cycles through the request kinds."""

    name = "plain clients"
    kinds: ClassVar[tuple[str, ...]] = ("increment", "script", "transaction", "read")

    def __init__(
        self,
        cluster: ChaosCluster,
        notes: Observations,
        seed: int,
        programs: Mapping[str, Sequence[object]],
    ) -> None:
        """``programs`` are others like this one: the command of each, without the nodes' addresses.

        They write each ``Call`` to standard output as a line of JSON, and end with their standard input.
        """
        super().__init__(cluster.full_addresses, notes, seed)
        self.serves_since_s = 0.0  # since when every node serves every client
        self._cluster = cluster
        self._programs = programs
        self._calls: list[Call] = []
        self._seen: defaultdict[str, int] = defaultdict(int)  # the highest counts, by request kind
        self._outputs: list[Path] = []

    def clients(self) -> list[Callable[[], None]]:
        for name, command in self._programs.items():
            self._start(name, command)
        options: dict[str, Any] = {"socket_timeout": ANSWER_S, "retry": Retry(NoBackoff(), 0)}
        # The last node first, as it may be a witness.
        sentinel = Sentinel(self._cluster.manager.addresses[::-1], sentinel_kwargs=options)
        return [
            self._client(sentinel.master_for("mymaster", **options), ""),
            *(self._client(redis.Redis(*each, **options), str(each)) for each in self.addresses),
        ]

    def _start(self, name: str, command: Sequence[object]) -> None:
        output = self._cluster.directory / f"{name}.jsonl"
        self._outputs.append(output)
        with output.open("wb") as file:
            program = subprocess.Popen(
                [*map(str, command), *map(str, self.addresses)],
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
            )

        def end() -> None:
            try:
                program.communicate(timeout=2 * ANSWER_S)  # it ends with its input
            finally:
                program.kill()

        self._closers.append(end)

    # ---- redis-py ----

    def _client(self, client: Any, address: str, *kinds: str) -> Callable[[], None]:
        """A client that cycles through these request kinds, or through all of them."""
        self._closers.append(client.close)
        keys = (f"plain:{address}:{number}" for number in itertools.count())
        ways = itertools.cycle(kinds or self.kinds)
        since_s = time.monotonic()

        def step() -> None:
            nonlocal since_s
            way = next(ways)
            do: Callable[[Any, str], int | None] = getattr(self, f"_{way}")
            key = "" if way == "read" else next(keys)
            began_s = time.monotonic()
            about = address, way, key, since_s, began_s
            at_least = self._seen["script"]
            try:
                count = do(client, key)
            except redis.RedisError as error:
                call = Call(*about, time.monotonic(), *_describe_error(error))
                if call.error == CHANGED:
                    self.count_reply(way)
                self.stop.wait(AFTER_ERROR_S)
            else:
                call = Call(*about, time.monotonic())
                self.count_reply(way)
                if count is not None:
                    since_s = call.ended_s
                    if way == "read" and count < at_least:
                        text = f"{call}: {count}, but {at_least} was acknowledged before"
                        self.notes.report_problem(text)
                    with self.lock:
                        self._seen[way] = max(self._seen[way], count)
            with self.lock:
                self._calls.append(call)
            self.stop.wait(PAUSE_S)

        return step

    @staticmethod
    def _increment(client: Any, key: str) -> int:
        return int(client.incr(key))

    @staticmethod
    def _script(client: Any, key: str) -> int:
        return int(client.eval(SCRIPT, 2, key, "plain:script"))

    @staticmethod
    def _transaction(client: Any, key: str) -> int:
        with client.pipeline() as pipe:
            pipe.watch("plain:transaction")
            count = int(pipe.get("plain:transaction") or 0) + 1
            pipe.multi()
            pipe.set("plain:transaction", count).incr(key)
            pipe.execute()
        return count

    @staticmethod
    def _read(client: Any, _: str) -> int:
        return int(client.get("plain:script") or 0)

    # ---- Checks ----

    def check(self, final: KVStoreClient) -> list[str]:
        calls = [*self._calls]
        problems = []
        for output in self._outputs:
            lines = output.read_text().splitlines()
            reported = [Call(**json.loads(line)) for line in lines if line.startswith("{")]
            calls += reported
            if not any(call.key and not call.error for call in reported):
                problems.append(f"undecided: {output.stem} did nothing: {lines[:5]}")
            problems += [f"{output.stem} said {line}" for line in lines if line[:1] != "{"]
        file = self._cluster.directory / "plain.jsonl"
        file.write_text("".join(f"{json.dumps(asdict(call))}\n" for call in calls))
        return problems + self.wrong_errors(calls) + wrong_counts(calls, final)

    def wrong_errors(self, calls: Sequence[Call]) -> list[str]:
        """The errors that no client should have seen."""
        return [
            f"{call}: {call.error}, but the node lived"
            for call in calls
            if call.error not in ("", CHANGED)
            and not call.error.startswith(HIDDEN)
            and call.address
            and call.began_s > self.serves_since_s
            and not self._is_explained_by_fault(call)
        ]

    def _is_explained_by_fault(self, call: Call) -> bool:
        port, since_s = Address.parse(call.address).port, max(call.since_s, self.serves_since_s)
        waited_s = call.ended_s - since_s
        if STALLED in call.error and (
            waited_s >= STALLED_S or self._cluster.had_bad_disk(port, call.ended_s)
        ):
            return True
        return waited_s >= MAJORITY_S or not self._cluster.was_reachable(
            port, since_s, call.ended_s
        )


def _describe_error(error: redis.RedisError) -> tuple[str, bool]:
    """The text of an error, and whether a node sent it. The library strips some error codes."""
    if isinstance(error, redis.WatchError) and "changed" in str(error):
        return CHANGED, True
    is_reply = isinstance(error, redis.ResponseError | redis.exceptions.BusyLoadingError)
    is_whole = type(error) is redis.ResponseError
    return f"{error}" if is_whole else f"{type(error).__name__}: {error}", is_reply


def _count(value: object) -> int:
    """What a key counts; 0 if it is not there."""
    return value if isinstance(value, int) else 0


def wrong_counts(calls: Sequence[Call], final: KVStoreClient) -> list[str]:
    """The writes that were lost, were done though refused, or were done twice."""
    writes = [call for call in calls if call.key]
    done: defaultdict[str, int] = defaultdict(int)
    problems = []
    for start in range(0, len(writes), KEYS_AT_ONCE):
        some = writes[start : start + KEYS_AT_ONCE]
        for call, value in zip(some, final.mget([call.key for call in some]), strict=True):
            count = _count(value)
            done[call.way] += count
            if count > 1 or (not call.error and count == 0) or (call.is_refused and count):
                problems.append(f"{call}: {call.error or 'acknowledged'}, and done {count} times")
    for way in ("script", "transaction"):
        found = _count(final.get(f"plain:{way}"))
        if found != done[way]:
            problems.append(f"{done[way]} were done by {way}, but the count is {found}")
    return problems


def node_programs(directory: Path) -> Mapping[str, Sequence[object]]:
    """A program for each library for Node.js, fetched into this directory; none if npm is not there."""
    if not shutil.which("npm"):
        return {}
    shutil.copy(ROOT / "tests/compatibility/libraries/package.json", directory)
    program = shutil.copy(Path(__file__).with_name("plain.mjs"), directory)
    subprocess.run(
        ["npm", "install", "--no-audit", "--no-fund", "--silent"], cwd=directory, check=True
    )
    return {library: ("node", program, library, SCRIPT) for library in LIBRARIES}
