"""Chaos workload for ordinary Redis clients, which each connect to a single node.

The clients are redis-py and, if npm is installed, ioredis and node-redis (``plain.mjs``), with
retries off. Each write increments a new key, which shows in the end how often the write ran.

Rule 1: a client may get an error only if its own node exited or found no majority in time, or if
the test broke the connection. That time counts from the client's last reply, since a request sent
late in an outage fails sooner. Two more errors are allowed: ``UNKNOWN`` if a snapshot hides the
outcome of a write (``raft/requests/pending_writes.py``, rule 3), and "use another node" if the
node's disk is faulty or the client was kept waiting.

Rule 2: an acknowledged write ran once, a refused write never, and any other at most once.

Rule 3: scripts and transactions also increment a shared key, which must equal the number that ran.

Only rule 2 applies to the Sentinel client, because its master may exit.
"""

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
# The socket timeout covers a node that is suspended for ten seconds and then seeks a majority.
ANSWER_S: Final = 30.0
# With short timers, a node waits this long for a majority before it fails a request.
MAJORITY_S: Final = 3.2
AFTER_ERROR_S: Final = 0.1
PAUSE_S: Final = 0.02
KEYS_AT_ONCE: Final = 1000
SCRIPT: Final = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])"
CHANGED: Final = "a watched key has changed"
HIDDEN: Final = "UNKNOWN a snapshot replaced the log"
STALLED: Final = "use another node"
# A node replies STALLED after two seconds, but the client's last reply may be a second late.
STALLED_S: Final = 1.0
# Error codes that leave it open whether a write was executed.
UNKNOWN: Final = ("UNKNOWN", "FORGOTTEN")


@dataclass(frozen=True, slots=True)
class Call:
    """One call of a client library and its outcome. Times are from the monotonic clock."""

    address: str  # "" if the client may use any node. Its errors are then not checked.
    way: str
    key: str  # "" for a read
    since_s: float  # When this client last got a reply that needed a majority.
    began_s: float
    ended_s: float
    error: str = ""
    is_reply: bool = False  # True if the node sent the error, and not the client library.

    @property
    def is_refused(self) -> bool:
        return self.is_reply and not self.error.startswith(UNKNOWN)

    def __str__(self) -> str:
        took_s = self.ended_s - self.began_s
        return f"{self.way} {self.key} at {self.address}, {self.began_s:.3f} + {took_s:.3f} s"


class PlainClients(Workload):
    """Runs one client per data node. Each client cycles through the request kinds."""

    name = "plain clients"
    kinds: ClassVar[tuple[str, ...]] = ("increment", "script", "transaction", "read")

    def __init__(
        self,
        cluster: ChaosCluster,
        notes: Observations,
        seed: int,
        programs: Mapping[str, Sequence[object]],
    ) -> None:
        """``programs`` maps names to the commands of more clients, which run as subprocesses.

        Each gets the nodes' addresses as arguments, prints each ``Call`` as a line of JSON, and
        exits when its standard input closes.
        """
        super().__init__(cluster.full_addresses, notes, seed)
        self.serves_since_s = 0.0  # Errors of calls that began before this time are ignored.
        self._cluster = cluster
        self._programs = programs
        self._calls: list[Call] = []
        self._seen: defaultdict[str, int] = defaultdict(int)  # The highest count seen, by kind.
        self._outputs: list[Path] = []

    def clients(self) -> list[Callable[[], None]]:
        for name, command in self._programs.items():
            self._start(name, command)
        options: dict[str, Any] = {"socket_timeout": ANSWER_S, "retry": Retry(NoBackoff(), 0)}
        # Ask the last node first, so that the witness is used if there is one.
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
                program.communicate(timeout=2 * ANSWER_S)
            finally:
                program.kill()

        self._closers.append(end)

    # ---- redis-py ----

    def _client(self, client: Any, address: str, *kinds: str) -> Callable[[], None]:
        """Return a function that sends one request per call, cycling through ``kinds``."""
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
        """Describe the errors that no injected fault explains."""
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
    """Return an error's text, and whether a node sent it. redis-py strips some error codes."""
    if isinstance(error, redis.WatchError) and "changed" in str(error):
        return CHANGED, True
    is_reply = isinstance(error, redis.ResponseError | redis.exceptions.BusyLoadingError)
    is_whole = type(error) is redis.ResponseError
    return f"{error}" if is_whole else f"{type(error).__name__}: {error}", is_reply


def _count(value: object) -> int:
    return value if isinstance(value, int) else 0


def wrong_counts(calls: Sequence[Call], final: KVStoreClient) -> list[str]:
    """Describe the writes that were lost, executed although refused, or executed twice."""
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
    """Install the Node.js clients, and return the command of each. Without npm, return none."""
    if not shutil.which("npm"):
        return {}
    shutil.copy(ROOT / "tests/compatibility/libraries/package.json", directory)
    program = shutil.copy(Path(__file__).with_name("plain.mjs"), directory)
    subprocess.run(
        ["npm", "install", "--no-audit", "--no-fund", "--silent"], cwd=directory, check=True
    )
    return {library: ("node", program, library, SCRIPT) for library in LIBRARIES}
