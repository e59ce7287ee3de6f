"""Pipelines that mix reads, writes, scripts, transactions and commands that change the connection.

No client shares a key or a channel, so a model predicts each reply. A pipeline is sent whole, or in
pieces that arrive while its first commands are being committed.

Rule 1: each reply is the model's or a fault's error, until an error leaves the state unknown.
Rule 2: whatever the errors, a write takes effect at most once: always if it was acknowledged, and
never if it was refused.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, count, pairwise
from random import Random

from tests.simulated.whole_system.clients import Client, Outcome
from tests.simulated.whole_system.connections import Connection, Error, Push, encode, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import Harm
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import BARE_ROUTES, Workload
from tests.simulated.whole_system.workloads.subscribers import excuse_old_level

Command = tuple  # A name as ``str``, and its arguments. Keys and values are ``bytes``.

DATABASES = 0, 15  # No workload flushes or swaps these.
PIPELINES_PER_MODEL = 4  # Then a client takes new keys, so that its replies stay short.
_SCRIPT = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
_WRITES = "SET", "RPUSH"
_READS = "GET", "LLEN", "LRANGE", "EXISTS", "KEYS"
_SUBSCRIPTIONS = "SUBSCRIBE", "UNSUBSCRIBE", "PSUBSCRIBE", "PUNSUBSCRIBE"
_BAD_SELECT = "SELECT", 9999
_BAD_SELECT_ERROR = "ERR DB index is out of range"
_ANY = object()  # Stands for a reply that the model can't predict.


def _unwrap(command: Command) -> Command:
    """Return the command that a script calls, or else the command itself."""
    return (command[4], command[3], *command[5:]) if command[0] == "EVAL" else command


class Generator:
    """Draws one pipeline. It leaves no transaction, watched key or subscription behind."""

    def __init__(self, rng: Random, prefix: bytes, protocol: int, numbers: Iterator[int]) -> None:
        self._rng, self._prefix, self._protocol, self._numbers = rng, prefix, protocol, numbers
        self._text, self._list = prefix + b"text", prefix + b"list"
        single = self._set, self._get, self._read, self._script, self._select, self._local
        # With few kinds of step in one pipeline, any two of them often stand next to each other.
        compound = self._transaction, self._watch, self._subscriptions
        self._steps = [*rng.sample((*single, *compound), rng.choice((1, 2, 3, 6))), self._push]
        self._single_steps = [step for step in self._steps if step not in compound]
        if rng.random() < 0.1:
            self._steps = [self._set, self._get]

    def pipeline(self) -> list[Command]:
        return [*self._some(self._steps, 2, 4, 8, 12)]

    def _some(self, steps: Sequence, *counts: int) -> Iterator[Command]:
        for _ in range(self._rng.choice(counts)):
            yield from self._rng.choice(steps)()

    def _value(self) -> bytes:
        return b"%d" % next(self._numbers)

    def _set(self) -> Iterator[Command]:
        yield "SET", self._text, self._value()

    def _get(self) -> Iterator[Command]:
        yield "GET", self._text

    def _push(self) -> Iterator[Command]:
        yield "RPUSH", self._list, self._value()

    def _read(self) -> Iterator[Command]:
        reads = ("LLEN", self._list), ("LRANGE", self._list, 0, -1), ("EXISTS", self._text)
        yield self._rng.choice((*reads * 3, ("KEYS", self._prefix + b"l*")))

    def _script(self) -> Iterator[Command]:
        name, key, *args = next(self._rng.choice((self._push, self._push, self._set, self._get))())
        yield "EVAL", _SCRIPT, 1, key, name, *args

    def _select(self) -> Iterator[Command]:
        yield self._rng.choice((*[("SELECT", each) for each in DATABASES] * 4, _BAD_SELECT))

    def _local(self) -> Iterator[Command]:
        yield self._rng.choice(
            (
                *(("PING", self._value()), ("ECHO", self._value()), ("TIME",), ("WAIT", 0, 0)),
                *(("SCRIPT", "EXISTS", "0" * 40), ("BLPOP", self._prefix + b"none", 0.001)),
            )
        )

    def _transaction(self) -> Iterator[Command]:
        yield ("MULTI",)
        yield from self._some((*self._single_steps, self._push), 1, 2, 4)
        yield self._rng.choice((*[("EXEC",)] * 7, ("DISCARD",)))

    def _watch(self) -> Iterator[Command]:
        yield "WATCH", self._rng.choice((self._text, self._list))
        reads, writes = (self._get, self._read), (self._set, self._push)
        yield from self._some(self._rng.choice((reads, writes, self._single_steps)), 0, 1, 3)
        if self._rng.random() < 0.15:
            yield ("UNWATCH",)
        yield from self._transaction()

    def _subscriptions(self) -> Iterator[Command]:
        """Yield a run of subscriptions and PINGs. In RESP3 it has other commands too."""
        channels, used = (self._prefix + b"a", self._prefix + b"b"), {}
        for _ in range(self._rng.choice((1, 3, 8))):
            kind, channel = self._rng.choice(("", "", "P")), self._rng.choice(channels)
            used[kind, channel] = None
            yield kind + self._rng.choice(("SUBSCRIBE", "SUBSCRIBE", "UNSUBSCRIBE")), channel
            if self._rng.random() < 0.4:
                yield "PING", self._value()
            if self._protocol == 3 and self._rng.random() < 0.5:
                yield "PUBLISH", self._rng.choice(channels), self._value()
                yield from self._some(self._single_steps, 0, 1)
        for kind, channel in used:
            yield kind + "UNSUBSCRIBE", channel


class Model:
    """One connection to Redis, and the keys that it alone uses."""

    def __init__(self, prefix: bytes, protocol: int) -> None:
        self.prefix, self._protocol = prefix, protocol
        self.is_exact = True  # False once an error has left the state unknown.
        self.data: dict[tuple[int, bytes], bytes | list[bytes]] = {}
        self.messages: list[bytes] = []  # Those that the connection has published to itself.
        self.queue: list[Command] | None = None
        self.watched: set[tuple[int, bytes]] = set()
        self._is_watch_broken = False
        self._database = DATABASES[0]
        self._subscriptions: set[tuple[bool, bytes]] = set()  # True stands for a pattern.

    def execute(self, command: Command) -> object:
        """Return the reply that Redis would give."""
        match command:
            case ("MULTI",):
                self.queue = []
            case ("EXEC",):
                queue, is_aborted = self.queue, self._is_watch_broken
                self.discard()
                return None if is_aborted else [*map(self.execute, queue)]
            case ("DISCARD",) | ("UNWATCH",):
                self.discard()
            case _ if self.queue is not None:
                self.queue.append(command)
                return "QUEUED"
            case "WATCH", key:
                self.watched.add((self._database, key))
            case "SELECT", database:
                if database not in DATABASES:
                    return _BAD_SELECT_ERROR
                self._database = database
            case _:
                name, *args = _unwrap(command)
                is_data = name in _WRITES + _READS
                return self._access(name, *args) if is_data else self._answer(name, *args)
        return "OK"

    def discard(self) -> None:
        self.queue, self.watched, self._is_watch_broken = None, set(), False

    def _access(self, name: str, key: bytes, value: bytes = b"", *_: object) -> object:
        place = self._database, self.prefix + b"list" if name == "KEYS" else key
        found = self.data.get(place)
        if name in _WRITES:
            self._is_watch_broken |= place in self.watched
            self.data[place] = value if name == "SET" else [*(found or ()), value]
            return "OK" if name == "SET" else len(self.data[place])
        return {
            "GET": found,
            "EXISTS": int(found is not None),
            "LLEN": len(found or ()),
            "LRANGE": found or [],
            "KEYS": [place[1]] if found else [],
        }[name]

    def _answer(self, name: str, first: bytes = b"", second: bytes = b"") -> object:
        if name in _SUBSCRIPTIONS:
            change = self._subscriptions.discard if "UN" in name else self._subscriptions.add
            change((name.startswith("P"), first))
            return [name.lower().encode(), first, len(self._subscriptions)]
        if name == "PUBLISH":
            receivers_count = sum(channel == first for _, channel in self._subscriptions)
            self.messages += [second] * receivers_count
            return receivers_count
        if name == "PING" and self._subscriptions and self._protocol == 2:
            return [b"pong", first]
        return {"PING": first, "ECHO": first, "SCRIPT": [0], "BLPOP": None}.get(name, _ANY)


def _matches(reply: object, wanted: object) -> bool:
    if isinstance(reply, list) and isinstance(wanted, list):
        return len(reply) == len(wanted) and all(map(_matches, reply, wanted))
    return wanted is _ANY or reply == wanted


def _find_error(reply: object) -> Error | None:
    """Return a fault's error in a reply, also among the replies of EXEC."""
    if isinstance(reply, list):
        return next(filter(None, map(_find_error, reply)), None)
    return reply if isinstance(reply, Error) and reply != _BAD_SELECT_ERROR else None


