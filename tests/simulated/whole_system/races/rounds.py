"""Draws short rounds in which two or three clients race for two keys in two databases.

Each round uses only a few phrases of the vocabulary, so that the same requests meet often ("swarm
testing"). One client writes, and each other one writes, reads, or runs transactions under WATCH.
Nothing here aims at a particular bug.
"""

from collections.abc import Collection
from itertools import count
from random import Random
from typing import NamedTuple

from tests.simulated.whole_system.races.holds import Hold, Stage
from tests.simulated.whole_system.races.requests import Action, Command, Script, Transaction
from tests.simulated.whole_system.races.vocabulary import ANY_TYPE, TYPES

LAST_VERSION = "<version>"  # The client replaces this with the last version that it has seen.
HOLD_S_MAX = 0.04
_FORMS = "plain", "plain", "script", "transaction"

Placed = tuple[int, Command]  # A command, and the database in which it must run.


class Batch(NamedTuple):
    """The actions that a client sends in one pipeline, after a pause."""

    actions: list[Action]
    pause_s: float = 0.0
    hold: Hold | None = None


class Part(NamedTuple):
    """What one client does. Each batch begins and ends in ``database``."""

    database: int
    batches: list[Batch]


class Round:
    """One client plays ``opening``, then all play their ``parts``, and then one plays ``closing``."""

    def __init__(
        self, rng: Random, prefix: str, databases: tuple[int, int], without: Collection[str] = ()
    ) -> None:
        """All keys begin with ``prefix``. The commands in ``without`` are left out."""
        self._rng, self._prefix, self._databases = rng, prefix, databases
        self._keys = f"{prefix}a", f"{prefix}b"
        # Writes that undo each other leave no trace of their order, so most rounds count them.
        self._counter = f"{prefix}n" if rng.random() < 0.75 else None
        self._values = (f"v{number}" for number in count())
        self._stray_chance = rng.choice((0, 0, 0.25))  # That of the second key, field or database.
        self._repeat_chance = rng.choice((0, 0, 0.5))  # That of a value that is not unique.
        self._draw_phrases(without)
        self.opening = self._draw_opening()
        roles = self._draw_writer, *(self._draw_reader, self._draw_watcher) * 2
        roles = self._draw_writer, *rng.choices(roles, k=rng.choice((1, 2, 2, 2, 2)))
        homes = [self._pick(databases) for _ in roles]
        self.parts = [Part(home, draw(home)) for draw, home in zip(roles, homes, strict=True)]
        reads = [(database, ("GETS", key)) for database in databases for key in self._keys]
        last = Transaction(tuple(_add_selects(reads, databases[0])))
        self.closing = Part(databases[0], [Batch([last])])

    def _draw_phrases(self, without: Collection[str]) -> None:
        rng = self._rng
        (own_type,) = rng.choices(TYPES, [each.weight for each in TYPES])
        topics = [own_type, *rng.sample(ANY_TYPE, rng.choice((0, 1, 1, 2)))]
        self._creations = own_type.creations
        self._reads = [rng.choice(topic.reads) for topic in (own_type, *topics)]
        written = rng.choice((topics, topics[:1], topics[-1:]))
        writes = [w for topic in written for w in topic.writes if not any(n in w for n in without)]
        if rng.random() < 0.35:
            writes = [each for each in writes if ";" in each] or writes
        self._writes = rng.sample(writes, min(len(writes), rng.choice((1, 1, 2, 4))))

    def _draw_opening(self) -> Part:
        rng, home = self._rng, self._databases[0]
        phrases = rng.choice(("", "create", "create", "create; there: create"))
        commands = _add_selects(self._expand(phrases, home), home) if phrases else []
        is_atomic = commands and rng.random() < 0.5
        return Part(home, [Batch([Transaction(tuple(commands))] if is_atomic else commands)])

    def _draw_writer(self, home: int) -> list[Batch]:
        rng, batches = self._rng, []
        for _ in range(rng.randint(1, 3)):
            first, *others = rng.choices(_FORMS, k=rng.choice((1, 1, 1, 2, 3)))
            actions = self._draw_actions(first, home, write_chance=1)
            actions += (each for form in others for each in self._draw_actions(form, home, 0.6))
            batches.append(self._draw_batch(actions, hold_chance=0.7))
        return batches

    def _draw_reader(self, home: int) -> list[Batch]:
        forms = self._rng.choices(("plain", "script", "script", "transaction"), k=5)
        return [self._draw_batch(self._draw_actions(form, home, 0), 0.05) for form in forms]

    def _draw_watcher(self, home: int) -> list[Batch]:
        rng, batches = self._rng, []
        for _ in range(rng.randint(1, 2)):
            watch = "WATCH", *dict.fromkeys(self._pick(self._keys) for _ in range(2))
            first = [watch, *self._draw_actions("plain", home, write_chance=0.05)]
            last = [("UNWATCH",)] * (rng.random() < 0.03)
            last += self._draw_actions("transaction", home, write_chance=0.7)
            if rng.random() < 0.1:
                batches.append(self._draw_batch(first + last, hold_chance=0.3))
            else:
                batches += Batch(first, rng.uniform(0, 0.002)), self._draw_batch(last, 0.3)
        return batches

    def _draw_batch(self, actions: list[Action], hold_chance: float) -> Batch:
        rng = self._rng
        stage = rng.choice((*Stage, *[Stage.COMMIT] * 4))
        hold = Hold(stage, HOLD_S_MAX * rng.uniform(0.4, 1), rng.choice((0, 0, 1, 2)))
        pause_s = rng.uniform(0, rng.choice((0.002, 0.012, 0.012)))
        return Batch(actions, pause_s, hold if rng.random() < hold_chance else None)

    def _draw_actions(self, form: str, home: int, write_chance: float) -> list[Action]:
        rng = self._rng
        if form == "transaction":
            forms = rng.choices(("plain", "script"), (4, 1), k=rng.choice((0, 1, 1, 1, 1, 2)))
            parts = (each for f in forms for each in self._draw_actions(f, home, write_chance))
            return [Transaction(tuple(parts))]
        is_write = rng.random() < write_chance
        phrase = rng.choice(self._writes if is_write else self._reads)
        if form == "script" and is_write and rng.random() < 0.3:
            phrase = f"{rng.choice(self._reads)}; {phrase}"
        commands = _add_selects(self._expand(phrase, home), home)
        if self._counter and is_write:
            commands = [("INCR", self._counter), *commands, ("INCR", self._counter)]
        elif self._counter:
            commands.append(("GET", self._counter))
        if form == "plain" or "timeout" in phrase:  # A script can't block.
            return commands
        name = "EVAL_RO" if not is_write and rng.random() < 0.5 else "EVAL"
        keys = (*self._keys, *filter(None, [self._counter])) if rng.random() < 0.8 else ()
        return [Script(tuple(commands), name, keys)]

    def _pick(self, pair: tuple):
        return pair[self._rng.random() < self._stray_chance]

    def _expand(self, phrases: str, home: int) -> list[Placed]:
        rng, key = self._rng, self._pick(self._keys)
        (there,), (other,) = {*self._databases} - {home}, {*self._keys} - {key}
        words = {"key": key, "other": other, "here": home, "there": there}
        words |= {"field": self._pick(("f", "g")), "pattern": f"{self._prefix}*"}
        words |= {"ttl": rng.choice((8, 12, 20)), "version": LAST_VERSION}
        words |= {"timeout_s": "0.02", "timeout_ms": 20}

        def replace_word(word: str) -> str | int:
            if word == "value":
                return "same" if rng.random() < self._repeat_chance else next(self._values)
            return int(word) if word.lstrip("-").isdigit() else words.get(word, word)

        placed = []
        for text in phrases.split("; "):
            database = there if text.startswith("there: ") else home
            text = text.removeprefix("there: ")
            lines = (rng.choice(self._creations) if text == "create" else text).split("; ")
            placed += ((database, tuple(map(replace_word, line.split()))) for line in lines)
        return placed


def _add_selects(placed: list[Placed], home: int) -> list[Command]:
    commands, selected = [], home
    for database, command in placed:
        commands += [("SELECT", database)] * (database != selected) + [command]
        selected = database
    return commands + [("SELECT", home)] * (selected != home)