def _outcome_of(reply: object) -> Outcome:
    if not isinstance(reply, Error):
        return Outcome.DONE
    return Outcome.UNKNOWN if "UNKNOWN" in reply else Outcome.REFUSED


def _list_outcomes(
    commands: Sequence[Command], replies: Sequence
) -> Iterator[tuple[Command, Outcome]]:
    """Yield the outcomes that the replies state. Any other command's outcome is unknown."""
    queued: list[Command] = []
    for command, reply in zip(commands, replies, strict=False):
        if reply == "QUEUED":
            queued.append(command)
        elif command[0] not in ("EXEC", "DISCARD"):
            yield command, _outcome_of(reply)
        else:
            if isinstance(reply, list):
                yield from zip(queued, map(_outcome_of, reply), strict=False)
            else:
                outcome = _outcome_of(reply) if isinstance(reply, Error) else Outcome.REFUSED
                yield from ((each, outcome) for each in queued)
            queued = []


def _show(commands: Sequence[Command], replies: Sequence, prefix: bytes) -> str:
    def show(command: Command) -> str:
        args = (
            each.decode() if isinstance(each, bytes) else str(each) for each in _unwrap(command)
        )
        return " ".join(args) + " in a script" * (command[0] == "EVAL")

    lines = (f"\n  {show(c)} -> {reply!r}" for c, reply in zip(commands, replies, strict=False))
    return "".join(lines).replace(prefix.decode(), "")


class Mixes(Workload):
    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has("--replica-reads=stale")

    def start(self) -> None:
        excuse_old_level(self.site)
        self.pause_s = self.rng.choice((0.5, 1.5))
        self._numbers = count(1)
        # For each model, the outcome of each write to its keys.
        self._outcomes: dict[Model, dict[Command, Outcome]] = {}
        for _ in range(self.rng.randint(3, 5)):
            self.spawn(self._run, BARE_ROUTES)

    def _run(self, client: Client) -> None:
        rng = Random(self.rng.random())
        while self.think():
            # The other workloads check that a client can connect.
            with suppress(OSError), client.connect_bare() as connection:
                require(connection.call("HELLO", client.protocol))
                self._use(client, connection, rng)

    def _use(self, client: Client, connection: Connection, rng: Random) -> None:
        """Send pipelines until one has an error, or the workload stops."""
        used_s = history.now_s
        for number in count():
            commands, began_s = [], history.now_s
            if number % PIPELINES_PER_MODEL == 0:
                model = Model(f"{self.name}:{next(self._numbers)}:".encode(), client.protocol)
                self._outcomes[model] = {}
                commands += [("SELECT", DATABASES[0])] * (number > 0)
            commands += Generator(rng, model.prefix, client.protocol, self._numbers).pipeline()
            error = self._play(client, connection, rng, model, commands)
            client.count_call(began_s)
            if error:
                subscribes = any(command[0] in _SUBSCRIPTIONS for command in commands)
                harms = Harm.CLOSED_SUBSCRIPTION | Harm.HOLD
                if not (subscribes and client.may_suffer(harms, began_s)):
                    client.check_error("a mixed pipeline", error, began_s, used_s)
                return
            client.record_reply(used_s, began_s)
            used_s = began_s
            if not self.think() or client.has_old_login:
                return

    def _play(
        self, client: Client, connection: Connection, rng: Random, model: Model, commands: list
    ) -> OSError | None:
        """Send a pipeline, and check its replies. Return its first error."""
        replies, messages, lost, began_s = [], [], None, history.now_s
        outcomes = self._outcomes[model]
        outcomes |= dict.fromkeys(map(_unwrap, commands), Outcome.UNKNOWN)
        try:
            self._send(connection, commands, rng)
            while len(replies) < len(commands):
                reply = connection.read()
                if isinstance(reply, Push) and reply[0].endswith(b"message"):
                    messages.append(reply[-1])
                else:
                    replies.append(reply)
        except OSError as error:
            lost = error
        outcomes |= {_unwrap(each): outcome for each, outcome in _list_outcomes(commands, replies)}

        def fail(check: str, text: str, end: int) -> None:
            shown = _show(commands[:end], replies, model.prefix)
            client.report(check, f"in RESP{client.protocol} {client},{shown}\n{text}", began_s)

        model.messages.clear()
        for end, (command, reply) in enumerate(zip(commands, replies, strict=False), 1):
            if model.is_exact and (wrong := self._find_wrong(model, command, reply, began_s)):
                fail("replies", wrong, end)
        model.is_exact &= lost is None
        may_miss = client.may_suffer(Harm.MISSED_MESSAGE, began_s)
        if model.is_exact and not may_miss and messages != model.messages:
            fail("messages", f"The messages are {messages}, not {model.messages}", len(commands))
        return ConnectionError(error) if (error := _find_error(replies)) else lost

    def _send(self, connection: Connection, commands: Sequence[Command], rng: Random) -> None:
        encoded = [*map(encode, commands)]
        data = b"".join(encoded)
        places = rng.choice(([*accumulate(map(len, encoded))], range(1, len(data))))
        cuts = rng.sample(places, min(len(places), rng.choice((0, 0, 1, 3, 8))))
        for start, end in pairwise(sorted({0, *cuts, len(data)})):
            if start:
                time.sleep(rng.choice((0.0002, 0.002, 0.02)) * self.site.setup.slowdown)
            connection.sock.sendall(data[start:end])

    def _find_wrong(self, model: Model, command: Command, reply: object, began_s: float) -> str:
        """Advance the model by one command. Describe what is wrong with its reply, or return ""."""
        if error := _find_error(reply):
            # The model can follow a refusal only if that leaves the connection as it was.
            is_data = model.queue is None and _unwrap(command)[0] in _WRITES + _READS
            model.is_exact = is_data and _outcome_of(error) is Outcome.REFUSED
            return ""
        has_fault = bool(self.site.trouble.between(began_s))
        if command == ("EXEC",) and reply is None and model.watched and has_fault:
            model.discard()  # A failover or a snapshot may end a WATCH needlessly.
            return ""
        wanted = model.execute(command)
        if command[0] == "PUBLISH" and (has_fault or self.site.founding_release):
            return ""  # The count may include this client's subscriptions at its earlier node.
        return "" if _matches(reply, wanted) else f"The last reply should be {wanted!r}"

    def check(self) -> None:
        with self.site.cluster.primary().connect() as connection:
            for model, outcomes in self._outcomes.items():
                data = _read_data(connection, model.prefix)
                if model.is_exact and data != model.data:
                    history.fail("durability", f"mixed pipelines left {data}, not {model.data}")
                _check_outcomes(outcomes, data)


def _read_data(connection: Connection, prefix: bytes) -> dict:
    """Return the keys that have this prefix, in the form of ``Model.data``."""
    data, reads = {}, (("GET", prefix + b"text"), ("LRANGE", prefix + b"list", 0, -1))
    for database in DATABASES:
        _, *values = map(require, connection.pipeline([("SELECT", database), *reads]))
        data |= {(database, read[1]): v for read, v in zip(reads, values, strict=True) if v}
    return data


def _check_outcomes(outcomes: dict[Command, Outcome], data: dict) -> None:
    """Check Rule 2, and that the acknowledged elements of each list are in the order of sending."""
    lists = [each if isinstance(each, list) else [each] for each in data.values()]
    values, acknowledged = [value for each in lists for value in each], set()
    for command, outcome in outcomes.items():
        if command[0] not in _WRITES:
            continue
        text = f"the outcome of {command} in a mix is {outcome.name.lower()}, and the data {data}"
        if values.count(command[2]) > (outcome is not Outcome.REFUSED):
            history.fail("at most once", text)
        if command[0] == "RPUSH" and outcome is Outcome.DONE:
            acknowledged.add(command[2])
            if command[2] not in values:
                history.fail("durability", text)
    for each in lists:
        numbers = [int(value) for value in each if value in acknowledged]
        if numbers != sorted(numbers):
            history.fail("order", f"the acknowledged writes of mixed pipelines left {data}")
